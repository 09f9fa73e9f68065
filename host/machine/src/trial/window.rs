//! Selects the entries that a rehearsal replays: the newest writes of the log, whichever modules were active, and the
//! entries at which the replay may begin.

use std::{ops::RangeInclusive, sync::Arc};

use prost::Message;
use telegraft_proto::internal::{Command, Delivery, SnapshotInfo, command::Body};
use telegraft_raft::{Entry, EntryKind, Index, Storage, StorageError};
use telegraft_wasm::Inspection;

use super::setup::{StopCheck, TrialError, check_not_stopped};
use crate::{
    modules::catalog,
    read::reader::MachineReader,
    snapshots::files::SnapshotFolder,
    state::{active::ActiveModule, schema::EffectDigest},
};

/// Maximum bytes of entries that are read at a time.
const BYTES_PER_READ: u64 = 4 << 20;
/// Number of entries that the search for writes reads at a time.
const ENTRIES_PER_LOOK: u64 = 1_024;

/// An entry at which the replay may begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ReplayStart {
    /// Index of the first replayed write; the candidate is activated on the state before it. If no write has come since
    /// the newest change of the module, the index after the newest entry.
    pub first: Index,
    /// Number of writes from `first` on.
    pub commands: u64,
}

/// The entries that are replayed.
#[derive(Debug)]
pub(super) struct ReplayWindow {
    /// The active module of the live machine.
    pub active: Arc<ActiveModule>,
    /// The applied index of the live machine.
    pub last: Index,
    /// The effect digest of the live machine at `last`.
    pub effects: EffectDigest,
    /// The snapshot from which the older state is rebuilt; `None` if the log has all entries.
    pub base: Option<SnapshotInfo>,
    /// The possible starts, the oldest first: at the first write, and at the first write after each entry that may have
    /// changed the module. The last start is under the currently active module. Never empty.
    pub starts: Vec<ReplayStart>,
}

impl ReplayWindow {
    /// Selects the newest `wanted` writes.
    pub(super) fn find(
        live: &MachineReader,
        log: &dyn Storage,
        wanted: u64,
        candidate: &Inspection,
        stop: StopCheck<'_>,
    ) -> Result<ReplayWindow, TrialError> {
        let (active, (last, effects)) = loop {
            let generation = live.generation();
            let active = live.active();
            let effects = live.effect_digest();
            // The generation is unchanged, and a module is published before its index, so no later activation is at or
            // below this index.
            if live.generation() == generation {
                break (active.ok_or(TrialError::NoModule)?, effects);
            }
        };
        let first = log.first_index();
        let base = if first > 1 { oldest_snapshot(live, log)? } else { None };
        let floor = base.as_ref().map_or(0, |base| base.index);
        let since = active.record.activated_index;
        let mut starts = find_starts(log, wanted, since, floor + 1..=last, stop)?;
        if starts.is_empty() {
            return Err(match floor {
                0 => TrialError::NoCommands { since },
                _ => TrialError::Compacted { first: floor + 1 },
            });
        }
        let schema = live.read(|database, _| catalog::schema_version(database.host(), &candidate.name))?;
        if schema.is_some_and(|schema| schema > candidate.schema) {
            // The candidate could not be activated now, so it does not matter whether older states accept it.
            starts.drain(..starts.len() - 1);
        }
        Ok(ReplayWindow { active, last, effects, base, starts })
    }
}

/// The oldest undamaged snapshot of the machine that its compacted log can follow.
fn oldest_snapshot(live: &MachineReader, log: &dyn Storage) -> Result<Option<SnapshotInfo>, TrialError> {
    let first = log.first_index();
    let mut kept = live.folder().map(|folder| SnapshotFolder::new(folder).list()).transpose()?.unwrap_or_default();
    kept.retain(|info| info.index + 1 >= first);
    if kept.is_empty() { Err(TrialError::Compacted { first }) } else { first_undamaged(live, log, kept) }
}

/// The first of these snapshots that is undamaged; `None` if there is none, and the log has all entries.
pub(super) fn first_undamaged(
    live: &MachineReader,
    log: &dyn Storage,
    snapshots: impl IntoIterator<Item = SnapshotInfo>,
) -> Result<Option<SnapshotInfo>, TrialError> {
    let Some(folder) = live.folder().map(SnapshotFolder::new) else { return Ok(None) };
    let mut damaged = None;
    for info in snapshots {
        if folder.can_be_opened(&info) {
            return Ok(Some(info));
        }
        damaged = Some(info.index);
    }
    match (log.first_index(), damaged) {
        (..=1, _) => Ok(None),
        (_, Some(index)) if folder.list()?.iter().any(|info| info.index == index) => Err(TrialError::Damaged { index }),
        // It was removed meanwhile.
        (first, _) => Err(TrialError::Compacted { first }),
    }
}

/// The possible starts among the entries `range`, as in [`ReplayWindow::starts`]; empty if there is no write at all.
/// Searches backward, until it has found `wanted` writes. `since` is the index at which the active module was
/// activated.
fn find_starts(
    log: &dyn Storage,
    wanted: u64,
    since: Index,
    range: RangeInclusive<Index>,
    stop: StopCheck<'_>,
) -> Result<Vec<ReplayStart>, TrialError> {
    let (first, last) = range.into_inner();
    let mut starts: Vec<ReplayStart> = Vec::new();
    let mut oldest = ReplayStart { first: last + 1, commands: 0 };
    let mut high = last + 1;
    while oldest.commands < wanted && high > first {
        check_not_stopped(stop)?;
        let low = high.saturating_sub(ENTRIES_PER_LOOK).max(first);
        // The indexes of writes (true) and of changes of the module (false).
        let mut found = Vec::new();
        each_entry(log, low, high, |entry| match body_of(&entry) {
            Some(Body::Call(_) | Body::Delivery(Delivery { call: Some(_), .. })) => found.push((entry.index, true)),
            // An entry after `since` has not changed the module, so it was refused.
            Some(body) if changes_the_module(&body) && entry.index <= since => found.push((entry.index, false)),
            _ => (),
        })?;
        for (index, is_call) in found.into_iter().rev() {
            if oldest.commands == wanted {
                break;
            } else if is_call {
                oldest = ReplayStart { first: index, commands: oldest.commands + 1 };
            } else if starts.last() != Some(&oldest) {
                starts.push(oldest);
            }
        }
        high = low;
    }
    if oldest.commands == 0 {
        return Ok(Vec::new());
    }
    if starts.last() != Some(&oldest) {
        starts.push(oldest);
    }
    starts.reverse();
    Ok(starts)
}

/// The body of an entry's command; `None` if the entry has none for the machine.
pub(super) fn body_of(entry: &Entry) -> Option<Body> {
    if entry.kind != EntryKind::Normal || entry.data.is_empty() {
        return None;
    }
    Command::decode(entry.data.clone()).ok()?.body
}

/// Whether the active module may change with this entry.
fn changes_the_module(body: &Body) -> bool {
    matches!(body, Body::Activate(_) | Body::Rollback(_) | Body::SetEngine(_))
}

/// Reads a part of the entries `low..high`, from `low` on; at least one.
pub(super) fn read_entries(log: &dyn Storage, low: Index, high: Index) -> Result<Vec<Entry>, TrialError> {
    match log.entries(low, high, BYTES_PER_READ) {
        Ok(entries) if entries.is_empty() => Err(TrialError::Log(StorageError::Unavailable)),
        Ok(entries) => Ok(entries),
        // The log was compacted after the window was selected.
        Err(StorageError::Compacted) => Err(TrialError::Compacted { first: log.first_index() }),
        Err(error) => Err(TrialError::Log(error)),
    }
}

/// Calls `on` with each of the entries `low..high`, in their order.
fn each_entry(log: &dyn Storage, low: Index, high: Index, mut on: impl FnMut(Entry)) -> Result<(), TrialError> {
    let mut next = low;
    while next < high {
        let entries = read_entries(log, next, high)?;
        next += entries.len() as u64;
        entries.into_iter().for_each(&mut on);
    }
    Ok(())
}
