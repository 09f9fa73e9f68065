//! Lets the replies that are ready at the same time share one write to their connection.
//!
//! A machine answers a batch of calls at once, each on its own task. The runtime runs a woken task next, so the task of a
//! connection would write each reply before the next one is queued: a system call and a packet for each.

use std::task::Context;

/// Size from which a write does not wait for more, in bytes.
const SMALL_BYTES: usize = 4 << 10;

/// Whether the next write to one connection has waited.
#[derive(Default)]
pub struct Coalescer {
    has_waited: bool,
}

impl Coalescer {
    /// Whether a write of so many bytes should let the tasks run first that are ready. If so, its own task is queued behind
    /// them. It waits for no timer.
    pub fn defers(&mut self, bytes: usize, cx: &Context<'_>) -> bool {
        let defers = bytes < SMALL_BYTES && !self.has_waited;
        if defers {
            self.has_waited = true;
            cx.waker().wake_by_ref();
        }
        defers
    }

    /// Notes that the write is done.
    pub fn written(&mut self) {
        self.has_waited = false;
    }
}
