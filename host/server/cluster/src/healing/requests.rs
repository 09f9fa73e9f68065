//! The requests of operators that use the planner or pause it. The host that is asked makes the plan.

use std::{sync::Arc, time::Instant};

use prost::Message as _;
use telegraft_directory::{
    ClusterFeature, MAIN_NAME, State, check_machines, command_by, is_on_all_hosts,
    planner::{Planner, ResizeError, Survey},
};
use telegraft_proto::{
    Selector,
    internal::{Actor, BalancedReplicas, HostFinding, MachineRecord, PauseHealing, Plan, directory_command::Body},
    v1::{MachineReplicas, SetMachineReplicas},
};
use telegraft_raft::NodeId;
use telegraft_server_base::refusal::{Cause, Refusal};
use tokio::task::block_in_place;

use super::survey::Surveyor;
use crate::{
    levels::check_feature,
    machines::{DirectoryHandle, Machines},
    requester::Requester,
};

/// Has the directory follow a plan, and waits until this host knows the result. Returns the number of machines that
/// move.
pub(super) async fn submit_plan(
    directory: &DirectoryHandle,
    actor: Option<Actor>,
    plan: Plan,
    deadline: Instant,
) -> Result<u32, Refusal> {
    let (index, reply) = directory.replica.writes.submit(command_by(actor, Body::FollowPlan(plan)), deadline).await?;
    directory.host.directory.wait_until(deadline, |state| state.index >= index).await;
    BalancedReplicas::decode(reply).map(|reply| reply.moved).map_err(|e| Refusal::undecodable("the directory's", e))
}

/// Takes a survey for a change of hosts. Lost hosts that are up count as returned at once: the operator may rely on
/// them.
async fn survey_for_host_change(
    machines: &Machines,
    actor: Option<Actor>,
    deadline: Instant,
) -> Result<(Arc<State>, Survey), Refusal> {
    let directory = &machines.host.directory;
    let survey = Surveyor::new(machines).take().await;
    let back = |id: &NodeId| HostFinding { host_id: *id, reason: "it is up while hosts are changed".to_owned() };
    let returned: Vec<_> =
        directory.current().lost_hosts.iter().filter(|id| survey.hosts.contains_key(id)).map(back).collect();
    if !returned.is_empty() {
        submit_plan(&machines.directory, actor, Plan { returned, ..Plan::default() }, deadline).await?;
    }
    Ok((directory.current(), survey))
}

/// Plans where the votes of the host `id` go when it is drained or removed. `None` if the host is not active, or if
/// some hosts of the cluster know no plans yet.
pub(crate) async fn plan_vacating(
    machines: &Machines,
    actor: Option<Actor>,
    id: NodeId,
    deadline: Instant,
) -> Result<Option<Plan>, Refusal> {
    let state = machines.host.directory.current();
    if !state.supports(ClusterFeature::Healing) || !state.active_ids().contains(&id) {
        return Ok(None);
    }
    let (state, survey) = survey_for_host_change(machines, actor, deadline).await?;
    Ok(Some(block_in_place(|| Planner::new(&state, &survey).vacate(id))))
}

/// Begins the next moves toward even hosts and zones. Returns the number of machines that move.
pub(crate) async fn balance(machines: &Machines, actor: Option<Actor>, deadline: Instant) -> Result<u32, Refusal> {
    let (state, survey) = survey_for_host_change(machines, actor.clone(), deadline).await?;
    let is_silent = |id: &NodeId| !survey.hosts.contains_key(id) && !state.lost_hosts.contains(id);
    if let Some(id) = state.active_ids().into_iter().find(is_silent) {
        return Err(Refusal::new(
            Cause::NotCaughtUp,
            format!("host {id} or its disk does not answer: see `telegraft status`"),
        ));
    }
    submit_plan(&machines.directory, actor, block_in_place(|| Planner::new(&state, &survey).balance()), deadline).await
}

/// Pauses healing, or resumes it.
pub async fn pause(machines: &Machines, requester: &Requester<'_>, is_paused: bool) -> Result<(), Refusal> {
    check_feature(
        ClusterFeature::Healing,
        machines.directory.current_state(requester.deadline()).await?.level,
        "healing",
    )?;
    requester.change_directory(Body::PauseHealing(PauseHealing { is_paused })).await.map(drop)
}

/// Sets the number of replicas of a machine, or of all machines of a prefix, and reports how many of them are still
/// moving. With 0 replicas, the request changes nothing and only asks for that report.
pub async fn set_replicas(
    machines: &Machines,
    requester: &Requester<'_>,
    request: SetMachineReplicas,
) -> Result<MachineReplicas, Refusal> {
    let SetMachineReplicas { machines: selector, replicas } = request;
    if !matches!(replicas, 0 | 1 | 3 | 5) {
        return Err(Refusal::bad_call(format!("a machine has 1, 3 or 5 replicas, not {replicas}")));
    }
    if selector.is_empty() || selector == MAIN_NAME {
        return Err(Refusal::bad_call(format!(
            "{MAIN_NAME} has a replica on every host: name another machine, or a prefix"
        )));
    }
    check_machines(&selector).map_err(Refusal::bad_call)?;
    let state = machines.directory.current_state(requester.deadline()).await?;
    check_feature(ClusterFeature::Healing, state.level, "a change of the number of replicas")?;
    if !Selector(&selector).is_prefix() && state.machine(&selector).is_none() {
        return Err(requester.host.unknown_machine(&selector));
    }
    let survey = Surveyor::new(machines).take().await;
    let changed = if replicas == 0 { Vec::new() } else { selected_machines(&state, &selector) };
    let plan =
        block_in_place(|| Planner::new(&state, &survey).resize(&changed, replicas)).map_err(|why| match why {
            ResizeError::NoMajority(_) => Refusal::new(Cause::NoLeader, why.to_string()),
            ResizeError::NoHost(_) => Refusal::new(Cause::PreconditionFailed, why.to_string()),
        })?;
    if !plan.moves.is_empty() {
        requester.change_directory(Body::FollowPlan(Plan { machines: selector.clone(), ..plan })).await?;
    }
    let state = requester.host.directory.current();
    let all = selected_machines(&state, &selector);
    if replicas != 0 && all.iter().any(|one| one.replicas != replicas) {
        return Err(Refusal::new(Cause::NotCaughtUp, "the machines have changed meanwhile: try again"));
    }
    let moving: Vec<_> = all.iter().filter(|one| !survey.has_wanted_voters(one)).collect();
    // If some machines have yet to move and none of them can, the caller would wait forever.
    if let Some(first) = moving.first()
        && moving.iter().all(|one| !survey.is_moving(one))
    {
        let message =
            format!("the machine {0} waits for a host or a leader: see `telegraft status --machine {0}`", first.name);
        return Err(Refusal::new(Cause::NoLeader, message));
    }
    let voters = all.iter().map(|one| one.voters.len()).min().unwrap_or(0);
    let [machines, moving, voters] =
        [all.len(), moving.len(), voters].map(|count| u32::try_from(count).unwrap_or(u32::MAX));
    Ok(MachineReplicas { machines, moving, voters })
}

/// The machines that a name or a prefix selects. A prefix leaves out those that have a replica on every host.
fn selected_machines<'s>(state: &'s State, selector: &'s str) -> Vec<&'s Arc<MachineRecord>> {
    match Selector(selector).prefix() {
        Some(prefix) => state.machines_with_prefix(prefix, None).filter(|machine| !is_on_all_hosts(machine)).collect(),
        None => state.machine(selector).into_iter().collect(),
    }
}
