//! What this host knows of the archives of logs. The controllers in `archive/` act on it.

use std::time::{Instant, SystemTime};

use parking_lot::Mutex;
use telegraft_raft::Index;

/// The progress of one replica's archive. The lock is never held across an `await`.
pub type SharedProgress = Mutex<ArchiveProgress>;

/// What this host knows of one machine's archive.
#[derive(Clone, Debug, Default)]
pub struct ArchiveProgress {
    /// The machine's name, for which all of this holds. With another name, the machine has another place.
    pub name: String,
    /// When the next step is due; `None` if at once.
    pub due_at: Option<Instant>,
    /// Whether the last step found a backup, and archived what this host has. There may be a gap before that.
    pub is_working: bool,
    /// When the archive last had all entries of this host; `None` if it never had.
    pub complete_at: Option<SystemTime>,
    /// The newest entry to which segments lead from the newest backup.
    pub restorable_through: Index,
    /// Since when the entry after that one is neither in the archive nor in this host's log.
    pub gap_since: Option<Instant>,
    /// When a gap last asked for a backup.
    pub gap_backup_requested_at: Option<Instant>,
    /// The index of the activation at which the history was last searched for a change of the engine.
    pub checked_activation: Index,
}
