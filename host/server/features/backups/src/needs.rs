//! What the archive of one machine's log needs: the entries that it lacks, and sometimes a backup.

use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use telegraft_raft::Index;
use telegraft_server_controllers::Trigger;

use crate::archive_state::SharedProgress;

/// How long the log is kept for a client's backup. The client asks for the log only after it has backed up all other
/// machines.
const LOG_HOLD_TIME_MAX: Duration = Duration::from_hours(6);

/// The archive of a machine's log, as this host knows it.
#[derive(Default)]
pub struct ArchiveNeeds {
    /// The index up to which the archive needs no entries from this host; 0 until that is known.
    pub(super) through: AtomicU64,
    /// A backup is due at once if the newest one is before this index: later states cannot be restored from that.
    backup_from: AtomicU64,
    /// Whether that index has risen since the backups were last looked at.
    has_new_request: AtomicBool,
    /// The index after which a client's backup will ask for the log, and until when at most.
    log_hold: Mutex<Option<(Index, Instant)>>,
    /// What the archiver knows of this archive.
    pub(super) progress: SharedProgress,
    /// Wakes the controller that writes backups.
    scheduler: Trigger,
}

impl ArchiveNeeds {
    /// The needs of a replica that has just started. Its requests for backups wake the `scheduler`.
    pub fn new(scheduler: Trigger) -> Self {
        Self { scheduler, ..Self::default() }
    }

    /// The index up to which the archive needs no entries from this host.
    pub fn through(&self) -> Index {
        self.through.load(Relaxed)
    }

    /// Keeps the log after an index for a client's backup. With `None`, ends that.
    pub fn hold_log_after(&self, after: Option<Index>) {
        let earliest = after.map(|after| self.log_held_after().map_or(after, |other| other.min(after)));
        *self.log_hold.lock() = earliest.map(|after| (after, Instant::now() + LOG_HOLD_TIME_MAX));
    }

    /// The index after which the log is kept for a client.
    pub fn log_held_after(&self) -> Option<Index> {
        self.log_hold.lock().filter(|(_, until)| Instant::now() < *until).map(|(after, _)| after)
    }

    /// Asks for a backup now, unless there is one at this index or later.
    pub fn ask_for_backup(&self, index: Index) {
        if self.backup_from.fetch_max(index, Relaxed) < index {
            self.has_new_request.store(true, Relaxed);
            self.scheduler.wake();
        }
    }

    /// Forgets which backups were asked for, because the machine has another place now, or its place has lost them.
    pub fn forget_requests(&self) {
        self.backup_from.store(0, Relaxed);
    }

    /// Whether a newer backup was asked for since the last call.
    pub fn take_request(&self) -> bool {
        self.has_new_request.swap(false, Relaxed)
    }

    /// The lowest index that the newest backup should have.
    pub fn backup_from(&self) -> Index {
        self.backup_from.load(Relaxed)
    }
}
