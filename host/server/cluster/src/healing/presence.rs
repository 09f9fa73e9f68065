//! For how long each host has been gone, back, or low on disk space. Owns the times after which healing acts on that. Every host
//! keeps count, so a new leader of the directory need not begin again.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use telegraft_raft::NodeId;

/// The part of `heal.after` within which hosts vanish together, and for which a host must be low on space: a fifth.
const SHORT_PART: u32 = 5;
/// How many times as long healing waits if many hosts have vanished together. They have probably lost their network or power, and
/// the others would copy much for nothing.
const MANY_FACTOR: u32 = 6;

/// Whether something holds, and for how long that has been so.
#[derive(Clone, Copy, Default)]
struct Spell(bool, Duration);

impl Spell {
    fn after(self, time: Duration, holds: bool) -> Self {
        Self(holds, if holds == self.0 { self.1 + time } else { Duration::ZERO })
    }

    fn length(self, holds: bool) -> Option<Duration> {
        (self.0 == holds).then_some(self.1)
    }
}

/// What one host has seen of the active hosts.
pub struct Presence {
    /// `heal.after`.
    after: Duration,
    /// Whether each one is missed, and whether it is low on space.
    hosts: BTreeMap<NodeId, (Spell, Spell)>,
}

impl Presence {
    pub fn new(after: Duration) -> Self {
        Self { after, hosts: BTreeMap::new() }
    }

    /// Lets `time` pass. `hosts` says of each one whether it is missed, and whether it is low on space.
    pub fn advance(&mut self, time: Duration, hosts: impl Iterator<Item = (NodeId, bool, bool)>) {
        let next = hosts.map(|(id, is_missed, is_low)| {
            let (missed, low) = self.hosts.get(&id).copied().unwrap_or_default();
            (id, (missed.after(time, is_missed), low.after(time, is_low && !is_missed)))
        });
        self.hosts = next.collect();
    }

    /// The hosts that have been missed for long enough to be `lost` too, and for how long.
    pub fn gone(&self, lost: &BTreeSet<NodeId>) -> Vec<(NodeId, Duration)> {
        let counted = self.hosts.iter().filter(|(id, _)| !lost.contains(id));
        let missed: Vec<_> =
            counted.clone().filter_map(|(id, (missed, _))| Some((*id, missed.length(true)?))).collect();
        let is_due = |(_, time): &(NodeId, Duration)| {
            let together = missed.iter().filter(|(_, other)| other.abs_diff(*time) <= self.after / SHORT_PART).count();
            let are_many = together > (counted.clone().count() / 3).max(1);
            *time >= self.after.saturating_mul(if are_many { MANY_FACTOR } else { 1 })
        };
        missed.iter().copied().filter(is_due).collect()
    }

    /// Those of these hosts that have been there without a break for long enough to get replicas.
    pub fn steady(&self, ids: &BTreeSet<NodeId>) -> Vec<NodeId> {
        let is_steady =
            |id: &NodeId| self.hosts.get(id).is_some_and(|(missed, _)| missed.length(false) >= Some(self.after));
        ids.iter().copied().filter(is_steady).collect()
    }

    /// Those of the `owed` hosts that can take their share. One that is low on space would count as served without any.
    pub fn receptive(&self, owed: &BTreeSet<NodeId>) -> Vec<NodeId> {
        let has_space = |id: &NodeId| self.hosts.get(id).is_some_and(|(_, low)| !low.0);
        self.steady(owed).into_iter().filter(has_space).collect()
    }

    /// The hosts that have been low on space for long enough to shed replicas.
    pub fn filling(&self) -> Vec<NodeId> {
        let filling = self.hosts.iter().filter(|(_, (_, low))| low.length(true) >= Some(self.after / SHORT_PART));
        filling.map(|(id, _)| *id).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lets seconds pass in a cluster of five hosts. Returns those that are gone then.
    fn pass(presence: &mut Presence, seconds: u32, missed: &[NodeId]) -> Vec<NodeId> {
        for _ in 0..seconds {
            presence.advance(Duration::from_secs(1), (1..=5).map(|id| (id, missed.contains(&id), false)));
        }
        presence.gone(&BTreeSet::new()).into_iter().map(|(id, _)| id).collect()
    }

    #[test]
    fn a_host_that_comes_and_goes_is_neither_gone_nor_steady() {
        let mut presence = Presence::new(Duration::from_secs(10));
        for _ in 0..5 {
            assert!(pass(&mut presence, 9, &[1]).is_empty() && pass(&mut presence, 9, &[]).is_empty());
            assert_eq!(presence.steady(&[1, 2].into()), [2]);
        }
        assert_eq!(pass(&mut presence, 11, &[1]), [1]);
    }

    #[test]
    fn only_hosts_that_vanish_together_are_given_more_time() {
        let mut presence = Presence::new(Duration::from_secs(10));
        assert!(pass(&mut presence, 60, &[1, 2]).is_empty());
        assert_eq!(pass(&mut presence, 1, &[1, 2]), [1, 2]);
        assert!(pass(&mut presence, 5, &[3]).is_empty());
        assert_eq!(pass(&mut presence, 6, &[3, 4]), [3]);
    }
}
