//! The replicas that this host has seen failing. Owns when a failure is reported to the planner, and for how long a
//! machine should not come back to a host on which it has failed. Uses no clock.

use std::{collections::BTreeMap, time::Duration};

use telegraft_proto::internal::{
    ReplicaFailure,
    replica_failure::{Cause, Stage},
};
use telegraft_raft::NodeId;

use super::tally::FailureTally;

/// A replica must fail for a fifth of `heal.after` to be reported. Shorter failures are normal: for example, a start
/// fails while a module is being fetched.
const REPORT_DELAY_DIVISOR: u32 = 5;
/// A replica that is catching up gets this many times as long as one that fails, because its successor would have to
/// copy everything.
const RECOVERY_FACTOR: u32 = 6;
/// How many times `heal.after` a failure is remembered. Otherwise a replica would alternate between two hosts.
pub(super) const MEMORY_FACTOR: u32 = 6;
/// How often that time doubles at most, if the replica comes back and fails again.
const DOUBLINGS_MAX: u32 = 4;

/// One replica in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ReplicaId {
    pub group: u64,
    pub host: NodeId,
}

/// What one check has found of a replica that does not work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Observation {
    Fails(Cause),
    /// It is far behind, but gains on the leader or copies a snapshot.
    Recovers,
    /// It cannot be judged, because its host is down or in an upgrade.
    Excused,
}

/// What the directory wants for a replica.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Placement {
    /// Its host should vote.
    Wanted,
    /// Other hosts should.
    Replaced,
    /// The machine no longer exists.
    Dropped,
}

/// The history of one replica that fails, or has failed.
struct FailureRecord {
    cause: Cause,
    tally: FailureTally,
    /// The time since the replica was replaced; `None` if it was not.
    replaced_for: Option<Duration>,
    /// How often it has come back after that.
    comebacks: u32,
}

impl FailureRecord {
    /// For how long the failure is remembered, where `after` is `heal.after`. The time doubles with each comeback.
    fn retention(&self, after: Duration) -> Duration {
        after.saturating_mul(MEMORY_FACTOR << self.comebacks.min(DOUBLINGS_MAX))
    }

    /// How the failure is reported to the planner. `None` if it is not: it is too short so far, or was too long ago.
    fn stage(&self, after: Duration) -> Option<Stage> {
        if let Some(replaced_for) = self.replaced_for {
            (replaced_for < self.retention(after)).then_some(Stage::Past)
        } else if self.tally.is_lasting() {
            Some(Stage::Lasting)
        } else {
            (self.tally.failing_for().is_some() && self.tally.total() >= after / REPORT_DELAY_DIVISOR)
                .then_some(Stage::Recent)
        }
    }

    /// Lets `time` pass. `observation` is `None` if the replica works or is gone. Returns whether the record is still
    /// needed.
    fn advance(
        &mut self,
        time: Duration,
        after: Duration,
        observation: Option<Observation>,
        placement: Placement,
    ) -> bool {
        if placement == Placement::Dropped {
            return false;
        }
        let has_failed = self.replaced_for.is_some() || self.stage(after).is_some();
        if placement == Placement::Replaced && has_failed && observation.is_none() {
            let replaced_for = self.replaced_for.unwrap_or_default() + time;
            self.replaced_for = Some(replaced_for);
            self.tally = FailureTally::new(after);
            // The record outlasts its report, so that a comeback is noticed.
            return replaced_for < self.retention(after).saturating_mul(2);
        }
        if self.replaced_for.take().is_some() {
            self.comebacks += 1;
        }
        match observation {
            Some(Observation::Fails(cause)) => {
                self.cause = cause;
                self.tally.advance(time, true);
            }
            Some(Observation::Recovers) => {
                self.cause = Cause::NoProgress;
                self.tally.advance(time / RECOVERY_FACTOR, true);
            }
            Some(Observation::Excused) => {}
            None => self.tally.advance(time, false),
        }
        self.tally.working_for() < self.retention(after)
    }
}

/// The failures that one host knows.
pub(super) struct Failures {
    /// `heal.after`.
    after: Duration,
    records: BTreeMap<ReplicaId, FailureRecord>,
}

impl Failures {
    pub fn new(after: Duration) -> Self {
        Self { after, records: BTreeMap::new() }
    }

    /// Follows a change of `heal.after`. The failures so far count against the new time.
    pub fn set_after(&mut self, after: Duration) {
        self.after = after;
        self.records.values_mut().for_each(|record| record.tally.set_after(after));
    }

    /// Lets `time` pass. The replicas without an observation work, or are gone.
    pub fn advance(
        &mut self,
        time: Duration,
        observations: &BTreeMap<ReplicaId, Observation>,
        placement: impl Fn(ReplicaId) -> Placement,
    ) {
        let after = self.after;
        for (replica, _) in observations.iter().filter(|(_, seen)| **seen != Observation::Excused) {
            let record = FailureRecord {
                cause: Cause::NoProgress,
                tally: FailureTally::new(after),
                replaced_for: None,
                comebacks: 0,
            };
            self.records.entry(*replica).or_insert(record);
        }
        self.records.retain(|replica, record| {
            record.advance(time, after, observations.get(replica).copied(), placement(*replica))
        });
    }

    /// The failures that the planner should know.
    pub fn report(&self) -> Vec<ReplicaFailure> {
        let failures = self.records.iter().filter_map(|(ReplicaId { group, host }, record)| {
            let stage = record.stage(self.after)?;
            Some(ReplicaFailure { group: *group, host: *host, cause: record.cause.into(), stage: stage.into() })
        });
        failures.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AFTER: Duration = Duration::from_secs(10);
    const FAILS: Option<Observation> = Some(Observation::Fails(Cause::CannotStart));

    /// Lets seconds pass for one replica. Returns the stage that is reported then.
    fn pass(failures: &mut Failures, seconds: u32, seen: Option<Observation>, placement: Placement) -> Option<Stage> {
        let observations: BTreeMap<_, _> =
            seen.map(|seen| (ReplicaId { group: 2, host: 1 }, seen)).into_iter().collect();
        (0..seconds).for_each(|_| failures.advance(Duration::from_secs(1), &observations, |_| placement));
        failures.report().first().map(ReplicaFailure::stage)
    }

    #[test]
    fn a_failure_is_reported_in_stages_and_ends_when_the_replica_works() {
        let mut failures = Failures::new(AFTER);
        assert_eq!(pass(&mut failures, 2, FAILS, Placement::Wanted), None);
        assert_eq!(pass(&mut failures, 1, FAILS, Placement::Wanted), Some(Stage::Recent));
        assert_eq!(pass(&mut failures, 100, Some(Observation::Excused), Placement::Wanted), Some(Stage::Recent));
        assert_eq!(pass(&mut failures, 8, FAILS, Placement::Wanted), Some(Stage::Lasting));
        assert_eq!(pass(&mut failures, 1, None, Placement::Wanted), None);
        pass(&mut failures, 60, None, Placement::Wanted);
        assert!(failures.records.is_empty());
    }

    #[test]
    fn a_replica_that_works_now_and_then_is_not_forgiven() {
        let mut failures = Failures::new(AFTER);
        for _ in 0..3 {
            pass(&mut failures, 5, FAILS, Placement::Wanted);
            pass(&mut failures, 1, None, Placement::Wanted);
        }
        assert_eq!(pass(&mut failures, 1, None, Placement::Wanted), Some(Stage::Lasting));
    }

    #[test]
    fn a_replica_that_catches_up_gets_more_time() {
        let mut failures = Failures::new(AFTER);
        assert_eq!(pass(&mut failures, 55, Some(Observation::Recovers), Placement::Wanted), Some(Stage::Recent));
        assert_eq!(pass(&mut failures, 10, Some(Observation::Recovers), Placement::Wanted), Some(Stage::Lasting));
    }

    #[test]
    fn a_host_on_which_a_replica_fails_again_is_avoided_for_twice_as_long() {
        let mut failures = Failures::new(AFTER);
        for memory_s in [60, 120, 240] {
            pass(&mut failures, 3, FAILS, Placement::Wanted);
            assert_eq!(pass(&mut failures, memory_s - 1, None, Placement::Replaced), Some(Stage::Past));
            assert_eq!(pass(&mut failures, 1, None, Placement::Replaced), None);
        }
        pass(&mut failures, 1, None, Placement::Dropped);
        assert!(failures.records.is_empty());
    }
}
