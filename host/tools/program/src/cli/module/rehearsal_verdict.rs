//! Judges a rehearsal: which of its differences are accepted, and which make it fail.

use std::path::Path;

use serde_json::{Value, json};
use telegraft_cli_base::{
    output::{Output, counted, format_count, quoted},
    safe_text::one_line,
};
use telegraft_proto::v1::{EffectDifference, RehearsalReport};

const REPLIES: &str = "replies";
/// The rows of writes that change too many to compare them.
const LARGE_WRITES: &str = "large-writes";
const TABLE_PREFIX: &str = "table:";

/// Checks a value of `--accept`.
pub fn parse_subject(text: &str) -> Result<String, String> {
    let is_table = text.strip_prefix(TABLE_PREFIX).is_some_and(|table| !table.is_empty());
    if is_table || [REPLIES, LARGE_WRITES, "events", "alarms", "calls", "files"].contains(&text) {
        return Ok(text.to_owned());
    }
    Err("write table:NAME, events, alarms, calls, files, replies or large-writes".to_owned())
}

/// The value of `--accept` that accepts a difference.
fn subject_of(difference: &EffectDifference) -> String {
    match difference.table.as_str() {
        "" if difference.kind == "rows" => LARGE_WRITES.to_owned(),
        "" => difference.kind.clone(),
        table => format!("{TABLE_PREFIX}{table}"),
    }
}

/// The number of writes whose rows were not compared.
pub fn uncompared_writes(report: &RehearsalReport) -> u64 {
    report.effects.as_ref().map_or(report.commands, |effects| effects.oversized_entries)
}

fn effect_differences(report: &RehearsalReport) -> &[EffectDifference] {
    report.effects.as_ref().map_or(&[], |effects| &effects.differences)
}

/// What a rehearsal must show.
#[derive(Default)]
pub struct Expectations {
    /// The values of `--accept`.
    pub accepted: Vec<String>,
}

impl Expectations {
    fn accepts(&self, subject: &str) -> bool {
        self.accepted.iter().any(|accepted| accepted.eq_ignore_ascii_case(subject))
    }

    fn unaccepted_effects(&self, report: &RehearsalReport) -> Vec<String> {
        effect_differences(report).iter().map(subject_of).filter(|subject| !self.accepts(subject)).collect()
    }

    /// What was not compared although it should have been, with the way out.
    fn describe_gap(&self, report: &RehearsalReport) -> Option<String> {
        if report.effects.is_none() {
            return Some("this host compares only replies: upgrade it to compare rows and other effects".to_owned());
        }
        let count = uncompared_writes(report);
        (count > 0 && !self.accepts(LARGE_WRITES)).then(|| {
            let writes = counted(count, "write");
            format!("the rows of {writes} are too many to compare. To do without, add --accept {LARGE_WRITES}")
        })
    }

    /// Whether the module is safe to activate: the activation would succeed, at least one write was replayed, and each
    /// difference or gap is accepted.
    pub fn are_met(&self, report: &RehearsalReport) -> bool {
        let would_activate = report.activation.as_ref().is_some_and(|activation| activation.refused.is_empty());
        let replies_pass = report.differing == 0 || self.accepts(REPLIES);
        let effects_pass = self.unaccepted_effects(report).is_empty() && self.describe_gap(report).is_none();
        would_activate && report.commands > 0 && replies_pass && effects_pass
    }

    /// The differences in effects for `--json`; null if the host has not compared them.
    pub fn effects_json(&self, report: &RehearsalReport) -> Value {
        let describe = |one: &EffectDifference| {
            json!({
                "kind": one.kind, "table": one.table, "entries": one.entries, "accepted": self.accepts(&subject_of(one)),
                "index": one.index, "method": one.method, "before": one.before, "after": one.after,
            })
        };
        report.effects.as_ref().map_or(Value::Null, |effects| effects.differences.iter().map(describe).collect())
    }

    /// Prints the first difference in each table, and in each other kind of effect.
    pub fn print_effects(&self, report: &RehearsalReport, output: Output) {
        for difference in effect_differences(report) {
            let EffectDifference { kind, table, entries, index, method, before, after } = difference;
            let what = if table.is_empty() { kind.clone() } else { format!("the rows of {table}") };
            let remark = if self.accepts(&subject_of(difference)) { " (accepted)" } else { "" };
            output.line("");
            output.line(&one_line(&format!(
                "{what} differ after {}{remark}, first at index {}  {method}",
                counted(*entries, "write"),
                format_count(*index)
            )));
            output.line(&format!("  before  {}", one_line(before)));
            output.line(&format!("  after   {}", one_line(after)));
        }
    }

    /// Prints the last lines of a rehearsal that has replayed writes: whether it has passed, and what to do otherwise.
    pub fn print_verdict(&self, report: &RehearsalReport, output: Output) {
        let mut unaccepted = self.unaccepted_effects(report);
        if report.differing > 0 && !self.accepts(REPLIES) {
            unaccepted.push(REPLIES.to_owned());
        }
        let gap = self.describe_gap(report);
        output.line("");
        if unaccepted.is_empty() && gap.is_none() {
            let text = if uncompared_writes(report) > 0 {
                "passed, but the rows of large writes were not compared"
            } else if report.differing == 0 && effect_differences(report).is_empty() {
                "passed: replies, rows, events, alarms, calls and files are the same"
            } else {
                "passed: all differences are accepted"
            };
            output.print(&output.verdict(text, true));
            return;
        }
        if let Some(gap) = gap {
            output.print(&output.verdict(&format!("failed: {gap}"), false));
        }
        if !unaccepted.is_empty() {
            let text = format!("failed: the modules differ in {}", unaccepted.join(", "));
            output.print(&output.verdict(&one_line(&text), false));
            let flags: Vec<_> =
                unaccepted.iter().map(|subject| format!("--accept {}", quoted(Path::new(subject)))).collect();
            output.line(&format!("  if that is intended, add {}", one_line(&flags.join(" "))));
        }
    }
}

#[cfg(test)]
mod tests {
    use telegraft_proto::v1::DryRunReport;

    use super::*;

    #[test]
    fn a_host_that_compares_only_replies_fails_a_rehearsal() {
        let report = RehearsalReport { activation: Some(DryRunReport::default()), commands: 1, ..Default::default() };
        assert!(!Expectations::default().are_met(&report));
        assert_eq!(uncompared_writes(&report), 1);
    }
}
