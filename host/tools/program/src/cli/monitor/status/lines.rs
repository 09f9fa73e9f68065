//! Puts a verdict's conditions into words. Owns how thousands of them become a few lines.

use std::collections::BTreeMap;

use telegraft_cli_base::output::{format_count, format_time};
use telegraft_conditions::{
    Kind, Severity,
    kinds::{
        command::{HOST_WAITING, UNCLASSIFIED_PROBLEM, UNCLASSIFIED_WARNING},
        replicas::{MACHINE_HALTED, MACHINE_NOT_STARTED, NO_LEADER, REPLICA_AWAITS_UPGRADE},
    },
};

use super::{finding::Finding, hosts::name_hosts, verdict::Verdict};

/// Maximum number of other machines with problems that are named, and of those with warnings.
const OTHERS_NAMED: usize = 3;
/// Maximum number of lines about one kind that one host has found in itself or in the cluster. A job that fails for all
/// machines has a condition for each.
const LINES_PER_KIND_MAX: usize = 10;

/// The kinds whose action is only to follow their message.
const ADVISED_BY_TEXT: [&Kind; 3] = [&HOST_WAITING, &UNCLASSIFIED_PROBLEM, &UNCLASSIFIED_WARNING];

/// What the command says about one condition, or about several.
#[derive(Debug, PartialEq)]
pub struct Line {
    /// What is wrong.
    pub text: String,
    /// Since when, and what to do, as far as the text does not say so. May be empty.
    pub details: String,
}

impl Line {
    fn without_details(text: String) -> Self {
        Self { text, details: String::new() }
    }

    fn about(finding: &Finding, text: String) -> Self {
        Self { details: details(finding, &text), text }
    }
}

/// The lines below the table.
#[derive(Debug, Default)]
pub struct Lines {
    /// Those about the conditions that make the command fail.
    pub troubles: Vec<Line>,
    /// Those about all others.
    pub notes: Vec<Line>,
}

impl Lines {
    /// Describes the conditions of the hosts, of the cluster and of the shown machine, and sums up the others.
    pub fn of(verdict: &Verdict) -> Self {
        let mut lines = Self::default();
        let mut further = BTreeMap::new();
        let mut counts: BTreeMap<(&str, &[u64]), usize> = BTreeMap::new();
        let mut other_machines: BTreeMap<&str, Vec<&Finding>> = BTreeMap::new();
        for finding in verdict.findings.iter().filter(|finding| !finding.is_redundant) {
            let machine = &finding.condition.machine;
            if !machine.is_empty() && *machine != verdict.shown.name {
                other_machines.entry(machine).or_default().push(finding);
                continue;
            }
            let kind = finding.condition.kind.as_str();
            let count = counts.entry((kind, &finding.reporters)).or_default();
            *count += 1;
            if *count > LINES_PER_KIND_MAX && machine.is_empty() && !finding.is_own {
                *further.entry(kind).or_insert_with(|| verdict.omitted.get(kind).copied().unwrap_or_default()) += 1;
                continue;
            }
            let line = Line::about(finding, describe(finding));
            if finding.fails_status() { lines.troubles.push(line) } else { lines.notes.push(line) }
        }
        for (kind, count) in further {
            let text = format!("there are {} more conditions of the kind {kind}; see --json", format_count(count));
            lines.notes.push(Line::without_details(text));
        }
        lines.add_problems_of_others(&other_machines, &verdict.leaderless);
        lines.add_warnings_of_others(&other_machines);
        lines
    }

    /// Names the other machines that have problems in a single sentence, and gives reasons for the first.
    fn add_problems_of_others(&mut self, machines: &BTreeMap<&str, Vec<&Finding>>, leaderless: &[String]) {
        let failing = machines.iter().filter(|(_, findings)| findings.iter().any(|finding| finding.fails_status()));
        let names: Vec<&str> = failing.map(|(name, _)| *name).collect();
        let Some(first) = names.first() else { return };
        let text =
            format!("other machines have problems: {}; see `telegraft status --machine {first}`", abbreviate(&names));
        self.troubles.push(Line::without_details(text));
        if !leaderless.is_empty() {
            let leaderless: Vec<&str> = leaderless.iter().map(String::as_str).collect();
            let text = format!("these machines have no leader, so their writes wait: {}", abbreviate(&leaderless));
            self.notes.push(Line::without_details(text));
        }
        // One reason for each is enough to act on.
        for name in names.into_iter().take(OTHERS_NAMED) {
            let is_reason =
                |finding: &&&Finding| finding.fails_status() && !finding.is_own && !finding.has_kind(&NO_LEADER);
            let Some(reason) = machines[name].iter().filter(is_reason).min_by_key(|one| !is_halt(one)) else {
                continue;
            };
            let text =
                if is_halt(reason) { describe_halt(reason, name) } else { format!("{name}, {}", describe(reason)) };
            self.notes.push(Line::about(reason, text));
        }
    }

    /// Shows the warnings of the first other machines that have any, such as stuck calls and failing webhooks.
    fn add_warnings_of_others(&mut self, machines: &BTreeMap<&str, Vec<&Finding>>) {
        // During an upgrade all machines wait alike, so the shown one stands for them.
        let is_warning = |finding: &Finding| !finding.fails_status() && !finding.has_kind(&REPLICA_AWAITS_UPGRADE);
        let warned = machines.iter().filter(|(_, findings)| findings.iter().any(|finding| is_warning(finding)));
        let names: Vec<&str> = warned.map(|(name, _)| *name).collect();
        let (named, further) = names.split_at(names.len().min(OTHERS_NAMED));
        for name in named {
            for warning in machines[name].iter().filter(|finding| is_warning(finding)) {
                self.notes.push(Line::about(warning, format!("{name}, {}", describe(warning))));
            }
        }
        if !further.is_empty() {
            let text = format!("further machines have warnings: {}; --json has them all", abbreviate(further));
            self.notes.push(Line::without_details(text));
        }
    }

    /// The lines as the terminal shows them. Only the first row of each begins at the margin, so that a line feed in a
    /// message cannot pass for another condition.
    pub fn rows(&self) -> Vec<String> {
        let troubles = self.troubles.iter().map(|line| ("!", line));
        let notes = self.notes.iter().map(|line| ("note:", line));
        let mut rows = Vec::new();
        for (prefix, Line { text, details }) in troubles.chain(notes) {
            rows.push(format!("{prefix} {text}"));
            if !details.is_empty() {
                rows.push(format!("  {details}"));
            }
        }
        rows.into_iter().map(|row| row.replace('\n', "\n  ")).collect()
    }
}

fn is_halt(finding: &Finding) -> bool {
    finding.has_kind(&MACHINE_HALTED) || finding.has_kind(&MACHINE_NOT_STARTED)
}

/// A finding's message, with who reports it.
fn describe(finding: &Finding) -> String {
    let message = &finding.condition.message;
    if finding.is_own {
        return message.clone();
    }
    if is_halt(finding) {
        return describe_halt(finding, "its machine");
    }
    // All replicas have the warnings of their machine, so it is enough to name the first.
    let is_warning_of_machine = !finding.condition.machine.is_empty() && !finding.fails_status();
    let reporters = if is_warning_of_machine { &finding.reporters[..1] } else { &finding.reporters };
    format!("{}: {message}", name_hosts(reporters))
}

/// Names the runbook here, because some reasons for a halt are stored in the machine's state and name none.
fn describe_halt(finding: &Finding, machine: &str) -> String {
    let condition = &finding.condition;
    format!("{} has halted {machine} ({}): {}", name_hosts(&finding.reporters), condition.runbook, condition.message)
}

/// Since when a condition holds, and its action and runbook unless `text` has advice of its own.
fn details(finding: &Finding, text: &str) -> String {
    if finding.severity() == Severity::Info {
        return String::new();
    }
    let condition = &finding.condition;
    let names_page = text.contains("docs/");
    let names_command = text.contains("`telegraft ");
    let since = (condition.since_us > 0).then(|| format!("Since {}.", format_time(condition.since_us)));
    let has_advice = names_page || ADVISED_BY_TEXT.iter().any(|kind| finding.has_kind(kind));
    let action = (!has_advice && !names_command).then(|| condition.action.clone());
    let runbook = (!has_advice).then(|| format!("See {}", condition.runbook));
    since.into_iter().chain(action).chain(runbook).collect::<Vec<_>>().join(" ")
}

/// The first of these machines, and the number of the others.
fn abbreviate(names: &[&str]) -> String {
    let named = names[..names.len().min(OTHERS_NAMED)].join(", ");
    match names.len().saturating_sub(OTHERS_NAMED) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}
