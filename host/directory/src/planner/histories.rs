//! A seeded test of healing in random clusters with several faults at once, against a model of how groups follow the
//! records.

use std::collections::{BTreeMap, BTreeSet};

use proptest::{
    collection::{btree_map, btree_set, vec},
    prelude::*,
    sample::select,
};
use telegraft_proto::internal::{
    HostHealth, MachineRecord,
    replica_failure::{Cause, Stage},
};
use telegraft_raft::NodeId;

use super::{
    HostHistory, Planner, Survey, goal,
    tests::{cluster, fail, steady, survey},
};
use crate::{healing, placement, state::State};

/// A cluster whose faults last.
struct World {
    state: State,
    /// The actual voters of each group.
    voters: BTreeMap<u64, Vec<NodeId>>,
    lost: Vec<NodeId>,
    unfit: BTreeSet<NodeId>,
    /// The replicas that fail, by group and host. Nobody knows that before a replica is `tried`.
    broken: BTreeMap<(u64, NodeId), Cause>,
    tried: BTreeSet<(u64, NodeId)>,
}

impl World {
    /// Places each machine on hosts that `picks` choose, whatever their zones.
    fn new(zones: &str, replicas: &[u32], picks: &[usize]) -> Self {
        let mut state = cluster(zones, replicas);
        let mut picks = picks.iter().cycle();
        let mut voters = BTreeMap::new();
        for machine in state.machines.clone().values() {
            let mut free: Vec<NodeId> = state.hosts.keys().copied().collect();
            let chosen = machine.voters.iter().map(|_| free.remove(picks.next().unwrap() % free.len())).collect();
            placement::set_voters(&mut state, machine.group, chosen);
            voters.insert(machine.group, state.machines[&machine.group].voters.clone());
        }
        Self {
            state,
            voters,
            lost: Vec::new(),
            unfit: BTreeSet::new(),
            broken: BTreeMap::new(),
            tried: BTreeSet::new(),
        }
    }

    fn is_sound(&self, group: u64, id: NodeId) -> bool {
        !self.lost.contains(&id) && !self.broken.contains_key(&(group, id))
    }

    /// The number of sound voters beyond a majority. Negative without one.
    fn margin(&self, group: u64) -> isize {
        let voters = &self.voters[&group];
        let sound = voters.iter().filter(|id| self.is_sound(group, **id)).count();
        sound.cast_signed() - (voters.len() / 2 + 1).cast_signed()
    }

    fn has_replica(&self, machine: &MachineRecord, id: NodeId) -> bool {
        machine.voters.contains(&id) || self.voters[&machine.group].contains(&id)
    }

    /// What the hosts of this world would report now. A broken replica that is assigned to its host is reported as
    /// failing, and remembered in `tried`, so that it is later reported as a past failure.
    fn survey(&mut self) -> Survey {
        let mut reports = survey(&self.state, &self.lost);
        reports.health = self.unfit.iter().map(|id| (*id, HostHealth::Unfit)).collect();
        reports.groups.values_mut().for_each(|led| led.voters.clone_from(&self.voters[&led.group]));
        for (&(group, id), &cause) in &self.broken {
            if self.state.machines.get(&group).is_some_and(|machine| self.has_replica(machine, id)) {
                self.tried.insert((group, id));
                fail(&mut reports, group, id, cause, Stage::Lasting);
            } else if self.tried.contains(&(group, id)) {
                fail(&mut reports, group, id, cause, Stage::Past);
            }
        }
        reports
    }

    /// Follows plans until one is empty, and checks each. A group gets its wanted voters once all new ones work.
    fn heal(&mut self, history: &HostHistory) {
        for _ in 0..200 {
            let reports = self.survey();
            let plan = Planner::new(&self.state, &reports).heal(history);
            if plan.moves.is_empty() {
                return;
            }
            assert_eq!(healing::apply_moves(&mut self.state, &plan) as usize, plan.moves.len(), "{plan:?}");
            for planned in &plan.moves {
                let group = planned.group;
                let new_voters: Vec<NodeId> =
                    planned.to.iter().copied().filter(|id| !self.voters[&group].contains(id)).collect();
                let lacks_voter =
                    planned.from.len() < planned.to.len() || planned.from.iter().any(|id| self.lost.contains(id));
                for id in new_voters.iter().filter(|id| !planned.from.contains(id)) {
                    assert!(!self.unfit.contains(id) && !self.lost.contains(id), "{planned:?}");
                    assert!(lacks_voter || !self.tried.contains(&(group, *id)), "{planned:?}");
                }
                if new_voters.iter().all(|id| self.is_sound(group, *id)) {
                    let margin_before = self.margin(group);
                    self.voters.insert(group, planned.to.clone());
                    assert!(self.margin(group) >= margin_before, "{planned:?}");
                }
            }
        }
        panic!("replicas keep moving");
    }
}

fn zones() -> impl Strategy<Value = String> {
    vec(select(vec!['a', 'b', 'c', 'd']), 3..9).prop_map(|zones| zones.into_iter().collect())
}

fn replicas() -> impl Strategy<Value = Vec<u32>> {
    vec(select(vec![1, 3, 3, 5]), 1..12)
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::with_cases(1_000) })]

    #[test]
    fn plans_end_and_never_lower_a_margin_or_choose_a_bad_host(
        zones in zones(),
        replicas in replicas(),
        picks in vec(0..100_usize, 20),
        lost in btree_set(1..9_u64, 0..3),
        unfit in btree_set(1..9_u64, 0..3),
        broken in btree_map(
            (2..13_u64, 1..9_u64),
            select(vec![Cause::CannotStart, Cause::NoProgress, Cause::LacksSpace, Cause::Halted]),
            0..25,
        ),
    ) {
        let mut world = World { unfit, broken, ..World::new(&zones, &replicas, &picks) };
        world.lost = lost.into_iter().filter(|id| world.state.hosts.contains_key(id)).collect();
        world.state.lost_hosts = world.lost.iter().copied().collect();
        let history = steady(&world.state);
        world.heal(&history);
    }

    #[test]
    fn a_healthy_cluster_reaches_its_goal_from_any_placement(
        zones in zones(), replicas in replicas(), picks in vec(0..100_usize, 20),
    ) {
        let mut world = World::new(&zones, &replicas, &picks);
        let history = steady(&world.state);
        world.heal(&history);
        prop_assert!(!goal::is_goal_missed(&world.state, &history.steady));
        prop_assert!(goal::machines_with_majority_in_one_zone(&world.state, |_| true).is_empty());
        let zone_count = zones.chars().collect::<BTreeSet<_>>().len();
        for voters in world.voters.values() {
            let used: BTreeSet<_> = voters.iter().map(|id| &world.state.hosts[id].zone).collect();
            prop_assert_eq!(used.len(), zone_count.min(voters.len()));
        }
    }
}
