//! Chooses the hosts that should have the replicas of a machine. Moves as few replicas as possible, and places those of
//! one machine in different zones if possible. Knows only the records, so every host comes to the same result. It
//! places new machines, and completes what the [planner](crate::planner) has left.

use std::sync::Arc;

use telegraft_proto::internal::{HostRecord, HostState, MachineRecord};
use telegraft_raft::NodeId;

use crate::{
    candidates::Candidates,
    restored_voters,
    state::{State, is_on_all_hosts},
};

/// Recomputes the placement of all machines after a change of the hosts.
pub(crate) fn place_all(state: &mut State) {
    let mut hosts = Candidates::from_state(state);
    let groups: Vec<u64> = state
        .machines
        .values()
        .filter(|machine| !is_placement_final(machine, &hosts))
        .map(|machine| machine.group)
        .collect();
    for group in groups {
        place(state, group, &mut hosts, &[]);
    }
}

/// Whether [`place`] would certainly leave a machine as it is.
fn is_placement_final(machine: &MachineRecord, hosts: &Candidates) -> bool {
    let MachineRecord { voters, learners, replicas, .. } = machine;
    let available = hosts.available_hosts(voters);
    let is_complete = available > 0 && voters.len() == voter_count(*replicas as usize, available) && voters.is_sorted();
    is_complete && learners.is_empty() && voters.iter().all(|id| hosts.contains(*id)) && !is_on_all_hosts(machine)
}

/// Computes the placement of one machine.
pub(crate) fn place_one(state: &mut State, group: u64) {
    place_new(state, group, &[]);
}

/// Computes the placement of a new machine, if possible without the hosts that are `down`.
pub(crate) fn place_new(state: &mut State, group: u64, down: &[NodeId]) {
    place(state, group, &mut Candidates::from_state(state), down);
}

/// Computes the placement of one machine: keeps its voters that are on active hosts, and adds or drops some to reach
/// the wanted number. `hosts` has the votes that each host had before this command, plus those that it has gained
/// since.
fn place(state: &mut State, group: u64, hosts: &mut Candidates, down: &[NodeId]) {
    let Some(machine) = state.machines.get(&group) else { return };
    let available = hosts.available_hosts(&machine.voters);
    if available == 0 {
        // If no other host can take them over, the replicas stay where they are.
        return;
    }
    let wanted = voter_count(machine.replicas as usize, available);
    let mut voters: Vec<NodeId> = machine.voters.iter().copied().filter(|id| hosts.contains(*id)).collect();
    let lost = Vec::from_iter(state.lost_hosts.iter().copied());
    // If there are too many voters, those on lost hosts are dropped first.
    voters.sort_by_key(|id| state.lost_hosts.contains(id));
    voters.truncate(wanted);
    while voters.len() < wanted
        && let Some(best) = hosts.best_addition(&voters, &[down, &lost].concat())
    {
        hosts.add_votes(best, 1);
        voters.push(best);
    }
    // All hosts have these replicas, so their votes move without a copy.
    while is_on_all_hosts(machine)
        && let Some((from, to)) = Candidates::from_state(state)
            .best_move(&voters, &lost)
            .filter(|(from, to)| spreads_over_zones(state, &voters, *from, *to))
    {
        voters.retain(|voter| *voter != from);
        voters.push(to);
    }
    set_voters(state, group, voters);
}

/// Gives a machine these voters, and the learners that follow from them.
pub(crate) fn set_voters(state: &mut State, group: u64, mut voters: Vec<NodeId>) {
    let Some(machine) = state.machines.get(&group) else { return };
    voters.sort_unstable();
    // All hosts have the directory and `main`: those that do not vote are learners. A host that drains also keeps its
    // other replicas as learners, because it may be resumed soon.
    let is_everywhere = is_on_all_hosts(machine);
    let is_learner = |host: &Arc<HostRecord>| match host.state() {
        _ if voters.contains(&host.id) => false,
        HostState::Active => is_everywhere,
        HostState::Draining => true,
        _ => false,
    };
    let mut learners: Vec<NodeId> = if is_everywhere {
        state.hosts.keys().copied().collect()
    } else {
        [&*machine.voters, &*machine.learners].concat()
    };
    learners.retain(|id| state.hosts.get(id).is_some_and(is_learner));
    learners.sort_unstable();
    learners.dedup();
    if machine.voters != voters || machine.learners != learners {
        let voters_so_far = restored_voters::voters_so_far(state, machine, voters.len());
        let machine = MachineRecord { voters, learners, voters_so_far, ..MachineRecord::clone(machine) };
        state.put_machine(machine);
    }
}

/// Moves replicas from hosts with many votes to hosts with few, such as new ones, and into zones that have none of a
/// machine's replicas. Of each machine it moves one replica, or fewer than half of the voters. Returns how many it
/// moved. Only clusters and log entries from before [`Healing`](crate::ClusterFeature::Healing) use this; later ones
/// use the planner.
pub(crate) fn balance(state: &mut State) -> usize {
    let movable = state.machines.values().filter(|machine| !is_on_all_hosts(machine));
    let groups: Vec<u64> = movable.map(|machine| machine.group).collect();
    let mut hosts = Candidates::from_state(state);
    groups.into_iter().map(|group| balance_one(state, group, &mut hosts)).sum()
}

/// Moves voters of one machine for [`balance`], and returns how many it moved. Each move is stored in the machine's
/// record, and counted in `hosts`, so that the next machine sees the new votes.
fn balance_one(state: &mut State, group: u64, hosts: &mut Candidates) -> usize {
    let Some(machine) = state.machines.get(&group).cloned() else { return 0 };
    let mut voters = machine.voters.clone();
    let mut moved = 0;
    while moved < (voters.len().saturating_sub(1) / 2).max(1)
        && let Some((from, to)) = hosts.best_move(&voters, &[])
    {
        hosts.add_votes(from, -1);
        hosts.add_votes(to, 1);
        voters.retain(|voter| *voter != from);
        voters.push(to);
        voters.sort_unstable();
        state.put_machine(MachineRecord { voters: voters.clone(), ..MachineRecord::clone(&machine) });
        moved += 1;
    }
    moved
}

/// Whether fewer of these voters share a zone after a move.
fn spreads_over_zones(state: &State, voters: &[NodeId], from: NodeId, to: NodeId) -> bool {
    let zone = |id: &NodeId| state.hosts.get(id).map(|host| &host.zone);
    let others_in_zone_of = |host| voters.iter().filter(|voter| **voter != from && zone(voter) == zone(&host)).count();
    others_in_zone_of(to) < others_in_zone_of(from)
}

/// Number of voters for a number of hosts. It is odd, because an even number tolerates no more failures than the odd
/// one below it. The exception is two: with two hosts, both vote, so that acknowledged writes are on two disks.
pub(crate) fn voter_count(replicas: usize, hosts: usize) -> usize {
    match replicas.max(1).min(hosts) {
        2 => 2,
        even if even % 2 == 0 => even - 1,
        odd => odd,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state_of(zones: &[&str], replicas: u32) -> State {
        let mut state = State::default();
        for (id, zone) in (1..).zip(zones) {
            let zone = (*zone).to_owned();
            state.put_host(HostRecord { id, zone, state: HostState::Active.into(), ..HostRecord::default() });
        }
        let name = "main".to_owned();
        state.put_machine(MachineRecord { group: 1, name, replicas, ..MachineRecord::default() });
        place_all(&mut state);
        state
    }

    fn set(state: &mut State, id: NodeId, to: HostState) {
        let host = HostRecord::clone(&state.hosts[&id]);
        state.put_host(HostRecord { state: to.into(), ..host });
        place_all(state);
    }

    fn members(state: &State) -> (&[NodeId], &[NodeId]) {
        (&state.machines[&1].voters, &state.machines[&1].learners)
    }

    #[test]
    fn the_number_of_voters_is_odd_but_for_two_hosts() {
        let numbers = |replicas| (1..=6).map(|hosts| voter_count(replicas, hosts)).collect::<Vec<_>>();
        assert_eq!(numbers(1), [1, 1, 1, 1, 1, 1]);
        assert_eq!(numbers(3), [1, 2, 3, 3, 3, 3]);
        assert_eq!(numbers(5), [1, 2, 3, 3, 5, 5]);
    }

    #[test]
    fn a_host_that_leaves_is_replaced_and_the_others_stay() {
        let mut state = state_of(&["", "", "", ""], 3);
        assert_eq!(members(&state), (&[1, 2, 3][..], &[4][..]));
        set(&mut state, 2, HostState::Draining);
        assert_eq!(members(&state), (&[1, 3, 4][..], &[2][..]));
        set(&mut state, 2, HostState::Active);
        assert_eq!(members(&state), (&[1, 3, 4][..], &[2][..]), "no replica moves without need");
        for id in [1, 3, 4] {
            set(&mut state, id, HostState::Removed);
        }
        assert_eq!(members(&state), (&[2][..], &[][..]));
        set(&mut state, 2, HostState::Draining);
        assert_eq!(members(&state), (&[2][..], &[][..]), "there is nobody else");
    }

    #[test]
    fn other_machines_are_only_where_they_vote_or_may_vote_again() {
        let mut state = state_of(&["", "", "", ""], 1);
        state.put_machine(MachineRecord {
            group: 2,
            replicas: 3,
            name: "other".to_owned(),
            ..MachineRecord::default()
        });
        place_one(&mut state, 2);
        let members = |state: &State| (state.machines[&2].voters.clone(), state.machines[&2].learners.clone());
        assert_eq!(members(&state), (vec![2, 3, 4], vec![]), "host 1 has the other machine's vote");
        set(&mut state, 3, HostState::Draining);
        assert_eq!(members(&state), (vec![1, 2, 4], vec![3]));
        set(&mut state, 1, HostState::Draining);
        assert_eq!(members(&state), (vec![2, 4], vec![1, 3]));
        set(&mut state, 3, HostState::Active);
        assert_eq!(members(&state), (vec![2, 3, 4], vec![1]));
        set(&mut state, 1, HostState::Active);
        assert_eq!(members(&state), (vec![2, 3, 4], vec![]));
    }

    #[test]
    fn replicas_are_in_different_zones_where_there_are_some() {
        assert_eq!(members(&state_of(&["a", "a", "b", "c"], 3)).0, [1, 3, 4]);
        assert_eq!(members(&state_of(&["a", "a", "a", "b"], 3)).0, [1, 2, 4]);
    }

    #[test]
    fn the_voters_of_main_stay_in_different_zones_when_hosts_come_and_go() {
        let mut state = state_of(&["a", "a", "b"], 5);
        let zones = |state: &State| members(state).0.iter().map(|id| &*state.hosts[id].zone).collect::<String>();
        for (id, zone, expected) in [(4, "c", "abc"), (5, "b", "aabcb")] {
            state.put_host(HostRecord { id, zone: zone.to_owned(), ..HostRecord::default() });
            set(&mut state, id, HostState::Active);
            assert_eq!(zones(&state), expected);
        }
        set(&mut state, 3, HostState::Draining);
        assert_eq!(zones(&state), "acb");
    }

    #[test]
    fn new_hosts_get_their_share_of_the_machines() {
        let mut state = state_of(&["a", "b", "c"], 3);
        for group in 2..=301 {
            let name = group.to_string();
            state.put_machine(MachineRecord { group, replicas: 3, name, ..MachineRecord::default() });
            place_one(&mut state, group);
        }
        assert_eq!(balance(&mut state), 0);
        for (id, zone) in [(4, "a"), (5, "b")] {
            let record =
                HostRecord { id, zone: zone.to_owned(), state: HostState::Active.into(), ..HostRecord::default() };
            state.put_host(record);
        }
        place_all(&mut state);
        assert_eq!(state.votes_by_host[&1], 301, "nothing moves by itself");
        let before = state.machines.clone();
        let moved = balance(&mut state);
        // Host 3 is alone in its zone.
        assert_eq!((moved, &state.votes_by_host), (300, &[(1, 151), (2, 151), (3, 301), (4, 150), (5, 150)].into()));
        for (group, machine) in &state.machines {
            let stayed = machine.voters.iter().filter(|voter| before[group].voters.contains(voter)).count();
            assert!(stayed >= 2, "{machine:?}");
        }
        assert_eq!(balance(&mut state), 0);
        place_all(&mut state);
        assert_eq!(state.votes_by_host[&4], 150, "they stay there");
    }

    #[test]
    fn machines_spread_into_a_new_zone_and_single_replicas_move_too() {
        let mut state = state_of(&["a", "a", "a"], 3);
        for (group, replicas) in [(2, 3), (3, 3), (4, 1), (5, 1), (6, 1)] {
            let name = group.to_string();
            state.put_machine(MachineRecord { group, replicas, name, ..MachineRecord::default() });
            place_one(&mut state, group);
        }
        for (id, zone) in [(4, "b"), (5, "a")] {
            let record =
                HostRecord { id, zone: zone.to_owned(), state: HostState::Active.into(), ..HostRecord::default() };
            state.put_host(record);
        }
        while balance(&mut state) > 0 {}
        assert!([2, 3].iter().all(|group| state.machines[group].voters.contains(&4)), "{:?}", state.machines);
        // `main` does not move.
        let votes: Vec<usize> =
            [1, 2, 3, 5].iter().map(|id| state.votes_by_host.get(id).copied().unwrap_or(0)).collect();
        assert!(votes.iter().max().unwrap() - votes.iter().min().unwrap() <= 1, "{:?}", state.votes_by_host);
    }

    #[test]
    fn machines_are_spread_over_the_hosts() {
        let mut state = state_of(&["", "", ""], 1);
        for group in 2..=6 {
            state.put_machine(MachineRecord {
                group,
                replicas: 1,
                name: group.to_string(),
                ..MachineRecord::default()
            });
            place_one(&mut state, group);
        }
        assert_eq!(state.votes_by_host, [(1, 2), (2, 2), (3, 2)].into());
        state.drop_machine(6);
        assert_eq!(state.votes_by_host.values().sum::<usize>(), 5);
        state.put_machine(MachineRecord { group: 7, replicas: 1, name: "7".to_owned(), ..MachineRecord::default() });
        place_new(&mut state, 7, &[3]);
        assert_eq!(state.machines[&7].voters, [1], "host 3 has the fewest, but is down");
    }
}
