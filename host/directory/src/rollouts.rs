//! The life of a rollout: how operators start and change it, and when its driver's reports stop or end it.
//!
//! Each command that sets a rollout running begins a new *turn*, which is the command's index. So turns rise across all
//! rollouts, and machines and the directory ignore what a driver does for an earlier one.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use prost::Message as _;
use telegraft_ports::{Code, Digest, Outcome, Rejection, cut};
use telegraft_proto::internal::{
    ChangeRollout, ReportRollout, RolloutRecord, WayBack,
    rollout_record::{Stage, State as Standing},
};

use crate::{
    cluster_modules::{check_prefix, prefix_covers},
    features::ClusterFeature,
    rollout_outcomes::{REASON_BYTES_MAX, Reached, Tally},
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
pub fn does_the_same(one: &RolloutRecord, other: &RolloutRecord) -> bool {
    (&one.machines, &one.module, one.back, one.returns) == (&other.machines, &other.module, other.back, other.returns)
}

/// A rollout's state, for people.
#[must_use]
pub fn standing_name(standing: Standing) -> &'static str {
    match standing {
        Standing::Unspecified | Standing::Running => "running",
        Standing::Paused => "paused",
        Standing::Stopped => "stopped",
        Standing::Done => "done",
        Standing::RolledBack => "rolled back",
        Standing::Canceled => "canceled",
    }
}

/// Starts a rollout, or returns the open one that does the same. It replaces stopped ones whose machines are among its own.
pub(crate) fn start(state: &mut State, asked: RolloutRecord) -> Outcome {
    check_prefix(&asked.machines).or_else(|rule| refuse(Code::InvalidArgument, rule))?;
    let RolloutRecord { max_failures, at_once, started_us: time_us, .. } = asked;
    if let Some(same) = state.rollouts.values().find(|known| known.is_open() && does_the_same(known, &asked)) {
        let mut same = RolloutRecord::clone(same);
        same.deferred.extend(&asked.deferred);
        same.deferred.sort_unstable();
        same.deferred.dedup();
        if same.state() == Standing::Stopped {
            (same.max_failures, same.at_once) = (max_failures, at_once);
            same.pause_after_first = asked.pause_after_first;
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
        ..asked
    };
    if state.reached(&rollout).next().is_none() && rollout_templates::following(state, &rollout).next().is_none() {
        return refuse(
            Code::NotFound,
            format!("no machine matches {}: see `telegraft machine list`", rollout.machines),
        );
    }
    let replaced = to_replace(state, &rollout)?;
    if rollout.back.is_none() {
        state.claim_module(&rollout.module.clone().unwrap_or_default().digest)?;
    }
    replace(state, replaced, number, time_us);
    rollout.set_stage(Stage::Compiling);
    resume(state, &mut rollout, time_us);
    Ok(put(state, rollout))
}

/// The stopped rollouts that end when this one is opened. Refuses it if another one is in its way.
fn to_replace(state: &State, rollout: &RolloutRecord) -> Result<Vec<Arc<RolloutRecord>>, Rejection> {
    let open = || state.rollouts.values().filter(|other| other.is_open() && other.number != rollout.number);
    let overlapping: Vec<_> =
        open().filter(|one| prefixes_overlap(&one.machines, &rollout.machines)).cloned().collect();
    let gives_way = |other: &RolloutRecord| {
        other.state() == Standing::Stopped
            && other.number < rollout.number
            && prefix_covers(&rollout.machines, &other.machines)
    };
    if let Some(other) = overlapping.iter().find(|other| !gives_way(other)) {
        let number = other.number;
        let standing = standing_name(other.state());
        let message = format!(
            "rollout {number} for {} is {standing}: let it finish, or end it with `telegraft rollout cancel {number}`",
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

fn replace(state: &mut State, replaced: Vec<Arc<RolloutRecord>>, by: u64, time_us: u64) {
    for old in replaced {
        let mut old = RolloutRecord::clone(&old);
        enter(&mut old, Standing::Canceled, format!("rollout {by} has replaced it"), time_us);
        put(state, old);
    }
}

/// Pauses, resumes, rolls back or cancels a rollout.
pub(crate) fn change(state: &mut State, change: &ChangeRollout) -> Outcome {
    let number = change.number;
    let time_us = change.time_us;
    let Some(rollout) = state.rollouts.get(&number) else { return refuse(Code::NotFound, unknown_rollout(number)) };
    let mut rollout = RolloutRecord::clone(rollout);
    rollout.max_failures = change.max_failures.unwrap_or(rollout.max_failures);
    match (rollout.state(), change.state(), change.back) {
        (_, Standing::Running, Some(back)) => roll_back(state, &mut rollout, back, time_us)?,
        (Standing::Paused | Standing::Stopped, Standing::Running, _) => resume(state, &mut rollout, time_us),
        (Standing::Running, to @ Standing::Paused, _)
        | (Standing::Running | Standing::Paused | Standing::Stopped, to @ Standing::Canceled, _) => {
            enter(&mut rollout, to, String::new(), time_us);
        }
        // The command was repeated, or has come when there was nothing left to do.
        (Standing::Running | Standing::Done | Standing::RolledBack, Standing::Running, _)
        | (Standing::Paused | Standing::Stopped, Standing::Paused, _)
        | (Standing::Canceled, Standing::Canceled, _) => {}
        (from, ..) => return refuse(Code::FailedPrecondition, format!("rollout {number} is {}", standing_name(from))),
    }
    Ok(put(state, rollout))
}

/// The error message for a rollout that does not exist.
#[must_use]
pub fn unknown_rollout(number: u64) -> String {
    format!("there is no rollout {number}: `telegraft rollout list` shows those that the cluster keeps")
}

fn roll_back(state: &mut State, rollout: &mut RolloutRecord, back: WayBack, time_us: u64) -> Result<(), Rejection> {
    // Its machines have forgotten the activations that it has undone.
    if rollout.returns {
        let message =
            format!("rollout {} is a rollback itself: deploy or activate the module that you want", rollout.number);
        return refuse(Code::FailedPrecondition, message);
    }
    let is_needless = match rollout.state() {
        Standing::Running => rollout.back == Some(back),
        Standing::RolledBack => !back.of_all && !can_return_templates(state, rollout),
        _ => false,
    };
    if is_needless {
        return Ok(());
    }
    if !rollout.is_open() {
        let replaced = to_replace(state, rollout)?;
        replace(state, replaced, rollout.number, time_us);
    }
    let of_all = back.of_all || rollout.back.is_some_and(|before| before.of_all);
    if state.supports(ClusterFeature::RolloutTemplates)
        && let Some(before) = rollout.back
    {
        let stays = |group: &u64| !before.discards || rollout.spared.binary_search(group).is_ok();
        let others = state.reached(rollout).filter(|(_, reached)| !matches!(reached, Reached::Refused(_)));
        let spared: BTreeSet<u64> = others.map(|(machine, _)| machine.group).filter(stays).collect();
        rollout.spared = spared.into_iter().collect();
    }
    // The revision may have reached them since.
    rollout.deferred.clear();
    // Each machine says again what has become of it.
    (rollout.back, rollout.outcomes) = (Some(WayBack { of_all, ..back }), None);
    resume(state, rollout, time_us);
    Ok(())
}

/// Whether a template has got the module of a rollout again that was rolled back, and could return to its earlier one.
fn can_return_templates(state: &State, rollout: &RolloutRecord) -> bool {
    state.templates_with(rollout).any(|machines| rollout.templates.iter().any(|one| one.machines == machines))
}

/// Begins a turn, in which the machines that have failed are tried again.
fn resume(state: &mut State, rollout: &mut RolloutRecord, time_us: u64) {
    let failed = rollout.outcomes.as_mut().map(|outcomes| std::mem::take(&mut outcomes.failed)).unwrap_or_default();
    if rollout.back.is_some() {
        rollout_templates::take_back(state, rollout);
        rollout.set_stage(Stage::Rest);
    } else if !failed.is_empty() || rollout.stage() != Stage::Rest {
        rollout.set_stage(Stage::Compiling);
    } else if state.supports(ClusterFeature::RolloutTemplates)
        && rollout.state() == Standing::Paused
        && rollout.templates.is_empty()
    {
        rollout_templates::hand_over(state, rollout);
    }
    rollout.turn = state.index;
    enter(rollout, Standing::Running, String::new(), time_us);
}

fn enter(rollout: &mut RolloutRecord, standing: Standing, why: String, time_us: u64) {
    rollout.set_state(standing);
    (rollout.why, rollout.changed_us) = (why, time_us);
}

/// Records a driver's progress. The directory itself decides that a rollout is over, so no machine that was created meanwhile
/// is left out.
pub(crate) fn report(state: &mut State, report: &ReportRollout) -> Bytes {
    let Some(rollout) = state.rollouts.get(&report.number).filter(|known| known.turn == report.turn) else {
        return Bytes::new();
    };
    let mut rollout = RolloutRecord::clone(rollout);
    // Steps that were under way at a pause still count.
    report.outcomes.iter().for_each(|outcomes| state.add_outcomes(&mut rollout, outcomes));
    if rollout.state() == Standing::Running {
        let was_on_trial = rollout.stage() != Stage::Rest;
        // A deposed driver may report a stage that is over.
        if was_on_trial && report.stage() != Stage::Unspecified {
            rollout.set_stage(report.stage());
        }
        if !report.first.is_empty() {
            rollout.first = report.first.iter().copied().take(FIRST_MAX).collect();
        }
        if let Some((standing, why)) = verdict(&rollout, state.tally(&rollout), &report.stop) {
            rollout.pause_after_first &= standing != Standing::Paused;
            enter(&mut rollout, standing, why, report.time_us);
        }
        // While the operator judges the first machines, new ones get the old module.
        let is_judged = state.supports(ClusterFeature::RolloutTemplates) && rollout.state() == Standing::Paused;
        if was_on_trial && !is_judged && (rollout.stage() == Stage::Rest || rollout.state() == Standing::Done) {
            rollout_templates::hand_over(state, &mut rollout);
        }
    }
    put(state, rollout);
    Bytes::new()
}

/// The state in which a running rollout does not go on, and why; `None` if it goes on.
fn verdict(rollout: &RolloutRecord, tally: Tally, stop: &str) -> Option<(Standing, String)> {
    let goes_back = rollout.back.is_some();
    let failures = [(tally.refused, "refused"), (tally.unavailable, "did not answer")];
    let failures = failures.into_iter().filter(|(count, _)| *count > 0);
    let failures: Vec<_> =
        failures.map(|(count, how)| format!("{count} of its {} machines {how}", tally.total)).collect();
    if !stop.is_empty() {
        Some((Standing::Stopped, cut(stop, REASON_BYTES_MAX).to_owned()))
    } else if (!goes_back && tally.refused > rollout.max_failures) || (tally.pending == 0 && !failures.is_empty()) {
        Some((Standing::Stopped, failures.join(", and ")))
    } else if tally.pending == 0 {
        Some((if goes_back { Standing::RolledBack } else { Standing::Done }, String::new()))
    } else if !goes_back && rollout.pause_after_first && rollout.stage() == Stage::Rest {
        Some((Standing::Paused, "its first machines have the module".to_owned()))
    } else {
        None
    }
}

/// Stores a rollout, and forgets the closed ones that have not changed for the longest time. Returns the command's reply.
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

/// What the audit log records of a command that has changed a rollout's state: the action, its target, and the details.
pub(crate) fn describe(before: &State, after: &State, number: u64) -> Option<(String, String, String)> {
    let old = before.rollouts.get(&number);
    let new = after.rollouts.get(&number)?;
    let action = match new.state() {
        _ if old.is_some_and(|old| (old.state, old.turn) == (new.state, new.turn)) => return None,
        Standing::Running if new.back.is_some() && old.is_none_or(|old| !old.is_open() || old.back != new.back) => {
            "rollout.rollback"
        }
        Standing::Running if old.is_none() => "rollout.start",
        Standing::Running | Standing::Unspecified => "rollout.resume",
        Standing::Paused => "rollout.pause",
        Standing::Stopped => "rollout.stop",
        Standing::Done | Standing::RolledBack => "rollout.finish",
        Standing::Canceled => "rollout.cancel",
    };
    let module = new.module.as_ref()?;
    let digest = Digest::try_from(&*module.digest).ok()?.to_string();
    let mut detail = format!("rollout {number}, {}@{} ({})", module.name, module.version, cut(&digest, 12));
    if new.back.is_some_and(|back| back.discards) {
        detail.push_str(", discarding writes");
    }
    if new.returns {
        detail.push_str(", returning to it");
    }
    if !new.why.is_empty() {
        detail.push_str(&format!(": {}", new.why));
    }
    Some((action.to_owned(), new.machines.clone(), detail))
}
