//! The verdict on a change of a module: which of its losses nobody has accepted (docs/modules/versions.md).
//!
//! The cluster's gate asks this before each activation and rollback. A deployment's plan and a dry run ask it too, so
//! they foretell the gate's answer.

use std::{collections::BTreeMap, fmt};

use telegraft_proto::v1::{DataLoss, DryRunReport, edited_migration::Kind};

use crate::{
    edits::{describe_edited_migration, edit_of},
    pending_work::{describe_pending_work, total_pending_work},
    text::printable,
    value_changes::{describe_loss, loss_name},
};

/// Accepts every loss, for data that is new or only for development.
pub const ALL_LOSSES: &str = "*";
/// Accepts that a module of another name takes over alarms and results of calls. No table has this name, or one of the
/// next three, unless SQL quotes it.
pub const PENDING_WORK: &str = "pending-work";
/// Accepts that a migration was edited after it ran.
pub const EDITED_MIGRATIONS: &str = "edited-migrations";
/// Accepts that a new version breaks the clients of the active one.
pub const BREAKING_CHANGES: &str = "breaking-changes";
/// Accepts that the change could not be tried, so that its losses are unknown.
pub const NOT_TRIED: &str = "not-tried";

/// Maximum size of the names of accepted losses together, in bytes. Rollouts and revisions store them.
const ALLOWED_BYTES_MAX: usize = 16 << 10;

/// One reason to refuse a change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Objection {
    /// The machines that it concerns.
    pub machines: Vec<String>,
    /// What would happen, for people.
    pub text: String,
    /// How to accept it. Empty if nobody can.
    pub advice: String,
}

impl fmt::Display for Objection {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let separator = if self.advice.is_empty() { "" } else { "\n  " };
        write!(formatter, "{}{separator}{}", self.text, self.advice)
    }
}

/// What a trial has found on one machine.
pub type MachineFindings<'a> = (&'a str, &'a DryRunReport);

/// Whether the loss with this name is among the `allowed` ones. Like SQL's names, these ignore the case.
#[must_use]
pub fn is_allowed(allowed: &[String], name: &str) -> bool {
    allowed.iter().any(|one| one == ALL_LOSSES || one.eq_ignore_ascii_case(name))
}

/// Checks the names of accepted losses that a request has.
///
/// # Errors
///
/// Says which limit they exceed.
pub fn check_allowed_losses(allowed: &[String]) -> Result<(), String> {
    if allowed.iter().any(String::is_empty) {
        return Err("the name of an accepted loss is empty".to_owned());
    }
    if allowed.iter().map(String::len).sum::<usize>() > ALLOWED_BYTES_MAX {
        return Err(format!("the names of the accepted losses have at most {ALLOWED_BYTES_MAX} bytes together"));
    }
    Ok(())
}

/// All reasons to refuse a change that has these findings, and accepts the `allowed` losses.
#[must_use]
pub fn objections(findings: &[MachineFindings<'_>], allowed: &[String]) -> Vec<Objection> {
    let checks = [edit_objection, data_objection, work_objection, client_objection];
    checks.iter().filter_map(|check| check(findings, allowed)).collect()
}

/// The advice for a change that could not be tried.
#[must_use]
pub fn not_tried_advice() -> String {
    format!("to go on without knowing what it loses, add --allow-data-loss {NOT_TRIED}")
}

/// The names of the machines whose reports are `concerned`.
fn machines_with(findings: &[MachineFindings<'_>], concerned: impl Fn(&DryRunReport) -> bool) -> Vec<String> {
    findings.iter().filter(|(_, report)| concerned(report)).map(|(name, _)| (*name).to_owned()).collect()
}

/// Objects to migrations that do not continue those that have run. Only a plain edit can be harmless.
pub(crate) fn edit_objection(findings: &[MachineFindings<'_>], allowed: &[String]) -> Option<Objection> {
    let allows_edits = is_allowed(allowed, EDITED_MIGRATIONS);
    let mut edits = findings.iter().filter_map(|(_, report)| Some((*report, edit_of(report)?)));
    let (report, edit) = edits.find(|(_, edit)| edit.kind() != Kind::Unspecified || !allows_edits)?;
    let may_be_harmless = edit.kind() == Kind::Unspecified;
    let advice = if may_be_harmless { "if the edit changes nothing, add --allow-edited-migrations" } else { "" };
    Some(Objection {
        machines: machines_with(findings, |other| edit_of(other) == Some(edit)),
        text: describe_edited_migration(report)?,
        advice: advice.to_owned(),
    })
}

/// Objects to the rows, values and parts of tables that migrations or downgrades lose.
fn data_objection(findings: &[MachineFindings<'_>], allowed: &[String]) -> Option<Objection> {
    let is_refused = |loss: &DataLoss| !is_allowed(allowed, &loss_name(loss));
    let loses_data = |report: &DryRunReport| report.data_losses.iter().any(is_refused);
    let (_, first) = findings.iter().find(|(_, report)| loses_data(report))?;
    let all_losses = findings.iter().flat_map(|(_, report)| &report.data_losses);
    let totals = total_losses(all_losses.filter(|loss| is_refused(loss)));
    let lines: Vec<_> = totals.iter().map(describe_loss).collect();
    let mut flags: Vec<_> =
        totals.iter().map(|loss| format!("--allow-data-loss {}", shell_word(&loss_name(loss)))).collect();
    flags.dedup();
    let (cause, remedy) = if first.init_runs {
        ("migrations", "correct the migrations")
    } else {
        ("downgrades", "activate a corrected version instead")
    };
    Some(Objection {
        machines: machines_with(findings, loses_data),
        text: format!("the {cause} would lose data\n    {}", lines.join("\n    ")),
        advice: format!("{remedy}. If this loss is intended, add {}", flags.join(" ")),
    })
}

/// Objects to the pending work that a module of another name would take over.
fn work_objection(findings: &[MachineFindings<'_>], allowed: &[String]) -> Option<Objection> {
    if is_allowed(allowed, PENDING_WORK) {
        return None;
    }
    let work = total_pending_work(findings.iter().map(|(_, report)| *report))?;
    let (_, first) = findings.first()?;
    Some(Objection {
        machines: machines_with(findings, |report| report.pending_work.is_some()),
        text: format!("{} {}", printable(&first.name), describe_pending_work(&work)),
        advice: format!(
            "what it does not handle is lost: see `telegraft machine alarms` and `telegraft machine calls`. If this is \
             intended, as after a rename, add --allow-data-loss {PENDING_WORK}"
        ),
    })
}

/// Objects to a new version whose service breaks the clients of the active one.
fn client_objection(findings: &[MachineFindings<'_>], allowed: &[String]) -> Option<Objection> {
    if is_allowed(allowed, BREAKING_CHANGES) {
        return None;
    }
    let breaks_clients = |report: &DryRunReport| !report.may_break_clients && !report.breaking_changes.is_empty();
    let (_, first) = findings.iter().find(|(_, report)| breaks_clients(report))?;
    let changes: Vec<_> = first.breaking_changes.iter().map(|change| printable(change)).collect();
    Some(Objection {
        machines: machines_with(findings, breaks_clients),
        text: format!("the module would break deployed clients\n    {}", changes.join("\n    ")),
        advice: "if no client needs these any more, add --allow-breaking-changes".to_owned(),
    })
}

/// Adds up the losses of the same table or column that have the same reason.
pub(crate) fn total_losses<'a>(losses: impl Iterator<Item = &'a DataLoss>) -> Vec<DataLoss> {
    let mut totals = BTreeMap::new();
    for loss in losses {
        let total =
            totals.entry((loss_name(loss), loss.reason)).or_insert_with(|| DataLoss { count: 0, ..loss.clone() });
        total.count = total.count.saturating_add(loss.count);
    }
    totals.into_values().collect()
}

/// Removes the users' data from losses, for a text that is stored, or shown to people who may not read the machine.
pub fn remove_examples(losses: &mut [DataLoss]) {
    for loss in losses {
        loss.example = None;
    }
}

/// A name as one word of a command that the user may copy.
fn shell_word(name: &str) -> String {
    if name.chars().all(|letter| letter.is_alphanumeric() || matches!(letter, '_' | '.')) {
        return name.to_owned();
    }
    format!("'{}'", printable(name).replace('\'', "'\\''"))
}
