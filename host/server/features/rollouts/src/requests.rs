//! What operators do with rollouts. Owns the permissions, and which module a rollback of a prefix is from.

use std::{collections::BTreeMap, sync::Arc};

use prost::Message as _;
use telegraft_directory::{ClusterFeature, Permission, State, does_the_same, prefixes_overlap, unknown_rollout};
use telegraft_ports::cut;
use telegraft_proto::{
    Selector,
    internal::{
        self, ClusterModule, RolloutRecord, WayBack, directory_command::Body, rollout_record::State as Standing,
    },
    v1::{ChangeRollout, GetRollout, RevertMachines, Rollout, StartRollout, change_rollout::Change},
};
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_cluster::{
    activations::{
        cluster::{self, digest_of, permit_prefix},
        names::{PREFIX_DIGITS_MIN, label},
    },
    requester::Requester,
};

use crate::{shown, tasks::Worker};

/// Default and maximum number of machines that a rollout changes at a time. Their entries share the log's fsyncs, but their
/// migrations take the threads that apply clients' writes.
const AT_ONCE: (u32, u32) = (8, 64);
/// Maximum number of modules that a refusal lists.
const LISTED_MAX: usize = 8;

/// Starts a rollout, or returns the open one that does the same.
pub async fn start(worker: &Worker, by: &Requester<'_>, asked: StartRollout) -> Result<Rollout, Refusal> {
    let StartRollout { machines, digest, reuse, max_failures, at_once, pause_after_first, returns } = asked;
    permit_prefix(by, &machines).await?;
    if returns {
        by.require_feature(ClusterFeature::ModuleReturns, "rollouts that return to a module").await?;
    }
    if at_once > AT_ONCE.1 {
        return Err(Refusal::bad_call(format!("`at_once` is {at_once}, at most {} are allowed", AT_ONCE.1)));
    }
    let module = cluster::find(&worker.machines, &worker.compiler, by, (&digest, &machines)).await?;
    let new = record(by, machines, ClusterModule { reuse, ..module });
    let at_once = if at_once == 0 { new.at_once } else { at_once };
    let deferred = deferred_groups(by, &new.machines);
    begin(by, RolloutRecord { max_failures, at_once, pause_after_first, returns, deferred, ..new }).await
}

/// The groups of the machines of a prefix that a rollout leaves out, because it is a step of a revision that defers them. Sorted.
fn deferred_groups(by: &Requester<'_>, prefix: &str) -> Vec<u64> {
    let state = by.host.directory.current();
    let revision = by.who.fence().and_then(|fence| state.revision(&fence.project, fence.number)).unwrap_or_default();
    let names = revision.deferred.iter().filter(|name| Selector(prefix).covers(name));
    let mut groups: Vec<u64> = names.filter_map(|name| state.machine(name)).map(|machine| machine.group).collect();
    groups.sort_unstable();
    groups
}

/// Has the directory start a rollout. If a stopped one does the same, that is resumed, with the machines that it has followed.
async fn begin(by: &Requester<'_>, new: RolloutRecord) -> Result<Rollout, Refusal> {
    let state = by.host.directory.current();
    let stopped =
        state.rollouts.values().find(|known| known.state() == Standing::Stopped && does_the_same(known, &new));
    stopped.map_or(Ok(()), |stopped| permit_all(by, &state, stopped))?;
    submit(by, Body::StartRollout(new)).await
}

/// The record with which a rollout is started, with the default options.
pub fn record(by: &Requester<'_>, machines: String, module: ClusterModule) -> RolloutRecord {
    RolloutRecord {
        machines,
        module: Some(module),
        started_by: by.who.actor().unwrap_or_default().principal,
        started_us: by.host.clock.now_us(),
        at_once: AT_ONCE.0,
        ..RolloutRecord::default()
    }
}

async fn submit(by: &Requester<'_>, body: Body) -> Result<Rollout, Refusal> {
    let (_, reply) = by.change_directory(body).await?;
    let rollout = RolloutRecord::decode(reply).map_err(|e| Refusal::undecodable("the directory's", e))?;
    Ok(shown::summary(&by.host.directory.current(), &rollout))
}

/// Rolls back the machines of a prefix on which a module is active. If the newest rollout of the prefix has that module, it is
/// the one that is rolled back, unless it would reach machines that no longer have the prefix.
pub async fn revert(worker: &Worker, by: &Requester<'_>, asked: RevertMachines) -> Result<Rollout, Refusal> {
    let RevertMachines { machines, from_digest, discard_since_activation: discards } = asked;
    permit_prefix(by, &machines).await?;
    let state = worker.machines.current_directory(by.deadline()).await?;
    let newest = state.rollouts.values().rev().find(|rollout| prefixes_overlap(&rollout.machines, &machines));
    let active = worker.survey_all(&machines).await.into_values().filter_map(|machine| machine.module);
    let active: BTreeMap<_, _> = active.map(|module| (module.digest.clone(), module)).collect();
    let active: Vec<ClusterModule> = active.into_values().collect();
    let module = module_to_leave(&from_digest, newest.map(|rollout| &**rollout), &active)?;
    let back = Some(WayBack { of_all: true, discards });
    let is_its = |rollout: &&Arc<RolloutRecord>| {
        rollout.machines == machines
            && !rollout.returns
            && rollout.module.as_ref() == Some(&module)
            && state.outside_prefix(rollout).next().is_none()
    };
    let Some(rollout) = newest.filter(is_its) else {
        return begin(by, RolloutRecord { back, ..record(by, machines, module) }).await;
    };
    let number = rollout.number;
    let state = Standing::Running.into();
    let time_us = by.host.clock.now_us();
    submit(by, Body::ChangeRollout(internal::ChangeRollout { number, state, back, max_failures: None, time_us })).await
}

/// The module from which machines are rolled back, given their `newest` rollout and the modules that are `active` on them. Without
/// a digest, a repeated request means the same module, so it never rolls back twice.
fn module_to_leave(
    digest: &str,
    newest: Option<&RolloutRecord>,
    active: &[ClusterModule],
) -> Result<ClusterModule, Refusal> {
    let digits = digest.to_ascii_lowercase();
    let is_named = |module: &&ClusterModule| digest_of(module).is_ok_and(|own| own.to_string().starts_with(&digits));
    let rolled_out = newest.and_then(|rollout| rollout.module.as_ref());
    let is_active = |module: &&ClusterModule| active.iter().any(|other| other.digest == module.digest);
    let (found, problem) = match (newest, active) {
        _ if digits.is_empty() && active.is_empty() => (None, "none of these machines has an active module".to_owned()),
        _ if !digits.is_empty() && digits.len() < PREFIX_DIGITS_MIN => {
            return Err(Refusal::bad_call(format!("`from_digest` needs at least {PREFIX_DIGITS_MIN} digits")));
        }
        _ if !digits.is_empty() => (
            rolled_out.into_iter().chain(active).find(is_named),
            format!("none of these machines has a module with the digest `{}` active", cut(&digits, 64)),
        ),
        (Some(rollout), _) => (
            rolled_out.filter(|module| rollout.is_open() || is_active(module)),
            format!("none of these machines has the module of rollout {} active any more", rollout.number),
        ),
        (None, [only]) => (Some(only), String::new()),
        (None, _) => (None, "these machines have different modules".to_owned()),
    };
    found.cloned().ok_or_else(|| {
        let labels = active.iter().filter_map(|one| Some(label(&one.name, &one.version, &digest_of(one).ok()?)));
        let advice = match labels.take(LISTED_MAX).collect::<Vec<_>>().join(", ") {
            labels if labels.is_empty() => "see `telegraft machine list`".to_owned(),
            labels => format!("name the module to roll back from with --from DIGEST; active are {labels}"),
        };
        let cause = if active.is_empty() { Cause::NoModule } else { Cause::NotChanged };
        Refusal::new(cause, format!("{problem}: {advice}"))
    })
}

/// Pauses, resumes, rolls back or cancels a rollout.
pub async fn change(by: &Requester<'_>, asked: ChangeRollout) -> Result<Rollout, Refusal> {
    let (state, rollout) = find(by, asked.number).await?;
    let back = WayBack { of_all: false, discards: asked.discard_since_activation };
    let (to, back) = match asked.change() {
        Change::Pause => (Standing::Paused, None),
        Change::Resume => (Standing::Running, None),
        Change::RollBack => (Standing::Running, Some(back)),
        Change::Cancel => (Standing::Canceled, None),
        Change::Unspecified => return Err(Refusal::bad_call("`change` must say what to do with the rollout")),
    };
    by.permit(Permission::Modules, &rollout.machines)?;
    if to == Standing::Running {
        permit_all(by, &state, &rollout)?;
    }
    let max_failures = asked.max_failures.filter(|_| asked.change() == Change::Resume);
    let number = asked.number;
    let state = to.into();
    let time_us = by.host.clock.now_us();
    submit(by, Body::ChangeRollout(internal::ChangeRollout { number, state, back, max_failures, time_us })).await
}

/// Refuses a caller that may not change the machines which a rollout has followed to other names.
fn permit_all(by: &Requester<'_>, state: &State, rollout: &RolloutRecord) -> Result<(), Refusal> {
    state.outside_prefix(rollout).try_for_each(|machine| by.permit(Permission::Modules, &machine.name))
}

/// Whether the caller may see what rollouts do to a machine or a prefix. Whoever may start one must be able to watch it.
fn may_see(by: &Requester<'_>, machines: &str) -> bool {
    [Permission::Inspect, Permission::Modules].into_iter().any(|permission| by.who.may(by.host, permission, machines))
}

/// A rollout that the caller may see, and the state that has it.
async fn find(by: &Requester<'_>, number: u64) -> Result<(Arc<State>, Arc<RolloutRecord>), Refusal> {
    if !by.host.directory.current().rollouts.contains_key(&number) && by.host.confirmations.confirm().await.is_none() {
        let message = format!("this host knows no rollout {number}, but may be behind: ask another host");
        return Err(Refusal::new(Cause::NotCaughtUp, message));
    }
    let state = by.host.directory.current();
    let rollout = state.rollouts.get(&number).filter(|rollout| may_see(by, &rollout.machines)).cloned();
    // Whether the rollouts of others exist is not the caller's business.
    let missing = || {
        if may_see(by, "*") {
            Refusal::new(Cause::NoSuchTarget, unknown_rollout(number))
        } else {
            Refusal::new(Cause::Denied, format!("there is no rollout {number} for machines that you may inspect"))
        }
    };
    Ok((state, rollout.ok_or_else(missing)?))
}

/// Describes a rollout.
pub async fn get(worker: &Worker, by: &Requester<'_>, asked: GetRollout) -> Result<Rollout, Refusal> {
    let (state, rollout) = find(by, asked.number).await?;
    let outcomes = asked.with_outcomes.then(|| shown::outcomes(&state, &rollout, |name| may_see(by, name)));
    let mut summary = shown::summary(&state, &rollout);
    summary.first.retain(|name| may_see(by, name));
    if asked.with_outcomes && rollout.back.is_some() && rollout.state() != Standing::Running {
        summary.left_machines = left_with_module(worker, &state, &rollout).await;
        summary.left_machines.retain(|name| may_see(by, name));
        summary.left_templates = state.templates_with(&rollout).map(str::to_owned).collect();
    }
    Ok(Rollout { outcomes: outcomes.unwrap_or_default(), ..summary })
}

/// The machines of a rollout's prefix on which its module is active, however it has got there.
async fn left_with_module(worker: &Worker, state: &State, rollout: &RolloutRecord) -> Vec<String> {
    let surveyed = worker.survey_all(&rollout.machines).await;
    let digest = rollout.module.as_ref().map(|module| &module.digest);
    let has_it =
        |group| surveyed.get(group).and_then(|machine| machine.module.as_ref()).map(|module| &module.digest) == digest;
    let all = state.named(Selector(&rollout.machines).stem(), None);
    all.filter(|machine| has_it(&machine.group)).map(|machine| machine.name.clone()).collect()
}

/// Describes the rollouts that the caller may see, the newest first.
pub fn list(by: &Requester<'_>) -> Vec<Rollout> {
    let state = by.host.directory.current();
    let visible = state.rollouts.values().rev().filter(|rollout| may_see(by, &rollout.machines));
    visible.map(|rollout| shown::summary(&state, rollout)).collect()
}
