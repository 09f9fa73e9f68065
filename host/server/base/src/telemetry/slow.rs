//! The threshold above which a call or command is logged as slow, and the rate limit of those log lines. The limit is
//! needed because everything is slow on an overloaded host.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use super::histogram::micros;

/// The target of the log's lines about slow calls and commands.
pub const TARGET: &str = "telegraft::slow";
/// Maximum number of lines of one kind in a second.
const LINES_PER_SECOND_MAX: u32 = 10;

static THRESHOLD_US: AtomicU64 = AtomicU64::new(u64::MAX);

/// Sets the duration from which on something is slow. Zero: nothing is.
pub fn set_threshold(time: Duration) {
    THRESHOLD_US.store(if time.is_zero() { u64::MAX } else { micros(time) }, Relaxed);
}

/// The duration from which on something is slow.
pub fn threshold() -> Duration {
    Duration::from_micros(THRESHOLD_US.load(Relaxed))
}

/// Limits the lines of one kind. Has the beginning of the current second, and the number of lines in it.
pub struct LogRateLimit(Mutex<Option<(Instant, u32)>>);

impl LogRateLimit {
    /// Creates a limit of which nothing is used.
    pub const fn unused() -> Self {
        Self(Mutex::new(None))
    }

    /// Counts a line, and returns whether it may be logged now.
    pub fn try_acquire(&self) -> bool {
        let mut second = self.0.lock();
        second.take_if(|(started_at, _)| started_at.elapsed() >= Duration::from_secs(1));
        let (_, lines) = second.get_or_insert_with(|| (Instant::now(), 0));
        *lines = lines.saturating_add(1);
        *lines <= LINES_PER_SECOND_MAX
    }
}
