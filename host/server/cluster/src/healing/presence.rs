//! For how long each host has been gone, back, or low on disk space. Owns the times after which healing acts on that.
//! Every host keeps count, so a new leader of the directory need not begin again.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use telegraft_directory::planner::HostHistory;
use telegraft_raft::NodeId;

use super::tally::FailureTally;

/// A fifth of `heal.after`: outages whose lengths differ by no more count as having begun together, and a host must be
/// low on space for so long to count as filling up.
const SHORT_TIME_DIVISOR: u32 = 5;
/// How many times as long healing waits if many hosts have vanished together. They have probably lost their network or
/// power, and the others would copy much for nothing.
const MASS_OUTAGE_FACTOR: u32 = 6;

/// The state of an active host at one check.
pub(super) struct HostObservation {
    pub id: NodeId,
    /// Whether it is down or stalled.
    pub is_down_or_stalled: bool,
    pub is_low_on_space: bool,
    /// How often it has connected after it was down.
    pub return_count: u64,
}

/// Why a host should count as lost.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Absence {
    /// It is missed now, and has been for so long.
    Missed(Duration),
    /// It keeps stopping or stalling.
    Flapping,
}

/// What is known of one host.
#[derive(Clone, Copy)]
struct HostTimes {
    outages: FailureTally,
    /// For how long it has been low on space; `None` if it is not.
    low_for: Option<Duration>,
    return_count: u64,
}

/// What one host has seen of the active hosts.
pub(super) struct PresenceTracker {
    /// `heal.after`.
    after: Duration,
    hosts: BTreeMap<NodeId, HostTimes>,
}

impl PresenceTracker {
    pub fn new(after: Duration) -> Self {
        Self { after, hosts: BTreeMap::new() }
    }

    /// Follows a change of `heal.after`. The outages so far count against the new time.
    pub fn set_after(&mut self, after: Duration) {
        self.after = after;
        self.hosts.values_mut().for_each(|times| times.outages.set_after(after));
    }

    /// Lets `time` pass, at the end of which the hosts are as in these `sightings`.
    pub fn advance(&mut self, time: Duration, sightings: impl Iterator<Item = HostObservation>) {
        let mut before = std::mem::take(&mut self.hosts);
        for HostObservation { id, is_down_or_stalled: is_missed, is_low_on_space, return_count } in sightings {
            let unknown = HostTimes { outages: FailureTally::new(self.after), low_for: None, return_count };
            let mut times = before.remove(&id).unwrap_or(unknown);
            // The host has reconnected since the last check, so it had an outage, even if no check has seen it.
            if times.return_count != return_count && !time.is_zero() {
                times.outages.add_unseen_failure();
            }
            times.return_count = return_count;
            times.outages.advance(time, is_missed);
            times.low_for = if is_low_on_space && !is_missed {
                Some(times.low_for.map_or(Duration::ZERO, |low_for| low_for + time))
            } else {
                None
            };
            self.hosts.insert(id, times);
        }
    }

    /// The hosts that should now be declared lost, with the reason for each. Those that are `lost` already are left
    /// out.
    ///
    /// A host is lost after one outage of `heal.after`, or after several that add up to that. If more than a third of
    /// the hosts, and more than one, fail in the same way, they get [`MASS_OUTAGE_FACTOR`] times as long.
    pub fn newly_lost_hosts(&self, lost: &BTreeSet<NodeId>) -> Vec<(NodeId, Absence)> {
        let candidates: Vec<(NodeId, FailureTally)> =
            self.hosts.iter().filter(|(id, _)| !lost.contains(*id)).map(|(id, times)| (*id, times.outages)).collect();
        let time_limit = |similar_hosts: usize| {
            let is_mass_outage = similar_hosts > (candidates.len() / 3).max(1);
            self.after.saturating_mul(if is_mass_outage { MASS_OUTAGE_FACTOR } else { 1 })
        };
        // The number of hosts whose present outages have about this length, and so began together.
        let count_simultaneous = |length: Duration| {
            let lengths = candidates.iter().filter_map(|(_, outages)| outages.failing_for());
            lengths.filter(|other| other.abs_diff(length) <= self.after / SHORT_TIME_DIVISOR).count()
        };
        // If half of the hosts keep failing, they share the cause, and no host is better than another. Their sums do
        // not grow in step, so the first host to reach the limit must not look like the only one.
        let unstable_count = self.select(|times| times.outages.is_unstable()).len();
        let may_sum_outages = 2 * unstable_count < self.hosts.len();
        let absence = |outages: &FailureTally| match outages.failing_for() {
            // The present outage is long enough by itself.
            Some(length) if length >= time_limit(count_simultaneous(length)) => Some(Absence::Missed(length)),
            // The outages that have ended are long enough together, whether or not the host is up now.
            _ if outages.is_flapping() => {
                (may_sum_outages && outages.total() >= time_limit(unstable_count)).then_some(Absence::Flapping)
            }
            // The present outage is long enough together with earlier ones.
            Some(length) if may_sum_outages && outages.total() >= time_limit(count_simultaneous(length)) => {
                Some(Absence::Missed(outages.total()))
            }
            _ => None,
        };
        candidates.iter().filter_map(|(id, outages)| Some((*id, absence(outages)?))).collect()
    }

    /// The hosts that have been missed for `heal.after`, in one outage or in many.
    pub fn long_absent_hosts(&self) -> Vec<NodeId> {
        self.select(|times| times.outages.is_lasting()).into_iter().collect()
    }

    /// The history of the hosts, for the planner. `owed` are the hosts that are still owed their share of replicas. The
    /// planner hears only of those that can take it now: a host that is low on space would count as served without
    /// getting any.
    pub fn history(&self, owed: &BTreeSet<NodeId>, is_upgrading: bool) -> HostHistory {
        let receptive = self.select(|times| times.outages.is_steady() && times.low_for.is_none());
        HostHistory {
            steady: self.select(|times| times.outages.is_steady()),
            flapping: self.select(|times| times.outages.is_flapping()),
            filling: self.select(|times| times.low_for >= Some(self.after / SHORT_TIME_DIVISOR)),
            owed: receptive.intersection(owed).copied().collect(),
            is_upgrading,
        }
    }

    fn select(&self, predicate: impl Fn(&HostTimes) -> bool) -> BTreeSet<NodeId> {
        self.hosts.iter().filter(|(_, times)| predicate(times)).map(|(id, _)| *id).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn sighting(id: NodeId, is_missed: bool) -> HostObservation {
        HostObservation { id, is_down_or_stalled: is_missed, is_low_on_space: false, return_count: 0 }
    }

    /// Lets seconds pass in a cluster of five hosts. Returns those that are gone then.
    fn pass(presence: &mut PresenceTracker, seconds: u32, missed: &[NodeId]) -> Vec<NodeId> {
        for _ in 0..seconds {
            presence.advance(SECOND, (1..=5).map(|id| sighting(id, missed.contains(&id))));
        }
        presence.newly_lost_hosts(&BTreeSet::new()).into_iter().map(|(id, _)| id).collect()
    }

    #[test]
    fn a_host_that_comes_and_goes_is_gone_until_it_has_stayed() {
        let mut presence = PresenceTracker::new(10 * SECOND);
        assert!(pass(&mut presence, 9, &[1]).is_empty() && pass(&mut presence, 2, &[]).is_empty());
        assert_eq!(pass(&mut presence, 9, &[1]), [1]);
        pass(&mut presence, 2, &[]);
        pass(&mut presence, 9, &[1]);
        assert_eq!(pass(&mut presence, 2, &[]), [1], "it is up for the moment");
        let history = presence.history(&BTreeSet::new(), false);
        assert!(history.flapping.contains(&1) && !history.steady.contains(&1));
        assert!(pass(&mut presence, 10, &[]).is_empty());
        assert!(presence.history(&BTreeSet::new(), false).steady.contains(&1));
    }

    #[test]
    fn restarts_count_although_the_host_is_never_seen_down() {
        let mut presence = PresenceTracker::new(300 * SECOND);
        for second in 0..100 {
            let restarts = |id| if id == 1 { second / 5 } else { 0 };
            presence.advance(
                SECOND,
                (1..=5).map(|id| HostObservation { return_count: restarts(id), ..sighting(id, false) }),
            );
        }
        assert_eq!(presence.newly_lost_hosts(&BTreeSet::new()), [(1, Absence::Flapping)]);
    }

    #[test]
    fn rolling_restarts_lose_no_host() {
        let mut presence = PresenceTracker::new(300 * SECOND);
        for id in (1..=5).cycle().take(15) {
            assert!(pass(&mut presence, 60, &[id]).is_empty() && pass(&mut presence, 5, &[]).is_empty());
        }
    }

    #[test]
    fn no_host_is_lost_for_flapping_if_most_of_them_do() {
        let mut presence = PresenceTracker::new(10 * SECOND);
        for _ in 0..100 {
            assert!(pass(&mut presence, 4, &[1, 2, 3]).is_empty() && pass(&mut presence, 2, &[]).is_empty());
        }
    }

    #[test]
    fn no_host_is_lost_if_all_of_them_stall_in_turns() {
        let mut presence = PresenceTracker::new(300 * SECOND);
        for id in (1..=5).cycle().take(200) {
            assert!(pass(&mut presence, 3, &[id]).is_empty() && pass(&mut presence, 5, &[]).is_empty());
        }
    }

    #[test]
    fn only_hosts_that_vanish_together_are_given_more_time() {
        let mut presence = PresenceTracker::new(10 * SECOND);
        assert!(pass(&mut presence, 60, &[1, 2]).is_empty());
        assert_eq!(pass(&mut presence, 1, &[1, 2]), [1, 2]);
        assert!(pass(&mut presence, 5, &[3]).is_empty());
        assert_eq!(pass(&mut presence, 6, &[3, 4]), [3]);
    }
}
