//! What the archive of one machine's log needs from the rest of this host: that compaction waits for it, and sometimes a backup.

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
};

use parking_lot::Mutex;
use telegraft_raft::Index;

/// Maximum number of compactions that wait. Each keeps the entries between two snapshots, so this bounds the log.
const WAITING_MAX: usize = 8;

/// The archive of a machine's log, as this host knows it.
#[derive(Debug, Default)]
pub struct Archive {
    /// The index up to which the archive needs no entries from this host; 0 until that is known.
    pub(super) through: AtomicU64,
    /// A backup is due at once if the newest one is before this index: later states cannot be restored from that.
    backup_from: AtomicU64,
    /// Whether that index has risen since the backups were last looked at.
    asks: AtomicBool,
    /// The indexes up to which the log is to be compacted.
    waiting: Mutex<BTreeSet<Index>>,
}

impl Archive {
    /// The index up to which the archive needs no entries from this host.
    pub fn through(&self) -> Index {
        self.through.load(Relaxed)
    }

    /// Asks for a backup now, unless there is one at this index or later.
    pub fn ask_for_backup(&self, index: Index) {
        if self.backup_from.fetch_max(index, Relaxed) < index {
            self.asks.store(true, Relaxed);
        }
    }

    /// Forgets which backups were asked for, because the machine has another place now.
    pub fn forget_requests(&self) {
        self.backup_from.store(0, Relaxed);
    }

    /// Whether a newer backup was asked for since the last call.
    pub fn takes_request(&self) -> bool {
        self.asks.swap(false, Relaxed)
    }

    /// The lowest index that the newest backup should have.
    pub fn backup_from(&self) -> Index {
        self.backup_from.load(Relaxed)
    }

    /// Records that only the archive may still need the entries up to this index.
    pub fn ask_to_compact(&self, through: Index) {
        self.waiting.lock().insert(through);
    }

    /// Whether a compaction waits for the archive.
    pub fn is_awaited(&self) -> bool {
        !self.waiting.lock().is_empty()
    }

    /// Takes the index up to which the log is to be compacted now.
    pub fn take_compaction(&self, may_wait: bool) -> Option<Index> {
        let (mut waiting, mut due) = (self.waiting.lock(), None);
        while let Some(&oldest) = waiting.first()
            && (!may_wait || oldest <= self.through() || waiting.len() > WAITING_MAX)
        {
            due = waiting.pop_first();
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compaction_waits_for_the_archive_but_not_without_bound() {
        let archive = Archive::default();
        for through in [10, 20, 30, 40, 50, 60, 70, 80, 80] {
            archive.ask_to_compact(through);
            assert_eq!(archive.take_compaction(true), None);
        }
        archive.ask_to_compact(90);
        assert_eq!(archive.take_compaction(true), Some(10));
        archive.through.store(45, Relaxed);
        assert_eq!((archive.take_compaction(true), archive.is_awaited()), (Some(40), true));
        assert_eq!((archive.take_compaction(false), archive.is_awaited()), (Some(90), false));
    }
}
