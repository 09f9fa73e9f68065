//! Applies what the [planner](crate::planner) has decided, and describes it for the audit log. The records may have
//! changed since a plan was made, so each part is checked again, and left out if it no longer fits.

use bytes::Bytes;
use prost::Message as _;
use telegraft_ports::{Code, Outcome, Rejection};
use telegraft_proto::internal::{
    AuditRecord, BalancedReplicas, HostFinding, HostState, MachineRecord, Move, PauseHealing, Plan,
};
use telegraft_raft::NodeId;

use crate::{
    audit::AuditEvent,
    features::ClusterFeature,
    placement::{place_one, set_voters},
    state::{DIRECTORY_GROUP, MAIN_NAME, State, is_on_all_hosts},
};

/// The action of a move that no operator has asked for.
const MOVE_ACTION: &str = "replica.move";

/// Applies a plan: marks hosts as lost or returned, and changes the voters of machines. The reply counts the moves.
pub(crate) fn apply_plan(state: &mut State, plan: &Plan) -> Outcome {
    if plan.is_automatic && state.is_healing_paused {
        return Err(Rejection::module(Code::FailedPrecondition, "healing is paused"));
    }
    for HostFinding { host_id, .. } in &plan.lost {
        if is_active(state, *host_id) {
            state.owed_hosts.remove(host_id);
            state.lost_hosts.insert(*host_id);
        }
    }
    for HostFinding { host_id, .. } in &plan.returned {
        readmit_lost_host(state, *host_id);
    }
    state.owed_hosts.retain(|id| !plan.served.contains(id));
    let moved = apply_moves(state, plan);
    Ok(BalancedReplicas { moved }.encode_to_vec().into())
}

/// Lets a host that was lost get replicas again. It still has replicas of the directory and of `main`, so these two
/// groups are placed again at once, without a plan.
pub(crate) fn readmit_lost_host(state: &mut State, id: NodeId) {
    if state.lost_hosts.remove(&id) {
        state.owed_hosts.insert(id);
        let main = state.machine(MAIN_NAME).map(|main| main.group);
        [DIRECTORY_GROUP].into_iter().chain(main).for_each(|group| place_one(state, group));
    }
}

/// Applies those moves of a plan that are still valid, and returns their number. A move is outdated if the machine's
/// voters have changed since it was planned, or if one of its targets may no longer get a replica.
pub(crate) fn apply_moves(state: &mut State, plan: &Plan) -> u32 {
    let mut moved = 0;
    for Move { group, from, to, .. } in &plan.moves {
        let Some(machine) = state.machines.get(group).filter(|machine| machine.voters == *from) else { continue };
        // `plan.replicas` is 0 unless an operator changes the number of replicas, which the directory and `main` do not
        // allow.
        let resizes = matches!(plan.replicas, 1 | 3 | 5) && !is_on_all_hosts(machine);
        let replicas = if resizes { plan.replicas } else { machine.replicas };
        let may_vote = |id: &NodeId| is_active(state, *id) && (from.contains(id) || !state.lost_hosts.contains(id));
        let is_valid = (1..=replicas as usize).contains(&to.len()) && to.is_sorted_by(|one, next| one < next);
        if is_valid && to.iter().all(may_vote) && (resizes || plan.replicas == 0) {
            state.put_machine(MachineRecord { replicas, ..MachineRecord::clone(machine) });
            set_voters(state, *group, to.clone());
            moved += 1;
        }
    }
    moved
}

fn is_active(state: &State, id: NodeId) -> bool {
    state.hosts.get(&id).is_some_and(|host| host.state() == HostState::Active)
}

/// Pauses or resumes healing.
pub(crate) fn set_paused(state: &mut State, PauseHealing { is_paused }: PauseHealing) -> Bytes {
    state.is_healing_paused = is_paused;
    Bytes::new()
}

/// Records that a new host is owed its share of the replicas, if it takes the place of another host. That is so if any
/// host is lost, if there is a vacancy, or if the new host has the peer address of an earlier one.
pub(crate) fn note_join(state: &mut State, id: NodeId) {
    let address = state.hosts.get(&id).map(|host| &host.peer_address);
    let is_successor =
        state.hosts.values().any(|other| other.id != id && (other.is_vacant || Some(&other.peer_address) == address));
    if state.supports(ClusterFeature::Healing) && (is_successor || !state.lost_hosts.is_empty()) {
        state.owed_hosts.insert(id);
    }
}

/// The action of a [`PauseHealing`] that has changed something.
pub(crate) fn pause_action(before: &State, after: &State) -> Option<&'static str> {
    let action = if after.is_healing_paused { "healing.pause" } else { "healing.resume" };
    (before.is_healing_paused != after.is_healing_paused).then_some(action)
}

/// Describes for the audit log each change that a plan has made. The moves of an operator's plan are one event
/// together.
pub(crate) fn describe(before: &State, after: &State, plan: Plan) -> Vec<AuditEvent> {
    let findings = plan.lost.into_iter().map(|one| ("host.lose", one));
    let findings = findings.chain(plan.returned.into_iter().map(|one| ("host.return", one)));
    let has_changed = |id| before.lost_hosts.contains(&id) != after.lost_hosts.contains(&id);
    let mut events: Vec<_> = findings
        .filter(|(_, one)| has_changed(one.host_id))
        .map(|(action, one)| AuditEvent::new(action, one.host_id.to_string(), one.reason))
        .collect();
    let mut applied_moves = plan.moves.iter().filter_map(|one| {
        Some((one, after.machines.get(&one.group).filter(|now| before.machines.get(&one.group) != Some(now))?))
    });
    if plan.is_automatic {
        let ids = |ids: &[NodeId]| ids.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ");
        events.extend(applied_moves.map(|(Move { from, to, reason, .. }, machine)| {
            let name = if machine.group == DIRECTORY_GROUP { "the directory" } else { &machine.name };
            let detail = format!("from hosts {} to {}, because {reason}", ids(from), ids(to));
            AuditEvent::new(MOVE_ACTION, name.to_owned(), detail)
        }));
    } else if applied_moves.next().is_some() {
        events.push(match plan.replicas {
            0 => AuditEvent::new("cluster.balance", after.name.clone(), String::new()),
            replicas => AuditEvent::new("machine.replicas", plan.machines.clone(), replicas.to_string()),
        });
    }
    events
}

impl State {
    /// The newest move that the cluster has begun by itself, if it is among the audit log's recent records.
    #[must_use]
    pub fn newest_move(&self) -> Option<&AuditRecord> {
        self.audit.find_recent(|record| record.action == MOVE_ACTION)
    }
}
