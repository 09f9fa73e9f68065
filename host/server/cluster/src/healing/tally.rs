//! For how long something has failed: a host that is missed, or a replica that does not work. Owns how separate
//! failures add up, so that a sign of life does not start the count again. Uses no clock.

use std::time::Duration;

/// A failure that has ended counts for at least this part of `heal.after`, so that quick crashes add up: a tenth.
const SHORTEST_FAILURE_DIVISOR: u32 = 10;
/// A failure that has ended counts for at most half of `heal.after`, so that one long outage and a restart do not look
/// like flapping.
const LONGEST_FAILURE_DIVISOR: u32 = 2;
/// While there is no failure, the sum decays by a tenth of the time that passes.
const DECAY_DIVISOR: u32 = 10;

/// The failures of one host or replica. All are forgotten after `heal.after` without one.
#[derive(Clone, Copy)]
pub(super) struct FailureTally {
    /// `heal.after`.
    after: Duration,
    is_failing: bool,
    /// For how long `is_failing` has been what it is.
    current_duration: Duration,
    /// The sum of the failures that have ended.
    ended_total: Duration,
}

impl FailureTally {
    pub fn new(after: Duration) -> Self {
        Self { after, is_failing: false, current_duration: Duration::ZERO, ended_total: Duration::ZERO }
    }

    /// Follows a change of `heal.after`.
    pub fn set_after(&mut self, after: Duration) {
        self.after = after;
    }

    /// Lets `time` pass, at the end of which the subject `is_failing` or works. A `time` of zero means that the
    /// observer itself is cut off. A failure that ends then is not counted.
    pub fn advance(&mut self, time: Duration, is_failing: bool) {
        if is_failing != self.is_failing {
            if self.is_failing && !time.is_zero() {
                self.add_ended_failure(self.current_duration + time);
            }
            self.is_failing = is_failing;
            self.current_duration = Duration::ZERO;
            return;
        }
        self.current_duration += time;
        if self.is_steady() {
            self.ended_total = Duration::ZERO;
        } else if !is_failing {
            self.ended_total = self.ended_total.saturating_sub(time / DECAY_DIVISOR);
        }
    }

    /// Counts a failure that has begun and ended since the last call of [`Self::advance`].
    pub fn add_unseen_failure(&mut self) {
        if !self.is_failing {
            self.add_ended_failure(Duration::ZERO);
            self.current_duration = Duration::ZERO;
        }
    }

    fn add_ended_failure(&mut self, length: Duration) {
        let counted = length.clamp(self.after / SHORTEST_FAILURE_DIVISOR, self.after / LONGEST_FAILURE_DIVISOR);
        self.ended_total = self.ended_total.saturating_add(counted);
    }

    /// The length of the present failure; `None` if there is none.
    pub fn failing_for(&self) -> Option<Duration> {
        self.is_failing.then_some(self.current_duration)
    }

    /// The time since the last failure; zero during one.
    pub fn working_for(&self) -> Duration {
        if self.is_failing { Duration::ZERO } else { self.current_duration }
    }

    /// The sum of the failures, with the present one.
    pub fn total(&self) -> Duration {
        self.ended_total.saturating_add(self.failing_for().unwrap_or_default())
    }

    /// Whether the failures add up to `heal.after`.
    pub fn is_lasting(&self) -> bool {
        self.total() >= self.after
    }

    /// Whether it keeps failing and recovering. That ends when it has done either for `heal.after`.
    pub fn is_flapping(&self) -> bool {
        self.ended_total >= self.after && self.current_duration < self.after
    }

    /// Whether it flaps or is on the way to that: the failures that have ended count for more than a single one can.
    pub fn is_unstable(&self) -> bool {
        self.ended_total > self.after / LONGEST_FAILURE_DIVISOR && self.current_duration < self.after
    }

    /// Whether it has worked for `heal.after` without a break.
    pub fn is_steady(&self) -> bool {
        self.working_for() >= self.after
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AFTER: Duration = Duration::from_secs(300);

    fn pass(tally: &mut FailureTally, seconds: u32, is_failing: bool) {
        (0..seconds).for_each(|_| tally.advance(Duration::from_secs(1), is_failing));
    }

    /// The number of failures of this length and distance after which they are a series.
    fn failures_until_flapping(failing_s: u32, working_s: u32) -> Option<u32> {
        let mut tally = FailureTally::new(AFTER);
        (1..=1_000).find(|_| {
            pass(&mut tally, failing_s, true);
            pass(&mut tally, working_s, false);
            tally.is_flapping()
        })
    }

    #[test]
    fn failures_add_up_unless_they_are_far_apart() {
        assert_eq!(failures_until_flapping(1, 10), Some(11));
        assert_eq!(failures_until_flapping(60, 60), Some(6));
        assert_eq!(failures_until_flapping(280, 10), Some(3));
        assert_eq!(failures_until_flapping(280, 301), None);
    }

    #[test]
    fn one_long_outage_and_a_restart_are_no_series() {
        let mut tally = FailureTally::new(AFTER);
        pass(&mut tally, 3_600, true);
        assert!(tally.is_lasting());
        pass(&mut tally, 10, false);
        pass(&mut tally, 60, true);
        assert!(!tally.is_lasting());
        pass(&mut tally, 301, false);
        assert!(tally.is_steady() && tally.total().is_zero());
    }

    #[test]
    fn failures_do_not_count_while_the_observer_is_cut_off() {
        let mut tally = FailureTally::new(AFTER);
        (0..100).for_each(|step| tally.advance(Duration::ZERO, step % 2 == 0));
        assert!(tally.total().is_zero());
    }
}
