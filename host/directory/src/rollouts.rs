//! The life of a rollout: how operators start and change it, and when its driver's reports stop or end it.
//!
//! Each command that sets a rollout running begins a new *turn*, which is the command's index. So turns rise across all
//! rollouts, and machines and the directory ignore what a driver does for an earlier one.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use prost::Message as _;
use telegraft_ports::{Code, Digest, Outcome, Rejection, truncate_text};
use telegraft_proto::internal::{
    ChangeRollout, ReportRollout, RolloutRecord, WayBack,
    rollout_record::{Stage, State as RolloutState},
};

use crate::{
    audit::AuditEvent,
    cluster_modules::{check_prefix, prefix_covers},
    features::ClusterFeature,
    rollout_outcomes::{MachineOutcome, REASON_BYTES_MAX, RolloutTally},
    rollout_templates,
    state::State,
};

/// Maximum number of open rollouts. Each one that runs puts load on all hosts.
pub(crate) const OPEN_MAX: usize = 16;
/// Number of closed rollouts that are kept.
pub(crate) const CLOSED_MAX: usize = 16;
/// Maximum number of machines that a record names as its first ones.
const FIRST_MAX: usize = 16;

fn refuse<T>(code: Code, message: impl Into<String>) -> Result<T, Rejection> {
    Err(Rejection::module(code, message))
}

/// Whether two prefixes have machines in common.
#[must_use]
pub fn prefixes_overlap(one: &str, other: &str) -> bool {
    prefix_covers(one, other) || prefix_covers(other, one)
}

/// Whether two rollouts take the same machines to the same module, or back from it in the same way.
#[must_use]
pub fn is_same_rollout(one: &RolloutRecord, other: &RolloutRecord) -> bool {
    (&one.machines, &one.module, one.back, one.returns) == (&other.machines, &other.module, other.back, other.returns)
}

/// A rollout's state, for people.
#[must_use]
pub fn rollout_state_name(state: RolloutState) -> &'static str {
    match state {
        RolloutState::Unspecified | RolloutState::Running => "running",
        RolloutState::Paused => "paused",
        RolloutState::Stopped => "stopped",
        RolloutState::Done => "done",
        RolloutState::RolledBack => "rolled back",
        RolloutState::Canceled => "canceled",
    }
}

/// Starts a rollout, and replies with its record. If an open rollout already does the same, that one is returned
/// instead, and is resumed if it had stopped. A new rollout cancels the stopped rollouts whose prefixes it covers.
pub(crate) fn start(state: &mut State, request: RolloutRecord) -> Outcome {
    check_prefix(&request.machines).or_else(|rule| refuse(Code::InvalidArgument, rule))?;
    let RolloutRecord { max_failures, at_once, started_us: time_us, .. } = request;
    if let Some(same) = state.rollouts.values().find(|known| known.is_open() && is_same_rollout(known, &request)) {
        let mut same = RolloutRecord::clone(same);
        same.deferred.extend(&request.deferred);
        same.deferred.sort_unstable();
        same.deferred.dedup();
        if same.state() == RolloutState::Stopped {
            same.max_failures = max_failures;
            same.at_once = at_once;
            same.allowed_losses = request.allowed_losses;
            same.pause_after_first = request.pause_after_first;
            resume(state, &mut same, time_us);
        }
        return Ok(put(state, same));
    }
    let number = state.rollouts.get_max().map_or(0, |(number, _)| *number).saturating_add(1);
    let mut rollout = RolloutRecord {
        number,
        outcomes: None,
        renamed: Vec::new(),
        templates: Vec::new(),
        spared: Vec::new(),
        ..request
    };
    if state.machine_outcomes(&rollout).next().is_none()
        && rollout_templates::affected_templates(state, &rollout).next().is_none()
    {
        return refuse(
            Code::NotFound,
            format!("no machine matches {}: see `telegraft machine list`", rollout.machines),
        );
    }
    let replaced = rollouts_to_replace(state, &rollout)?;
    if rollout.back.is_none() {
        state.claim_module(&rollout.module.clone().unwrap_or_default().digest)?;
    }
    cancel_replaced(state, replaced, number, time_us);
    rollout.set_stage(Stage::Compiling);
    resume(state, &mut rollout, time_us);
    Ok(put(state, rollout))
}

/// The stopped rollouts that are canceled when `rollout` is opened. Refuses `rollout` if it overlaps any other open
/// rollout, or if too many are open.
fn rollouts_to_replace(state: &State, rollout: &RolloutRecord) -> Result<Vec<Arc<RolloutRecord>>, Rejection> {
    let open = || state.rollouts.values().filter(|other| other.is_open() && other.number != rollout.number);
    let overlapping: Vec<_> =
        open().filter(|one| prefixes_overlap(&one.machines, &rollout.machines)).cloned().collect();
    let is_replaceable = |other: &RolloutRecord| {
        other.state() == RolloutState::Stopped
            && other.number < rollout.number
            && prefix_covers(&rollout.machines, &other.machines)
    };
    if let Some(other) = overlapping.iter().find(|other| !is_replaceable(other)) {
        let number = other.number;
        let state_name = rollout_state_name(other.state());
        let message = format!(
            "rollout {number} for {} is {state_name}: let it finish, or end it with `telegraft rollout cancel {number}`",
            other.machines
        );
        return refuse(Code::FailedPrecondition, message);
    }
    if open().count() - overlapping.len() >= OPEN_MAX {
        let message = format!("a cluster has at most {OPEN_MAX} open rollouts: see `telegraft rollout list`");
        return refuse(Code::ResourceExhausted, message);
    }
    Ok(overlapping)
}

fn cancel_replaced(state: &mut State, replaced: Vec<Arc<RolloutRecord>>, by: u64, time_us: u64) {
    for old in replaced {
        let mut old = RolloutRecord::clone(&old);
        transition(&mut old, RolloutState::Canceled, format!("rollout {by} has replaced it"), time_us);
        put(state, old);
    }
}

/// Pauses, resumes, rolls back or cancels a rollout.
pub(crate) fn change(state: &mut State, change: &ChangeRollout) -> Outcome {
    let number = change.number;
    let time_us = change.time_us;
    let Some(rollout) = state.rollouts.get(&number) else {
        return refuse(Code::NotFound, unknown_rollout_message(number));
    };
    let mut rollout = RolloutRecord::clone(rollout);
    rollout.max_failures = change.max_failures.unwrap_or(rollout.max_failures);
    if change.state() == RolloutState::Running {
        rollout.allowed_losses.clone_from(&change.allowed_losses);
    }
    match (rollout.state(), change.state(), change.back) {
        (_, RolloutState::Running, Some(back)) => roll_back(state, &mut rollout, back, time_us)?,
        (RolloutState::Paused | RolloutState::Stopped, RolloutState::Running, _) => {
            resume(state, &mut rollout, time_us)
        }
        (RolloutState::Running, to @ RolloutState::Paused, _)
        | (RolloutState::Running | RolloutState::Paused | RolloutState::Stopped, to @ RolloutState::Canceled, _) => {
            transition(&mut rollout, to, String::new(), time_us);
        }
        // The command was repeated, or has come when there was nothing left to do.
        (RolloutState::Running | RolloutState::Done | RolloutState::RolledBack, RolloutState::Running, _)
        | (RolloutState::Paused | RolloutState::Stopped, RolloutState::Paused, _)
        | (RolloutState::Canceled, RolloutState::Canceled, _) => {}
        (from, ..) => {
            return refuse(Code::FailedPrecondition, format!("rollout {number} is {}", rollout_state_name(from)));
        }
    }
    Ok(put(state, rollout))
}

/// The error message for a rollout that does not exist.
#[must_use]
pub fn unknown_rollout_message(number: u64) -> String {
    format!("there is no rollout {number}: `telegraft rollout list` shows those that the cluster keeps")
}

/// Turns a rollout around, so that its driver rolls its machines back. Repeating the command changes nothing.
fn roll_back(state: &mut State, rollout: &mut RolloutRecord, back: WayBack, time_us: u64) -> Result<(), Rejection> {
    // A rollout that returns to an earlier module has made its machines forget the activations that it undid.
    if rollout.returns {
        let message =
            format!("rollout {} is a rollback itself: deploy or activate the module that you want", rollout.number);
        return refuse(Code::FailedPrecondition, message);
    }
    let is_needless = match rollout.state() {
        RolloutState::Running => rollout.back == Some(back),
        RolloutState::RolledBack => !back.of_all && !can_return_templates(state, rollout),
        _ => false,
    };
    if is_needless {
        return Ok(());
    }
    if !rollout.is_open() {
        let replaced = rollouts_to_replace(state, rollout)?;
        cancel_replaced(state, replaced, rollout.number, time_us);
    }
    let of_all = back.of_all || rollout.back.is_some_and(|before| before.of_all);
    if state.supports(ClusterFeature::RolloutTemplates)
        && let Some(before) = rollout.back
    {
        // The rollback is repeated, perhaps now to discard writes. A machine that has not refused to roll back without
        // that must keep its writes, so it is listed as spared.
        let stays = |group: &u64| !before.discards || rollout.spared.binary_search(group).is_ok();
        let others =
            state.machine_outcomes(rollout).filter(|(_, reached)| !matches!(reached, MachineOutcome::Refused(_)));
        let spared: BTreeSet<u64> = others.map(|(machine, _)| machine.group).filter(stays).collect();
        rollout.spared = spared.into_iter().collect();
    }
    // The revision may have given the module to its deferred machines since, so the rollback includes them.
    rollout.deferred.clear();
    rollout.back = Some(WayBack { of_all, ..back });
    // The driver reports a new outcome for each machine.
    rollout.outcomes = None;
    resume(state, rollout, time_us);
    Ok(())
}

/// Whether a template has the module of a rolled-back rollout again, and the rollout knows the template's earlier
/// module.
fn can_return_templates(state: &State, rollout: &RolloutRecord) -> bool {
    state.templates_with_module_of(rollout).any(|machines| rollout.templates.iter().any(|one| one.machines == machines))
}

/// Begins a turn, in which the machines that have failed are tried again.
fn resume(state: &mut State, rollout: &mut RolloutRecord, time_us: u64) {
    let failed = rollout.outcomes.as_mut().map(|outcomes| std::mem::take(&mut outcomes.failed)).unwrap_or_default();
    if rollout.back.is_some() {
        rollout_templates::roll_back_templates(state, rollout);
        rollout.set_stage(Stage::Rest);
    } else if !failed.is_empty() || rollout.stage() != Stage::Rest {
        rollout.set_stage(Stage::Compiling);
    } else if state.supports(ClusterFeature::RolloutTemplates)
        && rollout.state() == RolloutState::Paused
        && rollout.templates.is_empty()
    {
        // The templates were left alone while the rollout paused after its first machines. Now the operator has
        // approved.
        rollout_templates::give_module_to_templates(state, rollout);
    }
    rollout.turn = state.index;
    transition(rollout, RolloutState::Running, String::new(), time_us);
}

fn transition(rollout: &mut RolloutRecord, new_state: RolloutState, why: String, time_us: u64) {
    rollout.set_state(new_state);
    rollout.why = why;
    rollout.changed_us = time_us;
}

/// Records a driver's progress. The directory itself decides that a rollout is over, so no machine that was created
/// meanwhile is left out.
pub(crate) fn report(state: &mut State, report: &ReportRollout) -> Bytes {
    let Some(rollout) = state.rollouts.get(&report.number).filter(|known| known.turn == report.turn) else {
        return Bytes::new();
    };
    let mut rollout = RolloutRecord::clone(rollout);
    // Steps that were under way at a pause still count.
    report.outcomes.iter().for_each(|outcomes| state.add_outcomes(&mut rollout, outcomes));
    if rollout.state() == RolloutState::Running {
        let was_on_trial = rollout.stage() != Stage::Rest;
        // A deposed driver may report a stage that is over.
        if was_on_trial && report.stage() != Stage::Unspecified {
            rollout.set_stage(report.stage());
        }
        if !report.first.is_empty() {
            rollout.first = report.first.iter().copied().take(FIRST_MAX).collect();
        }
        if let Some((new_state, why)) = next_state(&rollout, state.tally(&rollout), &report.stop) {
            rollout.pause_after_first &= new_state != RolloutState::Paused;
            transition(&mut rollout, new_state, why, report.time_us);
        }
        // While the operator inspects the first machines, new machines still get the old module.
        let awaits_operator =
            state.supports(ClusterFeature::RolloutTemplates) && rollout.state() == RolloutState::Paused;
        if was_on_trial && !awaits_operator && (rollout.stage() == Stage::Rest || rollout.state() == RolloutState::Done)
        {
            rollout_templates::give_module_to_templates(state, &mut rollout);
        }
    }
    put(state, rollout);
    Bytes::new()
}

/// The state that a running rollout must enter, with the reason; `None` if it keeps running. `stop` is the driver's
/// reason to stop, or empty.
fn next_state(rollout: &RolloutRecord, tally: RolloutTally, stop: &str) -> Option<(RolloutState, String)> {
    let is_rollback = rollout.back.is_some();
    let failures = [(tally.refused, "refused"), (tally.unavailable, "did not answer")];
    let failures = failures.into_iter().filter(|(count, _)| *count > 0);
    let failures: Vec<_> =
        failures.map(|(count, how)| format!("{count} of its {} machines {how}", tally.total)).collect();
    if !stop.is_empty() {
        Some((RolloutState::Stopped, truncate_text(stop, REASON_BYTES_MAX).to_owned()))
    } else if (!is_rollback && tally.refused > rollout.max_failures) || (tally.pending == 0 && !failures.is_empty()) {
        Some((RolloutState::Stopped, failures.join(", and ")))
    } else if tally.pending == 0 {
        Some((if is_rollback { RolloutState::RolledBack } else { RolloutState::Done }, String::new()))
    } else if !is_rollback && rollout.pause_after_first && rollout.stage() == Stage::Rest {
        Some((RolloutState::Paused, "its first machines have the module".to_owned()))
    } else {
        None
    }
}

/// Stores a rollout, and forgets the closed ones that have not changed for the longest time. Returns the command's
/// reply.
fn put(state: &mut State, rollout: RolloutRecord) -> Bytes {
    let reply = rollout.encode_to_vec().into();
    state.rollouts.insert(rollout.number, Arc::new(rollout));
    // The newest one stays, because the next number follows from it.
    let closed = state.rollouts.values().rev().skip(1).filter(|known| !known.is_open());
    let mut closed: Vec<_> = closed.map(|known| (known.changed_us, known.number)).collect();
    closed.sort_unstable();
    for (_, number) in closed.iter().rev().skip(CLOSED_MAX - 1) {
        state.rollouts.remove(number);
    }
    reply
}

/// Describes for the audit log how a command has changed a rollout. `None` if its state and its turn are unchanged.
pub(crate) fn describe(before: &State, after: &State, number: u64) -> Option<AuditEvent> {
    let old = before.rollouts.get(&number);
    let new = after.rollouts.get(&number)?;
    let action = match new.state() {
        _ if old.is_some_and(|old| (old.state, old.turn) == (new.state, new.turn)) => return None,
        RolloutState::Running if new.back.is_some() && old.is_none_or(|old| !old.is_open() || old.back != new.back) => {
            "rollout.rollback"
        }
        RolloutState::Running if old.is_none() => "rollout.start",
        RolloutState::Running | RolloutState::Unspecified => "rollout.resume",
        RolloutState::Paused => "rollout.pause",
        RolloutState::Stopped => "rollout.stop",
        RolloutState::Done | RolloutState::RolledBack => "rollout.finish",
        RolloutState::Canceled => "rollout.cancel",
    };
    let module = new.module.as_ref()?;
    let digest = Digest::try_from(&*module.digest).ok()?.to_string();
    let mut detail = format!("rollout {number}, {}@{} ({})", module.name, module.version, truncate_text(&digest, 12));
    if new.back.is_some_and(|back| back.discards) {
        detail.push_str(", discarding writes");
    }
    if new.returns {
        detail.push_str(", returning to it");
    }
    if !new.allowed_losses.is_empty() {
        let losses = new.allowed_losses.join(", ");
        detail.push_str(&format!(", accepting {}", truncate_text(&losses, REASON_BYTES_MAX)));
    }
    if !new.why.is_empty() {
        detail.push_str(&format!(": {}", new.why));
    }
    Some(AuditEvent::new(action, new.machines.clone(), detail))
}
