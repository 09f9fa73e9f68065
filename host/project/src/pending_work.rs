//! The alarms and results of calls that a module takes over from one of another name.

use telegraft_ports::truncate_text;
use telegraft_proto::v1::{DryRunReport, PendingWork};

use crate::text::{counted, printable};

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
