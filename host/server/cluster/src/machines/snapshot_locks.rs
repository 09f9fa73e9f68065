//! Lets only one task at a time take or remove a machine's snapshots, compact its log, or replace its data.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use tokio::sync::{Mutex, OwnedMutexGuard, OwnedSemaphorePermit, Semaphore};

/// Number of snapshots that clients may have taken at a time. More would compete with the log for the disk.
const REQUESTED_MAX: usize = 2;

/// One lock for each group. A lock outlasts the group's replica, so a rebuild can hold it from the stop to the next
/// start. It exists only while it is held or awaited, so idle machines have none. Cheap to clone.
#[derive(Clone)]
pub struct SnapshotLocks {
    by_group: Arc<parking_lot::Mutex<BTreeMap<u64, Weak<Mutex<()>>>>>,
    requested: Arc<Semaphore>,
}

impl Default for SnapshotLocks {
    fn default() -> Self {
        Self { by_group: Arc::default(), requested: Arc::new(Semaphore::new(REQUESTED_MAX)) }
    }
}

impl SnapshotLocks {
    /// Waits for the turn of a snapshot that a client has asked for. The turn lasts until the result is dropped.
    pub async fn requested_turn(&self) -> Option<OwnedSemaphorePermit> {
        // The semaphore is never closed.
        self.requested.clone().acquire_owned().await.ok()
    }

    /// Waits for the lock of a group, which is held until the result is dropped.
    pub async fn lock(&self, group: u64) -> OwnedMutexGuard<()> {
        self.find_or_create(group).lock_owned().await
    }

    fn find_or_create(&self, group: u64) -> Arc<Mutex<()>> {
        let mut locks = self.by_group.lock();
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
        assert_eq!(locks.by_group.lock().len(), 1);
    }

    #[test]
    fn clients_get_only_a_few_snapshots_at_a_time() {
        let locks = SnapshotLocks::default();
        let turns = [(); REQUESTED_MAX].map(|()| locks.requested_turn().now_or_never().unwrap());
        assert!(locks.requested_turn().now_or_never().is_none());
        drop(turns);
        assert!(locks.requested_turn().now_or_never().is_some());
    }
}
