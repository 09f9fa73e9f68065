//! The parts that all trials share: the folder, cancellation, and errors.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use telegraft_ports::MachineFault;
use telegraft_raft::{Index, StorageError};

use telegraft_sqlite::files::file_fault;
use telegraft_wasm::{BadModule, Compiler};

use crate::read::reader::MachineReader;

/// Returns whether the trial's caller is gone. Called from time to time.
pub type StopCheck<'a> = &'a dyn Fn() -> bool;

/// Starts trials of modules for one machine.
pub struct Trial<'a> {
    /// The compiler of the live machine, which has its modules compiled already.
    pub compiler: &'a Compiler,
    /// The live machine.
    pub live: &'a MachineReader,
    /// The folder in which each trial creates its own.
    pub folder: &'a Path,
    /// Cancels the trial. Checked while copying, between replayed entries, and between the transactions that rebuild an
    /// older state. A call of a module is not interrupted, only bounded by its limits.
    pub stop: StopCheck<'a>,
}

/// Why a trial gave no report. The live machine is never changed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum TrialError {
    /// The module did not pass inspection. Its upload would be refused too.
    #[error("the module is refused")]
    Module(#[from] BadModule),
    /// No module is active, so there is nothing to compare with.
    #[error("no module is active, so there is nothing to compare with: activate one, or try this one with a dry run")]
    NoModule,
    /// The copy is halted, for the same reason as the live machine or by the candidate's activation.
    #[error("a copy of this host's machine is halted: {0}. Try it on another host")]
    Halted(String),
    /// The log's older entries cannot be applied again.
    #[error(
        "this host's log cannot be applied again: a copy of its machine halts before index {at}: {why}. Try it \
         on another host; a dry run needs no log"
    )]
    Stalled {
        /// Index of the entry before which the copy halted.
        at: Index,
        /// Why the copy halted.
        why: String,
    },
    /// The state before the newest writes cannot be rebuilt, because the log was compacted.
    #[error(
        "the state before the newest writes cannot be rebuilt: this host's log was compacted and begins at index \
         {first}. A dry run needs no log"
    )]
    Compacted {
        /// Index of the oldest entry in the log.
        first: Index,
    },
    /// The state at this index cannot be rebuilt.
    #[error(
        "the state at index {index} cannot be rebuilt: the snapshots and the log of this host reach from index {oldest} to \
         {newest}. Another host may have others"
    )]
    NotKept {
        /// The wanted index.
        index: Index,
        /// The oldest index whose state can be rebuilt.
        oldest: Index,
        /// The newest applied index.
        newest: Index,
    },
    /// The state before this entry cannot be rebuilt, or the entry is not applied.
    #[error("entry {index} cannot be explained: {}", explainable(*index, *oldest, *newest))]
    EntryNotKept {
        /// The wanted index.
        index: Index,
        /// The oldest entry that can be explained.
        oldest: Index,
        /// The newest applied index.
        newest: Index,
    },
    /// No older state can be rebuilt, because the log was compacted, and there is no snapshot.
    #[error(
        "no older state can be rebuilt on this host now: its log begins at index {first}, and it has no snapshot before that. \
         Ask another host, or try again when this one has taken a snapshot"
    )]
    NoSnapshot {
        /// Index of the oldest entry in the log.
        first: Index,
    },
    /// The snapshots from which the state could be rebuilt are damaged.
    #[error("this host's snapshot at index {index} is damaged: ask another host, and check this one's disk")]
    Damaged {
        /// The index of one of them.
        index: Index,
    },
    /// A module's migrations run too much SQL to be compared with those of another.
    #[error(
        "the statements of the migrations have more than {mebibytes_max} MiB with their parameters, so they cannot be \
         compared with those that have run: load such data with `telegraft import`"
    )]
    LongMigrations {
        /// The limit, in MiB.
        mebibytes_max: usize,
    },
    /// No module has applied a write yet.
    #[error(
        "there is nothing to replay: no write has come since a module was first activated (the current one at index {since})"
    )]
    NoCommands {
        /// Index of the newest activation.
        since: Index,
    },
    /// The log could not be read.
    #[error("this host's log cannot be applied again")]
    Log(#[source] StorageError),
    /// The copy's file or engine failed.
    #[error(transparent)]
    Fault(#[from] MachineFault),
    /// The trial's caller is gone.
    #[error("the trial was stopped: its caller is gone")]
    Stopped,
}

/// The part of an error message that says why this host cannot explain the entry at `index`. It can explain those from
/// `oldest` to `newest`, which are none if `oldest` is the greater.
fn explainable(index: Index, oldest: Index, newest: Index) -> String {
    if index > newest {
        format!("the newest entry that this host has applied is {newest}")
    } else if oldest > newest {
        format!("this host's oldest snapshot has all entries up to {newest}. Another host may reach further back")
    } else {
        format!(
            "the snapshots and the log of this host reach from entry {oldest} to {newest}. Another host may reach further back"
        )
    }
}

/// The folder with the copies of one trial. Removed on drop.
#[derive(Debug)]
pub struct TrialFolder {
    path: PathBuf,
}

impl TrialFolder {
    /// Creates a folder in `parent`, which is created too if it does not exist.
    ///
    /// # Errors
    ///
    /// If the folder cannot be created.
    pub fn new(parent: &Path) -> Result<Self, TrialError> {
        static NUMBER: AtomicU64 = AtomicU64::new(0);
        let path = parent.join(format!("{}-{}", std::process::id(), NUMBER.fetch_add(1, Relaxed)));
        create_folder(&path)?;
        Ok(TrialFolder { path })
    }

    /// Creates a folder within this one.
    pub(super) fn create_subfolder(&self, name: &str) -> Result<PathBuf, TrialError> {
        let path = self.path.join(name);
        create_folder(&path)?;
        Ok(path)
    }

    /// Removes what trials of an earlier process left in `parent`.
    ///
    /// # Errors
    ///
    /// If a file or folder cannot be removed.
    pub fn clear_leftovers(parent: &Path) -> io::Result<()> {
        match fs::remove_dir_all(parent) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// The folder's path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for TrialFolder {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.path) {
            tracing::warn!(path = %self.path.display(), %error, "a trial's folder is left until the next start");
        }
    }
}

fn create_folder(path: &Path) -> Result<(), TrialError> {
    fs::create_dir_all(path).map_err(|error| file_fault("make the folder", path, error).into())
}

/// Returns an error if the trial's caller is gone.
pub(super) fn check_not_stopped(stop: StopCheck<'_>) -> Result<(), TrialError> {
    if stop() { Err(TrialError::Stopped) } else { Ok(()) }
}
