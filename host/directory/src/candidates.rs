//! The candidates for a replica: the active hosts, ordered by zone and by their number of votes. A host's *votes* are
//! the groups in which it should be a voter. This file chooses the best host for one more replica, and the best move of
//! one. A choice looks only at the host with the fewest votes in each zone, so it takes no longer in a larger cluster.
//!
//! The choices are part of the directory's state, so every release must make the same ones.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use telegraft_raft::NodeId;

use crate::state::State;

#[derive(Clone, Copy)]
struct Candidate {
    id: NodeId,
    /// The position of the host's zone in [`Candidates::zones`].
    zone: usize,
    votes: i64,
}

/// The active hosts with their zones and votes, while replicas are being placed.
pub(crate) struct Candidates {
    hosts: BTreeMap<NodeId, Candidate>,
    /// The votes and ids of each zone's hosts that may get replicas. Lost hosts are normally left out: they keep the
    /// replicas that they have, but get no more.
    zones: Vec<BTreeSet<(i64, NodeId)>>,
}

impl Candidates {
    /// Groups the active hosts by zone, each with its present number of votes. Lost hosts are not offered as targets,
    /// unless fewer than three hosts would be left without them.
    pub(crate) fn from_state(state: &State) -> Self {
        let mut positions = BTreeMap::new();
        let mut zones = Vec::<Vec<_>>::new();
        // A machine with only two voters would need both, even after a lost host has returned. So if fewer than three
        // hosts are left, enough of the lost hosts are offered to make three.
        let lost_hosts_needed = (3 + state.lost_hosts.len()).saturating_sub(state.active_hosts().count());
        let is_offered = |id| state.lost_hosts.iter().skip(lost_hosts_needed).all(|lost| *lost != id);
        let hosts = state.active_hosts().map(|host| {
            let zone = *positions.entry(&host.zone).or_insert(zones.len());
            let votes = state.votes_by_host.get(&host.id).map_or(0, |votes| *votes as i64);
            zones.resize_with(positions.len(), Vec::new);
            zones[zone].extend(is_offered(host.id).then_some((votes, host.id)));
            (host.id, Candidate { id: host.id, zone, votes })
        });
        Self { hosts: hosts.collect(), zones: zones.into_iter().map(BTreeSet::from_iter).collect() }
    }

    /// Number of hosts that a machine with these voters may use.
    pub(crate) fn available_hosts(&self, voters: &[NodeId]) -> usize {
        let is_lost = |host: &&Candidate| !self.zones[host.zone].contains(&(host.votes, host.id));
        let lost_voters = voters.iter().filter_map(|id| self.hosts.get(id)).filter(is_lost).count();
        self.zones.iter().map(BTreeSet::len).sum::<usize>() + lost_voters
    }

    /// Number of the other `voters` in a host's zone.
    pub(crate) fn voters_in_same_zone(&self, id: NodeId, voters: &[NodeId]) -> usize {
        let zone = |id: &NodeId| self.hosts.get(id).map(|host| host.zone);
        voters.iter().filter(|voter| **voter != id && zone(voter) == zone(&id)).count()
    }

    /// Number of votes of a host.
    pub(crate) fn votes(&self, id: NodeId) -> i64 {
        self.hosts.get(&id).map_or(0, |host| host.votes)
    }

    pub(crate) fn contains(&self, id: NodeId) -> bool {
        self.hosts.contains_key(&id)
    }

    /// Records that a host has gained or lost votes.
    pub(crate) fn add_votes(&mut self, id: NodeId, votes: i64) {
        if let Some(host) = self.hosts.get_mut(&id) {
            let is_offered = self.zones[host.zone].remove(&(host.votes, id));
            host.votes += votes;
            self.zones[host.zone].extend(is_offered.then_some((host.votes, id)));
        }
    }

    /// The best host for one more voter. It prefers, in this order: a host that is not `down`, the zone with the fewest
    /// `voters`, the fewest votes, and the lowest id. `None` if no host is free.
    pub(crate) fn best_addition(&self, voters: &[NodeId], down: &[NodeId]) -> Option<NodeId> {
        let present = self.candidates_among(voters);
        let best = |avoided: &[NodeId]| {
            self.least_loaded_per_zone(voters, avoided)
                .min_by_key(|host| (count_in_zone(&present, host.zone), host.votes, host.id))
        };
        best(down).or_else(|| best(&[])).map(|host| host.id)
    }

    /// The best move of one of these voters, as `(from, to)`: a move that leaves fewer voters in one zone, or else the
    /// move that evens out the hosts' votes the most. `None` if no move is an improvement. No `avoided` host is a
    /// target.
    pub(crate) fn best_move(&self, voters: &[NodeId], avoided: &[NodeId]) -> Option<(NodeId, NodeId)> {
        let present = self.candidates_among(voters);
        // How many fewer of the other replicas are in the same zone after the move, and how much the votes differ
        // before it.
        let gains = |(from, to): (&Candidate, Candidate)| {
            let zones = if from.zone == to.zone {
                0
            } else {
                count_in_zone(&present, from.zone) - 1 - count_in_zone(&present, to.zone)
            };
            (zones, from.votes - to.votes, from.id, Reverse(to.id))
        };
        let pairs =
            self.least_loaded_per_zone(voters, avoided).flat_map(|to| present.iter().map(move |from| (from, to)));
        // If the hosts differ by only one vote, a move would merely reverse the imbalance.
        let best = pairs.map(gains).filter(|(zones, votes, ..)| *zones > 0 || *zones == 0 && *votes > 1).max();
        best.map(|(_, _, from, Reverse(to))| (from, to))
    }

    fn candidates_among(&self, ids: &[NodeId]) -> Vec<Candidate> {
        ids.iter().filter_map(|id| self.hosts.get(id)).copied().collect()
    }

    /// Of each zone, the host with the fewest votes that is in neither list.
    fn least_loaded_per_zone(&self, voters: &[NodeId], avoided: &[NodeId]) -> impl Iterator<Item = Candidate> {
        self.zones.iter().enumerate().filter_map(|(zone, hosts)| {
            let (votes, id) = *hosts.iter().find(|(_, id)| !voters.contains(id) && !avoided.contains(id))?;
            Some(Candidate { id, zone, votes })
        })
    }
}

fn count_in_zone(hosts: &[Candidate], zone: usize) -> i64 {
    hosts.iter().filter(|host| host.zone == zone).count() as i64
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use proptest::{
        collection::{btree_set, vec},
        prelude::*,
    };
    use telegraft_proto::internal::{HostRecord, HostState};

    use super::*;

    /// As release 9eb2c300 chooses, by trying all pairs.
    fn released_move(state: &State, voters: &[NodeId]) -> Option<(NodeId, NodeId)> {
        let votes = |host: &HostRecord| state.votes_by_host.get(&host.id).copied().unwrap_or(0);
        let others_in_zone = |zone: &str, except: NodeId| {
            state
                .active_hosts()
                .filter(|host| host.id != except && voters.contains(&host.id) && host.zone == zone)
                .count()
        };
        let (present, free): (Vec<_>, Vec<_>) = state.active_hosts().partition(|host| voters.contains(&host.id));
        let pairs = present.iter().flat_map(|from| free.iter().map(move |to| (*from, *to)));
        // How many fewer of the other replicas are in the same zone after the move, and how much the votes differ
        // before it.
        let gains = |(from, to): (&Arc<HostRecord>, &Arc<HostRecord>)| {
            let zones = others_in_zone(&from.zone, from.id) as i64 - others_in_zone(&to.zone, from.id) as i64;
            (zones, votes(from) as i64 - votes(to) as i64, from.id, Reverse(to.id))
        };
        let best = pairs.map(gains).filter(|(zones, votes, ..)| *zones > 0 || *zones == 0 && *votes > 1).max();
        best.map(|(_, _, from, Reverse(to))| (from, to))
    }

    fn released_addition(state: &State, voters: &[NodeId], down: &[NodeId]) -> Option<NodeId> {
        let zones =
            |zone: &str| state.active_hosts().filter(|host| voters.contains(&host.id) && host.zone == zone).count();
        let free = state.active_hosts().filter(|host| !voters.contains(&host.id));
        free.min_by_key(|host| (down.contains(&host.id), zones(&host.zone), state.votes_by_host[&host.id], host.id))
            .map(|host| host.id)
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::with_cases(3_000) })]

        #[test]
        fn the_choices_are_those_of_the_releases(
            hosts in vec((0..4_u8, 1..6_usize, 0..8_u8), 1..10),
            voters in btree_set(1..10_u64, 0..6),
            down in vec(1..10_u64, 0..6),
        ) {
            let mut state = State::default();
            let voters = Vec::from_iter(voters);
            for (id, (zone, votes, standing)) in (1..).zip(hosts) {
                let standing = if standing == 0 { HostState::Draining } else { HostState::Active };
                state.put_host(HostRecord { id, zone: zone.to_string(), state: standing.into(), ..HostRecord::default() });
                state.votes_by_host.insert(id, votes);
            }
            let mut candidates = Candidates::from_state(&state);
            candidates.add_votes(1, 2);
            state.votes_by_host.entry(1).and_modify(|votes| *votes += 2);
            prop_assert_eq!(candidates.best_move(&voters, &[]), released_move(&state, &voters));
            prop_assert_eq!(candidates.best_addition(&voters, &down), released_addition(&state, &voters, &down));
        }
    }
}
