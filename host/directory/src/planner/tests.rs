//! Tests of the planner, whose plans the directory applies.

use std::collections::BTreeSet;

use proptest::{collection::vec, prelude::*};
use telegraft_proto::internal::{
    DirectoryState, HostFinding, LedGroup, ReplicaFailure,
    replica_failure::{Cause, Stage},
};

use super::{automatic::REPAIRS_MAX, *};
use crate::{healing, placement, state::may_vote};

const GIB: i64 = 1 << 30;

/// Hosts in these zones, and machines of 1 GiB with these numbers of replicas. Their groups begin at 2.
pub(super) fn cluster(zones: &str, replicas: &[u32]) -> State {
    let mut state = State::default();
    for (id, zone) in (1..).zip(zones.chars()) {
        state.put_host(HostRecord { id, zone: zone.into(), state: HostState::Active.into(), ..HostRecord::default() });
    }
    for (group, replicas) in (2..).zip(replicas) {
        state.put_machine(MachineRecord {
            group,
            replicas: *replicas,
            name: group.to_string(),
            ..MachineRecord::default()
        });
        placement::place_one(&mut state, group);
    }
    state
}

/// All moves have ended, and all hosts have much space.
pub(super) fn survey(state: &State, down: &[NodeId]) -> Survey {
    let room = FreeSpace { before_warning: 9_000 * GIB, usable: 9_001 * GIB };
    let led = |one: &MachineRecord| LedGroup {
        group: one.group,
        term: 1,
        leader: one.voters.last().copied().unwrap(),
        voters: one.voters.clone(),
        bytes: 1 << 30,
    };
    Survey {
        hosts: state.hosts.keys().filter(|id| !down.contains(id)).map(|id| (*id, room)).collect(),
        groups: state.machines.values().map(|one| (one.group, led(one))).collect(),
        ..Survey::default()
    }
}

/// All hosts have been there for long.
pub(super) fn steady(state: &State) -> HostHistory {
    HostHistory { steady: state.hosts.keys().copied().collect(), ..HostHistory::default() }
}

/// Reports that the replica of a group on a host fails.
pub(super) fn fail(survey: &mut Survey, group: u64, host: NodeId, cause: Cause, stage: Stage) {
    survey.add_failure(ReplicaFailure { group, host, cause: cause.into(), stage: stage.into() });
}

/// Gives the machine of a group these voters.
fn place(state: &mut State, group: u64, voters: &[NodeId]) {
    placement::set_voters(state, group, voters.to_vec());
}

/// The voters that the next plan of healing gives the machines that it moves.
fn planned(state: &State, survey: &Survey, history: &HostHistory) -> Vec<Vec<NodeId>> {
    Planner::new(state, survey).heal(history).moves.into_iter().map(|one| one.to).collect()
}

/// Exactly these hosts are lost, and the cluster heals until it is at rest.
fn heal(state: &mut State, down: &[NodeId]) {
    let findings = state.hosts.keys().map(|id| HostFinding { host_id: *id, reason: String::new() });
    let (lost, returned) = findings.partition(|one| down.contains(&one.host_id));
    healing::apply_plan(state, &Plan { lost, returned, ..Plan::default() }).unwrap();
    for _ in 0..100 {
        let history = HostHistory { owed: state.owed_hosts.clone(), ..HostHistory::default() };
        let plan = Planner::new(state, &survey(state, down)).heal(&history);
        healing::apply_plan(state, &plan).unwrap();
        if plan.moves.is_empty() {
            return;
        }
    }
    panic!("replicas keep moving");
}

#[test]
fn a_lost_hosts_replicas_stay_in_its_zone_and_it_gets_its_share_when_it_returns() {
    let mut state = cluster("aabbcc", &[3; 40]);
    heal(&mut state, &[1]);
    assert_eq!(state.votes_by_host, [(2, 40), (3, 20), (4, 20), (5, 20), (6, 20)].into());
    assert_eq!(State::from(DirectoryState::from(&state)), state);
    heal(&mut state, &[1, 2]);
    assert_eq!(state.votes_by_host.keys().copied().collect::<Vec<_>>(), [3, 4, 5, 6]);
    heal(&mut state, &[]);
    assert!(
        state.votes_by_host.values().all(|votes| (19..=21).contains(votes)) && state.owed_hosts.is_empty(),
        "{:?}",
        state.votes_by_host
    );
}

#[test]
fn a_host_whose_links_are_not_up_yet_is_still_owed_its_share() {
    let mut state = cluster("aaaaa", &[3; 10]);
    heal(&mut state, &[4]);
    state.lost_hosts.clear();
    let history = HostHistory { owed: [4].into(), ..steady(&state) };
    let mut found = survey(&state, &[]);
    found.missed.insert(4, MissedHosts { now: vec![1, 2, 3, 5], for_long: Vec::new() });
    let plan = Planner::new(&state, &found).heal(&history);
    assert!(plan.moves.is_empty() && plan.served.is_empty(), "{plan:?}");
}

#[test]
fn without_a_free_host_only_five_voters_become_fewer() {
    let mut state = cluster("aaaaa", &[5]);
    for (down, voters) in
        [(&[1][..], &[1, 2, 3, 4, 5][..]), (&[1, 2], &[3, 4, 5]), (&[1, 2, 3], &[3, 4, 5]), (&[], &[1, 2, 3, 4, 5])]
    {
        heal(&mut state, down);
        assert_eq!(state.machines[&2].voters, voters, "without {down:?}");
    }
}

#[test]
fn only_so_many_machines_are_repaired_at_a_time_and_none_while_healing_is_paused() {
    let mut state = cluster("aaaa", &[3; 200]);
    state.lost_hosts.insert(1);
    let found = survey(&state, &[1]);
    let plan = Planner::new(&state, &found).heal(&HostHistory::default());
    assert!(healing::apply_plan(&mut State { is_healing_paused: true, ..state.clone() }, &plan).is_err());
    assert_eq!(healing::apply_moves(&mut state, &plan) as usize, REPAIRS_MAX);
    assert_eq!(healing::apply_moves(&mut state, &plan), 0, "the plan is outdated");
    assert_eq!(Planner::new(&state, &found).heal(&HostHistory::default()).moves, []);
    assert_eq!(
        Planner::new(&state, &survey(&state, &[])).heal(&HostHistory::default()).moves,
        [],
        "the host is up for now"
    );
}

#[test]
fn a_filling_host_sheds_its_largest_replica_that_fits_elsewhere_and_no_more() {
    let state = cluster("aa", &[1; 6]);
    let mut found = survey(&state, &[]);
    found.hosts = [(1, -GIB), (2, 10 * GIB)]
        .map(|(id, free)| (id, FreeSpace { before_warning: free, usable: free + GIB }))
        .into();
    for (group, gib) in [(4, 2), (6, 4)] {
        found.groups.get_mut(&group).unwrap().bytes = gib << 30;
    }
    let moves = Planner::new(&state, &found).heal(&HostHistory { filling: [1].into(), ..HostHistory::default() }).moves;
    assert_eq!(moves, [Move { group: 4, from: vec![1], to: vec![2], reason: "host 1 is low on disk space".into() }]);
}

#[test]
fn operators_commands_avoid_hosts_that_are_down_or_full() {
    let state = cluster("aaaaaa", &[3]);
    let mut found = survey(&state, &[1, 4]);
    found.hosts.insert(5, FreeSpace { before_warning: 0, usable: GIB });
    assert_eq!(Planner::new(&state, &found).vacate(1).moves[0].to, [2, 3, 6]);
    let resized = |found, replicas| Planner::new(&state, found).resize(&[&state.machines[&2]], replicas);
    assert_eq!(resized(&found, 1).unwrap().moves[0].to, [3], "the leader stays");
    assert_eq!(resized(&found, 5), Err(ResizeError::NoHost("2".into())));
    assert_eq!(resized(&survey(&state, &[1, 2]), 1), Err(ResizeError::NoMajority("2".into())));
}

#[test]
fn a_repair_whose_target_fills_up_gets_another_one() {
    let mut state = cluster("aaaaa", &[3]);
    let mut found = survey(&state, &[1]);
    heal(&mut state, &[1]);
    found.hosts.insert(4, FreeSpace { before_warning: -GIB, usable: -1 });
    let moves = Planner::new(&state, &found).heal(&HostHistory::default()).moves;
    assert_eq!(moves, [Move { group: 2, from: vec![2, 3, 4], to: vec![2, 3, 5], reason: "host 4 is full".into() }]);
}

#[test]
fn a_move_tries_each_host_that_cannot_start_it_once() {
    let mut state = cluster("aaaaa", &[3]);
    let mut found = survey(&state, &[1]);
    heal(&mut state, &[1]);
    for (failing, voters) in [(4, [2, 3, 5]), (5, [2, 3, 5])] {
        fail(&mut found, 2, failing, Cause::CannotStart, Stage::Recent);
        let plan = Planner::new(&state, &found).heal(&HostHistory { owed: [4].into(), ..HostHistory::default() });
        healing::apply_moves(&mut state, &plan);
        assert_eq!((&*state.machines[&2].voters, plan.served.len()), (&voters[..], 0), "host {failing}");
    }
}

#[test]
fn a_host_may_vote_if_it_was_ever_to_or_if_that_is_unknown() {
    for (voters_ever, expected) in [(vec![1, 2, 3], 4), (Vec::new(), 5)] {
        let mut state = cluster("aaaaa", &[3]);
        state.put_machine(MachineRecord { voters_ever, ..MachineRecord::clone(&state.machines[&2]) });
        heal(&mut state, &[1]);
        assert!((1..=5).filter(|id| may_vote(&state.machines[&2], *id)).eq(1..=expected));
    }
}

#[test]
fn a_new_machine_gets_a_lost_host_only_to_have_three_voters() {
    for (zones, lost, voters) in [("aaaa", &[1][..], &[2, 3, 4][..]), ("aaa", &[1], &[1, 2, 3]), ("a", &[1], &[1])] {
        let mut state = cluster(zones, &[]);
        heal(&mut state, lost);
        state.put_machine(MachineRecord { group: 2, replicas: 3, name: "new".into(), ..MachineRecord::default() });
        placement::place_one(&mut state, 2);
        assert_eq!(state.machines[&2].voters, voters);
    }
}

#[test]
fn a_voter_is_replaced_only_for_a_lasting_failure_that_is_its_hosts_fault() {
    let state = cluster("aaaa", &[3]);
    for (cause, stage, is_replaced) in [
        (Cause::CannotStart, Stage::Recent, false),
        (Cause::CannotStart, Stage::Lasting, true),
        (Cause::Quarantined, Stage::Lasting, true),
        (Cause::DamagedData, Stage::Lasting, true),
        (Cause::LacksSpace, Stage::Lasting, true),
        (Cause::NoProgress, Stage::Lasting, true),
        (Cause::Halted, Stage::Lasting, false),
    ] {
        let mut reports = survey(&state, &[]);
        fail(&mut reports, 2, 1, cause, stage);
        let expected = Vec::from_iter(is_replaced.then(|| vec![2, 3, 4]));
        assert_eq!(planned(&state, &reports, &steady(&state)), expected, "{cause:?}, {stage:?}");
    }
}

#[test]
fn a_replica_that_has_crashed_its_host_stays_although_its_leader_sees_no_progress() {
    let state = cluster("aaaa", &[3]);
    let mut reports = survey(&state, &[]);
    fail(&mut reports, 2, 1, Cause::NoProgress, Stage::Lasting);
    fail(&mut reports, 2, 1, Cause::Halted, Stage::Recent);
    assert!(planned(&state, &reports, &steady(&state)).is_empty());
}

#[test]
fn a_machine_that_fails_on_most_of_its_hosts_stays_and_does_not_discredit_them() {
    let state = cluster("aaaaa", &[3]);
    for cause in [Cause::CannotStart, Cause::NoProgress, Cause::LacksSpace] {
        let mut reports = survey(&state, &[]);
        fail(&mut reports, 2, 1, cause, Stage::Lasting);
        fail(&mut reports, 2, 2, cause, Stage::Lasting);
        assert!(planned(&state, &reports, &steady(&state)).is_empty(), "{cause:?}");
        assert!(reports.health_of_hosts(&state).is_empty(), "{cause:?}");
    }
}

#[test]
fn a_flapping_host_loses_its_replica_while_it_is_up_unless_the_other_voters_flap_too() {
    let mut state = cluster("aaaaa", &[3]);
    state.lost_hosts.insert(1);
    let flapping = |ids: &[NodeId]| HostHistory { flapping: ids.iter().copied().collect(), ..HostHistory::default() };
    let reports = survey(&state, &[]);
    assert_eq!(planned(&state, &reports, &flapping(&[1])), [[2, 3, 4]]);
    assert_eq!(planned(&state, &reports, &flapping(&[1, 4])), [[2, 3, 5]]);
    assert!(planned(&state, &reports, &flapping(&[1, 2])).is_empty());
}

#[test]
fn a_voter_that_its_leader_cannot_reach_goes_to_a_host_whose_links_work() {
    let state = cluster("aaaaa", &[3]);
    let mut reports = survey(&state, &[]);
    reports.missed.insert(3, MissedHosts { now: vec![1], for_long: vec![1] });
    reports.missed.insert(4, MissedHosts { now: vec![2], for_long: Vec::new() });
    assert_eq!(planned(&state, &reports, &steady(&state)), [[2, 3, 5]]);
    assert!(planned(&state, &reports, &HostHistory::default()).is_empty(), "host 1 may have returned just now");
}

#[test]
fn healing_never_chooses_an_unfit_host_and_a_doubtful_one_only_for_a_missing_voter() {
    let mut state = cluster("aaaaa", &[3]);
    let history = steady(&state);
    let mut slow = survey(&state, &[]);
    fail(&mut slow, 2, 1, Cause::NoProgress, Stage::Lasting);
    slow.health = [(4, HostHealth::Unfit), (5, HostHealth::Doubtful)].into();
    assert!(planned(&state, &slow, &history).is_empty());

    state.lost_hosts.insert(1);
    let mut lost = Survey { health: slow.health, ..survey(&state, &[1]) };
    assert_eq!(planned(&state, &lost, &history), [[2, 3, 5]]);
    lost.health.insert(5, HostHealth::Unfit);
    assert!(planned(&state, &lost, &history).is_empty());
    assert_eq!(Planner::new(&state, &lost).vacate(1).moves[0].to, [2, 3, 4], "an operator may have no choice");
}

#[test]
fn a_machine_returns_to_a_host_on_which_it_has_failed_only_for_a_voter_that_no_other_host_can_take() {
    for (zones, expected) in [("aaaa", [2, 3, 4]), ("aaaaa", [2, 3, 5])] {
        let mut state = cluster(zones, &[3]);
        let mut reports = survey(&state, &[1]);
        fail(&mut reports, 2, 4, Cause::CannotStart, Stage::Past);
        assert_eq!(Planner::new(&state, &reports).vacate(1).moves[0].to, expected);
        state.lost_hosts.insert(1);
        assert_eq!(planned(&state, &reports, &steady(&state)), [expected]);
    }

    let state = cluster("aaaaa", &[3]);
    let mut reports = survey(&state, &[]);
    fail(&mut reports, 2, 4, Cause::CannotStart, Stage::Past);
    fail(&mut reports, 2, 5, Cause::CannotStart, Stage::Past);
    let resized = Planner::new(&state, &reports).resize(&[&state.machines[&2]], 5).unwrap();
    assert_eq!(resized.moves[0].to, [1, 2, 3, 4, 5]);
    fail(&mut reports, 2, 1, Cause::CannotStart, Stage::Lasting);
    assert!(planned(&state, &reports, &steady(&state)).is_empty(), "it would alternate between the hosts");
}

#[test]
fn three_of_five_continue_alone_only_if_the_others_are_of_no_use() {
    let mut state = cluster("aaaaa", &[5]);
    state.lost_hosts.insert(1);
    for (cause, expected) in [(Cause::NoProgress, vec![]), (Cause::CannotStart, vec![vec![3, 4, 5]])] {
        let mut reports = survey(&state, &[1]);
        fail(&mut reports, 2, 2, cause, Stage::Lasting);
        assert_eq!(planned(&state, &reports, &steady(&state)), expected, "{cause:?}");
    }
}

#[test]
fn fewer_replicas_are_the_sound_ones() {
    let state = cluster("aaaaa", &[5]);
    let mut reports = survey(&state, &[]);
    fail(&mut reports, 2, 1, Cause::CannotStart, Stage::Recent);
    fail(&mut reports, 2, 2, Cause::Halted, Stage::Recent);
    let plan = Planner::new(&state, &reports).resize(&[&state.machines[&2]], 3).unwrap();
    assert_eq!(plan.moves[0].to, [3, 4, 5]);
}

#[test]
fn voters_leave_a_shared_zone_once_a_steady_host_is_free_in_another() {
    let mut state = cluster("abcab", &[3]);
    place(&mut state, 2, &[1, 2, 4]);
    let mut reports = survey(&state, &[]);
    let history = steady(&state);
    assert!(goal::is_goal_missed(&state, &history.steady));
    assert_eq!(goal::machines_with_majority_in_one_zone(&state, |_| true).len(), 1);
    assert_eq!(planned(&state, &reports, &history), [[1, 2, 3]]);

    let restarted = HostHistory { steady: [1, 2, 4, 5].into(), ..HostHistory::default() };
    assert!(!goal::is_goal_missed(&state, &restarted.steady) && planned(&state, &reports, &restarted).is_empty());
    assert!(planned(&state, &reports, &HostHistory { is_upgrading: true, ..steady(&state) }).is_empty());
    assert!(
        goal::machines_with_majority_in_one_zone(&state, |id| id != 3).is_empty(),
        "two zones allow nothing better"
    );
    fail(&mut reports, 2, 3, Cause::NoProgress, Stage::Past);
    assert!(planned(&state, &reports, &history).is_empty(), "it has just left that host");
}

#[test]
fn the_directory_gets_its_voters_and_zones_too() {
    let mut state = cluster("aaaabbc", &[]);
    state.put_machine(MachineRecord { group: crate::DIRECTORY_GROUP, replicas: 5, ..MachineRecord::default() });
    place(&mut state, crate::DIRECTORY_GROUP, &[1, 2, 3]);
    assert!(goal::is_goal_missed(&state, &BTreeSet::new()));
    assert_eq!(planned(&state, &survey(&state, &[]), &steady(&state)), [[1, 2, 3, 5, 7]]);
    place(&mut state, crate::DIRECTORY_GROUP, &[1, 2, 3, 5, 7]);
    assert_eq!(planned(&state, &survey(&state, &[]), &steady(&state)), [[1, 2, 5, 6, 7]]);
}

#[test]
fn uneven_hosts_and_zones_of_different_sizes_move_nothing() {
    let mut state = cluster("aaaab", &[3; 20]);
    (2..22).for_each(|group| place(&mut state, group, &[1, 2, 5]));
    let history = steady(&state);
    assert!(
        !goal::is_goal_missed(&state, &history.steady) && planned(&state, &survey(&state, &[]), &history).is_empty()
    );
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::with_cases(100) })]

    #[test]
    fn after_any_history_of_losses_each_machine_with_a_majority_is_as_safe_as_the_hosts_allow(
        zones in vec(0..3_u8, 3..9), replicas in vec(0..3_u32, 1..12), history in vec(vec(1..9_u64, 0..4), 1..6),
    ) {
        let zones: String = zones.iter().map(|zone| char::from(b'a' + zone)).collect();
        let mut state = cluster(&zones, &replicas.iter().map(|half| 2 * half + 1).collect::<Vec<_>>());
        for down in history {
            let before = state.clone();
            let found = survey(&state, &down);
            heal(&mut state, &down);
            for (old, new) in before.machines.values().zip(state.machines.values()) {
                if found.is_majority(&old.voters, old) {
                    let working = new.voters.iter().filter(|id| found.is_host_up(**id)).count();
                    prop_assert!(working >= voter_count(new.replicas as usize, found.hosts.len()), "{new:?}");
                } else if old.voters.len() == old.replicas as usize {
                    prop_assert_eq!(old, new);
                }
            }
        }
    }
}
