//! The alarms and results of calls that a module takes over from one of another name, and the confirmation of that.

use telegraft_ports::truncate_text;
use telegraft_proto::v1::{DryRunReport, PendingWork};

use crate::{
    data_losses::data_loss_refusal,
    text::{counted, list_names, printable},
};

/// The name by which `--allow-data-loss` confirms it. No table has this name unless SQL quotes it.
const CONFIRMATION: &str = "pending-work";
/// Maximum length of the name of an alarm or a handler in a text, in bytes.
const NAME_BYTES_SHOWN_MAX: usize = 64;

/// Says for people what the new module gets, such as "takes over 2 pending alarms (lease, reminder) from queue".
#[must_use]
pub fn describe_pending_work(work: &PendingWork) -> String {
    let mut parts = Vec::new();
    if work.alarms > 0 {
        let more = if work.alarms > work.alarm_names.len() as u64 { ", …" } else { "" };
        parts.push(counted(work.alarms, "pending alarm") + &in_parentheses("", &work.alarm_names, more));
    }
    if work.results > 0 {
        let calls = counted(work.results, "call");
        parts.push(format!("the results of {calls}{}", in_parentheses("for ", &work.handlers, "")));
    }
    let module = if work.module.is_empty() { "a module of another name".to_owned() } else { printable(&work.module) };
    format!("takes over {} from {module}", parts.join(" and "))
}

fn in_parentheses(before: &str, names: &[String], after: &str) -> String {
    if names.is_empty() {
        return String::new();
    }
    let names: Vec<_> = names.iter().map(|name| printable(truncate_text(name, NAME_BYTES_SHOWN_MAX))).collect();
    format!(" ({before}{}{after})", names.join(", "))
}

/// Adds up the work of several machines. Each kind has the names of the first machine that has any.
pub(crate) fn total_pending_work<'a>(reports: impl Iterator<Item = &'a DryRunReport>) -> Option<PendingWork> {
    reports.filter_map(|report| report.pending_work.clone()).reduce(|mut total, work| {
        total.alarms = total.alarms.saturating_add(work.alarms);
        total.results = total.results.saturating_add(work.results);
        if total.alarm_names.is_empty() {
            total.alarm_names = work.alarm_names;
        }
        if total.handlers.is_empty() {
            total.handlers = work.handlers;
        }
        if total.module != work.module {
            total.module.clear();
        }
        total
    })
}

/// The refusal of a module that would lose data, take over pending work, or both; `None` if all that is `allowed`.
#[must_use]
pub fn loss_and_work_refusal<'a>(
    reports: impl Iterator<Item = (&'a String, &'a DryRunReport)> + Clone,
    allowed: &[String],
) -> Option<String> {
    let refusals = [data_loss_refusal(reports.clone(), allowed), pending_work_refusal(reports, allowed)];
    let messages: Vec<_> = refusals.into_iter().flatten().collect();
    (!messages.is_empty()).then(|| messages.join("\n"))
}

/// The refusal of a module that would take over pending work; `None` if it would not, or if that is `allowed`. Each
/// report comes with the name of its machine.
fn pending_work_refusal<'a>(
    reports: impl Iterator<Item = (&'a String, &'a DryRunReport)>,
    allowed: &[String],
) -> Option<String> {
    if allowed.iter().any(|name| name == CONFIRMATION) {
        return None;
    }
    let mut machines = Vec::new();
    let mut refused = Vec::new();
    for (machine, report) in reports {
        if report.pending_work.is_some() {
            machines.push(machine.clone());
            refused.push(report);
        }
    }
    let module = printable(&refused.first()?.name);
    let work = describe_pending_work(&total_pending_work(refused.into_iter())?);
    Some(format!(
        "{}: {module} {work}\n  what it does not handle is lost: see `telegraft machine alarms` and `telegraft machine \
         calls`. If this is intended, as after a rename, add --allow-data-loss {CONFIRMATION}",
        list_names(&machines)
    ))
}
