//! Compares clocks. Entries carry the time of the leader that proposed them, and the machine's time never decreases: a
//! leader with a clock that is ahead would stop time for all modules until the other clocks have reached it. So this
//! host's clock is compared with those of the other hosts before an entry gets its time (`host::condition`).

use std::{
    sync::atomic::{AtomicBool, AtomicI64, Ordering::Relaxed},
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use nix::time::{ClockId, clock_gettime};
use parking_lot::Mutex;
use tokio::sync::watch;

/// Smallest jump of this host's clock that counts as the clock being set, in microseconds. On a busy computer, a delay
/// between the readings of the two clocks looks like a small jump.
const CLOCK_JUMP_US_MIN: u64 = 10_000;

#[cfg(target_os = "linux")]
const BOOT_CLOCK: ClockId = ClockId::CLOCK_BOOTTIME;
#[cfg(not(target_os = "linux"))]
const BOOT_CLOCK: ClockId = ClockId::CLOCK_MONOTONIC;

/// Reads a clock that keeps running while this process is paused and while the computer is suspended, for leases and
/// revocations. A virtual machine that is frozen together with its clock notices nothing, so leases and revocations are
/// not safe there.
///
/// # Errors
///
/// Fails if the system has no such clock.
pub fn since_boot() -> nix::Result<Duration> {
    clock_gettime(BOOT_CLOCK).map(Duration::from)
}

/// Microseconds since the Unix epoch that a clock showed, or would have shown, when this process started. It changes
/// only if the clock is set, so clocks that were read at different times can be compared.
pub type ClockOrigin = i64;

/// This host's clock, and the median of all hosts' clocks.
#[derive(Debug)]
pub struct HostClock {
    started: Instant,
    /// Microseconds that a unit test adds to this host's clock.
    #[cfg(test)]
    simulated_us: AtomicI64,
    /// The median of the origins of all hosts' clocks, including this one.
    median: AtomicI64,
    /// Whether this clock was last found to be too far from the median.
    is_off: AtomicBool,
    /// Held while the median is determined, so that the newest knowledge is stored last.
    comparing: Mutex<()>,
    /// The origin of this clock when it was last found to have been set.
    origin_after_jump: watch::Sender<ClockOrigin>,
}

impl Default for HostClock {
    fn default() -> Self {
        let clock = Self {
            started: Instant::now(),
            #[cfg(test)]
            simulated_us: AtomicI64::default(),
            median: AtomicI64::default(),
            is_off: AtomicBool::default(),
            comparing: Mutex::default(),
            origin_after_jump: watch::Sender::default(),
        };
        clock.update_median(Vec::new);
        clock
    }
}

impl HostClock {
    /// Microseconds since the Unix epoch.
    pub fn now_us(&self) -> u64 {
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        #[cfg(test)]
        let since_epoch = since_epoch + Duration::from_micros(self.simulated_us.load(Relaxed).unsigned_abs());
        u64::try_from(since_epoch.as_micros()).unwrap_or(u64::MAX)
    }

    /// Like [`Self::now_us`], but by the median of all hosts' clocks while this clock is too far from that.
    pub fn agreed_now_us(&self) -> u64 {
        let now_us = self.now_us();
        if !self.is_off.load(Relaxed) {
            return now_us;
        }
        now_us.saturating_add_signed(self.offset_us(self.origin(now_us)).saturating_neg())
    }

    /// The origin of a clock that shows `now_us` now.
    pub fn origin(&self, now_us: u64) -> ClockOrigin {
        let elapsed = i64::try_from(self.started.elapsed().as_micros()).unwrap_or(i64::MAX);
        i64::try_from(now_us).unwrap_or(i64::MAX).saturating_sub(elapsed)
    }

    /// How far a clock is from the median of all hosts' clocks, in microseconds. Negative if it is behind.
    pub fn offset_us(&self, origin: ClockOrigin) -> i64 {
        origin.saturating_sub(self.median.load(Relaxed))
    }

    /// Determines the median of this host's clock and the others', and notices if this host's clock has jumped.
    ///
    /// Of two clocks in the middle, the earlier one counts. A machine's time that lags catches up later, but a time
    /// that is too far ahead can never be taken back.
    pub fn update_median(&self, others: impl FnOnce() -> Vec<ClockOrigin>) {
        let _comparing = self.comparing.lock();
        let mut origins = others();
        let own = self.origin(self.now_us());
        if self.origin_after_jump.borrow().abs_diff(own) >= CLOCK_JUMP_US_MIN {
            self.origin_after_jump.send_replace(own);
        }
        origins.push(own);
        origins.sort_unstable();
        if let Some(median) = origins.get((origins.len() - 1) / 2) {
            self.median.store(*median, Relaxed);
        }
    }

    /// Changes when a comparison finds that this host's clock has been set.
    pub fn watch_jumps(&self) -> watch::Receiver<ClockOrigin> {
        self.origin_after_jump.subscribe()
    }

    /// Records whether this clock is too far from the median. Returns whether that has changed.
    pub fn set_off(&self, off: bool) -> bool {
        self.is_off.swap(off, Relaxed) != off
    }

    /// Sets this host's clock ahead, for a unit test.
    #[cfg(test)]
    pub fn simulate(&self, ahead_us: i64) {
        self.simulated_us.store(ahead_us, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clocks_are_compared_with_the_median_and_of_two_the_earlier_one_counts() {
        const HOUR: i64 = 3_600_000_000;
        let clock = HostClock::default();
        let own = || clock.origin(clock.now_us());
        let offset = |others: &[i64]| {
            let now = own();
            clock.update_median(|| others.iter().map(|ahead| now + ahead).collect());
            // Rounded, since time passes between two looks at the clock.
            (clock.offset_us(own()) + HOUR / 2).div_euclid(HOUR)
        };
        for (others, expected) in [
            (&[][..], 0),
            (&[0, 0], 0),
            (&[0, 640_000 * HOUR], 0),
            (&[-HOUR, -HOUR], 1),
            (&[HOUR, 2 * HOUR], -1),
            (&[2 * HOUR], 0),
            (&[-2 * HOUR], 2),
            (&[-HOUR, 0, HOUR], 0),
        ] {
            assert_eq!(offset(others), expected, "{others:?}");
        }
        // The clock is set while the host runs.
        assert_eq!(offset(&[0, 0]), 0);
        clock.simulate(5 * HOUR);
        assert_eq!((clock.offset_us(own()) + HOUR / 2).div_euclid(HOUR), 5);
    }
}
