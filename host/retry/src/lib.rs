//! The one policy for the pauses between the attempts of something that keeps failing: exponential backoff with jitter.
//!
//! This crate only computes pauses, and neither sleeps nor reads a clock. Its jitter is seeded from `rand`, which the
//! simulator of whole hosts controls.

#![forbid(unsafe_code)]

use std::time::Duration;

use backon::{BackoffBuilder as _, ExponentialBackoff, ExponentialBuilder};

/// Pauses that double, up to a maximum. Each is shortened at random by up to half, so that hosts which have failed
/// together do not try again together.
#[derive(Debug)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    /// `None` until the first pause, so that a `Backoff` can be a constant.
    pauses: Option<ExponentialBackoff>,
}

impl Backoff {
    /// Pauses from `first` to `max`.
    #[must_use]
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self { first, max, pauses: None }
    }

    /// The longest pause.
    #[must_use]
    pub const fn max(&self) -> Duration {
        self.max
    }

    /// Returns the pause before the next attempt. Does not sleep.
    pub fn next_pause(&mut self) -> Duration {
        let pauses = self.pauses.get_or_insert_with(|| {
            // The library's jitter adds up to as much again, so it gets half of each bound.
            ExponentialBuilder::new()
                .with_min_delay(self.first.min(self.max) / 2)
                .with_max_delay(self.max / 2)
                .without_max_times()
                .with_jitter()
                .with_jitter_seed(rand::random())
                .build()
        });
        pauses.next().unwrap_or(self.max).min(self.max)
    }

    /// Begins again with the first pause.
    pub fn reset(&mut self) {
        self.pauses = None;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const PAUSES: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(10));

    #[test]
    fn pauses_double_up_to_the_maximum_and_begin_again_after_a_reset() {
        let mut backoff = PAUSES;
        for longest_s in [2, 4, 8, 10, 10] {
            let longest = Duration::from_secs(longest_s);
            let pause = backoff.next_pause();
            assert!((longest / 2..=longest).contains(&pause), "{pause:?} instead of up to {longest:?}");
        }
        backoff.reset();
        assert!(backoff.next_pause() <= Duration::from_secs(2));
    }

    #[test]
    fn hosts_that_fail_together_get_different_pauses() {
        let first_pause = |_| Backoff::new(Duration::from_secs(2), Duration::from_secs(10)).next_pause();
        let pauses: BTreeSet<Duration> = (0..20).map(first_pause).collect();
        assert!(pauses.len() > 10, "{pauses:?}");
    }
}
