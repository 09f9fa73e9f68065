//! Older states: a new machine, or one from a snapshot, applies the log up to the wanted index, with the modules that
//! were active then. Also the state at the end of a log that no majority can commit any more.

use std::{fs, io::Write, path::Path};

use telegraft_ports::{Machine, MachineFault};
use telegraft_proto::internal::SnapshotInfo;
use telegraft_raft::{Index, Storage};
use telegraft_sqlite::files::file_fault;

use super::{
    candidate::stalled,
    setup::{Stop, Trial, TrialError, TrialFolder, give_up_if},
    window::{read, undamaged},
};
use crate::{
    agree::checkpoints,
    apply::machine::SqliteMachine,
    read::reader::MachineReader,
    snapshots::{
        backup::{BackupInfo, Label, back_up_marked},
        files::SnapshotFolder,
        images::Images,
    },
};

/// Entries per transaction while the state is rebuilt.
pub const ENTRIES_PER_TRANSACTION: u64 = 1_024;
/// Maximum number of attempts to rebuild a state while the log is being compacted.
const ATTEMPTS_MAX: usize = 5;

/// The states that a host's snapshots and log lead to.
pub(super) struct Reach {
    /// The index of the oldest one; 0 for that of a new machine.
    pub oldest: Index,
    /// The newest applied index.
    pub newest: Index,
    /// The snapshots that the log can follow, the oldest first.
    bases: Vec<SnapshotInfo>,
}

/// Runs `attempt`, and repeats it a few times if the log was compacted meanwhile. A newer snapshot may then lead to the
/// wanted state, or the next attempt reports that none does.
pub(super) fn despite_compaction<T>(attempt: impl Fn() -> Result<T, TrialError>) -> Result<T, TrialError> {
    let mut attempts = 1;
    loop {
        match attempt() {
            Err(TrialError::Compacted { .. }) if attempts < ATTEMPTS_MAX => attempts += 1,
            ended => return ended,
        }
    }
}

impl Trial<'_> {
    /// Calls `on` with the state after the entry at `index` of `log`, which is the live machine's log. Rebuilds it from
    /// the newest snapshot before it, in a folder of its own.
    ///
    /// # Errors
    ///
    /// If the state cannot be rebuilt, or `on` fails: see [`TrialError`].
    pub fn at<T>(
        &self,
        log: &dyn Storage,
        index: Index,
        on: impl FnOnce(&MachineReader) -> Result<T, MachineFault>,
    ) -> Result<T, TrialError> {
        let _span = tracing::info_span!("trial").entered();
        // The folder is declared first, so that it is dropped after the machine that uses it.
        let (_folder, _machine, reader) = despite_compaction(|| {
            let reach = self.reach(log)?;
            let oldest = reach.oldest.max(1);
            let newest = reach.newest;
            if !(oldest..=newest).contains(&index) {
                return Err(TrialError::NotKept { index, oldest, newest });
            }
            self.rebuild(log, reach, index)
        })?;
        Ok(on(&reader)?)
    }

    /// Like [`back_up_marked`], after a copy of the live state has applied `log` up to `through`, whether that is
    /// committed or not.
    ///
    /// # Errors
    ///
    /// If the state cannot be copied, an entry cannot be applied, or the backup cannot be written.
    pub fn salvage(
        &self,
        log: &dyn Storage,
        through: Index,
        reserve_bytes: u64,
        label: Label<'_>,
        to: impl Write,
    ) -> Result<BackupInfo, TrialError> {
        let folder = TrialFolder::new(self.folder)?;
        let state = folder.part("state")?;
        let copy = folder.part("copy")?;
        let (mut machine, reader) = self.begin_over(Some(Images::pinned(self.live)?), &state)?;
        advance(&mut machine, log, through, self.stop, &mut |_| ())?;
        Ok(back_up_marked(&reader, &copy, reserve_bytes, label, to, self.stop)?)
    }

    /// The states that can be rebuilt now.
    pub(super) fn reach(&self, log: &dyn Storage) -> Result<Reach, TrialError> {
        let first = log.first_index();
        let newest = self.live.applied_index();
        let mut bases =
            self.live.folder().map(|folder| SnapshotFolder::of(folder).list()).transpose()?.unwrap_or_default();
        bases.retain(|info| info.index + 1 >= first);
        let oldest = if first <= 1 { Some(0) } else { bases.first().map(|info| info.index) };
        Ok(Reach { oldest: oldest.ok_or(TrialError::NoSnapshot { first })?, newest, bases })
    }

    /// Rebuilds a state within `reach`, from the newest undamaged snapshot before it, or from the log's beginning.
    pub(super) fn rebuild(
        &self,
        log: &dyn Storage,
        reach: Reach,
        index: Index,
    ) -> Result<(TrialFolder, SqliteMachine, MachineReader), TrialError> {
        let base = undamaged(self.live, log, reach.bases.into_iter().rev().filter(|info| info.index <= index))?;
        let folder = TrialFolder::new(self.folder)?;
        let (mut machine, reader) = self.begin_at(base.as_ref(), folder.path())?;
        advance(&mut machine, log, index, self.stop, &mut |_| ())?;
        Ok((folder, machine, reader))
    }

    /// Opens a machine in the folder `dir`, with the state of a snapshot, or as a new one.
    pub(super) fn begin_at(
        &self,
        base: Option<&SnapshotInfo>,
        dir: &Path,
    ) -> Result<(SqliteMachine, MachineReader), TrialError> {
        let images = |(base, live): (&SnapshotInfo, _)| Images::of_snapshot(&SnapshotFolder::of(live), base.index);
        self.begin_over(base.zip(self.live.folder()).map(images).transpose()?, dir)
    }

    /// Opens a machine in the folder `dir`, as a copy of `images`, or without them on the database that is there.
    fn begin_over(&self, images: Option<Images>, dir: &Path) -> Result<(SqliteMachine, MachineReader), TrialError> {
        // An operator's decision about the live machine holds for its copy too.
        if self.live.folder().is_some_and(checkpoints::is_ignored) {
            let ignore = dir.join(checkpoints::IGNORE_FILE);
            fs::write(&ignore, []).map_err(|error| file_fault("write", &ignore, error))?;
        }
        self.open(self.copy(images, dir)?)
    }
}

/// Applies the log up to and including the index `through`. Reports the applied index before each transaction, and at
/// the end.
pub(super) fn advance(
    machine: &mut SqliteMachine,
    log: &dyn Storage,
    through: Index,
    stop: Stop<'_>,
    on: &mut dyn FnMut(Index),
) -> Result<(), TrialError> {
    while machine.applied_index() < through {
        let low = machine.applied_index() + 1;
        on(low - 1);
        give_up_if(stop)?;
        let entries = read(log, low, (through + 1).min(low + ENTRIES_PER_TRANSACTION))?;
        let outcomes = machine.apply(&entries)?;
        machine.take_proposals();
        if outcomes.len() != entries.len() || machine.halted().is_some() {
            return Err(stalled(machine));
        }
    }
    on(through);
    Ok(())
}
