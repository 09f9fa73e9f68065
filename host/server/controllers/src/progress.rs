//! How a long step shows that it is not hanging.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The time at which a step has last made progress. Clones share it, so a thread or a stream can report for the step.
#[derive(Clone, Debug)]
pub struct Progress(Arc<Mutex<Instant>>);

impl Default for Progress {
    /// Progress that begins now. Code that both a controller and a request call gets this one from the request.
    fn default() -> Self {
        Self(Arc::new(Mutex::new(Instant::now())))
    }
}

impl Progress {
    /// Renews the step's deadline. Call this when real work is done, such as a chunk that has arrived, and never from a
    /// timer.
    pub fn advance(&self) {
        *self.0.lock() = Instant::now();
    }

    /// When the step has begun, or last advanced.
    #[must_use]
    pub fn advanced_at(&self) -> Instant {
        *self.0.lock()
    }
}
