//! The replicas that this host keeps failing to start. Owns when their moves should get another target, and for how long they should
//! not come back. Uses no clock.

use std::{collections::BTreeMap, time::Duration};

use parking_lot::Mutex;

/// The part of `heal.after` for which a start must fail: a fifth. One also fails while its module is being fetched.
const PATIENCE_PART: u32 = 5;
/// How many times `heal.after` a failure is remembered. Otherwise a move would alternate between two failing hosts.
const MEMORY_FACTOR: u32 = 6;

/// The failed starts of one host.
#[derive(Default)]
pub struct Unstarted {
    /// For how long each group has been failing.
    failing: Mutex<BTreeMap<u64, Duration>>,
    /// The groups that have failed for too long, and the time since they last did.
    reported: Mutex<BTreeMap<u64, Duration>>,
}

impl Unstarted {
    /// Lets `time` pass, in which these groups have `failed`. `after` is `heal.after`.
    pub fn advance(
        &self,
        time: Duration,
        after: Duration,
        failed: impl Iterator<Item = u64>,
        runs: impl Fn(u64) -> bool,
    ) {
        let (mut failing, mut reported) = (self.failing.lock(), self.reported.lock());
        *failing = failed.map(|group| (group, failing.get(&group).map_or(Duration::ZERO, |age| *age + time))).collect();
        reported.retain(|group, age| {
            *age += time;
            *age < after.saturating_mul(MEMORY_FACTOR) && !runs(*group)
        });
        let due = failing.iter().filter(|(_, age)| **age >= after / PATIENCE_PART);
        reported.extend(due.map(|(group, _)| (*group, Duration::ZERO)));
    }

    /// The groups that should go to other hosts.
    pub fn groups(&self) -> Vec<u64> {
        self.reported.lock().keys().copied().collect()
    }

    /// Whether there are any.
    pub fn exist(&self) -> bool {
        !self.reported.lock().is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_failure_counts_until_the_replica_runs_or_much_time_has_passed() {
        let unstarted = Unstarted::default();
        let pass = |seconds, failed: &[u64], running: u64| {
            let (time, after) = (Duration::from_secs(seconds), Duration::from_secs(10));
            unstarted.advance(time, after, failed.iter().copied(), |group| group == running);
            unstarted.groups()
        };
        assert!(pass(1, &[2, 3, 4], 0).is_empty());
        assert_eq!(pass(2, &[2, 3], 0), [2, 3]);
        assert_eq!(pass(59, &[], 3), [2]);
        assert!(pass(1, &[], 0).is_empty());
    }
}
