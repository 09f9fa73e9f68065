//! The dry runs of a plan, and their evaluation. A *trial* covers machines that are alike. If the module would migrate
//! their data, has another name, or lacks a named migration, each of them gets a dry run. Otherwise the first one stands
//! for all.

use std::{collections::BTreeMap, time::Duration};

use telegraft_ports::{cause::Migration, sizes::format_count};
use telegraft_proto::v1::{DeployProject, DryRunReport, MachineDryRun, TableChange, TryModule};

use crate::{
    edits::{describe_edited_migration, describe_newer_data, edit_of},
    losses::{ALL_LOSSES, EDITED_MIGRATIONS, MachineFindings, edit_objection, objections, total_losses},
    observed::ObservedMachine,
    pending_work::{describe_pending_work, total_pending_work},
    steps::Step,
    text::{counted, list_names, printable},
    value_changes::{describe_loss, describe_value_change, total_value_changes},
};

/// Maximum number of changes of a schema that are listed.
const CHANGES_SHOWN_MAX: usize = 20;

/// All losses that a deployment accepts: those that it has `named`, and those that its other options imply.
pub(crate) fn allowed_losses(named: &[String], allows_edits: bool, for_dev: bool) -> Vec<String> {
    let implied = [allows_edits.then_some(EDITED_MIGRATIONS), for_dev.then_some(ALL_LOSSES)];
    named.iter().cloned().chain(implied.into_iter().flatten().map(str::to_owned)).collect()
}

/// The dry runs of one module on machines that are alike.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Trial {
    /// Their names. A prefix stands for a machine that does not exist yet.
    pub machines: Vec<String>,
    /// The answers to [`Self::next_request`] so far.
    pub reports: Vec<DryRunReport>,
    /// The target of the step that gives them the module.
    pub(crate) target: String,
    pub(crate) request: TryModule,
    /// The first of the machines, as it is now.
    pub(crate) first_machine: ObservedMachine,
    /// Whether any of the machines has never belonged to the project.
    pub(crate) is_foreign: bool,
    /// For the downgrade of a rollback that the machines have missed: the losses that this rollback has accepted.
    pub(crate) allowed_earlier: Vec<String>,
}

impl Trial {
    /// The next dry run; `None` if no more are needed.
    #[must_use]
    pub fn next_request(&self) -> Option<TryModule> {
        let none_refused = self.reports.last().is_none_or(|last| last.refused.is_empty());
        let may_differ = |first: &DryRunReport| {
            first.init_runs || first.lacks_active_migration || self.lowers_schema(first) || self.changes_name(first)
        };
        if !none_refused || !self.reports.first().is_none_or(may_differ) {
            return None;
        }
        let machine = self.machines.get(self.reports.len())?;
        Some(TryModule { machine: machine.clone(), ..self.request.clone() })
    }

    /// Gives up the machine of [`Self::next_request`], which cannot be tried.
    pub fn skip_machine(&mut self) {
        self.machines.remove(self.reports.len());
    }

    fn changes_name(&self, report: &DryRunReport) -> bool {
        self.first_machine.module.as_ref().is_some_and(|active| active.name != report.name)
    }

    fn lowers_schema(&self, report: &DryRunReport) -> bool {
        self.first_machine
            .module
            .as_ref()
            .is_some_and(|active| active.name == report.name && report.schema < active.schema)
    }

    /// Why the module's migrations do not continue those that the machines have run, unless the request allows that. A
    /// return to an earlier module may undo an edit, so for that, hosts report only a downgrade of the wrong migration.
    pub(crate) fn diverged_migrations_message(&self, request: &DeployProject) -> Option<String> {
        let first = self.reports.first()?;
        if request.for_dev
            && !self.request.returns
            && !request.allow_edited_migrations
            && let Some(newer_data) = describe_newer_data(first)
        {
            return Some(format!("{}: {newer_data}", list_names(&self.machines)));
        }
        // `telegraft dev` accepts all losses, but offers to start over after an edit.
        let allowed = allowed_losses(&request.allowed_losses, request.allow_edited_migrations, false);
        let mut objection = edit_objection(&self.findings(), &allowed)?;
        if request.for_dev {
            objection.advice.clear();
        }
        Some(format!("{}: {objection}", list_names(&objection.machines)))
    }

    /// The report of each machine. The first one stands for those that were not tried.
    fn findings(&self) -> Vec<MachineFindings<'_>> {
        let report_at = |place: usize| self.reports.get(place).or(self.reports.first());
        self.machines.iter().enumerate().filter_map(|(place, name)| Some((name.as_str(), report_at(place)?))).collect()
    }

    /// The message about the losses that the request does not accept.
    pub(crate) fn loss_message(&self, request: &DeployProject) -> Option<String> {
        let mut allowed = allowed_losses(&request.allowed_losses, request.allow_edited_migrations, request.for_dev);
        allowed.extend_from_slice(&self.allowed_earlier);
        let objections = objections(&self.findings(), &allowed);
        if objections.is_empty() {
            return None;
        }
        let mut lines: Vec<_> = objections.iter().map(|one| format!("{}: {one}", list_names(&one.machines))).collect();
        // The author should see a mistake in these before accepting the rest.
        let changes = total_value_changes(self.reports.iter().flat_map(|report| &report.value_changes));
        lines.extend(changes.iter().map(|change| format!("  it also {}", describe_value_change(change))));
        Some(lines.join("\n"))
    }

    /// Why else the machines cannot get the module.
    pub(crate) fn obstacle(&self) -> Option<String> {
        let first = self.reports.first()?;
        if let Some(active) =
            self.first_machine.module.as_ref().filter(|active| self.is_foreign && active.name != first.name)
        {
            let these = list_names(&self.machines);
            let has = &active.name;
            let new = &first.name;
            return Some(format!(
                "{these}: the active module is {has}, not {new}, and the project has never had this machine: choose another name"
            ));
        }
        if self.request.returns && self.lowers_schema(first) && !self.first_machine.downgrades {
            return Some(no_downgrade_message(&self.target));
        }
        let (machine, report) = self.machines.iter().zip(&self.reports).find(|(_, one)| !one.refused.is_empty())?;
        let refusal = refusal_message(machine, report);
        if self.request.returns && self.lowers_schema(report) {
            return Some(format!("{refusal}\n  {}", discard_advice(&self.target)));
        }
        Some(refusal)
    }

    /// Adds the reports to their step.
    pub(crate) fn add_reports_to(self, step: &mut Step) {
        if let Some(first) = self.reports.first().filter(|first| first.init_runs && self.first_machine.module.is_some())
        {
            let wait = Duration::from_micros(self.reports.iter().map(|report| report.wait_us).max().unwrap_or(0));
            let tried = counted(self.reports.len() as u64, "machine");
            let data_losses = total_losses(self.reports.iter().flat_map(|report| &report.data_losses));
            let value_changes = total_value_changes(self.reports.iter().flat_map(|report| &report.value_changes));
            let table_changes = total_table_changes(&self.reports);
            let shown = self.reports.iter().find(|report| edit_of(report).is_some()).unwrap_or(first);
            step.details.extend(describe_effects(&DryRunReport {
                table_changes,
                data_losses,
                value_changes,
                pending_work: None,
                ..shown.clone()
            }));
            step.details.push(format!(
                "tried on copies of {tried}: writes would wait up to {:.1} ms",
                wait.as_secs_f64() * 1e3
            ));
        } else if let Some(first) = self.reports.first() {
            step.details.extend(describe_edited_migration(first).map(|edited| format!("warning: {edited}")));
            step.details.extend(breaking_change_lines(first));
        }
        if self.request.returns && self.reports.first().is_some_and(|first| self.lowers_schema(first)) {
            step.details.push("runs the downgrades of its migrations: what they drop is lost".to_owned());
            let losses = total_losses(self.reports.iter().flat_map(|report| &report.data_losses));
            step.details.extend(losses.iter().map(|loss| format!("loses {}", describe_loss(loss))));
            let changes = total_value_changes(self.reports.iter().flat_map(|report| &report.value_changes));
            step.details.extend(changes.iter().map(describe_value_change));
        }
        let pending_work = total_pending_work(self.reports.iter());
        step.details.extend(pending_work.map(|work| format!("warning: {}", describe_pending_work(&work))));
        for (machine, mut report) in self.machines.into_iter().zip(self.reports) {
            report.service.clear();
            step.dry_runs.push(MachineDryRun { machine, report: Some(report) });
        }
    }
}

/// Why machines cannot return to a module with a lower schema version.
#[must_use]
pub fn no_downgrade_message(machines: &str) -> String {
    format!("{machines} has migrated its data, and its module has no downgrade. {}", discard_advice(machines))
}

/// The ways out for machines whose data cannot be downgraded.
fn discard_advice(machines: &str) -> String {
    format!(
        "Deploy a correction instead, or restore the data from before the migration, which gives up all writes since \
         then: run `telegraft module rollback --machine '{machines}' --discard-since-activation`, and repeat this"
    )
}

/// Why a machine would refuse a module. Hosts speak of `init`, which authors know as their migrations.
fn refusal_message(machine: &str, report: &DryRunReport) -> String {
    let is_of_init = report.refused.starts_with(&Migration::Init.to_string());
    let note = if is_of_init { "\n  the init of a module runs its new migrations" } else { "" };
    let why = report.refused.lines().collect::<Vec<_>>().join("\n    | ");
    format!("{machine} would refuse {}: {why}{note}", report.name)
}

/// What an activation would do, one line each.
#[must_use]
pub fn describe_effects(report: &DryRunReport) -> Vec<String> {
    let mut lines = vec![match (report.init_runs, report.from_schema) {
        (true, None) => format!("as a new module, with schema version {}", report.schema),
        (true, Some(from)) => format!("from schema version {from} to {}", report.schema),
        (false, _) => format!("with the same schema version, {}", report.schema),
    }];
    lines.extend(report.migrations.iter().map(|name| format!("runs the migration {}", printable(name))));
    let changes = report.schema_changes.iter().take(CHANGES_SHOWN_MAX);
    lines.extend(changes.map(|one| format!("{} {} {}", one.change, one.kind, printable(&one.name))));
    if let more @ 1.. = report.schema_changes.len().saturating_sub(CHANGES_SHOWN_MAX) {
        lines.push(format!("and {} more changes of the schema", format_count(more as u64)));
    }
    lines.extend(report.table_changes.iter().map(describe_table_change));
    lines.extend(report.value_changes.iter().map(describe_value_change));
    lines.extend(report.data_losses.iter().map(|loss| format!("warning: loses {}", describe_loss(loss))));
    lines.extend(report.pending_work.iter().map(|work| format!("warning: {}", describe_pending_work(work))));
    lines.extend(describe_edited_migration(report).map(|edited| format!("warning: {edited}")));
    lines.extend(breaking_change_lines(report));
    lines
}

/// Adds up the changed rows of each table.
fn total_table_changes(reports: &[DryRunReport]) -> Vec<TableChange> {
    let mut totals = BTreeMap::new();
    for change in reports.iter().flat_map(|report| &report.table_changes) {
        let total = totals
            .entry(&change.table)
            .or_insert_with(|| TableChange { table: change.table.clone(), ..TableChange::default() });
        total.inserted = total.inserted.saturating_add(change.inserted);
        total.updated = total.updated.saturating_add(change.updated);
        total.deleted = total.deleted.saturating_add(change.deleted);
    }
    totals.into_values().collect()
}

/// Such as "changes rows of bookings: 5 updated".
fn describe_table_change(change: &TableChange) -> String {
    let mut counts = Vec::new();
    for (count, verb) in [(change.inserted, "inserted"), (change.updated, "updated"), (change.deleted, "deleted")] {
        if count > 0 {
            counts.push(format!("{} {verb}", format_count(count)));
        }
    }
    let separator = if counts.is_empty() { "" } else { ": " };
    format!("changes rows of {}{separator}{}", printable(&change.table), counts.join(", "))
}

fn breaking_change_lines(report: &DryRunReport) -> Vec<String> {
    report.breaking_changes.iter().map(|change| format!("breaks deployed clients: {}", printable(change))).collect()
}

#[cfg(test)]
mod tests {
    use telegraft_ports::Cause;
    use telegraft_proto::v1::{DataLoss, PendingWork};

    use super::*;

    #[test]
    fn only_a_failure_of_init_mentions_migrations() {
        let told = |cause: Cause| {
            refusal_message("m", &DryRunReport { refused: cause.to_string(), ..DryRunReport::default() })
        };
        let size = Cause::UploadSize { size: 2, max: 1 };
        assert!(!told(size.clone()).contains("migrations"));
        let failed = Cause::MigrationFailed { migration: Migration::Init, label: "chat 2".into(), cause: size.into() };
        assert!(told(failed).contains("migrations"));
    }

    #[test]
    fn each_machine_is_tried_if_the_module_lacks_a_named_migration() {
        let reports = vec![DryRunReport { lacks_active_migration: true, ..DryRunReport::default() }];
        let trial = Trial { machines: vec!["a".into(), "b".into()], reports, ..Trial::default() };
        assert_eq!(trial.next_request().unwrap().machine, "b");
    }

    #[test]
    fn changed_rows_are_counted_over_all_machines() {
        let report = |updated, deleted| DryRunReport {
            table_changes: vec![TableChange { table: "bookings".into(), inserted: 0, updated, deleted }],
            ..DryRunReport::default()
        };
        let totals = total_table_changes(&[report(2, 0), report(3, 1)]);
        let lines: Vec<_> = totals.iter().map(describe_table_change).collect();
        assert_eq!(lines, ["changes rows of bookings: 5 updated, 1 deleted"]);
    }

    #[test]
    fn one_refusal_names_both_lost_data_and_pending_work() {
        let report = DryRunReport {
            init_runs: true,
            data_losses: vec![DataLoss { table: "bookings".into(), count: 1, ..DataLoss::default() }],
            pending_work: Some(PendingWork { alarms: 1, ..PendingWork::default() }),
            ..DryRunReport::default()
        };
        let trial = Trial { machines: vec!["a".into()], reports: vec![report], ..Trial::default() };
        let message = trial.loss_message(&DeployProject::default()).unwrap();
        assert!(message.contains("--allow-data-loss bookings"), "{message}");
        assert!(message.contains("--allow-data-loss pending-work"), "{message}");
    }

    #[test]
    fn each_machine_is_tried_only_if_it_would_migrate() {
        let runs = |init_runs, refused: &str| {
            let mut trial = Trial { machines: vec!["a".into(), "b".into()], ..Trial::default() };
            while trial.next_request().is_some() {
                trial.reports.push(DryRunReport { init_runs, refused: refused.into(), ..DryRunReport::default() });
            }
            trial.reports.len()
        };
        assert_eq!([runs(false, ""), runs(true, ""), runs(true, "no")], [1, 2, 1]);
    }
}
