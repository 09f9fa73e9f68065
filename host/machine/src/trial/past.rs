//! Older states: a new machine, or one from a snapshot, applies the log up to the wanted index, with the modules that
//! were active then. Also the state at the end of a log that no majority can commit any more.

use std::{fs, io::Write, path::Path};

use telegraft_ports::{Machine, MachineFault};
use telegraft_proto::internal::SnapshotInfo;
use telegraft_raft::{Index, Storage};
use telegraft_sqlite::files::file_fault;

use super::{
    candidate::stalled_error,
    setup::{StopCheck, Trial, TrialError, TrialFolder, check_not_stopped},
    window::{first_undamaged, read_entries},
};
use crate::{
    agree::checkpoints,
    apply::machine::SqliteMachine,
    read::reader::MachineReader,
    snapshots::{
        backup::{BackupInfo, BackupLabel, back_up},
        files::SnapshotFolder,
        images::MachineImages,
    },
};

/// Entries per transaction while the state is rebuilt.
pub const ENTRIES_PER_TRANSACTION: u64 = 1_024;
/// Maximum number of attempts to rebuild a state while the log is being compacted.
const ATTEMPTS_MAX: usize = 5;

/// The states that a host's snapshots and log lead to.
pub(super) struct RebuildableRange {
    /// The index of the oldest one; 0 for that of a new machine.
    pub oldest: Index,
    /// The newest applied index.
    pub newest: Index,
    /// The snapshots that the log can follow, the oldest first.
    bases: Vec<SnapshotInfo>,
}

/// Runs `attempt`, and repeats it a few times if the log was compacted meanwhile. A newer snapshot may then lead to the
/// wanted state, or the next attempt reports that none does.
pub(super) fn retry_if_compacted<T>(attempt: impl Fn() -> Result<T, TrialError>) -> Result<T, TrialError> {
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
    pub fn with_state_at<T>(
        &self,
        log: &dyn Storage,
        index: Index,
        on: impl FnOnce(&MachineReader) -> Result<T, MachineFault>,
    ) -> Result<T, TrialError> {
        let _span = tracing::info_span!("trial").entered();
        // The folder is declared first, so that it is dropped after the machine that uses it.
        let (_folder, _machine, reader) = retry_if_compacted(|| {
            let reach = self.rebuildable_range(log)?;
            let oldest = reach.oldest.max(1);
            let newest = reach.newest;
            if !(oldest..=newest).contains(&index) {
                return Err(TrialError::NotKept { index, oldest, newest });
            }
            self.rebuild(log, reach, index)
        })?;
        Ok(on(&reader)?)
    }

    /// Like [`back_up`], after a copy of the live state has applied `log` up to `through`, whether that is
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
        label: BackupLabel<'_>,
        to: impl Write,
    ) -> Result<BackupInfo, TrialError> {
        let folder = TrialFolder::new(self.folder)?;
        let state = folder.create_subfolder("state")?;
        let copy = folder.create_subfolder("copy")?;
        let (mut machine, reader) = self.open_over_images(Some(MachineImages::pinned(self.live)?), &state)?;
        apply_log_through(&mut machine, log, through, self.stop, &mut |_| ())?;
        Ok(back_up(&reader, &copy, reserve_bytes, label, to, self.stop)?)
    }

    /// The states that can be rebuilt now.
    pub(super) fn rebuildable_range(&self, log: &dyn Storage) -> Result<RebuildableRange, TrialError> {
        let first = log.first_index();
        let newest = self.live.applied_index();
        let mut bases =
            self.live.folder().map(|folder| SnapshotFolder::new(folder).list()).transpose()?.unwrap_or_default();
        bases.retain(|info| info.index + 1 >= first);
        let oldest = if first <= 1 { Some(0) } else { bases.first().map(|info| info.index) };
        Ok(RebuildableRange { oldest: oldest.ok_or(TrialError::NoSnapshot { first })?, newest, bases })
    }

    /// Rebuilds a state within `reach`, from the newest undamaged snapshot before it, or from the log's beginning.
    pub(super) fn rebuild(
        &self,
        log: &dyn Storage,
        reach: RebuildableRange,
        index: Index,
    ) -> Result<(TrialFolder, SqliteMachine, MachineReader), TrialError> {
        let base = first_undamaged(self.live, log, reach.bases.into_iter().rev().filter(|info| info.index <= index))?;
        let folder = TrialFolder::new(self.folder)?;
        let (mut machine, reader) = self.open_from_snapshot(base.as_ref(), folder.path())?;
        apply_log_through(&mut machine, log, index, self.stop, &mut |_| ())?;
        Ok((folder, machine, reader))
    }

    /// Opens a machine in the folder `dir`, with the state of a snapshot, or as a new one.
    pub(super) fn open_from_snapshot(
        &self,
        base: Option<&SnapshotInfo>,
        dir: &Path,
    ) -> Result<(SqliteMachine, MachineReader), TrialError> {
        let images =
            |(base, live): (&SnapshotInfo, _)| MachineImages::of_snapshot(&SnapshotFolder::new(live), base.index);
        self.open_over_images(base.zip(self.live.folder()).map(images).transpose()?, dir)
    }

    /// Opens a machine in the folder `dir`, as a copy of `images`, or without them on the database that is there.
    fn open_over_images(
        &self,
        images: Option<MachineImages>,
        dir: &Path,
    ) -> Result<(SqliteMachine, MachineReader), TrialError> {
        // An operator's decision about the live machine holds for its copy too.
        if self.live.folder().is_some_and(checkpoints::has_ignore_file) {
            let ignore = dir.join(checkpoints::IGNORE_FILE);
            fs::write(&ignore, []).map_err(|error| file_fault("write", &ignore, error))?;
        }
        self.open(self.copy(images, dir)?)
    }
}

/// Applies the log up to and including the index `through`. Reports the applied index before each transaction, and at
/// the end.
pub(super) fn apply_log_through(
    machine: &mut SqliteMachine,
    log: &dyn Storage,
    through: Index,
    stop: StopCheck<'_>,
    on: &mut dyn FnMut(Index),
) -> Result<(), TrialError> {
    while machine.applied_index() < through {
        let low = machine.applied_index() + 1;
        on(low - 1);
        check_not_stopped(stop)?;
        let entries = read_entries(log, low, (through + 1).min(low + ENTRIES_PER_TRANSACTION))?;
        let outcomes = machine.apply(&entries)?;
        machine.take_proposals();
        if outcomes.len() != entries.len() || machine.halted().is_some() {
            return Err(stalled_error(machine));
        }
    }
    on(through);
    Ok(())
}
