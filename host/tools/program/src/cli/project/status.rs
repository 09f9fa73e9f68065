//! `telegraft deploy --status`: a project's revisions, their differences and progress, and what has drifted.

use serde_json::{Map, Value, json};
use telegraft_cli_base::{
    connect::{Connection, Target},
    failure::Failure,
    operation::Operation,
    output::{Output, format_time},
    safe_text::{marked_lines, one_line},
};
use telegraft_project::machines_left_behind;
use telegraft_proto::v1::{
    DeployPlan, GetDrift, Revision, RevisionList, RevisionProgress, revision::Kind, revision_progress::State,
};

use super::{
    advice::ClusterFlags,
    display,
    revisions::{RevisionClient, describe_why, progress_of},
    submit::CHECKS_TIMEOUT,
};
use crate::cli::rollout::display::json_enum_name;

/// Maximum number of the differences of each revision in a list for people.
const DIFFERENCES_SHOWN_MAX: usize = 8;

/// Shows all revisions of a project and its drift, or `only` one revision.
pub async fn run(
    target: &Target,
    name: &str,
    only: Option<u64>,
    flags: &ClusterFlags,
    output: Output,
) -> Result<(), Failure> {
    let revisions = RevisionClient::connect(target, name).await?;
    let mut list = revisions.list().await?;
    let absent = || Failure::refused(format!("the cluster has no project {name}: `telegraft deploy` puts it there"));
    let newest = list.revisions.first().cloned().ok_or_else(absent)?;
    let left_behind = machines_left_behind(&list.revisions);
    if let Some(number) = only {
        list.revisions.retain(|revision| revision.number == number);
        if list.revisions.is_empty() {
            return Err(Failure::refused(format!(
                "the cluster keeps no revision {number} of {name}: `telegraft deploy --status` lists them"
            )));
        }
    }
    if !output.json {
        let differences_max = if only.is_some() { usize::MAX } else { DIFFERENCES_SHOWN_MAX };
        for revision in list.revisions.iter().rev() {
            print(revision, &list, differences_max, flags, output);
            print_owed(&progress_of(revision), revision.number == newest.number, output);
        }
        if !left_behind.is_empty() {
            let names = one_line(&left_behind.join(", ")).into_owned();
            output.line(&flags.add_to(&format!("left behind until the next `telegraft deploy`: {names}")));
        }
    }
    let compares = only.is_none() && progress_of(&newest).state() != State::Running;
    let drift = if compares { fetch_drift(revisions.host(), name).await.map(Some) } else { Ok(None) };
    // The revisions are printed even if a machine does not answer.
    let drift_plan = drift.as_ref().ok().and_then(Option::as_ref);
    if output.json {
        let drift_plan = drift_plan.map(|plan| {
            let mut shown = display::plan_json(plan);
            shown["obstacles"] = plan.obstacles.clone().into();
            shown
        });
        let all: Vec<_> = list.revisions.iter().map(to_json).collect();
        let [served, rollback_to] = [list.served, list.rollback_to].map(unless_zero);
        let newest_progress = progress_of(&newest);
        let owed = if newest_progress.canceled { Vec::new() } else { owed_json(&newest_progress) };
        output.json(&json!({
            "name": name, "revisions": all, "served": served, "rollback_to": rollback_to, "drift": drift_plan, "owed": owed,
            "left_behind": left_behind,
        }))?;
    } else if let Some(plan) = drift_plan {
        print_drift(plan.clone(), newest.number, flags, output);
    }
    drift.map(drop)
}

async fn fetch_drift(host: &Connection, name: &str) -> Result<DeployPlan, Failure> {
    let doing = "comparing the cluster with the newest revision";
    let request = host.request_within(GetDrift { project: name.to_owned() }, CHECKS_TIMEOUT);
    let compared = Operation::repeatable(doing).wait(host.projects().drift(request)).await;
    Ok(compared.map_err(|status| Failure::from_read_status(doing, &status))?.into_inner())
}

/// Prints how the cluster has drifted from revision `number`. `plan` is what deploying that revision again would do.
fn print_drift(mut plan: DeployPlan, number: u64, flags: &ClusterFlags, output: Output) {
    plan.notes.iter_mut().chain(&mut plan.obstacles).for_each(|text| *text = flags.add_to(text));
    output.line(&if plan.steps.is_empty() && plan.obstacles.is_empty() {
        format!("\nnothing has drifted from revision {number}")
    } else {
        let command = flags.add_to(&format!("`telegraft deploy --revision {number}`"));
        format!("\nthe cluster differs from revision {number}; {command} would do this:")
    });
    display::print(&plan, output);
    plan.obstacles.iter().for_each(|obstacle| output.line(&format!("obstacle: {obstacle}")));
}

/// Prints one revision for people: its state, origin and differences, and how far it has come unless it is done. Each
/// list is cut to `lines_max` lines.
fn print(revision: &Revision, list: &RevisionList, lines_max: usize, flags: &ClusterFlags, output: Output) {
    let Revision { number, origin, author, differences, .. } = revision;
    let progress = progress_of(revision);
    let mut parts = vec![match revision.kind() {
        Kind::Deployment | Kind::Unspecified => "deployment".to_owned(),
        Kind::Rollback => format!("rollback to {origin}"),
        Kind::Return => format!("return to {origin}"),
        Kind::Recorded => "deployment by an older version".to_owned(),
        Kind::Restored => "restore from a backup".to_owned(),
    }];
    parts.extend((!revision.environment().is_empty()).then(|| format!("environment {}", revision.environment())));
    parts.extend((!author.is_empty()).then(|| format!("by {author}")));
    parts.extend((revision.submitted_us > 0).then(|| format_time(revision.submitted_us)));
    let mut marks = vec![state_name(&progress)];
    marks.extend((*number == list.served).then(|| "served".to_owned()));
    marks.extend((*number == list.rollback_to).then(|| "target of --rollback".to_owned()));
    output.line(&format!("revision {number} ({}): {}", marks.join(", "), one_line(&parts.join(", "))));
    differences.iter().take(lines_max).for_each(|line| output.line(&format!("    {}", one_line(line))));
    if let more @ 1.. = differences.len().saturating_sub(lines_max) {
        output.line(&format!("    and {more} more: add --revision {number}"));
    }
    if progress.state() != State::Done {
        let place = if progress.step.is_empty() { String::new() } else { format!(", up to \"{}\"", progress.step) };
        output.line(&format!("  {} of {} steps were made{place}", progress.steps_done, progress.steps));
        print_made(&progress, lines_max, output);
        if !progress.why.is_empty() {
            output.line(&format!("  {}", marked_lines(&flags.add_to(&describe_why(&progress)))));
        }
        if progress.rollout > 0 {
            output.line(&flags.add_to(&format!("  `telegraft rollout show {}` lists its machines", progress.rollout)));
        }
    }
}

/// Lists up to `lines_max` of the steps that a revision has made.
pub fn print_made(progress: &RevisionProgress, lines_max: usize, output: Output) {
    let listed = &progress.made[..progress.made.len().min(lines_max)];
    listed.iter().for_each(|step| output.line(&format!("    {}", one_line(step))));
    let unlisted = (progress.steps_done as usize).saturating_sub(listed.len());
    if unlisted > 0 && !listed.is_empty() {
        output.line(&format!("    and {unlisted} more"));
    }
}

/// Names the deferred machines that a revision has not reached, and says what becomes of them.
fn print_owed(progress: &RevisionProgress, is_newest: bool, output: Output) {
    if progress.owed.is_empty() {
        return;
    }
    let outlook = if progress.canceled {
        one_line(&progress.why).into_owned()
    } else if is_newest {
        "the cluster keeps trying".to_owned()
    } else {
        "the next revision has superseded it".to_owned()
    };
    let names: Vec<&str> = progress.owed.iter().map(|owed| &*owed.machine).collect();
    output.line(&format!("  it has not reached {}: {outlook}", one_line(&names.join(", "))));
    for owed in progress.owed.iter().filter(|owed| !owed.why.is_empty()) {
        output.line(&format!("    {}", marked_lines(&owed.why)));
    }
}

fn state_name(progress: &RevisionProgress) -> String {
    if progress.canceled && progress.state() == State::Failed {
        "canceled".to_owned()
    } else {
        json_enum_name(progress.state().as_str_name())
    }
}

fn owed_json(progress: &RevisionProgress) -> Vec<Value> {
    progress.owed.iter().map(|owed| json!({ "machine": owed.machine, "why": owed.why })).collect()
}

/// A revision as `--json` prints it. `deferred` lists the machines that the deployment does not wait for, and `owed`
/// those of them that it has not reached yet.
pub fn to_json(revision: &Revision) -> Value {
    let progress = progress_of(revision);
    let deployment = display::deployment_of(revision).cloned().unwrap_or_default();
    let modules: Map<_, _> = deployment.modules.into_iter().map(|one| (one.machines, one.digest.into())).collect();
    json!({
        "revision": revision.number, "kind": json_enum_name(revision.kind().as_str_name()), "origin": unless_zero(revision.origin),
        "environment": revision.environment, "author": revision.author, "submitted_us": revision.submitted_us,
        "modules": modules, "page": deployment.page, "differences": revision.differences,
        "state": state_name(&progress), "steps_done": progress.steps_done, "steps": progress.steps,
        "step": progress.step, "why": progress.why, "rollout": unless_zero(progress.rollout),
        "made": progress.made, "canceled": progress.canceled, "deferred": revision.deferred, "owed": owed_json(&progress),
    })
}

fn unless_zero(number: u64) -> Option<u64> {
    (number > 0).then_some(number)
}
