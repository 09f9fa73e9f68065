//! A plan, and the state of its making. Owns that only what the project's file has had is removed, and that an operator's value
//! stays while the file does not change its own.

use std::collections::{BTreeMap, BTreeSet};

use telegraft_proto::{
    Selector,
    v1::{DeployPlan, DeployProject, HiddenValue, Limits, Project, Revision, Setting, WantedMachines, revision::Kind},
};

use crate::{
    history::{Past, entries, entry},
    observed::{Observed, narrowness},
    steps::{Change, Step},
    trials::Trial,
};

/// What takes a cluster to a revision.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    /// In their order.
    pub steps: Vec<Step>,
    /// What the deployment leaves alone, for people.
    pub notes: Vec<String>,
    /// Why the steps must not be made.
    pub obstacles: Vec<String>,
    /// The machines in which a migration was edited.
    pub edited: Vec<String>,
    /// The machines that are obstacles because they do not answer.
    pub unreachable: Vec<String>,
    /// The names and prefixes whose number of replicas the revision changes. It is not done before they have these, which no
    /// observation shows.
    pub resized: Vec<String>,
    /// The dry runs that are needed before the first change.
    pub trials: Vec<Trial>,
    /// The project's record before the first step. It claims all that they may set.
    pub claim: Project,
    /// The record after the last one.
    pub record: Project,
    /// As in the revision.
    pub(crate) spared: Vec<String>,
}

impl Plan {
    /// Adds the reports of the trials to their steps, or finds that they stop the deployment.
    pub fn judge(&mut self, asked: &DeployProject) {
        let advice = if asked.for_dev { "" } else { "\n  if the edit changes nothing, add --allow-edited-migrations" };
        for trial in std::mem::take(&mut self.trials) {
            let is_own = |step: &&mut Step| {
                step.target == trial.target && matches!(step.change, Change::Activate(_) | Change::RollOut(_))
            };
            if let Some(edit) = trial.edit().filter(|_| !asked.allow_edited_migrations) {
                self.obstacles.push(edit + advice);
                self.edited.extend(trial.machines);
            } else if let Some(obstacle) = trial.obstacle() {
                self.obstacles.push(obstacle);
            } else if let Some(breakage) = trial.breakage().filter(|_| asked.refuse_breaking_changes) {
                self.obstacles.push(breakage + "\n  if no client needs these any more, add --allow-breaking-changes");
            } else if let Some(step) = self.steps.iter_mut().find(is_own) {
                trial.describe(step);
            }
        }
        self.obstacles.dedup();
    }

    /// The plan as the API shows it, without its revision.
    #[must_use]
    pub fn shown(&self) -> DeployPlan {
        let [notes, obstacles, edited] = [&self.notes, &self.obstacles, &self.edited].map(Vec::clone);
        let steps = self.steps.iter().map(Step::shown).collect();
        DeployPlan { steps, notes, obstacles, edited, unreachable: self.unreachable.clone(), revision: None }
    }
}

/// What a plan is for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// It decides what the revision spares, and which edits of the file are refused.
    Submission,
    /// It keeps to these decisions: by now, the revision's own steps look like changes of operators.
    Progress,
    /// It spares nothing.
    Drift,
    /// It is for one deferred machine, and makes the decisions and the dry runs that the submission could not.
    CatchUp,
}

/// A plan that is being made.
pub(super) struct Planner<'a> {
    pub purpose: Purpose,
    pub revision: &'a Revision,
    pub history: &'a [Revision],
    pub past: Past<'a>,
    pub observed: &'a Observed,
    pub values: &'a [HiddenValue],
    /// The revision's machines. A prefix comes before all that it covers.
    pub entries: Vec<&'a WantedMachines>,
    /// The cluster's record of the project.
    pub before: Project,
    /// As in the record.
    pub owned: BTreeSet<String>,
    /// What the steps so far create and set, by name or prefix.
    pub created: BTreeSet<&'a str>,
    pub set_settings: BTreeMap<&'a str, Vec<Setting>>,
    pub set_limits: BTreeMap<&'a str, Limits>,
    /// The limits of all templates after these steps.
    pub template_limits: BTreeMap<&'a str, Limits>,
    /// The steps that let writes create machines, and wait for their module.
    pub openings: Vec<Step>,
    pub removals: Vec<Step>,
    /// The machines that get the settings and limits of revisions which they have missed. Whether the planner is at one of them.
    pub caught_up: Vec<&'a str>,
    pub is_catching_up: bool,
    /// The machines that first make up for a rollback which they have missed.
    pub downgraded: BTreeSet<&'a str>,
    pub plan: Plan,
}

/// A value of the file for which the cluster has another one.
pub(super) struct Differing<'d> {
    pub machines: &'d str,
    /// Such as `setting greeting`.
    pub what: &'d str,
    /// The cluster's value, for people.
    pub has: &'d str,
    /// Whether a new machine or template begins with that.
    pub is_initial: bool,
}

impl<'a> Planner<'a> {
    pub fn new(
        purpose: Purpose,
        revision: &'a Revision,
        history: &'a [Revision],
        observed: &'a Observed,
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
            past: Past::before(revision.number, history),
            observed,
            values,
            entries,
            before: before.unwrap_or_else(|| Project { name: observed.project.clone(), ..Project::default() }),
            owned: BTreeSet::new(),
            created: BTreeSet::new(),
            set_settings: BTreeMap::new(),
            set_limits: BTreeMap::new(),
            template_limits: templates.collect(),
            openings: Vec::new(),
            removals: Vec::new(),
            caught_up: Vec::new(),
            is_catching_up: false,
            downgraded: BTreeSet::new(),
            plan: Plan::default(),
        }
    }

    pub fn step(&mut self, target: &str, text: String, change: Change) {
        self.plan.steps.push(Step::new(target, text, change));
    }

    /// Plans what is stored in some machines themselves, for which only the revisions that have reached them count as deployed.
    pub fn within_machines(&mut self, machines: &str, plan: impl FnOnce(&mut Self)) {
        let own_past = Past::of_machines(self.revision.number, self.history, machines);
        let project_past = std::mem::replace(&mut self.past, own_past);
        plan(self);
        self.past = project_past;
    }

    /// The entries that apply to a name or a prefix, the widest first.
    pub fn covering(&self, machines: &str) -> Vec<&'a WantedMachines> {
        self.entries.iter().copied().filter(|entry| Selector(&entry.machines).covers(machines)).collect()
    }

    /// The narrowest entry of each machine of a name or a prefix.
    pub fn owners(&self, machines: &str) -> BTreeMap<&'a str, &'a str> {
        let observed = self.observed;
        let mut owners = BTreeMap::new();
        for &entry in self.entries.iter().filter(|entry| Selector(machines).covers(&entry.machines)) {
            owners.extend(observed.covered(&entry.machines).map(|(name, _)| (name, &*entry.machines)));
        }
        owners
    }

    /// Notes that the project owns these items of a kind for some machines. Returns those that it has owned before and no longer has.
    pub fn own<'i>(&mut self, kind: &str, machines: &str, items: impl IntoIterator<Item = &'i str>) -> Vec<String> {
        let start = format!("{kind} {machines} ");
        self.owned.extend(items.into_iter().map(|item| format!("{start}{item}")));
        let given_up = self.before.owned.iter().filter(|key| key.starts_with(&start) && !self.owned.contains(*key));
        given_up.map(|key| key[start.len()..].to_owned()).collect()
    }

    /// Whether this is the first plan for a file, outside of `telegraft dev`.
    pub fn judges_edits(&self) -> bool {
        self.purpose == Purpose::Submission && self.revision.kind() == Kind::Deployment && !self.revision.for_dev
    }

    /// Whether the cluster's value stays. `is_same` says whether an earlier version of the file has the value of this one.
    pub fn spares(&mut self, differing: &Differing<'_>, is_same: impl Fn(&WantedMachines) -> bool) -> bool {
        self.spares_in_file(differing, |was| entry(was, differing.machines).is_some_and(&is_same))
    }

    /// Whether something that the cluster lacks stays removed.
    pub fn spares_removal(&mut self, machines: &str, what: &str, is_same: impl Fn(&WantedMachines) -> bool) -> bool {
        self.spares(&Differing { machines, what, has: "removed", is_initial: false }, is_same)
    }

    /// Whether a template exists, or a machine has a module. Otherwise it may have lost its settings and webhooks by being dropped.
    pub fn is_set_up(&self, machines: &str) -> bool {
        self.observed.template(machines).is_some()
            || self.observed.deferred.contains(machines)
            || self.observed.machines.get(machines).is_some_and(|machine| machine.module.is_some())
    }

    /// Whether the last deployed revision comes from a backup, and does not spare a value.
    pub fn follows_restore_of(&self, machines: &str, what: &str) -> bool {
        self.past
            .deployed
            .is_some_and(|was| was.kind() == Kind::Restored && !was.spared.contains(&format!("{machines} {what}")))
    }

    /// Like [`Self::spares`], for a value in any part of the file.
    pub fn spares_in_file(&mut self, differing: &Differing<'_>, is_same: impl Fn(&Revision) -> bool) -> bool {
        let Differing { machines, what, has, is_initial } = *differing;
        let key = format!("{machines} {what}");
        // No submission has seen this value, so none has decided about it.
        if self.is_catching_up {
            let overwrites = self.revision.kind() == Kind::Return || self.revision.for_dev;
            return !overwrites && !is_initial && self.past.always(is_same);
        }
        if self.purpose == Purpose::Progress {
            return self.revision.spared.contains(&key);
        }
        // A failed revision may have created the machine or the template, and got no further.
        let is_unfinished = is_initial && self.past.failed.iter().any(|failed| !failed.spared.contains(&key));
        if !self.judges_edits() || is_unfinished || !self.past.always(is_same) {
            return false;
        }
        self.plan.notes.push(format!(
            "{machines}: the {what} stays {has}, as an operator has set it, because the file has not changed it. {}",
            restoring(self.revision.number)
        ));
        self.plan.spared.push(key);
        true
    }
}

/// The advice in the note about a value that a revision spares.
pub(crate) fn restoring(number: u64) -> String {
    format!("`telegraft deploy --revision {number}` sets the file's value")
}

#[cfg(test)]
mod tests {
    use telegraft_proto::v1::{ActivateModule, DryRunReport};

    use super::*;

    #[test]
    fn a_breaking_change_is_named_in_its_step_or_as_an_obstacle() {
        let judged = |refuse_breaking_changes| {
            let reports =
                vec![DryRunReport { breaking_changes: vec!["Put is removed".into()], ..DryRunReport::default() }];
            let trials = vec![Trial { machines: vec!["a".into()], target: "a".into(), reports, ..Trial::default() }];
            let steps = vec![Step::new("a", String::new(), Change::Activate(ActivateModule::default()))];
            let mut plan = Plan { trials, steps, ..Plan::default() };
            plan.judge(&DeployProject { refuse_breaking_changes, ..DeployProject::default() });
            plan
        };
        assert!(judged(false).obstacles.is_empty());
        assert_eq!(judged(false).steps[0].details, ["breaks deployed clients: Put is removed"]);
        assert!(judged(true).obstacles[0].contains("Put is removed\n  if no client"));
    }
}
