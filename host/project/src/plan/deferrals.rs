//! The part of a plan for machines that a revision defers, or that earlier revisions have not reached. Such a machine
//! must end up with the settings, limits and replicas that it would have had without the deferral.

use std::collections::BTreeSet;

use telegraft_directory::has_full_manifest;
use telegraft_ports::limit_names::LIMITS;
use telegraft_proto::v1::{WantedMachines, revision::Kind};

use super::planner::{Planner, Purpose};
use crate::{
    history::{entry, missed_revisions},
    steps::Change,
    text::{list_names, printable},
};

/// Whether a key of a project's `owned` names a setting or a limit of one machine.
fn is_value_of(key: &str, machine: &str) -> bool {
    let rest = key.strip_prefix("setting ").or_else(|| key.strip_prefix("limit "));
    rest.and_then(|rest| rest.split_once(' ')).is_some_and(|(name, _)| name == machine)
}

impl<'a> Planner<'a> {
    /// Plans the settings and limits of a machine that the file names. For a deferred machine, only records which of
    /// them the project owns.
    pub(super) fn plan_machine_values(&mut self, entry: &'a WantedMachines) {
        let name = &*entry.machines;
        if !self.observed.deferred.contains(name) {
            return self.within_machines(name, |planner| {
                planner.plan_settings(entry);
                planner.plan_limits(entry);
            });
        }
        self.claim("setting", name, entry.settings.iter().map(|one| &*one.name));
        let limits = LIMITS.iter().filter(|limit| entry.limits.is_some_and(|own| (limit.of)(&own) > 0));
        self.claim("limit", name, limits.map(|limit| limit.name));
        // A value that has left the file remains the project's until it has been removed from the machine.
        self.owned.extend(self.before.owned.iter().filter(|key| is_value_of(key, name)).cloned());
    }

    /// Gives a machine the settings, limits and replicas that it has missed while it was deferred. A rollback changes
    /// none of these by itself, but it delivers those that the revisions before it still owe.
    pub(super) fn catch_up_values(&mut self, name: &'a str) {
        let missed = missed_revisions(self.revision.number, self.history, name);
        let has_missed_values = missed.iter().any(|one| one.kind() != Kind::Rollback);
        if !has_full_manifest(self.revision) || (self.revision.kind() == Kind::Rollback && !has_missed_values) {
            return;
        }
        self.is_catching_up = true;
        if let Some(entry) = entry(self.revision, name) {
            self.plan_machine_values(entry);
            self.caught_up.push(name);
        }
        self.within_machines(name, |planner| planner.catch_up_replicas(name));
        self.is_catching_up = false;
    }

    /// The keys of `owned` that the project no longer owns once the machines in `caught_up` have caught up.
    pub(super) fn given_up_by_catching_up(&self) -> BTreeSet<String> {
        let of_these = self.before.owned.iter().filter(|key| self.caught_up.iter().any(|name| is_value_of(key, name)));
        of_these.filter(|key| !self.owned.contains(*key)).cloned().collect()
    }

    /// Refuses deferrals that cannot be carried out, and notes the others.
    pub(super) fn check_deferred(&mut self) {
        let deferred = &self.observed.deferred;
        for step in &self.plan.steps {
            if let Change::Webhook(webhook) = &step.change
                && deferred.contains(&step.target)
            {
                self.plan.obstacles.push(format!(
                    "{} is deferred, but its new webhook {} needs the position of its events: add the webhook when the \
                     machine is back",
                    step.target, webhook.name
                ));
            }
        }
        if self.purpose == Purpose::Submission {
            for name in self.revision.deferred.iter().filter(|name| !deferred.contains(*name)) {
                self.plan.obstacles.push(format!(
                    "{:.128} cannot be deferred, because the project has no machine with this name: see `telegraft machine list`",
                    printable(name)
                ));
            }
        }
        if deferred.is_empty() {
            return;
        }
        let names = list_names(&Vec::from_iter(deferred.iter().cloned()));
        self.plan.notes.push(match self.purpose {
            Purpose::Drift => format!("not compared, because the revision has not reached them: {names}"),
            _ => format!("deferred, and so not checked yet: {names}"),
        });
    }
}
