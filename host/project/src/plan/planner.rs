//! A plan, and the state of the planner that makes it. Two rules hold for all parts of a plan:
//!
//! - A project *owns* what its file has set, and a plan removes only what the project owns.
//! - A plan *spares* a value that an operator has changed: the value stays until the file changes its own value for it.
//!   For example, if the file says `greeting = "hi"` and an operator sets `"hello"`, further deployments keep `"hello"`
//!   until the file's `greeting` is edited.

use std::collections::{BTreeMap, BTreeSet};

use telegraft_proto::{
    Selector,
    v1::{DeployPlan, DeployProject, HiddenValue, Limits, Project, Revision, Setting, WantedMachines, revision::Kind},
};

use crate::{
    history::{PriorRevisions, entries, entry},
    observed::{ObservedCluster, narrowness},
    steps::{AccessSteps, Change, Step},
    trials::Trial,
};

/// What takes a cluster to a revision.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    /// The steps, in their order.
    pub steps: Vec<Step>,
    /// What the deployment leaves alone, for people.
    pub notes: Vec<String>,
    /// Why the steps must not be carried out. If there is any obstacle, none of them is.
    pub obstacles: Vec<String>,
    /// The machines that have run other migrations than their module has.
    pub edited: Vec<String>,
    /// The machines that are obstacles because they do not answer.
    pub unreachable: Vec<String>,
    /// The names and prefixes whose number of replicas the revision changes. The revision is not done before they
    /// really have these replicas, which no observation shows.
    pub resized: Vec<String>,
    /// The dry runs that are needed before the first change.
    pub trials: Vec<Trial>,
    /// The project's record before the first step. It claims all that the steps may set.
    pub claim: Project,
    /// The project's record after the last step.
    pub record: Project,
    /// The values that stay as operators have set them, each as a text such as `shop setting greeting`. The revision
    /// stores them.
    pub(crate) spared: Vec<String>,
}

impl Plan {
    /// Evaluates the finished trials: each either becomes an obstacle, or adds its reports to its step.
    pub fn evaluate_trials(&mut self, request: &DeployProject) {
        for trial in std::mem::take(&mut self.trials) {
            let is_own = |step: &&mut Step| {
                step.target == trial.target && matches!(step.change, Change::Activate(_) | Change::RollOut(_))
            };
            if let Some(divergence) = trial.diverged_migrations_message(request) {
                self.obstacles.push(divergence);
                self.edited.extend(trial.machines);
            } else if let Some(obstacle) = trial.obstacle().or_else(|| trial.loss_message(request)) {
                self.obstacles.push(obstacle);
            } else if let Some(step) = self.steps.iter_mut().find(is_own) {
                trial.add_reports_to(step);
            }
        }
        self.obstacles.dedup();
    }

    /// The plan as the API shows it, without its revision.
    #[must_use]
    pub fn to_api(&self) -> DeployPlan {
        let [notes, obstacles, edited] = [&self.notes, &self.obstacles, &self.edited].map(Vec::clone);
        let steps = self.steps.iter().map(Step::to_api).collect();
        DeployPlan { steps, notes, obstacles, edited, unreachable: self.unreachable.clone(), revision: None }
    }
}

/// What a plan is for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The first plan of a new revision. It decides which values the revision spares, and which edits of the file are
    /// refused.
    Submission,
    /// A later plan of a stored revision. It follows the submission's decisions, because by now the revision's own
    /// steps would look like changes by operators. It also spares access that an operator has taken away meanwhile.
    Progress,
    /// A comparison that is only shown. It spares nothing.
    Drift,
    /// The plan for one deferred machine. It makes the decisions and the dry runs that the submission could not.
    CatchUp,
}

/// A plan that is being made.
pub(super) struct Planner<'a> {
    pub purpose: Purpose,
    pub revision: &'a Revision,
    pub history: &'a [Revision],
    pub past: PriorRevisions<'a>,
    pub observed: &'a ObservedCluster,
    pub values: &'a [HiddenValue],
    pub access_steps: AccessSteps,
    /// The revision's machines. A prefix comes before all that it covers.
    pub entries: Vec<&'a WantedMachines>,
    /// The cluster's record of the project.
    pub before: Project,
    /// What the project owns by this revision, as keys such as `setting shop greeting`.
    pub owned: BTreeSet<String>,
    /// The machines that the steps so far create.
    pub created: BTreeSet<&'a str>,
    /// The settings that the steps so far set, by name or prefix.
    pub set_settings: BTreeMap<&'a str, Vec<Setting>>,
    /// The limits that the steps so far set, by name or prefix.
    pub set_limits: BTreeMap<&'a str, Limits>,
    /// All templates that exist after the steps so far, with the limits that they had before the plan.
    pub template_limits: BTreeMap<&'a str, Limits>,
    /// The steps that raise the quotas of templates. They wait until the templates have the revision's module.
    pub quota_raises: Vec<Step>,
    /// The steps that come last, after the deployment is published.
    pub removals: Vec<Step>,
    /// The machines that get the settings and limits of revisions which they have missed.
    pub caught_up: Vec<&'a str>,
    /// Whether the planner is working on such a machine right now.
    pub is_catching_up: bool,
    /// The machines that first run the downgrade of a rollback which they have missed.
    pub downgraded: BTreeSet<&'a str>,
    pub plan: Plan,
}

/// A value of the file for which the cluster has another one.
pub(super) struct ValueConflict<'d> {
    pub machines: &'d str,
    /// Such as `setting greeting`.
    pub what: &'d str,
    /// The cluster's value, for people.
    pub actual: &'d str,
    /// Whether a new machine or template begins with that value, so that no operator need have set it.
    pub is_initial: bool,
}

impl<'a> Planner<'a> {
    pub fn new(
        purpose: Purpose,
        revision: &'a Revision,
        history: &'a [Revision],
        observed: &'a ObservedCluster,
        values: &'a [HiddenValue],
    ) -> Self {
        let before = observed.projects.iter().find(|one| one.name == observed.project).cloned();
        let mut entries = Vec::from_iter(entries(revision));
        entries.sort_by_key(|&entry| (Selector(&entry.machines).stem(), narrowness(&entry.machines)));
        let templates = observed.templates.iter().map(|one| (&*one.machines, one.limits.unwrap_or_default()));
        Self {
            purpose,
            revision,
            history,
            past: PriorRevisions::before(revision.number, history),
            observed,
            values,
            access_steps: AccessSteps::Pending,
            entries,
            before: before.unwrap_or_else(|| Project { name: observed.project.clone(), ..Project::default() }),
            owned: BTreeSet::new(),
            created: BTreeSet::new(),
            set_settings: BTreeMap::new(),
            set_limits: BTreeMap::new(),
            template_limits: templates.collect(),
            quota_raises: Vec::new(),
            removals: Vec::new(),
            caught_up: Vec::new(),
            is_catching_up: false,
            downgraded: BTreeSet::new(),
            plan: Plan::default(),
        }
    }

    pub fn add_step(&mut self, target: &str, text: String, change: Change) {
        self.plan.steps.push(Step::new(target, text, change));
    }

    /// Runs `plan` for values that are stored in some machines themselves. While it runs, only the revisions that have
    /// reached these machines count as deployed.
    pub fn within_machines(&mut self, machines: &str, plan: impl FnOnce(&mut Self)) {
        let own_past = PriorRevisions::of_machines(self.revision.number, self.history, machines);
        let project_past = std::mem::replace(&mut self.past, own_past);
        plan(self);
        self.past = project_past;
    }

    /// The entries that apply to a name or a prefix, the widest first.
    pub fn entries_covering(&self, machines: &str) -> Vec<&'a WantedMachines> {
        self.entries.iter().copied().filter(|entry| Selector(&entry.machines).covers(machines)).collect()
    }

    /// Maps each existing machine of a name or a prefix to the narrowest entry of the file that covers it.
    pub fn owners(&self, machines: &str) -> BTreeMap<&'a str, &'a str> {
        let observed = self.observed;
        let mut owners = BTreeMap::new();
        for &entry in self.entries.iter().filter(|entry| Selector(machines).covers(&entry.machines)) {
            owners.extend(observed.machines_covered_by(&entry.machines).map(|(name, _)| (name, &*entry.machines)));
        }
        owners
    }

    /// Records that the project owns these items of a kind for some machines. Returns the items of that kind which it
    /// owned before and no longer does, and which the caller should therefore remove.
    pub fn claim<'i>(&mut self, kind: &str, machines: &str, items: impl IntoIterator<Item = &'i str>) -> Vec<String> {
        let start = format!("{kind} {machines} ");
        self.owned.extend(items.into_iter().map(|item| format!("{start}{item}")));
        let given_up = self.before.owned.iter().filter(|key| key.starts_with(&start) && !self.owned.contains(*key));
        given_up.map(|key| key[start.len()..].to_owned()).collect()
    }

    /// Whether this plan compares the file with its earlier versions, to spare values and to refuse edits. Only the
    /// first plan of a newly deployed file does, and never under `telegraft dev`.
    pub fn judges_edits(&self) -> bool {
        self.purpose == Purpose::Submission && self.revision.kind() == Kind::Deployment && !self.revision.for_dev
    }

    /// Whether the cluster's value stays although the file has another one. `is_same` says whether the entry of an
    /// earlier revision has the same value as the file has now. A submission also records the decision in the plan,
    /// with a note.
    pub fn spares(&mut self, conflict: &ValueConflict<'_>, is_same: impl Fn(&WantedMachines) -> bool) -> bool {
        self.spares_in_file(conflict, |was| entry(was, conflict.machines).is_some_and(&is_same))
    }

    /// Like [`Self::spares`], for something that the file has and the cluster lacks: whether it stays removed.
    pub fn spares_removal(&mut self, machines: &str, what: &str, is_same: impl Fn(&WantedMachines) -> bool) -> bool {
        self.spares(&ValueConflict { machines, what, actual: "removed", is_initial: false }, is_same)
    }

    /// Like [`Self::spares`], for a grant, a destination or a secret.
    pub fn spares_access(&mut self, conflict: &ValueConflict<'_>, is_same: impl Fn(&WantedMachines) -> bool) -> bool {
        self.spares_access_in_file(conflict, |was| entry(was, conflict.machines).is_some_and(&is_same))
    }

    /// Like [`Self::spares_access`], for access in any part of the file.
    pub fn spares_access_in_file(&mut self, conflict: &ValueConflict<'_>, is_same: impl Fn(&Revision) -> bool) -> bool {
        // A submission plans no step for access that the file has not edited.
        let is_unedited = self.revision.kind() == Kind::Deployment && self.past.all_have(&is_same);
        self.is_late_revocation(is_unedited) || self.spares_in_file(conflict, is_same)
    }

    /// Whether the cluster's access differs from the file's because an operator has changed it while the revision runs.
    /// That is so if no step for it is left: either all were made, or the submission `has_planned_none`.
    pub fn is_late_revocation(&self, has_planned_none: bool) -> bool {
        self.purpose == Purpose::Progress
            && !self.revision.for_dev
            && (has_planned_none || self.access_steps == AccessSteps::Made)
    }

    /// Whether a template exists, or a machine has a module or is deferred. If not, missing settings and webhooks are
    /// no sign of an operator's removal: the machine is new, or has lost them by being dropped.
    pub fn is_set_up(&self, machines: &str) -> bool {
        self.observed.template(machines).is_some()
            || self.observed.deferred.contains(machines)
            || self.observed.machines.get(machines).is_some_and(|machine| machine.module.is_some())
    }

    /// Whether the last deployed revision was restored from a backup, and does not already spare this value.
    pub fn follows_restore_of(&self, machines: &str, what: &str) -> bool {
        self.past
            .deployed
            .is_some_and(|was| was.kind() == Kind::Restored && !was.spared.contains(&format!("{machines} {what}")))
    }

    /// Like [`Self::spares`], for a value in any part of the file.
    pub fn spares_in_file(&mut self, conflict: &ValueConflict<'_>, is_same: impl Fn(&Revision) -> bool) -> bool {
        let ValueConflict { machines, what, actual: has, is_initial } = *conflict;
        let key = format!("{machines} {what}");
        // The machine was deferred, so no submission has seen this value or decided about it.
        if self.is_catching_up {
            let overwrites = self.revision.kind() == Kind::Return || self.revision.for_dev;
            return !overwrites && !is_initial && self.past.all_have(is_same);
        }
        if self.purpose == Purpose::Progress {
            return self.revision.spared.contains(&key);
        }
        // An initial value need not be an operator's: a failed revision may have created the machine or the template,
        // and stopped before it set the value.
        let is_unfinished = is_initial && self.past.failed.iter().any(|failed| !failed.spared.contains(&key));
        if !self.judges_edits() || is_unfinished || !self.past.all_have(is_same) {
            return false;
        }
        self.plan.notes.push(format!(
            "{machines}: the {what} stays {has}, as an operator has set it, because the file has not changed it. {}",
            overwrite_advice(self.revision.number)
        ));
        self.plan.spared.push(key);
        true
    }
}

/// The advice in the note about a value that a revision spares.
pub(crate) fn overwrite_advice(number: u64) -> String {
    format!("`telegraft deploy --revision {number}` sets the file's value")
}

#[cfg(test)]
mod tests {
    use telegraft_proto::v1::{ActivateModule, DryRunReport};

    use super::*;

    #[test]
    fn a_breaking_change_is_named_in_its_step_or_as_an_obstacle() {
        let judged = |refuses: bool| {
            let reports =
                vec![DryRunReport { breaking_changes: vec!["Put is removed".into()], ..DryRunReport::default() }];
            let trials = vec![Trial { machines: vec!["a".into()], target: "a".into(), reports, ..Trial::default() }];
            let steps = vec![Step::new("a", String::new(), Change::Activate(ActivateModule::default()))];
            let mut plan = Plan { trials, steps, ..Plan::default() };
            let allowed_losses = if refuses { Vec::new() } else { vec!["breaking-changes".to_owned()] };
            plan.evaluate_trials(&DeployProject { allowed_losses, ..DeployProject::default() });
            plan
        };
        assert!(judged(false).obstacles.is_empty());
        assert_eq!(judged(false).steps[0].details, ["breaks deployed clients: Put is removed"]);
        assert!(judged(true).obstacles[0].contains("Put is removed\n  if no client"));
    }
}
