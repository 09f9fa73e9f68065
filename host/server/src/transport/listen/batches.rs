//! Reads a connection in batches while its calls are being refused (docs/operating/overload.md). Owns when it is read.
//!
//! Under overload, a wake-up and two system calls for each call would take the time that the admitted calls need. Those wait
//! much longer in the machine's queue anyway. All such connections are read at the same moments, so their writes also share
//! the messages between hosts and the syncs of the log.

use std::{pin::Pin, sync::LazyLock, task::Context, time::Duration};

use tokio::{
    net::TcpStream,
    time::{Instant, Sleep, sleep_until},
};

/// Time between two batches.
const INTERVAL: Duration = Duration::from_millis(20);
/// How long after a refusal a connection is read in batches. An overloaded machine admits calls and refuses them in turns.
const LASTS: Duration = Duration::from_secs(1);
/// Number of bytes that may arrive during a pause before the system wakes a thread for them.
const QUIET_BYTES: i32 = 32 << 10;

/// The moment from which the batches of all connections are timed.
static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// When one connection is read.
#[derive(Default)]
pub struct Batches {
    /// Until when it is read in batches.
    end: Option<Instant>,
    /// Whether bytes were read since the last pause. A silent connection needs no timer.
    has_read: bool,
    pause: Option<Pin<Box<Sleep>>>,
}

impl Batches {
    /// Notes that a call of the connection was refused.
    pub fn refused(&mut self) {
        self.end = Some(Instant::now() + LASTS);
    }

    /// Whether reading has to wait. If so, the task is woken at the end of the pause.
    pub fn is_paused(&mut self, socket: &TcpStream, cx: &mut Context<'_>) -> bool {
        if self.pause.as_mut().is_some_and(|pause| pause.as_mut().poll(cx).is_ready()) {
            self.pause = None;
            wake_at(socket, 1);
        }
        self.pause.is_some()
    }

    /// Notes that bytes were read.
    pub fn read(&mut self) {
        self.has_read = true;
    }

    /// Notes that all bytes were read that have arrived, which ends a batch.
    pub fn drained(&mut self, socket: &TcpStream, cx: &mut Context<'_>) {
        let (true, Some(end)) = (std::mem::take(&mut self.has_read), self.end) else { return };
        let now = Instant::now();
        if now >= end {
            self.end = None;
            return;
        }
        let mut pause = Box::pin(sleep_until(next_batch(*ORIGIN, now)));
        if pause.as_mut().poll(cx).is_pending() {
            self.pause = Some(pause);
            wake_at(socket, QUIET_BYTES);
        }
    }
}

/// The first multiple of [`INTERVAL`] after `now`.
fn next_batch(origin: Instant, now: Instant) -> Instant {
    let passed = now.saturating_duration_since(origin).as_nanos() % INTERVAL.as_nanos();
    now + INTERVAL - Duration::from_nanos(passed as u64)
}

/// Sets the number of unread bytes at which a socket is reported as readable (`SO_RCVLOWAT` in socket(7)). Otherwise each
/// packet would wake a thread, even if no task waits for it. If enough bytes are there already, Linux reports them now.
#[cfg(target_os = "linux")]
#[allow(unsafe_code, reason = "the libraries in use have no safe form of this option")]
fn wake_at(socket: &TcpStream, bytes: i32) {
    use std::os::fd::AsRawFd as _;

    let (value, size) = ((&raw const bytes).cast(), size_of::<i32>() as libc::socklen_t);
    // SAFETY: the call reads `size` bytes of an integer of that size on this stack, and the socket is open while it is borrowed.
    // It cannot fail for a TCP socket.
    unsafe { libc::setsockopt(socket.as_raw_fd(), libc::SOL_SOCKET, libc::SO_RCVLOWAT, value, size) };
}

#[cfg(not(target_os = "linux"))]
fn wake_at(_socket: &TcpStream, _bytes: i32) {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_connections_have_their_next_batch_at_the_same_moment() {
        let origin = Instant::now();
        for (now_ms, next_ms) in [(0, 20), (41, 60), (59, 60), (60, 80)] {
            let [now, next] = [now_ms, next_ms].map(|ms| origin + Duration::from_millis(ms));
            assert_eq!(next_batch(origin, now), next);
        }
    }
}
