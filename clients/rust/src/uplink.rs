//! The time that large calls need on a slow link. The transport does not tell how much of a request has arrived.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

/// Smaller calls get no additional time.
const LARGE_BYTES: usize = 16 << 10;
/// The slowest link that is expected: 64 kbit/s.
const BYTES_PER_MILLISECOND: u64 = 8;

/// The bytes of the large calls that are under way. Other calls wait behind them.
#[derive(Default)]
pub(crate) struct Uplink(AtomicU64);

/// Counts a call until it is dropped.
pub(crate) struct UploadGuard<'a>(&'a Uplink, u64);

impl Uplink {
    pub fn track_upload(&self, bytes: usize) -> UploadGuard<'_> {
        let counted = if bytes < LARGE_BYTES { 0 } else { bytes as u64 };
        self.0.fetch_add(counted, Relaxed);
        UploadGuard(self, counted)
    }

    /// What an attempt that begins now gets in addition to its time limit.
    pub fn allowance(&self) -> Duration {
        Duration::from_millis(self.0.load(Relaxed) / BYTES_PER_MILLISECOND)
    }
}

impl Drop for UploadGuard<'_> {
    fn drop(&mut self) {
        self.0.0.fetch_sub(self.1, Relaxed);
    }
}
