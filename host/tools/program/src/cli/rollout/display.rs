//! Prints rollouts, for people and as JSON.

use serde_json::{Value, json};
use telegraft_cli_base::{
    advice::for_machine,
    failure::Failure,
    output::{Output, counted, format_count, format_time, number_cell, short_digest},
    safe_text::{marked_lines, one_line},
};
use telegraft_project::describe_pending_work;
use telegraft_proto::v1::{
    PendingWork, Rollout, RolloutOutcome,
    rollout::{Stage, State},
    rollout_outcome::Kind,
};

use crate::cli::many::abbreviate_names;

/// What is said if there are no rollouts.
pub const NO_ROLLOUTS_TEXT: &str =
    "there is no rollout; start one with: telegraft module activate FILE --machine 'PREFIX*'";

/// What a running rollout is doing.
pub fn activity_text(rollout: &Rollout) -> &'static str {
    match rollout.stage() {
        _ if rollout.rolls_back => "rolling back",
        Stage::Unspecified | Stage::Compiling => "compiling",
        Stage::Trying => "making dry runs",
        Stage::First => "activating on the first machines",
        Stage::Rest => "activating",
    }
}

/// The name of a protobuf enum's value in JSON, such as `rolled-back`.
pub fn json_enum_name(name: &str) -> String {
    name.split_once('_').map_or(name, |(_, rest)| rest).to_lowercase().replace('_', "-")
}

/// The rollout's state for people, with what a running one is doing, or whether an interrupted one was rolling back.
fn state_text(rollout: &Rollout) -> String {
    let name = json_enum_name(rollout.state().as_str_name()).replace('-', " ");
    match rollout.state() {
        State::Running => format!("running ({})", activity_text(rollout)),
        State::Paused | State::Stopped | State::Canceled if rollout.rolls_back => {
            format!("{name} (while rolling back)")
        }
        _ => name,
    }
}

fn module_label(rollout: &Rollout) -> String {
    format!("{} {} ({})", one_line(&rollout.name), one_line(&rollout.version), short_digest(&rollout.digest))
}

/// A rollout without its machines. The counts have the keys of other reports about many machines.
pub fn summary_json(rollout: &Rollout) -> Value {
    let succeeded = rollout.changed + rollout.unchanged;
    let failed = rollout.refused + rollout.unavailable;
    json!({
        "rollout": rollout.number, "selector": rollout.machines,
        "module": { "digest": rollout.digest, "name": rollout.name, "version": rollout.version, "schema": rollout.schema },
        "state": json_enum_name(rollout.state().as_str_name()), "stage": json_enum_name(rollout.stage().as_str_name()),
        "rolls_back": rollout.rolls_back, "why": rollout.why, "started_by": rollout.started_by,
        "started_us": rollout.started_us, "changed_us": rollout.changed_us, "max_failures": rollout.max_failures,
        "allowed_losses": rollout.allowed_losses,
        "first": rollout.first, "total": rollout.total, "succeeded": succeeded, "failed": failed,
        "changed": rollout.changed, "pending": rollout.total.saturating_sub(succeeded + failed),
    })
}

/// One JSON object for each machine of the `outcomes`, sorted by name. `ok` says that the machine was changed or needed
/// no change.
fn machines_json(outcomes: &[RolloutOutcome]) -> Vec<Value> {
    let mut all: Vec<_> = outcomes.iter().flat_map(|one| one.machines.iter().map(move |name| (name, one))).collect();
    all.sort_by_key(|(name, _)| *name);
    let object = |(name, outcome): (&String, &RolloutOutcome)| {
        let is_ok = matches!(outcome.kind(), Kind::Changed | Kind::Unchanged);
        let mut object =
            json!({ "machine": name, "ok": is_ok, "outcome": json_enum_name(outcome.kind().as_str_name()) });
        if has_failed(outcome) {
            object["error"] = json!({ "message": outcome.reason });
        }
        object
    };
    all.into_iter().map(object).collect()
}

fn has_failed(outcome: &RolloutOutcome) -> bool {
    matches!(outcome.kind(), Kind::Refused | Kind::Unavailable)
}

/// Prints a rollout with the outcomes that it has, and what can be done next. Names every machine that has failed.
pub fn print(rollout: &Rollout, output: Output) -> Result<(), Failure> {
    if output.json {
        let mut report = summary_json(rollout);
        if !rollout.outcomes.is_empty() {
            report["machines"] = machines_json(&rollout.outcomes).into();
        }
        if !rollout.pending_work.is_empty() {
            let all = rollout.pending_work.iter();
            report["pending_work"] = all
                .map(|work| json!({ "machine": work.machine, "alarms": work.alarms, "results": work.results }))
                .collect();
        }
        if has_leftovers(rollout) {
            report["left"] = json!({ "machines": rollout.left_machines, "templates": rollout.left_templates });
        }
        return output.json(&report);
    }
    print_lines(rollout, &|text| output.line(text));
    Ok(())
}

/// Gives `line` the text of [`print()`] for people.
pub fn print_lines(rollout: &Rollout, line: &dyn Fn(&str)) {
    let why = if rollout.why.is_empty() { String::new() } else { format!(": {}", one_line(&rollout.why)) };
    line(&format!(
        "rollout {} of {} for {} is {}{why}",
        rollout.number,
        module_label(rollout),
        rollout.machines,
        state_text(rollout)
    ));
    if !rollout.first.is_empty() && !rollout.rolls_back {
        line(&format!("tried first on {}", rollout.first.join(", ")));
    }
    for outcome in &rollout.outcomes {
        let what = match (outcome.kind(), rollout.rolls_back) {
            (Kind::Changed, false) => "activated",
            (Kind::Changed, true) => "rolled back",
            (Kind::Unchanged, false) => "had the module already",
            (Kind::Unchanged, true) => "had nothing to roll back",
            (Kind::Refused, _) => "refused",
            (Kind::Unavailable, _) => "did not answer",
            (Kind::Pending | Kind::Unspecified, _) => "not reached",
        };
        let machines = if has_failed(outcome) {
            format!("{}\n  {}", outcome.machines.join(", "), marked_lines(&for_machine(&outcome.reason, "NAME")))
        } else {
            abbreviate_names(outcome.machines.iter().map(String::as_str))
        };
        line(&format!("{} {what}: {machines}", counted(outcome.machines.len() as u64, "machine")));
    }
    print_pending_work(rollout, line);
    print_leftovers(rollout, line);
    if let Some(advice) = advice(rollout) {
        line(&advice);
    }
}

/// Warns of the alarms and results of calls that a module has taken over from one of another name.
fn print_pending_work(rollout: &Rollout, line: &dyn Fn(&str)) {
    if rollout.pending_work.is_empty() {
        return;
    }
    let all = || rollout.pending_work.iter();
    let total = PendingWork {
        alarms: all().map(|work| work.alarms).sum(),
        results: all().map(|work| work.results).sum(),
        ..PendingWork::default()
    };
    let machines = abbreviate_names(all().map(|work| work.machine.as_str()));
    line(&format!("warning: in {machines}, the active module {}", describe_pending_work(&total)));
}

/// Whether machines or templates still have the module after a rollback.
pub fn has_leftovers(rollout: &Rollout) -> bool {
    !rollout.left_machines.is_empty() || !rollout.left_templates.is_empty()
}

/// Names the machines and templates that still have the module after a rollback. The advice is for one machine at a
/// time, because a command for the prefix would also change the machines that were rolled back already.
fn print_leftovers(rollout: &Rollout, line: &dyn Fn(&str)) {
    if !rollout.left_machines.is_empty() && rollout.state() == State::RolledBack {
        line(&format!(
            "still on this module: {}\n  They had it before, or were created or restored with it. For each, run `telegraft module \
             rollback --machine NAME --from {}`. If it has no earlier module, run `telegraft module activate FILE --machine NAME`",
            rollout.left_machines.join(", "),
            short_digest(&rollout.digest)
        ));
    }
    for machines in &rollout.left_templates {
        line(&format!(
            "the template of {machines} still gives this module to new machines\n  To change only that, run `telegraft template set \
             '{machines}' --module FILE --only-new` with the earlier module"
        ));
    }
}

/// The commands with which the user can go on from the rollout's state. `None` if it has ended or its state is unknown.
fn advice(rollout: &Rollout) -> Option<String> {
    let command = |verb: &str| format!("`telegraft rollout {verb} {}`", rollout.number);
    let resume = command("resume");
    let rollback = command("rollback");
    let cancel = command("cancel");
    Some(match rollout.state() {
        State::Running => format!("{} follows it", command("watch")),
        State::Paused if rollout.rolls_back => format!("{resume} continues it"),
        State::Paused => format!("{resume} continues it, and {rollback} undoes it"),
        State::Stopped if rollout.rolls_back => {
            format!("what to do: remove the cause and run {resume}, or leave the machines as they are with {cancel}")
        }
        State::Stopped => format!(
            "what to do: remove the cause and run {resume}, or activate a corrected module. {rollback} undoes it, and {cancel} \
             leaves the machines as they are"
        ),
        State::Unspecified | State::Done | State::RolledBack | State::Canceled => return None,
    })
}

/// The failure of a command whose rollout has not reached its goal.
pub fn rollout_failure(rollout: &Rollout) -> Failure {
    let left =
        if rollout.state() == State::RolledBack { ", but machines or templates still have its module" } else { "" };
    let mut failure = Failure::refused(format!("rollout {} is {}{left}", rollout.number, state_text(rollout)));
    failure.details.add("failed", failed_machines(rollout));
    failure.details.add("rollout", rollout.number);
    failure
}

/// The machines that have refused the rollout's module, or have not answered.
pub fn failed_machines(rollout: &Rollout) -> Vec<&str> {
    let failed = rollout.outcomes.iter().filter(|outcome| has_failed(outcome));
    failed.flat_map(|outcome| &outcome.machines).map(String::as_str).collect()
}

/// Prints a table of rollouts.
pub fn print_list(all: &[Rollout], output: Output) {
    if all.is_empty() {
        return output.line(NO_ROLLOUTS_TEXT);
    }
    let mut table = output.table(&["rollout", "machines", "module", "state", "done", "failed", "of", "started", "by"]);
    for rollout in all {
        table.add_row(vec![
            number_cell(rollout.number),
            rollout.machines.as_str().into(),
            module_label(rollout).into(),
            if rollout.state() == State::Stopped {
                output.bad(state_text(rollout))
            } else {
                state_text(rollout).into()
            },
            number_cell(format_count((rollout.changed + rollout.unchanged).into())),
            number_cell(format_count((rollout.refused + rollout.unavailable).into())),
            number_cell(format_count(rollout.total.into())),
            format_time(rollout.started_us).into(),
            rollout.started_by.as_str().into(),
        ]);
    }
    output.print_table(&table);
}
