//! What operators do with rollouts. This file checks the permissions, and decides which module a rollback of a prefix
//! is from.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use prost::Message as _;
use telegraft_directory::{
    ClusterFeature, Permission, State, is_same_rollout, prefixes_overlap, unknown_rollout_message,
};
use telegraft_ports::truncate_text;
use telegraft_project::losses::check_allowed_losses;
use telegraft_proto::{
    Selector,
    internal::{
        self, ClusterModule, RolloutRecord, WayBack, directory_command::Body, rollout_record::State as RolloutState,
    },
    v1::{ChangeRollout, GetRollout, RevertMachines, Rollout, StartRollout, change_rollout::Change},
};
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_cluster::{
    activations::{
        cluster::{self, digest_of, permit_prefix},
        names::{PREFIX_DIGITS_MIN, label},
    },
    machines::Machines,
    requester::Requester,
};

use crate::{reports, tasks::Worker};

/// Number of machines that a rollout changes at a time, unless the request says otherwise.
const AT_ONCE_DEFAULT: u32 = 8;
/// Maximum of that number. The machines' entries share the log's fsyncs, but their migrations take the threads that
/// apply clients' writes.
const AT_ONCE_MAX: u32 = 64;
/// Maximum number of modules that a refusal lists.
const LISTED_MAX: usize = 8;

/// Starts a rollout, or returns the open one that does the same.
pub async fn start(local: &Machines, requester: &Requester<'_>, request: StartRollout) -> Result<Rollout, Refusal> {
    let StartRollout { machines, digest, reuse, max_failures, at_once, pause_after_first, returns, allowed_losses } =
        request;
    permit_prefix(requester, &machines).await?;
    check_losses(requester, &allowed_losses).await?;
    if returns {
        requester.require_feature(ClusterFeature::ModuleReturns, "rollouts that return to a module").await?;
    }
    if at_once > AT_ONCE_MAX {
        return Err(Refusal::bad_call(format!("`at_once` is {at_once}, at most {AT_ONCE_MAX} are allowed")));
    }
    let module = cluster::find(local, &local.compiler, requester, &digest, &machines).await?;
    let new = new_record(requester, machines, ClusterModule { reuse, ..module });
    let at_once = if at_once == 0 { new.at_once } else { at_once };
    let deferred = deferred_groups(requester, &new.machines);
    begin(
        requester,
        RolloutRecord { max_failures, at_once, pause_after_first, returns, deferred, allowed_losses, ..new },
    )
    .await
}

/// Refuses accepted losses that the directory cannot store.
async fn check_losses(requester: &Requester<'_>, allowed: &[String]) -> Result<(), Refusal> {
    if allowed.is_empty() {
        return Ok(());
    }
    check_allowed_losses(allowed).map_err(Refusal::bad_call)?;
    requester.require_feature(ClusterFeature::RolloutLosses, "rollouts that accept losses").await
}

/// The groups of the machines of a prefix that a rollout leaves out, because it is a step of a revision that defers
/// them. Sorted.
fn deferred_groups(requester: &Requester<'_>, prefix: &str) -> Vec<u64> {
    let state = requester.host.directory.current();
    let revision =
        requester.who.fence().and_then(|fence| state.revision(&fence.project, fence.number)).unwrap_or_default();
    let names = revision.deferred.iter().filter(|name| Selector(prefix).covers(name));
    let mut groups: Vec<u64> = names.filter_map(|name| state.machine(name)).map(|machine| machine.group).collect();
    groups.sort_unstable();
    groups
}

/// Has the directory start a rollout. If a stopped one does the same, that is resumed, with the machines that it has
/// followed.
async fn begin(requester: &Requester<'_>, new: RolloutRecord) -> Result<Rollout, Refusal> {
    let state = requester.host.directory.current();
    let stopped =
        state.rollouts.values().find(|known| known.state() == RolloutState::Stopped && is_same_rollout(known, &new));
    stopped.map_or(Ok(()), |stopped| permit_renamed_machines(requester, &state, stopped))?;
    submit(requester, Body::StartRollout(new)).await
}

/// The record with which a rollout is started, with the default options.
pub fn new_record(requester: &Requester<'_>, machines: String, module: ClusterModule) -> RolloutRecord {
    RolloutRecord {
        machines,
        module: Some(module),
        started_by: requester.who.actor().unwrap_or_default().principal,
        started_us: requester.host.clock.now_us(),
        at_once: AT_ONCE_DEFAULT,
        ..RolloutRecord::default()
    }
}

async fn submit(requester: &Requester<'_>, body: Body) -> Result<Rollout, Refusal> {
    let (_, reply) = requester.change_directory(body).await?;
    let rollout = RolloutRecord::decode(reply).map_err(|e| Refusal::undecodable("the directory's", e))?;
    Ok(reports::summary(&requester.host.directory.current(), &rollout))
}

/// Rolls back the machines of a prefix on which a module is active. If the newest rollout of the prefix has that
/// module, it is the one that is rolled back, unless it would reach machines that no longer have the prefix.
pub async fn revert(worker: &Worker, requester: &Requester<'_>, request: RevertMachines) -> Result<Rollout, Refusal> {
    let RevertMachines { machines, from_digest, discard_since_activation: discards, allowed_losses } = request;
    permit_prefix(requester, &machines).await?;
    check_losses(requester, &allowed_losses).await?;
    let state = worker.directory.current_state(requester.deadline()).await?;
    let newest = state.rollouts.values().rev().find(|rollout| prefixes_overlap(&rollout.machines, &machines));
    let active = worker.survey_all(&machines).await.into_values().filter_map(|machine| machine.module);
    let active: BTreeMap<_, _> = active.map(|module| (module.digest.clone(), module)).collect();
    let active: Vec<ClusterModule> = active.into_values().collect();
    let module = module_to_leave(&from_digest, newest.map(|rollout| &**rollout), &active)?;
    let back = Some(WayBack { of_all: true, discards });
    let can_be_rolled_back = |rollout: &&Arc<RolloutRecord>| {
        rollout.machines == machines
            && !rollout.returns
            && rollout.module.as_ref() == Some(&module)
            && state.outside_prefix(rollout).next().is_none()
    };
    let Some(rollout) = newest.filter(can_be_rolled_back) else {
        return begin(requester, RolloutRecord { back, allowed_losses, ..new_record(requester, machines, module) })
            .await;
    };
    let number = rollout.number;
    let state = RolloutState::Running.into();
    let time_us = requester.host.clock.now_us();
    let change = internal::ChangeRollout { number, state, back, max_failures: None, time_us, allowed_losses };
    submit(requester, Body::ChangeRollout(change)).await
}

/// The module from which machines are rolled back, given their `newest` rollout and the modules that are `active` on
/// them. Without a digest, a repeated request means the same module, so it never rolls back twice.
fn module_to_leave(
    digest: &str,
    newest: Option<&RolloutRecord>,
    active: &[ClusterModule],
) -> Result<ClusterModule, Refusal> {
    let digits = digest.to_ascii_lowercase();
    let is_named = |module: &&ClusterModule| digest_of(module).is_ok_and(|own| own.to_string().starts_with(&digits));
    let rolled_out = newest.and_then(|rollout| rollout.module.as_ref());
    let is_active = |module: &&ClusterModule| active.iter().any(|other| other.digest == module.digest);
    // The module, and what to say if there is none.
    let (found, problem) = if !digits.is_empty() {
        if digits.len() < PREFIX_DIGITS_MIN {
            return Err(Refusal::bad_call(format!("`from_digest` needs at least {PREFIX_DIGITS_MIN} digits")));
        }
        let problem =
            format!("none of these machines has a module with the digest `{}` active", truncate_text(&digits, 64));
        (rolled_out.into_iter().chain(active).find(is_named), problem)
    } else if active.is_empty() {
        (None, "none of these machines has an active module".to_owned())
    } else if let Some(rollout) = newest {
        let problem = format!("none of these machines has the module of rollout {} active any more", rollout.number);
        (rolled_out.filter(|module| rollout.is_open() || is_active(module)), problem)
    } else if let [only] = active {
        (Some(only), String::new())
    } else {
        (None, "these machines have different modules".to_owned())
    };
    found.cloned().ok_or_else(|| {
        let labels = active.iter().filter_map(|one| Some(label(&one.name, &one.version, &digest_of(one).ok()?)));
        let advice = match labels.take(LISTED_MAX).collect::<Vec<_>>().join(", ") {
            labels if labels.is_empty() => "see `telegraft machine list`".to_owned(),
            labels => format!("name the module to roll back from with --from DIGEST; active are {labels}"),
        };
        let cause = if active.is_empty() { Cause::NoModule } else { Cause::PreconditionFailed };
        Refusal::new(cause, format!("{problem}: {advice}"))
    })
}

/// Pauses, resumes, rolls back or cancels a rollout.
pub async fn change(requester: &Requester<'_>, request: ChangeRollout) -> Result<Rollout, Refusal> {
    let (state, rollout) = find(requester, request.number).await?;
    let back = WayBack { of_all: false, discards: request.discard_since_activation };
    let (to, back) = match request.change() {
        Change::Pause => (RolloutState::Paused, None),
        Change::Resume => (RolloutState::Running, None),
        Change::RollBack => (RolloutState::Running, Some(back)),
        Change::Cancel => (RolloutState::Canceled, None),
        Change::Unspecified => return Err(Refusal::bad_call("`change` must say what to do with the rollout")),
    };
    requester.permit(Permission::Modules, &rollout.machines)?;
    if to == RolloutState::Running {
        permit_renamed_machines(requester, &state, &rollout)?;
    }
    let max_failures = if request.change() == Change::Resume { request.max_failures } else { None };
    // What a migration may lose says nothing about its downgrade, so a rollback begins with a list of its own.
    let mut allowed_losses = BTreeSet::from_iter(request.allowed_losses.iter().cloned());
    if request.change() == Change::Resume {
        allowed_losses.extend(rollout.allowed_losses.iter().cloned());
    }
    let allowed_losses = Vec::from_iter(allowed_losses);
    check_losses(requester, &allowed_losses).await?;
    let number = request.number;
    let state = to.into();
    let time_us = requester.host.clock.now_us();
    let change = internal::ChangeRollout { number, state, back, max_failures, time_us, allowed_losses };
    submit(requester, Body::ChangeRollout(change)).await
}

/// Refuses a caller that may not change the machines which a rollout has followed to other names.
fn permit_renamed_machines(requester: &Requester<'_>, state: &State, rollout: &RolloutRecord) -> Result<(), Refusal> {
    state.outside_prefix(rollout).try_for_each(|machine| requester.permit(Permission::Modules, &machine.name))
}

/// Whether the caller may see what rollouts do to a machine or a prefix. Whoever may start one must be able to watch
/// it.
fn may_see(requester: &Requester<'_>, machines: &str) -> bool {
    [Permission::Inspect, Permission::Modules]
        .into_iter()
        .any(|permission| requester.who.may(requester.host, permission, machines))
}

/// A rollout that the caller may see, and the state that has it.
async fn find(requester: &Requester<'_>, number: u64) -> Result<(Arc<State>, Arc<RolloutRecord>), Refusal> {
    if !requester.host.directory.current().rollouts.contains_key(&number)
        && requester.host.confirmations.confirm().await.is_none()
    {
        let message = format!("this host knows no rollout {number}, but may be behind: ask another host");
        return Err(Refusal::new(Cause::NotCaughtUp, message));
    }
    let state = requester.host.directory.current();
    let rollout = state.rollouts.get(&number).filter(|rollout| may_see(requester, &rollout.machines)).cloned();
    // Whether the rollouts of others exist is not the caller's business.
    let missing = || {
        if may_see(requester, "*") {
            Refusal::new(Cause::NoSuchTarget, unknown_rollout_message(number))
        } else {
            Refusal::new(Cause::Denied, format!("there is no rollout {number} for machines that you may inspect"))
        }
    };
    Ok((state, rollout.ok_or_else(missing)?))
}

/// Describes a rollout.
pub async fn get(worker: &Worker, requester: &Requester<'_>, request: GetRollout) -> Result<Rollout, Refusal> {
    let (state, rollout) = find(requester, request.number).await?;
    let outcomes = request.with_outcomes.then(|| reports::outcomes(&state, &rollout, |name| may_see(requester, name)));
    let mut summary = reports::summary(&state, &rollout);
    summary.first.retain(|name| may_see(requester, name));
    if request.with_outcomes {
        summary.pending_work = reports::pending_work(&state, &rollout, |name| may_see(requester, name));
    }
    if request.with_outcomes && rollout.back.is_some() && rollout.state() != RolloutState::Running {
        summary.left_machines = machines_still_with_module(worker, &state, &rollout).await;
        summary.left_machines.retain(|name| may_see(requester, name));
        summary.left_templates = state.templates_with_module_of(&rollout).map(str::to_owned).collect();
    }
    Ok(Rollout { outcomes: outcomes.unwrap_or_default(), ..summary })
}

/// The machines of a rollout's prefix on which its module is active, however it has got there.
async fn machines_still_with_module(worker: &Worker, state: &State, rollout: &RolloutRecord) -> Vec<String> {
    let surveyed = worker.survey_all(&rollout.machines).await;
    let digest = rollout.module.as_ref().map(|module| &module.digest);
    let has_it =
        |group| surveyed.get(group).and_then(|machine| machine.module.as_ref()).map(|module| &module.digest) == digest;
    let all = state.machines_with_prefix(Selector(&rollout.machines).stem(), None);
    all.filter(|machine| has_it(&machine.group)).map(|machine| machine.name.clone()).collect()
}

/// Describes the rollouts that the caller may see, the newest first.
pub fn list(requester: &Requester<'_>) -> Vec<Rollout> {
    let state = requester.host.directory.current();
    let visible = state.rollouts.values().rev().filter(|rollout| may_see(requester, &rollout.machines));
    visible.map(|rollout| reports::summary(&state, rollout)).collect()
}
