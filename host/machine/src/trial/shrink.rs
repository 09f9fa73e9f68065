//! Shrinks a replica while it applies entries.
//!
//! 1. Its database and its kept states are copied [without their free space](crate::snapshots::compact).
//! 2. A second machine is opened over the copy, and applies the entries that have come meanwhile.
//! 3. The host closes the live machine. The second one applies the last entries, and must then have the same effect
//!    digest.
//! 4. The copy is synced and renamed over the live file, which has no WAL by then. The host opens the machine again.
//!
//! Only the renaming changes the replica, and both files have the same state. So a crash or a full disk loses nothing.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use telegraft_ports::{Machine as _, MachineFault, chain};
use telegraft_raft::{Index, Storage};
use telegraft_sqlite::{
    CompactionOutcome, Database,
    files::{file_fault, sync_dir, with_suffix},
    on_large_stack, sync_in_steps,
};
use telegraft_states::Bundle;

use super::{
    past::apply_log_through,
    setup::{Trial, TrialError, TrialFolder},
};
use crate::{
    agree::checkpoints,
    apply::machine::SqliteMachine,
    load::restored_from,
    modules::activations,
    read::reader::MachineReader,
    snapshots::compact::copy_image,
    state::{
        kept_files,
        schema::{self, DATABASE_FILE},
    },
};

/// The copy has caught up if it took no longer than this to apply the entries that it lacked.
const CAUGHT_UP_TIME: Duration = Duration::from_millis(50);
/// Maximum number of attempts to catch up. Then the live machine waits for the rest.
const ROUNDS_MAX: usize = 30;
/// How long the replacement waits for the reads under way. New reads and entries wait meanwhile.
const READS_TIMEOUT: Duration = Duration::from_millis(100);

/// A small copy of a replica, which can replace its files.
pub struct ShrunkCopy {
    machine: SqliteMachine,
    /// The activations whose kept states are copied.
    kept_at: Vec<Index>,
    /// Declared last, so that it is dropped after the machine that uses it.
    folder: TrialFolder,
}

/// The database that was replaced. The system frees its space when this is dropped, which takes long for a large one.
pub struct ReplacedDatabase {
    /// The applied index of the old database and of the new one.
    pub index: Index,
    _file: Option<File>,
}

/// The disk space that a replica's files take, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct FileSizes {
    /// The database with its WAL.
    pub database_bytes: u64,
    /// The kept states. Chunks that they share count once.
    pub kept_bytes: u64,
}

/// Measures the files of a live machine.
#[must_use]
pub fn file_bytes(live: &MachineReader) -> FileSizes {
    let bytes = |path: &Path| fs::metadata(path).map_or(0, |file| file.len());
    let database = live.connections().path();
    let store = live.connections().keeper().store();
    let kept = kept_files::complete_in(live_folder(live)).unwrap_or_default();
    let (lists, whole): (Vec<_>, Vec<_>) = kept.into_iter().partition(|(_, file)| kept_files::is_list(file));
    let states: Vec<_> = lists.iter().filter_map(|(at, file)| Some((*at, store.open(file).ok()?))).collect();
    let chunks = if states.is_empty() { 0 } else { Bundle::describe(&states).1 };
    FileSizes {
        database_bytes: bytes(database) + bytes(&with_suffix(database, "-wal")),
        kept_bytes: chunks + whole.iter().map(|(_, file)| bytes(file)).sum::<u64>(),
    }
}

impl Trial<'_> {
    /// Copies the live machine without its free space. At least `reserve_bytes` of the disk stay free.
    ///
    /// # Errors
    ///
    /// If the state cannot be copied.
    pub fn shrink(&self, reserve_bytes: u64) -> Result<ShrunkCopy, TrialError> {
        let _span = tracing::info_span!("trial").entered();
        // The layout of an index decides which of two equal keys a search meets, and a copy has another layout.
        if !self.live.duplicated_indexes().is_empty() {
            return Err(MachineFault::new(
                "the machine has duplicates in a UNIQUE index: remove them first; see docs/operating/repair/indexes.md",
            )
            .into());
        }
        // The database cannot be replaced while it has a kept state that is unwritten.
        self.live.connections().keeper().wait_until_written()?;
        let folder = TrialFolder::new(self.folder)?;
        let dir = folder.create_subfolder("state")?;
        let copies = folder.create_subfolder("kept")?;
        require_compacted(copy_image(
            self.live,
            self.live.connections().pin()?,
            &dir.join(DATABASE_FILE),
            reserve_bytes,
            self.stop,
        )?)?;
        let (machine, _) = self.open_from_snapshot(None, &dir)?;
        let mut kept_at = Vec::new();
        for at in activations::kept_state_indexes(machine.core().conn()?)? {
            let to = kept_files::path(&copies, at);
            // A rollback may have removed it. Damage is left to the next check, which reports it.
            if let Ok(image) = self.live.connections().kept_state(at) {
                require_compacted(copy_image(self.live, image, &to, reserve_bytes, self.stop)?)?;
                sync(&to)?;
                kept_at.push(at);
            }
        }
        Ok(ShrunkCopy { machine, kept_at, folder })
    }
}

impl ShrunkCopy {
    /// Applies the entries of `log` that the live machine has applied meanwhile, until few are left.
    ///
    /// # Errors
    ///
    /// If an entry cannot be applied again.
    pub fn catch_up(&mut self, trial: &Trial<'_>, log: &dyn Storage) -> Result<(), TrialError> {
        for _ in 0..ROUNDS_MAX {
            let started_at = Instant::now();
            self.apply_new_entries(trial, log)?;
            self.machine.make_durable()?;
            sync(&self.path())?;
            if started_at.elapsed() <= CAUGHT_UP_TIME {
                break;
            }
        }
        Ok(())
    }

    /// Replaces the files of the live machine, which must be [closed](telegraft_ports::Machine::close) until this
    /// returns. Returns `None` if a long read is in the way. Then it can be tried again.
    ///
    /// # Errors
    ///
    /// If the copy does not reach the live machine's state, or a file cannot be written. The machine can continue in
    /// any case.
    pub fn replace(&mut self, trial: &Trial<'_>, log: &dyn Storage) -> Result<Option<ReplacedDatabase>, TrialError> {
        let connections = trial.live.connections();
        let from = self.path();
        let to = connections.path();
        let dir = live_folder(trial.live);
        self.apply_new_entries(trial, log)?;
        self.machine.close()?;
        sync(&from)?;
        let Some(_alone) = connections.try_lock_out_readers(READS_TIMEOUT) else { return Ok(None) };
        on_large_stack(|| self.check_same_state(to))?;
        // SQLite removes a WAL when its last connection closes, so one that exists is still in use. After the renaming,
        // SQLite would apply an old WAL to the new file.
        if [&*from, to].iter().any(|path| with_suffix(path, "-wal").exists()) {
            return Ok(None);
        }
        sync_dir(dir)?;
        // The old file is held open, so that its space is freed when the result is dropped, and not while reads are
        // locked out.
        let file = File::open(to).ok();
        let store = connections.keeper().store();
        fs::rename(&from, to).map_err(|error| file_fault("rename", &from, error))?;
        sync_dir(dir)?;
        for at in self.kept_at.iter().filter(|at| kept_files::in_either_form(kept_files::path(dir, **at)).exists()) {
            kept_files::move_to(store, &kept_files::path(&self.folder.path().join("kept"), *at), dir)?;
        }
        sync_dir(dir)?;
        Ok(Some(ReplacedDatabase { index: self.machine.applied_index(), _file: file }))
    }

    fn path(&self) -> PathBuf {
        self.machine.core().connections().path().to_owned()
    }

    /// Applies the entries of `log` that the live machine has applied, and the copy has not.
    fn apply_new_entries(&mut self, trial: &Trial<'_>, log: &dyn Storage) -> Result<(), TrialError> {
        let _span = tracing::info_span!("trial").entered();
        match apply_log_through(&mut self.machine, log, trial.live.applied_index(), trial.stop, &mut |_| ()) {
            // It has no kept state to return to, for example.
            Err(error @ (TrialError::Stalled { .. } | TrialError::Compacted { .. })) => {
                tracing::info!(error = %chain(&error), "a shrunk copy cannot follow its machine");
                Err(cannot_follow_fault().into())
            }
            advanced => advanced,
        }
    }

    /// Checks that the database at `live` has the state of the copy, and leaves it complete in its one file.
    fn check_same_state(&self, live: &Path) -> Result<(), MachineFault> {
        let database = Database::open_writer(live)?;
        let copy = self.machine.core();
        let conn = database.host();
        let is_same = schema::read_meta(conn)? == copy.committed().meta
            && restored_from(conn)?.as_ref() == copy.restored_from()
            && checkpoints::halt_reason(conn)?.is_none();
        database.close()?;
        if is_same { Ok(()) } else { Err(cannot_follow_fault()) }
    }
}

fn cannot_follow_fault() -> MachineFault {
    MachineFault::new(
        "the copy cannot follow the machine, which may have been rolled back, restored or halted meanwhile: try again",
    )
}

fn live_folder(live: &MachineReader) -> &Path {
    live.folder().unwrap_or(Path::new("."))
}

fn sync(path: &Path) -> Result<(), MachineFault> {
    sync_in_steps(path).map_err(|error| file_fault("sync", path, error))
}

fn require_compacted(compacted: CompactionOutcome) -> Result<(), TrialError> {
    match compacted {
        CompactionOutcome::Done => Ok(()),
        CompactionOutcome::Stopped => Err(TrialError::Stopped),
        CompactionOutcome::Impossible(why) => {
            Err(MachineFault::new("the database cannot be copied without its free space").caused_by(why).into())
        }
    }
}
