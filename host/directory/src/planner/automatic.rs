//! The plans of automatic healing: which replicas are replaced, which move for other reasons, and how many at a time.

use std::{cmp::Reverse, collections::BTreeSet};

use telegraft_proto::internal::{
    HostHealth, MachineRecord, Plan,
    replica_failure::{Cause, Stage},
};
use telegraft_raft::NodeId;

use super::{Planner, goal, survey::HostHistory};
use crate::{placement::voter_count, state::is_on_all_hosts};

/// Maximum number of machines that are repaired at a time.
pub(super) const REPAIRS_MAX: usize = 64;
/// Maximum number of machines that move for another reason.
const OTHER_MOVES_MAX: usize = 8;

/// A replica that should be replaced.
struct Defect {
    host: NodeId,
    /// What is wrong, as it follows "host N" in the audit log.
    reason: &'static str,
    /// Whether the replica still helps to commit entries, so that only a sound host would be better.
    is_useful: bool,
}

impl Planner<'_> {
    /// The next moves of healing. First they replace the replicas that fail. Then they complete the numbers of voters,
    /// relieve the hosts that fill up, separate zones, and give their share to the hosts that are owed one.
    #[must_use]
    pub fn heal(mut self, history: &HostHistory) -> Plan {
        let state = self.state;
        let survey = self.survey;
        self.health.extend(history.flapping.iter().map(|id| (*id, HostHealth::Unfit)));
        let all_machines = state.machines.values().map(|machine| &**machine);
        let mut machines: Vec<&MachineRecord> = all_machines.filter(|machine| survey.has_majority(machine)).collect();
        // Only moves that make progress count against the limits. A move to a host that is gone, full or failing uses
        // no resources, and must not delay its own repair.
        let moving: Vec<&MachineRecord> =
            machines.iter().copied().filter(|machine| survey.is_move_progressing(machine)).collect();
        let repairing = moving.iter().filter(|machine| !self.has_only_sound_voters(machine, history)).count();

        // First those that all hosts need, and then those with the fewest voters to spare.
        machines.sort_by_cached_key(|machine| {
            let sound = machine.voters.iter().filter(|id| survey.is_sound(**id, machine)).count();
            (!is_on_all_hosts(machine), sound.saturating_sub(machine.voters.len() / 2))
        });
        for machine in &machines {
            if repairing + self.moves.len() < REPAIRS_MAX || is_on_all_hosts(machine) {
                self.repair(machine, history);
            }
        }

        let is_complete =
            moving.is_empty() && !state.machines.values().any(|machine| goal::lacks_voters(&self.hosts, machine));
        let may_get_share = |id: &NodeId| !history.is_upgrading && self.health_of(*id) == HostHealth::Sound;
        let owed: Vec<NodeId> = history.owed.iter().copied().filter(may_get_share).collect();
        machines.retain(|machine| {
            survey.has_wanted_voters(machine) && machine.voters.iter().all(|id| survey.is_host_up(*id))
        });
        self.plan_optional_moves(machines, history, &owed, OTHER_MOVES_MAX.saturating_sub(moving.len()));

        // A host has received its share once the cluster is at rest and no further move is useful.
        let all_are_there =
            state.active_hosts().all(|host| survey.is_host_up(host.id) || state.lost_hosts.contains(&host.id));
        let mut served = if is_complete && all_are_there && self.moves.is_empty() { owed } else { Vec::new() };
        // No move goes to a host whose links are not all up yet, so the lack of moves says nothing about its share.
        let active_hosts: Vec<NodeId> = state.active_hosts().map(|host| host.id).collect();
        served.retain(|id| survey.is_linked(*id, &active_hosts));
        Plan { served, is_automatic: true, moves: self.moves.into_values().collect(), ..Plan::default() }
    }

    /// Adds optional moves, until the plan has `moves_max` moves. None of the `machines` is moving, and all their hosts
    /// work.
    fn plan_optional_moves(
        &mut self,
        mut machines: Vec<&MachineRecord>,
        history: &HostHistory,
        owed: &[NodeId],
        moves_max: usize,
    ) {
        let may_move = |planner: &Self, machine: &MachineRecord| {
            planner.moves.len() < moves_max && !planner.moves.contains_key(&machine.group)
        };
        // The largest machines free the most space.
        machines.sort_by_key(|machine| Reverse(self.survey.bytes_to_copy(machine)));
        for machine in &machines {
            if may_move(self, machine)
                && goal::lacks_voters(&self.hosts, machine)
                && let Some(voters) = self.voters_for_replica_count(machine, machine.replicas, HostHealth::Doubtful)
            {
                self.plan_move(machine, voters, "there are enough hosts again".to_owned());
            }
            if may_move(self, machine) && !is_on_all_hosts(machine) {
                self.relieve_filling_host(machine, &history.filling);
            }
        }
        // The remaining moves can wait until a machine is well. The smallest ones end soonest.
        machines.retain(|machine| self.has_only_sound_voters(machine, history));
        machines.reverse();
        for machine in &machines {
            if may_move(self, machine) && !history.is_upgrading {
                self.separate_zones(machine, &history.steady);
            }
        }
        for machine in &machines {
            // A machine's only replica does not move to an owed host, because that host may have just failed.
            let may_be_shared = machine.voters.len() > 1 && !is_on_all_hosts(machine);
            if may_move(self, machine) && may_be_shared && !owed.is_empty() {
                self.plan_balancing_move(machine, |id| owed.contains(&id));
            }
        }
    }

    fn has_only_sound_voters(&self, machine: &MachineRecord, history: &HostHistory) -> bool {
        let is_sound = |id: &NodeId| self.survey.is_sound(*id, machine) && !history.flapping.contains(id);
        self.survey.voters(machine).iter().all(is_sound)
    }

    /// Plans to replace a machine's defective replicas. A replica for which no host is free stays, in case it recovers.
    /// The exception: if three of five voters are left and the others are of no use, the three continue alone, because
    /// a group of three survives another loss and a group of five with two dead voters does not.
    fn repair(&mut self, machine: &MachineRecord, history: &HostHistory) {
        let mut defects: Vec<Defect> =
            machine.voters.iter().filter_map(|id| self.find_defect(*id, machine, history)).collect();
        if defects.is_empty() {
            return;
        }
        defects.sort_by_key(|defect| defect.is_useful);
        let has_defect = |id: &NodeId| defects.iter().any(|defect| defect.host == *id);
        let mut voters: Vec<NodeId> = machine.voters.iter().copied().filter(|id| !has_defect(id)).collect();
        let mut unreplaced = Vec::new();
        for defect in &defects {
            let last_resort = if defect.is_useful { HostHealth::Sound } else { HostHealth::Doubtful };
            let mut successor = self.choose_target(machine, &voters, last_resort);
            if successor.is_none() && !defect.is_useful && !self.survey.is_host_up(defect.host) {
                successor = self.former_host(machine, &voters, last_resort);
            }
            match successor {
                Some(successor) => voters.push(successor),
                None => unreplaced.push(defect),
            }
        }
        let continue_alone = voters.len() >= 3
            && voters.len() == voter_count(machine.replicas as usize, self.hosts.available_hosts(&voters))
            && unreplaced.iter().all(|defect| !defect.is_useful);
        if !continue_alone {
            voters.extend(unreplaced.iter().map(|defect| defect.host));
        }
        let replaced = defects.iter().filter(|defect| !voters.contains(&defect.host));
        let reasons: Vec<String> = replaced.map(|defect| format!("host {} {}", defect.host, defect.reason)).collect();
        if !reasons.is_empty() && self.survey.is_majority(&voters, machine) {
            self.plan_move(machine, voters, reasons.join(" and "));
        }
    }

    /// Why a host should lose its replica of a machine; `None` if the replica should stay. A replica that does not vote
    /// yet is given up sooner.
    fn find_defect(&self, host: NodeId, machine: &MachineRecord, history: &HostHistory) -> Option<Defect> {
        let survey = self.survey;
        let is_voter = survey.voters(machine).contains(&host);
        let is_lost = self.state.lost_hosts.contains(&host);
        let is_flapping = history.flapping.contains(&host);
        if is_lost && !is_flapping && !survey.is_host_up(host) {
            return Some(Defect { host, reason: "is lost", is_useful: false });
        }
        if !is_voter && survey.is_full(host) {
            return Some(Defect { host, reason: "is full", is_useful: false });
        }
        // If most voters fail, the machine itself is the likely cause, and a move would not help.
        if is_voter && !survey.has_sound_majority(machine, &history.flapping) {
            return None;
        }
        let reason = if is_lost && is_flapping {
            "keeps stopping or stalling"
        } else if let Some(failure) = survey.failure(host, machine) {
            if is_voter && failure.stage() != Stage::Lasting {
                return None;
            }
            replacement_reason(failure.cause())?
        } else if history.steady.contains(&host) && survey.is_cut_off_from_leader(host, machine) {
            "is cut off from its leader"
        } else {
            return None;
        };
        // A host that is down for the moment may be back before its successor votes.
        let is_useful = is_voter && (survey.takes_part(host, machine) || !survey.is_host_up(host));
        Some(Defect { host, reason, is_useful })
    }

    /// Moves a replica from a host that still lacks space, unless more voters would then share a zone.
    fn relieve_filling_host(&mut self, machine: &MachineRecord, filling: &BTreeSet<NodeId>) {
        let lacks_space =
            |id: &NodeId| filling.contains(id) && self.free_space.get(id).is_some_and(|room| room.before_warning < 0);
        let exchange = machine.voters.iter().copied().filter(lacks_space).find_map(|from| {
            let others: Vec<NodeId> = machine.voters.iter().copied().filter(|id| *id != from).collect();
            let to = self.best_host(&others, |id| id != from && self.is_good_target(id, machine, &others))?;
            (self.hosts.voters_in_same_zone(to, &others) <= self.hosts.voters_in_same_zone(from, &others))
                .then_some((from, to))
        });
        if let Some((from, to)) = exchange {
            self.plan_exchange(machine, from, to, format!("host {from} is low on disk space"));
        }
    }

    /// Moves a voter that shares its zone to one of the `steady` hosts, if fewer share one then.
    fn separate_zones(&mut self, machine: &MachineRecord, steady: &BTreeSet<NodeId>) {
        let avoided =
            self.excluded_hosts(|id| steady.contains(&id) && self.is_good_target(id, machine, &machine.voters));
        if let Some((from, to)) = goal::move_to_other_zone(&self.hosts, &machine.voters, &avoided) {
            self.plan_exchange(machine, from, to, format!("host {to} is in another zone"));
        }
    }
}

/// The reason for replacing a replica that fails. `None` if it must stay: what has halted it could halt or crash its
/// successor too, and an operator may need its data to find out why.
fn replacement_reason(cause: Cause) -> Option<&'static str> {
    match cause {
        Cause::Halted => None,
        Cause::CannotStart => Some("cannot start it"),
        Cause::Quarantined => Some("cannot use its log"),
        Cause::DamagedData => Some("keeps damaging its data"),
        Cause::LacksSpace => Some("lacks the disk space for it"),
        Cause::NoProgress => Some("makes no progress with it"),
    }
}
