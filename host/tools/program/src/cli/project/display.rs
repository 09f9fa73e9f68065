//! Prints the plans of deployments, for people and as JSON.

use serde_json::{Value, json};
use telegraft_cli_base::{connect::port_of, output::Output, secure};
use telegraft_proto::v1::{DeployPlan, DeployStep, Deployment, MachineDryRun, Revision};

use super::submit::SubmittedDeployment;
use crate::cli::module::trial::dry_run_json;

/// Prints a plan for people.
pub fn print(plan: &DeployPlan, output: Output) {
    for DeployStep { target, text, details, .. } in &plan.steps {
        output.line(&format!("{target}: {text}"));
        details.iter().flat_map(|detail| detail.lines()).for_each(|line| output.line(&format!("    {line}")));
    }
    plan.notes.iter().for_each(|note| output.line(&format!("note: {note}")));
}

/// A plan for programs.
pub fn plan_json(plan: &DeployPlan) -> Value {
    let dry_run = |MachineDryRun { machine, report }: &MachineDryRun| {
        let mut shown = report.as_ref().map(dry_run_json).unwrap_or_default();
        shown["machine"] = machine.as_str().into();
        shown
    };
    let step = |DeployStep { action, target, text, details, dry_runs }: &DeployStep| {
        let dry_runs: Vec<_> = dry_runs.iter().map(dry_run).collect();
        json!({ "action": action, "target": target, "text": text, "details": details, "dry_runs": dry_runs })
    };
    json!({ "steps": plan.steps.iter().map(step).collect::<Vec<_>>(), "notes": plan.notes })
}

/// A deployment for programs.
pub fn to_json(submitted: &SubmittedDeployment) -> Value {
    let mut shown = plan_json(&submitted.plan);
    shown["urls"] = urls(submitted).into();
    shown["revision"] = submitted.number().into();
    shown["owed"] = submitted.owed.clone().into();
    shown
}

/// The modules, routes and page of a revision.
pub fn deployment_of(revision: &Revision) -> Option<&Deployment> {
    revision.manifest.as_ref()?.deployment.as_ref()
}

/// Where the routes and the page of a deployment are.
pub fn urls(submitted: &SubmittedDeployment) -> Vec<String> {
    let scheme = if secure::is_on() { "https" } else { "http" };
    let port = port_of(&submitted.address).unwrap_or_default();
    let domains = submitted.plan.revision.iter().filter_map(deployment_of).flat_map(|deployment| &deployment.domains);
    domains.map(|domain| format!("{scheme}://{domain}:{port}/")).collect()
}
