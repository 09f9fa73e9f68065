//! The scrubber: checks a machine's database, snapshots and kept states for damage, a part at a time. A snapshot reads
//! only what has changed, so without this, damage elsewhere would go unnoticed until the data is needed.

use std::{ops::Range, path::PathBuf, sync::Arc};

use telegraft_ports::{FaultKind, MachineFault, chain};
use telegraft_proto::internal::SnapshotInfo;
use telegraft_raft::Index;
use telegraft_sqlite::files::remove_database;
use telegraft_states::{Image as _, IoThrottle, State};

use super::{
    files::SnapshotFolder,
    images::{applied_and_kept_indexes, is_still_kept},
};
use crate::{read::reader::MachineReader, state::kept_files};

/// What the check of a part has found.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ScrubReport {
    /// Number of chunks in the largest of the databases.
    pub chunks: usize,
    /// Number of damaged chunks that were written again from a sound copy.
    pub mended: usize,
    /// Whether a new snapshot is needed: the newest snapshot or a kept state remains damaged, or the database has
    /// changed unseen. A new snapshot replaces a damaged one. With a damaged kept state it fails, and that has the
    /// replica rebuilt from another one.
    pub needs_snapshot: bool,
}

/// What a state belongs to.
#[derive(Clone, PartialEq, Eq)]
enum Owner {
    /// The machine, which has its list at this path.
    Kept(PathBuf),
    NewestSnapshot,
    OlderSnapshot(Index),
}

/// The states of a machine.
#[derive(Default)]
struct StoredStates {
    states: Vec<Arc<State>>,
    /// One for each of those.
    owners: Vec<Owner>,
    /// The owners of those that are damaged.
    damaged: Vec<Owner>,
}

impl StoredStates {
    /// Adds the states that were `opened` for an owner, or records the owner as damaged. Other faults are returned.
    fn add(&mut self, owner: Owner, opened: Result<Vec<Arc<State>>, MachineFault>) -> Result<(), MachineFault> {
        match opened {
            Err(fault) if fault.kind == FaultKind::Damaged => {
                tracing::error!(error = %chain(&fault), "a stored state is damaged");
                self.damaged.push(owner);
            }
            opened => {
                self.states.extend(opened?);
                self.owners.resize(self.states.len(), owner);
            }
        }
        Ok(())
    }
}

impl SnapshotFolder {
    /// Reads these chunks of the live database and of all stored states, as background work. Mends what it can.
    ///
    /// # Errors
    ///
    /// If a file cannot be read; with [`FaultKind::Damaged`] if the live database is damaged.
    pub fn scrub(
        &self,
        live: &MachineReader,
        chunks: Range<usize>,
        stop: &dyn Fn() -> bool,
    ) -> Result<ScrubReport, MachineFault> {
        let pinned = live.connections().pin()?;
        let folder = self.machine.display();
        live.connections().keeper().wait_until_written()?;
        let StoredStates { states, owners, mut damaged } =
            self.open_stored_states(live, &applied_and_kept_indexes(&pinned)?.1)?;
        let checked = self.store().scrub(&states, Some(&pinned), chunks, &mut IoThrottle::in_background(0, stop))?;
        if live.is_retired() {
            return Err(MachineFault::new("the machine has stopped"));
        }
        if checked.has_missed_writes {
            tracing::error!(%folder, "the database has changed unseen, so a new snapshot compares all of it: does another program write to it?");
        }
        if checked.mended > 0 || !checked.damaged.is_empty() {
            let mended = checked.mended;
            let lost_states = checked.damaged.len();
            tracing::error!(%folder, mended, lost_states, "chunks of snapshots or kept states were damaged: check this disk");
        }
        damaged.extend(checked.damaged.iter().filter_map(|at| owners.get(*at)).cloned());
        damaged.dedup();
        let mut needs_snapshot = checked.has_missed_writes;
        for owner in damaged {
            needs_snapshot |= !matches!(owner, Owner::OlderSnapshot(_));
            match owner {
                // The damaged state is removed, so that no further snapshot links to it.
                Owner::Kept(list) => remove_database(&list)?,
                Owner::OlderSnapshot(index) if self.folder_at(index).exists() => self.set_aside(index)?,
                Owner::OlderSnapshot(_) | Owner::NewestSnapshot => {}
            }
        }
        let chunks = states.iter().map(|state| state.chunks()).fold(pinned.chunks(), usize::max);
        Ok(ScrubReport { chunks, mended: checked.mended, needs_snapshot })
    }

    /// Whether a machine whose log begins at `first_index` has a snapshot to be rebuilt from. Mends the snapshots
    /// first, also from the `live` database if the machine is open.
    ///
    /// # Errors
    ///
    /// If the snapshots cannot be listed.
    pub fn can_rebuild(&self, live: Option<&MachineReader>, first_index: Index) -> Result<bool, MachineFault> {
        // A database that cannot be pinned is too damaged to read.
        let pinned = live.and_then(|live| live.connections().pin().ok());
        self.mend(pinned.as_deref())?;
        Ok(self.oldest_usable(first_index)?.is_some())
    }

    /// Opens the kept states of the activations `kept_at`, and the states of all snapshots. Any of them may be removed
    /// meanwhile, and one that cannot be opened counts only if it should still exist.
    fn open_stored_states(&self, live: &MachineReader, kept_at: &[Index]) -> Result<StoredStates, MachineFault> {
        let mut stored = StoredStates::default();
        let snapshots = self.list()?;
        for &at in kept_at {
            let path = kept_files::in_either_form(kept_files::path(&self.machine, at));
            let lacks = |info: &SnapshotInfo| kept_files::is_lost(&kept_files::path(&self.folder_at(info.index), at));
            if kept_files::is_list(&path) && !snapshots.last().is_some_and(lacks) {
                let opened = self.store().open(&path).map(|state| vec![state]);
                if opened.is_ok() || is_still_kept(live, at)? {
                    stored.add(Owner::Kept(path), opened)?;
                }
            }
        }
        for (age, info) in snapshots.iter().rev().enumerate() {
            let opened = self.states_of(info);
            if opened.is_ok() || self.list()?.contains(info) {
                stored.add(if age == 0 { Owner::NewestSnapshot } else { Owner::OlderSnapshot(info.index) }, opened)?;
            }
        }
        Ok(stored)
    }
}
