//! Lets only one task at a time take or remove a machine's snapshots, compact its log, or replace its data.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use tokio::sync::{Mutex, OwnedMutexGuard};

/// One lock for each group. A lock outlasts the group's replica, so a rebuild can hold it from the stop to the next
/// start. It exists only while it is held or awaited, so idle machines have none. Cheap to clone.
#[derive(Clone, Default)]
pub struct SnapshotLocks(Arc<parking_lot::Mutex<BTreeMap<u64, Weak<Mutex<()>>>>>);

impl SnapshotLocks {
    /// Waits for the lock of a group, which is held until the result is dropped.
    pub async fn lock(&self, group: u64) -> OwnedMutexGuard<()> {
        self.find_or_create(group).lock_owned().await
    }

    fn find_or_create(&self, group: u64) -> Arc<Mutex<()>> {
        let mut locks = self.0.lock();
        if let Some(lock) = locks.get(&group).and_then(Weak::upgrade) {
            return lock;
        }
        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = Arc::default();
        locks.insert(group, Arc::downgrade(&lock));
        lock
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn a_lock_holds_up_only_its_own_group_and_is_forgotten_after_its_use() {
        let locks = SnapshotLocks::default();
        let held = locks.lock(2).now_or_never().unwrap();
        assert!(locks.lock(3).now_or_never().is_some());
        assert!(locks.lock(2).now_or_never().is_none());
        drop(held);
        assert!(locks.lock(2).now_or_never().is_some());
        assert_eq!(locks.0.lock().len(), 1);
    }
}
