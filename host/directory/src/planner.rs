//! Compares where replicas are with where they should be, and decides which ones move: for healing, and for the
//! commands that drain, replace, balance, or change a number of replicas. It is pure, but reads what hosts report. So
//! one host runs it, and the directory's log has only the result.
//!
//! A move only names the voters that a machine should have. Its leader gets there by
//! [steps](crate::LeaderView::next_step) that need its majority, and that remove no voter before the new ones have the
//! log.
//!
//! | file | owns |
//! |---|---|
//! | this one | which host gets a replica; the plans of operators |
//! | `survey` | what hosts have reported, and which replicas are sound |
//! | `goal` | how the records differ from the wanted numbers of voters and from distinct zones |
//! | `automatic` | the plans of healing: which replicas are replaced or moved, and how many at a time |

mod automatic;
pub mod goal;
mod survey;

use std::{collections::BTreeMap, sync::Arc};

use telegraft_proto::internal::{HostHealth, HostRecord, HostState, MachineRecord, Move, Plan};
use telegraft_raft::NodeId;

pub use self::survey::{FreeSpace, HostHistory, MissedHosts, Survey, replica_bytes};
use crate::{
    candidates::Candidates,
    placement::voter_count,
    state::{State, is_on_all_hosts},
};

/// Disk space that an optional move must leave free above the target's `disk.free_alarm`, in bytes, so that the replica
/// need not move again soon. Repairs may use this space.
const SPARE_BYTES: i64 = 64 << 20;

/// Why a machine's number of replicas cannot change now.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ResizeError {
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
    free_space: BTreeMap<NodeId, FreeSpace>,
    /// The hosts that are not sound, by their own reports or because replicas fail on them.
    health: BTreeMap<NodeId, HostHealth>,
    moves: BTreeMap<u64, Move>,
}

impl<'p> Planner<'p> {
    /// Begins a plan. The moves that are under way count as done.
    #[must_use]
    pub fn new(state: &'p State, survey: &'p Survey) -> Self {
        let mut planner = Self {
            state,
            survey,
            hosts: Candidates::from_state(state),
            free_space: survey.hosts.clone(),
            health: survey.health_of_hosts(state),
            moves: BTreeMap::new(),
        };
        for machine in state.machines.values() {
            planner.account_for_space(machine, survey.voters(machine), &machine.voters);
        }
        planner
    }

    /// Moves one replica of each machine, if that evens out the zones or the hosts.
    #[must_use]
    pub fn balance(mut self) -> Plan {
        for machine in self.state.machines.values() {
            if !is_on_all_hosts(machine) && machine.voters.iter().all(|id| self.survey.is_host_up(*id)) {
                self.plan_balancing_move(machine, |_| true);
            }
        }
        self.into_operator_plan()
    }

    /// Moves the votes of a host that is drained or replaced. If no host is up for one, the directory chooses by
    /// itself.
    #[must_use]
    pub fn vacate(mut self, id: NodeId) -> Plan {
        let mut without = self.state.clone();
        without.put_host(HostRecord { id, state: HostState::Removed.into(), ..HostRecord::default() });
        self.hosts = Candidates::from_state(&without);
        for machine in self.state.machines.values().filter(|machine| machine.voters.contains(&id)) {
            if let Some(voters) = self.voters_for_replica_count(machine, machine.replicas, HostHealth::Unfit) {
                self.plan_move(machine, voters, String::new());
            }
        }
        self.into_operator_plan()
    }

    /// Gives machines another number of replicas.
    ///
    /// # Errors
    ///
    /// Names the first machine that cannot have it now.
    pub fn resize(mut self, machines: &[&Arc<MachineRecord>], replicas: u32) -> Result<Plan, ResizeError> {
        for machine in machines.iter().filter(|machine| machine.replicas != replicas) {
            if !self.survey.has_majority(machine) {
                return Err(ResizeError::NoMajority(machine.name.clone()));
            }
            let voters = self
                .voters_for_replica_count(machine, replicas, HostHealth::Unfit)
                .ok_or_else(|| ResizeError::NoHost(machine.name.clone()))?;
            self.plan_move(machine, voters, String::new());
        }
        Ok(Plan { replicas, ..self.into_operator_plan() })
    }

    /// Finishes a plan that an operator has asked for. Its moves need no reasons.
    fn into_operator_plan(self) -> Plan {
        Plan {
            moves: self.moves.into_values().map(|one| Move { reason: String::new(), ..one }).collect(),
            ..Plan::default()
        }
    }

    /// Moves one voter of a machine to a host that `may_get` allows, if that evens out the zones or the hosts' votes.
    fn plan_balancing_move(&mut self, machine: &MachineRecord, may_get: impl Fn(NodeId) -> bool) {
        let avoided = self.excluded_hosts(|id| may_get(id) && self.is_good_target(id, machine, &machine.voters));
        if let Some((from, to)) = self.hosts.best_move(&machine.voters, &avoided) {
            self.plan_exchange(machine, from, to, format!("host {to} gets its share"));
        }
    }

    /// The voters that a machine should have with this number of `replicas`, with the fewest changes. `None` if a voter
    /// is missing and no host can take it. `last_resort` is as for [`Self::choose_target`].
    fn voters_for_replica_count(
        &self,
        machine: &MachineRecord,
        replicas: u32,
        last_resort: HostHealth,
    ) -> Option<Vec<NodeId>> {
        let mut voters: Vec<_> = machine.voters.iter().copied().filter(|id| self.hosts.contains(*id)).collect();
        let wanted = voter_count(replicas as usize, self.hosts.available_hosts(&voters).max(1));
        while voters.len() > wanted {
            let worst = voters.iter().copied().max_by_key(|id| {
                // Only the leader's replica is known to be sound.
                let may_be_halted =
                    wanted == 1 && self.survey.groups.get(&machine.group).is_some_and(|led| led.leader != *id);
                // Tuples compare in order, so an earlier defect outweighs all later ones.
                let defects = (
                    !self.survey.is_host_up(*id),
                    may_be_halted,
                    !self.survey.is_sound(*id, machine),
                    self.survey.is_full(*id),
                    !self.survey.voters(machine).contains(id),
                    self.health_of(*id) == HostHealth::Unfit,
                );
                let load = if is_on_all_hosts(machine) { 0 } else { self.hosts.votes(*id) };
                (defects, self.hosts.voters_in_same_zone(*id, &voters), load, *id)
            })?;
            voters.retain(|id| *id != worst);
        }
        while voters.len() < wanted {
            let target = self.choose_target(machine, &voters, last_resort);
            voters.push(target.or_else(|| self.former_host(machine, &voters, last_resort))?);
        }
        Some(voters)
    }

    /// Chooses the host for a voter that a machine needs in addition to `voters`. `None` if there is none.
    ///
    /// Among sound hosts, the zone with the fewest voters wins. After that, the preference is a host that still has the
    /// data, then one with plenty of space, then one with just enough. If no sound host is free, less healthy hosts are
    /// tried. `last_resort` is the worst health that is acceptable.
    fn choose_target(&self, machine: &MachineRecord, voters: &[NodeId], last_resort: HostHealth) -> Option<NodeId> {
        let is_free = |id: NodeId| !machine.voters.contains(&id) && !self.survey.has_failed(id, machine);
        let has_space = |id: NodeId, bytes: i64| self.free_space.get(&id).is_some_and(|room| room.usable >= bytes);
        let still_votes = |id: NodeId| self.survey.voters(machine).contains(&id);
        let best_with = |health: HostHealth| {
            self.best_host(voters, |id| {
                is_free(id)
                    && has_space(id, self.survey.space_needed(machine))
                    && self.health_among(id, voters) <= health
            })
        };
        let choices = [
            self.best_host(voters, |id| {
                is_free(id) && has_space(id, 0) && still_votes(id) && self.survey.is_linked(id, voters)
            }),
            self.best_host(voters, |id| is_free(id) && self.is_good_target(id, machine, voters)),
            best_with(HostHealth::Sound),
        ];
        let sound = choices.into_iter().flatten().min_by_key(|id| self.hosts.voters_in_same_zone(*id, voters));
        let worse = [HostHealth::Doubtful, HostHealth::Unfit];
        sound.or_else(|| worse.into_iter().filter(|health| *health <= last_resort).find_map(best_with))
    }

    /// Chooses a host for a voter that would otherwise be missing, and also considers hosts on which the machine's
    /// replica has failed in the past: the cause may have been repaired since. Do not use this to replace a replica
    /// that fails, or the machine would alternate between two hosts.
    fn former_host(&self, machine: &MachineRecord, voters: &[NodeId], last_resort: HostHealth) -> Option<NodeId> {
        self.best_host(voters, |id| {
            !machine.voters.contains(&id)
                && self.survey.failure(id, machine).is_none()
                && self.free_space.get(&id).is_some_and(|room| room.usable >= self.survey.space_needed(machine))
                && self.health_among(id, voters) <= last_resort
        })
    }

    /// The best host for one more voter among those that `may_get` allows and that are not lost.
    fn best_host(&self, voters: &[NodeId], may_get: impl Fn(NodeId) -> bool) -> Option<NodeId> {
        let avoided = self.excluded_hosts(may_get);
        self.hosts.best_addition(voters, &avoided).filter(|id| !avoided.contains(id))
    }

    /// The active hosts that must get no replica: those that are lost, and those that `is_wanted` rejects.
    fn excluded_hosts(&self, is_wanted: impl Fn(NodeId) -> bool) -> Vec<NodeId> {
        self.state
            .active_hosts()
            .map(|host| host.id)
            .filter(|id| !is_wanted(*id) || self.state.lost_hosts.contains(id))
            .collect()
    }

    fn health_of(&self, id: NodeId) -> HostHealth {
        self.health.get(&id).copied().unwrap_or(HostHealth::Sound)
    }

    /// The health of a host as a new voter among these. It is unfit if its link to one of them has failed.
    fn health_among(&self, id: NodeId, voters: &[NodeId]) -> HostHealth {
        if self.survey.is_linked(id, voters) { self.health_of(id) } else { HostHealth::Unfit }
    }

    /// Whether a host may join these `voters` in an optional move: it must be sound, and have plenty of space both now
    /// and after the planned moves. So space that the host has yet to free does not count.
    fn is_good_target(&self, id: NodeId, machine: &MachineRecord, voters: &[NodeId]) -> bool {
        let needed = self.survey.space_needed(machine).saturating_add(SPARE_BYTES);
        let has_space =
            |rooms: &BTreeMap<NodeId, FreeSpace>| rooms.get(&id).is_some_and(|room| room.before_warning >= needed);
        self.health_among(id, voters) == HostHealth::Sound
            && !self.survey.has_failed(id, machine)
            && has_space(&self.free_space)
            && has_space(&self.survey.hosts)
    }

    /// Plans to move a machine's voter from one host to another.
    fn plan_exchange(&mut self, machine: &MachineRecord, from: NodeId, to: NodeId, reason: String) {
        self.plan_move(machine, machine.voters.iter().map(|id| if *id == from { to } else { *id }).collect(), reason);
    }

    /// Adds the move of a machine to the voters `to`, and updates the hosts' votes and space for the rest of the plan.
    fn plan_move(&mut self, machine: &MachineRecord, mut to: Vec<NodeId>, reason: String) {
        to.sort_unstable();
        machine.voters.iter().for_each(|id| self.hosts.add_votes(*id, -1));
        to.iter().for_each(|id| self.hosts.add_votes(*id, 1));
        self.account_for_space(machine, &machine.voters, &to);
        self.moves.insert(machine.group, Move { group: machine.group, from: machine.voters.clone(), to, reason });
    }

    /// Updates the hosts' free space for a machine whose voters change. Space that will be freed counts toward the
    /// warning, so that a host sheds no more than it must, but is not usable yet.
    fn account_for_space(&mut self, machine: &MachineRecord, from: &[NodeId], to: &[NodeId]) {
        let needed = self.survey.space_needed(machine);
        let freed = from.iter().filter(|id| !to.contains(id)).map(|id| (id, needed));
        for (id, bytes) in freed.chain(to.iter().filter(|id| !from.contains(id)).map(|id| (id, -needed))) {
            if let Some(room) = self.free_space.get_mut(id) {
                room.before_warning = room.before_warning.saturating_add(bytes);
                room.usable = room.usable.saturating_add(bytes.min(0));
            }
        }
    }
}

#[cfg(test)]
mod histories;
#[cfg(test)]
mod tests;
