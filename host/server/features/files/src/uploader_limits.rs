//! Keeps one user from holding all memory of uploads. An upload has no minimum rate, so it may keep its share for hours.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// What each user may hold of one pool of memory.
pub(crate) struct UploaderLimits {
    bytes_max: usize,
    /// The bytes that each principal may still take. An entry lives while one of its uploads runs or waits.
    free_bytes: Mutex<BTreeMap<String, Weak<Semaphore>>>,
}

impl UploaderLimits {
    /// Gives each user half of a pool.
    pub(crate) fn of_pool(pool_bytes: u64) -> Self {
        Self { bytes_max: (pool_bytes / 2) as usize, free_bytes: Mutex::default() }
    }

    /// Waits until a user may hold `bytes` more, which must be at most half of the pool.
    pub(crate) async fn take(&self, principal: &str, bytes: u64) -> Option<OwnedSemaphorePermit> {
        let permits = u32::try_from(bytes).ok()?;
        self.free_bytes_of(principal).acquire_many_owned(permits).await.ok()
    }

    fn free_bytes_of(&self, principal: &str) -> Arc<Semaphore> {
        let mut by_principal = self.free_bytes.lock();
        if let Some(semaphore) = by_principal.get(principal).and_then(Weak::upgrade) {
            return semaphore;
        }
        by_principal.retain(|_, semaphore| semaphore.strong_count() > 0);
        let semaphore = Arc::new(Semaphore::new(self.bytes_max));
        // Only an open host has uploaders without a principal. It cannot tell them apart, so they share no limit.
        if !principal.is_empty() {
            by_principal.insert(principal.to_owned(), Arc::downgrade(&semaphore));
        }
        semaphore
    }
}
