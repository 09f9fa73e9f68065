//! The goal of placement: each machine has as many voters as the hosts allow, and as few of them as possible share a
//! zone. This file finds where the records differ from the goal. It reads only the records, so it asks no host and
//! wakes no machine.

use std::collections::{BTreeMap, BTreeSet};

use telegraft_proto::internal::MachineRecord;
use telegraft_raft::NodeId;

use crate::{candidates::Candidates, placement::voter_count, state::State};

/// The fewest voters that can survive the loss of a zone.
const VOTERS_MIN: usize = 3;

/// Whether a machine lacks a voter, or could have its voters in more zones if one went to a host of the `targets`.
#[must_use]
pub fn is_goal_missed(state: &State, targets: &BTreeSet<NodeId>) -> bool {
    let hosts = Candidates::from_state(state);
    let is_avoided = |id: &NodeId| !targets.contains(id) || state.lost_hosts.contains(id);
    let avoided: Vec<NodeId> = state.active_hosts().map(|host| host.id).filter(is_avoided).collect();
    let differs = |machine: &MachineRecord| {
        lacks_voters(&hosts, machine) || move_to_other_zone(&hosts, &machine.voters, &avoided).is_some()
    };
    state.machines.values().any(|machine| differs(machine))
}

/// The machines that have a majority of their voters in one zone, although the active hosts that are `usable` could
/// hold them so that no zone has one.
pub fn machines_with_majority_in_one_zone(state: &State, usable: impl Fn(NodeId) -> bool) -> Vec<&MachineRecord> {
    let mut zone_sizes = BTreeMap::<&str, usize>::new();
    for host in state.active_hosts().filter(|host| usable(host.id)) {
        *zone_sizes.entry(&host.zone).or_default() += 1;
    }
    // With two zones, one of them always has the majority.
    if zone_sizes.len() < VOTERS_MIN {
        return Vec::new();
    }
    let zone = |id: &NodeId| state.hosts.get(id).map(|host| &host.zone);
    let has_avoidable_majority = |machine: &&MachineRecord| {
        let voters = &machine.voters;
        let minority = voters.len() / 2;
        let has_majority = |id: &NodeId| voters.iter().filter(|other| zone(other) == zone(id)).count() > minority;
        // How many voters the zones can hold if none of them gets a majority.
        let places: usize = zone_sizes.values().map(|hosts| minority.min(*hosts)).sum();
        voters.len() >= VOTERS_MIN && places >= voters.len() && voters.iter().any(has_majority)
    };
    state.machines.values().map(|machine| &**machine).filter(has_avoidable_majority).collect()
}

/// Whether a machine has fewer voters than the hosts allow.
pub(super) fn lacks_voters(hosts: &Candidates, machine: &MachineRecord) -> bool {
    machine.voters.len() < voter_count(machine.replicas as usize, hosts.available_hosts(&machine.voters))
}

/// The move of one voter, as `(from, to)`, after which fewer voters share a zone. Each such move lowers the number of
/// pairs of voters in one zone, so repeating it terminates.
pub(super) fn move_to_other_zone(
    hosts: &Candidates,
    voters: &[NodeId],
    avoided: &[NodeId],
) -> Option<(NodeId, NodeId)> {
    if voters.iter().all(|id| hosts.voters_in_same_zone(*id, voters) == 0) {
        return None;
    }
    let (from, to) = hosts.best_move(voters, avoided)?;
    let others: Vec<NodeId> = voters.iter().copied().filter(|id| *id != from).collect();
    (hosts.voters_in_same_zone(to, &others) < hosts.voters_in_same_zone(from, &others)).then_some((from, to))
}
