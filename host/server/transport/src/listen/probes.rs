//! Notices that the host at the other end of an accepted connection is gone. HTTP/2 sends the probes, but has only one
//! time limit for all connections of a port. So the limit for each link's [`Slowness`] is enforced here.

use std::{pin::Pin, task::Context, time::Duration};

use tokio::time::{Instant, Sleep, sleep};

use crate::slowness::Slowness;

/// Interval at which a silent peer's connection is probed. Each probe wakes both hosts.
pub const PEER_KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(4);
/// Time limit for the peer's answer on a fast link. After the interval and this limit, a host that was cut off no
/// longer counts as connected.
pub const PEER_KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Times the silence of one peer's connection.
pub struct ProbeTimer {
    timer: Pin<Box<Sleep>>,
    /// Whether the interval is over, so that the timer waits for the answer to a probe.
    awaits_answer: bool,
}

impl ProbeTimer {
    pub fn new() -> Self {
        Self { timer: Box::pin(sleep(PEER_KEEP_ALIVE_INTERVAL)), awaits_answer: false }
    }

    /// Records that bytes have arrived.
    pub fn restart(&mut self) {
        self.awaits_answer = false;
        self.timer.as_mut().reset(Instant::now() + PEER_KEEP_ALIVE_INTERVAL);
    }

    /// Whether the answer to a probe is overdue. If not, the task is woken when it may be.
    pub fn poll_overdue(&mut self, cx: &mut Context<'_>, slowness: Slowness) -> bool {
        while self.timer.as_mut().poll(cx).is_ready() {
            if self.awaits_answer {
                return true;
            }
            // Counted from now, because a host that was frozen sends its probe only now.
            self.timer.as_mut().reset(Instant::now() + slowness.scale(PEER_KEEP_ALIVE_TIMEOUT));
            self.awaits_answer = true;
        }
        false
    }
}
