//! Compares where replicas are with where they should be, and decides which ones move: for healing, and for the commands that
//! drain, replace, balance, or change a number of replicas. It is pure, but reads what hosts report. So one host runs it, and the
//! directory's log has only the result.
//!
//! A move only names the voters that a machine should have. Its leader gets there by [steps](crate::Leader::next_step) that need its
//! majority, and that remove no voter before the new ones have the log.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use telegraft_proto::internal::{HostRecord, HostState, LedGroup, MachineRecord, Move, Plan};
use telegraft_raft::NodeId;

use crate::{
    candidates::Candidates,
    placement::voters_of,
    state::{State, is_everywhere},
};

/// Maximum number of machines that are repaired at a time, and that move for another reason of healing.
const REPAIRS_MAX: usize = 64;
const OTHER_MOVES_MAX: usize = 8;

/// The space that a move which is no repair leaves before the warning, so that its replica need not move on soon.
const SPARE_BYTES: i64 = 64 << 20;

/// The disk space that a replica with so much data needs: its database, and the chunks of its snapshots and kept states.
#[must_use]
pub fn replica_bytes(data_bytes: u64) -> u64 {
    data_bytes.saturating_mul(5) / 2
}

/// The free disk space of a host, in bytes. Negative if it has less than the limit.
#[derive(Clone, Copy, Debug)]
pub struct Room {
    /// Beyond `disk.free_alarm`.
    pub before_warning: i64,
    /// Beyond `disk.free_min`.
    pub usable: i64,
}

/// What the hosts have reported.
#[derive(Clone, Debug, Default)]
pub struct Survey {
    /// The hosts that answer, and whose disks do.
    pub hosts: BTreeMap<NodeId, Room>,
    /// The groups that have a leader.
    pub groups: BTreeMap<u64, LedGroup>,
    /// The hosts that have lately been unable to start replicas, with the groups of these.
    pub unstarted: BTreeMap<NodeId, BTreeSet<u64>>,
}

impl Survey {
    fn works(&self, id: NodeId) -> bool {
        self.hosts.contains_key(&id)
    }

    fn is_majority(&self, voters: &[NodeId]) -> bool {
        voters.iter().filter(|id| self.works(**id)).count() > voters.len() / 2
    }

    /// The hosts that vote now; none if the machine has no leader.
    fn voters(&self, machine: &MachineRecord) -> &[NodeId] {
        self.groups.get(&machine.group).map_or(&[], |found| &found.voters)
    }

    /// Whether a machine is known to have the voters that it should have.
    #[must_use]
    pub fn has_arrived(&self, machine: &MachineRecord) -> bool {
        self.voters(machine) == machine.voters
    }

    /// Whether a machine is on its way to other voters, and each new one can take it.
    #[must_use]
    pub fn is_moving(&self, machine: &MachineRecord) -> bool {
        let can_vote = |id: &NodeId| self.voters(machine).contains(id) || self.works(*id) && !self.is_full(*id);
        self.groups.contains_key(&machine.group) && !self.has_arrived(machine) && machine.voters.iter().all(can_vote)
    }

    /// Whether a machine is moving, and waits for no host that cannot start it.
    #[must_use]
    pub fn advances(&self, machine: &MachineRecord) -> bool {
        let holds_up = |id: &NodeId| self.cannot_start(*id, machine) && !self.voters(machine).contains(id);
        self.is_moving(machine) && !machine.voters.iter().any(holds_up)
    }

    fn cannot_start(&self, id: NodeId, machine: &MachineRecord) -> bool {
        self.unstarted.get(&id).is_some_and(|groups| groups.contains(&machine.group))
    }

    fn is_full(&self, id: NodeId) -> bool {
        self.hosts.get(&id).is_some_and(|room| room.usable < 0)
    }

    /// The size of the data that a new voter copies. All hosts have that of the directory and of `main`.
    fn bytes(&self, machine: &MachineRecord) -> u64 {
        let found = self.groups.get(&machine.group).filter(|_| !is_everywhere(machine));
        found.map_or(0, |found| found.bytes)
    }

    fn needed(&self, machine: &MachineRecord) -> i64 {
        i64::try_from(replica_bytes(self.bytes(machine))).unwrap_or(i64::MAX)
    }
}

/// Why a machine's number of replicas cannot change now.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotResized {
    /// It has no leader, or no majority.
    #[error("the machine {0} does not run with a majority: see `telegraft status --machine {0}`")]
    NoMajority(String),
    /// Hosts that it needs are down or full.
    #[error("too few hosts are up and have disk space for more replicas of {0}: see `telegraft status`")]
    NoHost(String),
}

/// Makes one plan.
pub struct Planner<'p> {
    state: &'p State,
    survey: &'p Survey,
    /// The hosts' votes and their space, after the moves so far.
    hosts: Candidates,
    rooms: BTreeMap<NodeId, Room>,
    moves: BTreeMap<u64, Move>,
}

impl<'p> Planner<'p> {
    /// Begins a plan. The moves that are under way count as done.
    #[must_use]
    pub fn new(state: &'p State, survey: &'p Survey) -> Self {
        let mut planner =
            Self { state, survey, hosts: Candidates::of(state), rooms: survey.hosts.clone(), moves: BTreeMap::new() };
        for machine in state.machines.values() {
            planner.count_space(machine, survey.voters(machine), &machine.voters);
        }
        planner
    }

    /// The next moves that no operator has asked for. They take replicas from the lost hosts, then from those that are `filling`, and
    /// then give their share to those that are `owed` one.
    #[must_use]
    pub fn heal(mut self, filling: &[NodeId], owed: &[NodeId]) -> Plan {
        let (state, survey) = (self.state, self.survey);
        let all_work = |ids: &[NodeId]| ids.iter().all(|id| survey.works(*id));
        let mut machines: Vec<_> =
            state.machines.values().filter(|one| survey.is_majority(survey.voters(one))).collect();
        // A move to a host that is gone, full or failing takes nothing, and must not keep its own repair waiting.
        let moving: Vec<_> = machines.iter().copied().filter(|one| survey.advances(one)).collect();
        let repairing = moving.iter().filter(|one| !all_work(survey.voters(one))).count();
        // First those that all hosts need, and then those with the fewest voters to spare.
        let spare = |one: &MachineRecord| {
            one.voters.iter().filter(|id| survey.works(**id)).count().saturating_sub(one.voters.len() / 2)
        };
        machines.sort_by_key(|one| (!is_everywhere(one), spare(one)));
        for machine in &machines {
            if repairing + self.moves.len() < REPAIRS_MAX || is_everywhere(machine) {
                self.repair(machine);
            }
        }
        let is_complete = moving.is_empty() && !state.machines.values().any(|one| self.is_short(one));
        machines.retain(|one| !is_everywhere(one) && survey.has_arrived(one) && all_work(&one.voters));
        machines.sort_by_key(|one| Reverse(survey.bytes(one)));
        let may_move = |planner: &Self, group| {
            moving.len() + planner.moves.len() < OTHER_MOVES_MAX && !planner.moves.contains_key(&group)
        };
        for machine in &machines {
            if may_move(&self, machine.group)
                && self.is_short(machine)
                && let Some(voters) = self.fitted(machine, machine.replicas)
            {
                self.add(machine, voters, "there are enough hosts again".to_owned());
            }
            if may_move(&self, machine.group) {
                self.shed(machine, filling);
            }
        }
        let owed: Vec<_> = owed.iter().copied().filter(|id| !survey.unstarted.contains_key(id)).collect();
        // An only copy does not go to a host that has just failed.
        for machine in machines.iter().rev().filter(|one| !owed.is_empty() && one.voters.len() > 1) {
            if may_move(&self, machine.group) {
                self.spread(machine, |id| owed.contains(&id));
            }
        }
        let all_are_there = state.active().all(|host| survey.works(host.id) || state.lost_hosts.contains(&host.id));
        let served = if is_complete && all_are_there && self.moves.is_empty() { owed } else { Vec::new() };
        Plan { served, is_automatic: true, moves: self.moves.into_values().collect(), ..Plan::default() }
    }

    /// Moves one replica of each machine, if that evens out the zones or the hosts.
    #[must_use]
    pub fn balance(mut self) -> Plan {
        for machine in self.state.machines.values() {
            if !is_everywhere(machine) && machine.voters.iter().all(|id| self.survey.works(*id)) {
                self.spread(machine, |_| true);
            }
        }
        self.of_operator()
    }

    /// Moves the votes of a host that is drained or replaced. If no host is up for one, the directory chooses by itself.
    #[must_use]
    pub fn vacate(mut self, id: NodeId) -> Plan {
        let mut without = self.state.clone();
        without.put_host(HostRecord { id, state: HostState::Removed.into(), ..HostRecord::default() });
        self.hosts = Candidates::of(&without);
        for machine in self.state.machines.values().filter(|machine| machine.voters.contains(&id)) {
            if let Some(voters) = self.fitted(machine, machine.replicas) {
                self.add(machine, voters, String::new());
            }
        }
        self.of_operator()
    }

    /// Gives machines another number of replicas.
    ///
    /// # Errors
    ///
    /// Names the first machine that cannot have it now.
    pub fn resize(mut self, machines: &[&Arc<MachineRecord>], replicas: u32) -> Result<Plan, NotResized> {
        for machine in machines.iter().filter(|machine| machine.replicas != replicas) {
            if !self.survey.is_majority(self.survey.voters(machine)) {
                return Err(NotResized::NoMajority(machine.name.clone()));
            }
            let voters = self.fitted(machine, replicas).ok_or_else(|| NotResized::NoHost(machine.name.clone()))?;
            self.add(machine, voters, String::new());
        }
        Ok(Plan { replicas, ..self.of_operator() })
    }

    /// Whether a machine has fewer voters than the hosts allow.
    fn is_short(&self, machine: &MachineRecord) -> bool {
        machine.voters.len() < voters_of(machine.replicas as usize, self.hosts.available(&machine.voters))
    }

    fn of_operator(self) -> Plan {
        Plan {
            moves: self.moves.into_values().map(|one| Move { reason: String::new(), ..one }).collect(),
            ..Plan::default()
        }
    }

    /// Replaces the voters on lost hosts, and new ones whose hosts have filled up or cannot start them. One for which no host is
    /// free stays, in case it returns. But if three of five are left, they continue alone, and so survive another loss.
    fn repair(&mut self, machine: &MachineRecord) {
        let is_lost = |id: &NodeId| self.state.lost_hosts.contains(id) && !self.survey.works(*id);
        let is_unable = |id| self.survey.is_full(id) || self.survey.cannot_start(id, machine);
        let is_gone = |id: &NodeId| is_lost(id) || is_unable(*id) && !self.survey.voters(machine).contains(id);
        let why = |id: &NodeId| match (is_lost(id), self.survey.is_full(*id)) {
            (true, _) => format!("host {id} is lost"),
            (false, true) => format!("host {id} is full"),
            (false, false) => format!("host {id} cannot start it"),
        };
        let (gone, mut voters): (Vec<_>, Vec<_>) = machine.voters.iter().copied().partition(is_gone);
        let mut left = gone.clone();
        while !left.is_empty()
            && let Some(to) = self.target(machine, &voters)
        {
            left.pop();
            voters.push(to);
        }
        if voters.len() < 3 || voters.len() != voters_of(machine.replicas as usize, self.hosts.available(&voters)) {
            voters.extend(left);
        }
        let replaced: Vec<_> = gone.iter().filter(|id| !voters.contains(id)).map(why).collect();
        if !replaced.is_empty() && self.survey.is_majority(&voters) {
            self.add(machine, voters, replaced.join(" and "));
        }
    }

    /// Moves a replica from a host that still lacks space, unless more voters would then share a zone.
    fn shed(&mut self, machine: &MachineRecord, filling: &[NodeId]) {
        let lacks =
            |id: &NodeId| filling.contains(id) && self.rooms.get(id).is_some_and(|room| room.before_warning < 0);
        let found = machine.voters.iter().copied().filter(lacks).find_map(|from| {
            let others: Vec<_> = machine.voters.iter().copied().filter(|id| *id != from).collect();
            let to = self.best(&others, |id| id != from && self.is_roomy(id, machine))?;
            (self.hosts.neighbors(to, &others) <= self.hosts.neighbors(from, &others)).then_some((from, to))
        });
        if let Some((from, to)) = found {
            self.exchange(machine, (from, to), format!("host {from} is low on disk space"));
        }
    }

    fn spread(&mut self, machine: &MachineRecord, may_get: impl Fn(NodeId) -> bool) {
        let avoided = self.all_but(|id| may_get(id) && self.is_roomy(id, machine));
        if let Some((from, to)) = self.hosts.best_move(&machine.voters, &avoided) {
            self.exchange(machine, (from, to), format!("host {to} gets its share"));
        }
    }

    /// As many voters as a machine with so many `replicas` gets, with the fewest changes. `None` if no host can take one.
    fn fitted(&self, machine: &MachineRecord, replicas: u32) -> Option<Vec<NodeId>> {
        let mut voters: Vec<_> = machine.voters.iter().copied().filter(|id| self.hosts.contains(*id)).collect();
        let wanted = voters_of(replicas as usize, self.hosts.available(&voters).max(1));
        while voters.len() > wanted {
            let worst = voters.iter().copied().max_by_key(|id| {
                // Only the leader's replica is known to be sound.
                let may_be_halted =
                    wanted == 1 && self.survey.groups.get(&machine.group).is_some_and(|found| found.leader != *id);
                let lacks = (
                    !self.survey.works(*id),
                    may_be_halted,
                    self.survey.is_full(*id),
                    !self.survey.voters(machine).contains(id),
                );
                let load = if is_everywhere(machine) { 0 } else { self.hosts.votes(*id) };
                (lacks, self.hosts.neighbors(*id, &voters), load, *id)
            })?;
            voters.retain(|id| *id != worst);
        }
        while voters.len() < wanted {
            voters.push(self.target(machine, &voters)?);
        }
        Some(voters)
    }

    /// The host for a voter that a machine needs. Zones come first; then a host that still has the data, one with much space, and one
    /// with just enough.
    fn target(&self, machine: &MachineRecord, voters: &[NodeId]) -> Option<NodeId> {
        let fits = |id, bytes| {
            !self.survey.cannot_start(id, machine) && self.rooms.get(&id).is_some_and(|room| room.usable >= bytes)
        };
        let choices = [
            self.best(voters, |id| fits(id, 0) && self.survey.voters(machine).contains(&id)),
            self.best(voters, |id| self.is_roomy(id, machine)),
            self.best(voters, |id| fits(id, self.survey.needed(machine))),
        ];
        choices.into_iter().flatten().min_by_key(|id| self.hosts.neighbors(*id, voters))
    }

    fn best(&self, voters: &[NodeId], may_get: impl Fn(NodeId) -> bool) -> Option<NodeId> {
        let avoided = self.all_but(may_get);
        self.hosts.best_addition(voters, &avoided).filter(|id| !avoided.contains(id))
    }

    fn all_but(&self, is_wanted: impl Fn(NodeId) -> bool) -> Vec<NodeId> {
        self.state
            .active()
            .map(|host| host.id)
            .filter(|id| !is_wanted(*id) || self.state.lost_hosts.contains(id))
            .collect()
    }

    /// Space that a host has yet to free does not count. Nor does that of a host which fails to start replicas.
    fn is_roomy(&self, id: NodeId, machine: &MachineRecord) -> bool {
        let needed = self.survey.needed(machine).saturating_add(SPARE_BYTES);
        !self.survey.unstarted.contains_key(&id)
            && [&self.rooms, &self.survey.hosts]
                .iter()
                .all(|rooms| rooms.get(&id).is_some_and(|room| room.before_warning >= needed))
    }

    fn exchange(&mut self, machine: &MachineRecord, (from, to): (NodeId, NodeId), reason: String) {
        self.add(machine, machine.voters.iter().map(|id| if *id == from { to } else { *id }).collect(), reason);
    }

    fn add(&mut self, machine: &MachineRecord, mut to: Vec<NodeId>, reason: String) {
        to.sort_unstable();
        machine.voters.iter().for_each(|id| self.hosts.count(*id, -1));
        to.iter().for_each(|id| self.hosts.count(*id, 1));
        self.count_space(machine, &machine.voters, &to);
        self.moves.insert(machine.group, Move { group: machine.group, from: machine.voters.clone(), to, reason });
    }

    fn count_space(&mut self, machine: &MachineRecord, from: &[NodeId], to: &[NodeId]) {
        let needed = self.survey.needed(machine);
        let freed = from.iter().filter(|id| !to.contains(id)).map(|id| (id, needed));
        for (id, bytes) in freed.chain(to.iter().filter(|id| !from.contains(id)).map(|id| (id, -needed))) {
            if let Some(room) = self.rooms.get_mut(id) {
                room.before_warning = room.before_warning.saturating_add(bytes);
                room.usable = room.usable.saturating_add(bytes.min(0));
            }
        }
    }
}

#[cfg(test)]
mod tests;
