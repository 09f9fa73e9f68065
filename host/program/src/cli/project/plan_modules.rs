//! The part of a plan for modules. Owns which machines get a dry run: each one that would migrate, and one for each other module that
//! is replaced.

use std::collections::BTreeMap;

use telegraft_cli_base::{
    connect::Connection,
    failure::Failure,
    modules::list,
    output::{counted, elapsed, short_digest},
    shown::marked_lines,
};
use telegraft_ports::cause::Migration;
use telegraft_proto::{
    Selector,
    v1::{DryRunReport, ModuleInfo},
};

use super::{
    build::Module,
    plan::Planner,
    steps::{Change, Step, all_of},
};
use crate::cli::{
    many::{Selection, is_prefix, some_of},
    module::{
        dry_runs,
        trial::{self, dry_run_json},
    },
};

/// Number of machines that are asked at once.
const AT_ONCE: usize = 32;

/// The active modules of these machines.
pub(super) async fn active_modules(
    connection: &Connection,
    names: Vec<String>,
) -> Result<Vec<(String, Option<ModuleInfo>)>, Failure> {
    let active = async |own: Connection| {
        // This host may not have applied the activation of a deployment that has just ended.
        Ok(list_current(&own).await?.into_iter().find(|module| module.active))
    };
    all_of(
        Selection::named(connection.to_machine(""), "", names)
            .at_once(AT_ONCE)
            .each("listing the modules", active)
            .await,
    )
}

async fn list_current(connection: &Connection) -> Result<Vec<ModuleInfo>, Failure> {
    let mut request = connection.request(telegraft_proto::v1::DescribeModule { machine: connection.machine.clone() });
    request.metadata_mut().insert("telegraft-consistency", tonic::metadata::MetadataValue::from_static("linearizable"));
    match connection.modules().describe(request).await {
        Ok(described) => Ok(Vec::from_iter(described.into_inner().module)),
        Err(status) => match Failure::of_read("describing the active module", &status) {
            failure if failure.details["reason"] == "NO_MODULE" => list(connection).await,
            failure => Err(failure),
        },
    }
}

impl Planner<'_> {
    pub(super) async fn module(&mut self, machines: &str, module: &Module) -> Result<(), Failure> {
        let names = self
            .machines
            .iter()
            .map(|machine| machine.name.clone())
            .filter(|name| Selector(machines).covers(name))
            .collect();
        let active = active_modules(&self.connection, names).await?;
        let of_template = self.templates.iter().find(|one| one.machines == machines).and_then(|one| one.module.clone());
        let is_new = |active: Option<&ModuleInfo>| active.is_none_or(|active| active.digest != module.digest);
        let is_behind = if is_prefix(machines) { is_new(of_template.as_ref()) } else { active.is_empty() };
        if !is_behind && !active.iter().any(|(_, active)| is_new(active.as_ref())) {
            return Ok(());
        }
        let mut by_digest = BTreeMap::<_, (ModuleInfo, Vec<String>)>::new();
        for (name, active) in
            active.into_iter().filter_map(|(name, active)| Some((name, active.filter(|active| is_new(Some(active)))?)))
        {
            by_digest.entry(active.digest.clone()).or_insert((active, Vec::new())).1.push(name);
        }
        let source = if module.source.as_os_str().is_empty() {
            self.file.name.clone()
        } else {
            module.source.display().to_string()
        };
        let text = format!(
            "{} {source} ({})",
            if is_prefix(machines) { "roll out" } else { "activate" },
            short_digest(&module.digest)
        );
        let (mut step, tried) = (
            Step::new(machines, text, Change::Module(module.bytes.clone())),
            dry_runs::Module::new(module.bytes.clone(), false),
        );
        for (active, mut names) in by_digest.into_values() {
            let all = names.clone();
            let rest = names.split_off(1);
            let mut reports = self.dry_runs(&tried, names).await?;
            if reports
                .iter()
                .any(|(_, first)| first.init_runs && first.refused.is_empty() && first.edited_migration.is_none())
            {
                reports.extend(self.dry_runs(&tried, rest).await?);
            }
            self.judge(&mut step, (&active, &all), &reports);
        }
        self.steps.push(step);
        Ok(())
    }

    async fn dry_runs(
        &self,
        module: &dry_runs::Module,
        names: Vec<String>,
    ) -> Result<Vec<(String, DryRunReport)>, Failure> {
        // A host runs one trial at a time.
        let selection = Selection::named(self.connection.to_machine(""), "", names).at_once(1);
        all_of(selection.each("dry runs", async |own| module.try_on(&own).await).await)
    }

    /// Adds the dry runs of the machines that have the same `active` module to a step, or finds that they stop the deployment.
    fn judge(
        &mut self,
        step: &mut Step,
        (active, names): (&ModuleInfo, &[String]),
        reports: &[(String, DryRunReport)],
    ) {
        let Some((_, first)) = reports.first() else { return };
        let these = some_of(names.iter().map(String::as_str));
        if active.name != first.name
            && !names.iter().all(|name| self.before.machines.iter().any(|own| Selector(own).covers(name)))
        {
            let (has, new) = (&active.name, &first.name);
            return self.obstacles.push(format!("{these}: the active module is {has}, not {new}, and the project has never had this machine: choose another name"));
        }
        if let Some(edited) = trial::edited(first).filter(|_| !self.options.allows_edits) {
            let advice =
                if self.options.is_dev { "" } else { "\n  if the edit changes nothing, add --allow-edited-migrations" };
            self.edited.extend_from_slice(names);
            return self.obstacles.push(format!("{these}: {edited}{advice}"));
        }
        if let Some((name, report)) = reports.iter().find(|(_, report)| !report.refused.is_empty()) {
            return self.obstacles.push(refusal(name, report));
        }
        if first.init_runs {
            step.details.extend(dry_runs::effects(first));
            let wait =
                elapsed(reports.iter().map(|(_, report)| report.wait_us).max().unwrap_or(0).saturating_mul(1_000));
            step.details.push(format!(
                "tried on copies of {}: writes would wait up to {wait}",
                counted(reports.len() as u64, "machine")
            ));
        }
        step.dry_runs.extend(reports.iter().map(|(name, report)| {
            let mut shown = dry_run_json(report);
            shown["machine"] = name.as_str().into();
            shown
        }));
    }
}

/// Why a machine would refuse a module. Hosts speak of `init`, which authors know as their migrations.
fn refusal(machine: &str, report: &DryRunReport) -> String {
    let is_of_init = report.refused.starts_with(&Migration::Init.to_string());
    let note = if is_of_init { "\n  the init of a module runs its new migrations" } else { "" };
    format!("{machine} would refuse {}: {}{note}", report.name, marked_lines(&report.refused))
}

#[cfg(test)]
mod tests {
    use telegraft_ports::Cause;

    use super::*;

    #[test]
    fn only_a_failure_of_init_mentions_migrations() {
        let told = |cause: Cause| refusal("m", &DryRunReport { refused: cause.to_string(), ..DryRunReport::default() });
        let size = Cause::UploadSize { size: 2, max: 1 };
        assert!(!told(size.clone()).contains("migrations"));
        let failed = Cause::MigrationFailed { migration: Migration::Init, label: "chat 2".into(), cause: size.into() };
        assert!(told(failed).contains("migrations"));
    }
}
