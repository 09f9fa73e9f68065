//! Compares a revision with the cluster, and lists the steps that remove the differences. This file fixes their order:
//! first what a module needs and what receives its output, then the modules, then the routes and the page, and removals
//! last.
//!
//! | file | what it plans |
//! |---|---|
//! | `planner` | the state of a plan that is being made: what the project owns, and what it spares |
//! | `rules` | roles, destinations, grants and settings |
//! | `hidden_values` | secrets and webhooks |
//! | `machines` | machines, templates, limits and replicas |
//! | `modules` | activations, rollouts, and their dry runs |
//! | `deferrals` | the machines that a revision leaves for later, and those that have missed earlier ones |

mod deferrals;
mod hidden_values;
mod machines;
mod modules;
mod planner;
mod rules;

use std::collections::BTreeSet;

pub(crate) use hidden_values::{has_secret, has_webhook};
pub use planner::Plan;
pub(crate) use planner::overwrite_advice;
use telegraft_directory::{ClusterFeature, has_full_manifest, project_conflict};
use telegraft_proto::{
    Selector,
    v1::{HiddenValue, Project, Revision, revision::Kind},
};

use self::planner::{Planner, Purpose};
use crate::{
    differences::serving_differences,
    history::{deployment, machines_of, module_for},
    observed::ObservedCluster,
    steps::{AccessSteps, Change, Step},
};

/// What is left to do for a revision that is stored. `values` are the hidden values of
/// [`PlannedRevision`](crate::PlannedRevision).
#[must_use]
pub fn plan(
    revision: &Revision,
    history: &[Revision],
    observed: &ObservedCluster,
    values: &[HiddenValue],
    access_steps: AccessSteps,
) -> Plan {
    make_plan(Planner { access_steps, ..Planner::new(Purpose::Progress, revision, history, observed, values) })
}

/// All that differs between a revision and the cluster. The steps are only to be shown: they lack hidden values.
#[must_use]
pub fn drift(revision: &Revision, history: &[Revision], observed: &ObservedCluster) -> Plan {
    make_plan(Planner::new(Purpose::Drift, revision, history, observed, &[]))
}

/// What is left to do for a `machine` that a revision has deferred. `observed` needs only that machine. If it has been
/// dropped, nothing is left.
#[must_use]
pub fn catch_up(revision: &Revision, history: &[Revision], observed: &ObservedCluster, machine: &str) -> Plan {
    let mut planner = Planner::new(Purpose::CatchUp, revision, history, observed, &[]);
    if observed.machines.contains_key(machine) {
        planner.catch_up_values(machine);
        if let Some(module) = module_for(revision, machine) {
            planner.repeat_missed_downgrades(machine, module);
            planner.plan_activation(machine, module);
        }
    }
    let given_up = planner.given_up_by_catching_up();
    let Planner { before, removals, mut plan, .. } = planner;
    plan.steps.extend(removals);
    plan.record = before;
    plan.record.owned.retain(|key| !given_up.contains(key));
    plan
}

/// The plan of a revision that is not stored yet.
pub(crate) fn first_plan(
    revision: &Revision,
    history: &[Revision],
    observed: &ObservedCluster,
    values: &[HiddenValue],
) -> Plan {
    make_plan(Planner::new(Purpose::Submission, revision, history, observed, values))
}

/// Runs all parts of the planner, in the order of their steps.
fn make_plan(mut planner: Planner<'_>) -> Plan {
    let revision = planner.revision;
    // A rollback changes only modules, routes and the page, and a recorded revision knows nothing else. Drift compares
    // everything that the revision knows, even for a rollback.
    let sets_all = has_full_manifest(revision) && revision.kind() != Kind::Rollback;
    let compares_all = planner.purpose == Purpose::Drift && has_full_manifest(revision);
    if sets_all || compares_all {
        planner.plan_roles();
        planner.check_sign_in_roles();
        for entry in planner.entries.clone() {
            planner.plan_secrets(entry);
            planner.plan_destinations(entry);
            planner.plan_grants(entry);
            if Selector(&entry.machines).is_prefix() {
                planner.plan_settings(entry);
                planner.plan_template(entry);
            } else {
                planner.plan_machine(entry);
                planner.plan_machine_values(entry);
            }
            planner.within_machines(&entry.machines, |planner| planner.plan_replicas(entry));
        }
        for entry in planner.entries.clone() {
            planner.plan_webhooks(entry);
        }
    } else {
        let observed = planner.observed;
        observed.machines.keys().for_each(|name| planner.catch_up_values(name));
    }
    planner.plan_modules();
    planner.check_deferred();
    finish_plan(planner, sets_all)
}

/// Ends a plan with the step that publishes the deployment, and then the removals. Also computes the project's records
/// before and after the steps. `sets_all` is whether the revision sets settings, secrets and the like, and so decides
/// what the project owns from now on.
fn finish_plan(planner: Planner<'_>, sets_all: bool) -> Plan {
    let given_up = planner.given_up_by_catching_up();
    let Planner { revision, observed, before, owned, removals, mut plan, .. } = planner;
    let names = machines_of(revision);
    let owned = Vec::from_iter(owned);
    let union =
        |one: &[String], other: &[String]| Vec::from_iter(one.iter().chain(other).cloned().collect::<BTreeSet<_>>());
    plan.claim =
        Project { machines: union(&before.machines, &names), owned: union(&before.owned, &owned), ..before.clone() };
    plan.record = Project { current: deployment(revision).cloned(), ..plan.claim.clone() };
    plan.obstacles.extend(observed.projects.iter().find_map(|other| project_conflict(&plan.record, other)));
    if let Some(new) = deployment(revision) {
        for (is_used, feature, subject) in [
            (!new.headers.is_empty(), ClusterFeature::PageHeaders, "a page's `headers` need"),
            (new.sign_in.is_some(), ClusterFeature::Logins, "sign-in needs"),
            (new.files.is_some(), ClusterFeature::Files, "files need"),
            (telegraft_site::has_access_rules(new), ClusterFeature::ProjectAccess, "visitors and groups of users need"),
        ] {
            if is_used && !feature.is_enabled_at(observed.level) {
                plan.obstacles.push(format!("{subject} feature level {}: upgrade all hosts first", feature.level()));
            }
        }
    }
    if plan.record.current != before.current {
        // A rollback cannot itself be rolled back.
        plan.record.previous = if revision.kind() == Kind::Rollback { None } else { before.current.clone() };
        let [was, is] = [&before, &plan.record].map(|project| project.current.clone().unwrap_or_default());
        let details = serving_differences(&was, &is);
        let text = if details.is_empty() { "record the deployment" } else { "serve the deployment" };
        let change = Change::Publish(Box::new(plan.record.clone()));
        plan.steps.push(Step { details, ..Step::new(&before.name, text.to_owned(), change) });
    }
    plan.steps.extend(removals);
    plan.record.owned.retain(|key| !given_up.contains(key));
    if sets_all {
        let dropped_from_file = before.machines.iter().filter(|name| !names.contains(name));
        plan.notes
            .extend(dropped_from_file.map(|name| format!("{name} is no longer in the project, and stays as it is")));
        plan.record.machines = names;
        plan.record.owned = owned;
    }
    plan
}
