//! The compactions of one log that wait for a feature which still needs the entries, such as the log's archive.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use telegraft_raft::Index;

/// Maximum number of compactions that wait. Each keeps the entries between two snapshots, so this bounds the log.
const WAITING_MAX: usize = 8;

/// The indexes up to which a log is to be compacted.
#[derive(Debug, Default)]
pub struct Compactions(Mutex<BTreeSet<Index>>);

impl Compactions {
    /// Records that the replica no longer needs the entries up to this index.
    pub fn request(&self, through: Index) {
        self.0.lock().insert(through);
    }

    /// Whether a compaction waits that would remove entries after this index.
    pub fn wait_beyond(&self, index: Index) -> bool {
        self.0.lock().last().is_some_and(|through| *through > index)
    }

    /// Whether a compaction waits.
    pub fn are_waiting(&self) -> bool {
        !self.0.lock().is_empty()
    }

    /// Takes the highest requested index up to which the log may be compacted now; `None` if all requests must wait.
    /// A request waits while it would remove entries after `needed_after`, unless too many wait.
    pub fn take(&self, needed_after: Option<Index>) -> Option<Index> {
        let mut waiting = self.0.lock();
        let mut due = None;
        while let Some(&oldest) = waiting.first()
            && (needed_after.is_none_or(|after| oldest <= after) || waiting.len() > WAITING_MAX)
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
        let compactions = Compactions::default();
        for through in [10, 20, 30, 40, 50, 60, 70, 80, 80] {
            compactions.request(through);
            assert_eq!(compactions.take(Some(0)), None);
        }
        compactions.request(90);
        assert_eq!(compactions.take(Some(0)), Some(10));
        assert_eq!((compactions.take(Some(45)), compactions.are_waiting()), (Some(40), true));
        assert_eq!((compactions.take(None), compactions.are_waiting()), (Some(90), false));
    }
}
