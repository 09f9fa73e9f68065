//! What a project's revisions say, and to which of them a rollback returns.

use telegraft_proto::{
    Selector,
    v1::{DeployedModule, Deployment, Revision, WantedMachines, WantedRole, revision::Kind, revision_progress::State},
};

use crate::observed::narrowness;

pub(crate) fn revision_state(revision: &Revision) -> State {
    revision.progress.as_ref().map_or(State::Unspecified, |progress| progress.state())
}

pub(crate) fn entries(revision: &Revision) -> &[WantedMachines] {
    revision.manifest.as_ref().map_or(&[], |manifest| &manifest.machines)
}

pub(crate) fn entry<'r>(revision: &'r Revision, machines: &str) -> Option<&'r WantedMachines> {
    entries(revision).iter().find(|entry| entry.machines == machines)
}

pub(crate) fn roles(revision: &Revision) -> &[WantedRole] {
    revision.manifest.as_ref().map_or(&[], |manifest| &manifest.roles)
}

pub(crate) fn deployment(revision: &Revision) -> Option<&Deployment> {
    revision.manifest.as_ref()?.deployment.as_ref()
}

/// The names and prefixes of a revision's machines.
#[must_use]
pub fn machines_of(revision: &Revision) -> Vec<String> {
    entries(revision).iter().map(|entry| entry.machines.clone()).collect()
}

pub(crate) fn modules_of(revision: &Revision) -> &[DeployedModule] {
    deployment(revision).map_or(&[], |deployment| &deployment.modules)
}

/// The module that a revision gives a machine: its own, or else that of the longest prefix.
pub(crate) fn module_for<'r>(revision: &'r Revision, machine: &str) -> Option<&'r DeployedModule> {
    let covering = modules_of(revision).iter().filter(|one| Selector(&one.machines).covers(machine));
    covering.max_by_key(|one| narrowness(&one.machines))
}

/// The deferred machines that a revision has not reached, although it is done.
pub fn owed_machines(revision: &Revision) -> impl Iterator<Item = &str> {
    revision.progress.iter().flat_map(|progress| &progress.owed).map(|owed| &*owed.machine)
}

/// The machines that the last finished revision has not reached, and that nothing will reach before the next
/// deployment: it was canceled, or the revision that took over has failed.
#[must_use]
pub fn machines_left_behind(history: &[Revision]) -> Vec<String> {
    let has_stopped =
        history.first().is_some_and(|newest| revision_state(newest) == State::Failed || is_canceled(newest));
    match last_done(history) {
        Some(done) if has_stopped => owed_machines(done).map(str::to_owned).collect(),
        _ => Vec::new(),
    }
}

pub(crate) fn is_canceled(revision: &Revision) -> bool {
    revision.progress.as_ref().is_some_and(|progress| progress.canceled)
}

/// The finished revisions before `number` that a machine has missed since the last one reached it, the newest first.
/// For a prefix, these are the revisions that some of its machines have missed.
pub(crate) fn missed_revisions<'h>(number: u64, history: &'h [Revision], machines: &str) -> Vec<&'h Revision> {
    let done = history.iter().filter(|one| one.number < number && revision_state(one) == State::Done);
    done.take_while(|one| owed_machines(one).any(|name| Selector(machines).covers(name))).collect()
}

pub(crate) fn last_done(history: &[Revision]) -> Option<&Revision> {
    history.iter().find(|revision| revision_state(revision) == State::Done)
}

/// The number of the revision to which a rollback returns; 0 if there is none.
#[must_use]
pub fn rollback_target(history: &[Revision]) -> u64 {
    let Some((newest, done)) = history.first().zip(last_done(history)) else { return 0 };
    // The unfinished revisions since `done` that serve the same modules, routes and page as `done`.
    let harmless = history.iter().filter(|one| one.number > done.number && deployment(one) == deployment(done));
    let target = match newest.kind() {
        // The last rollback has not finished, so it is repeated.
        Kind::Rollback if newest.number != done.number => newest.origin,
        // A failed revision may have changed modules, so return to the last finished one. That includes failed
        // revisions that are no longer kept.
        _ if (harmless.count() as u64) < newest.number.saturating_sub(done.number) => done.number,
        _ => done.before,
    };
    if history.iter().any(|one| one.number == target) { target } else { 0 }
}

/// The revisions before one that is planned. They tell an edit of the file from a change by an operator.
pub(crate) struct PriorRevisions<'h> {
    /// The newest revision that is done, and is no rollback.
    pub deployed: Option<&'h Revision>,
    /// The revisions that have failed since, except rollbacks.
    pub failed: Vec<&'h Revision>,
    /// Whether some of the revisions since `deployed` are no longer kept.
    has_gap: bool,
}

impl<'h> PriorRevisions<'h> {
    pub fn before(number: u64, history: &'h [Revision]) -> Self {
        Self::with_done_before(number, history, number)
    }

    /// Like [`Self::before`], for values that are stored in some machines themselves. The revisions that these machines
    /// have missed count as failed, so that the older values which they still have are not taken for an operator's.
    pub fn of_machines(number: u64, history: &'h [Revision], machines: &str) -> Self {
        let first_missed = missed_revisions(number, history, machines).last().map_or(number, |one| one.number);
        Self::with_done_before(number, history, first_missed)
    }

    /// The past of the revision `number`, in which only revisions below `done_before` count as done.
    fn with_done_before(number: u64, history: &'h [Revision], done_before: u64) -> Self {
        let earlier = || history.iter().filter(|one| one.number < number);
        let deployed = earlier()
            .find(|one| one.number < done_before && revision_state(one) == State::Done && one.kind() != Kind::Rollback);
        let since = deployed.map_or(0, |one| one.number);
        let mut failed: Vec<_> = earlier().filter(|one| one.number > since).collect();
        let has_gap = since + 1 + (failed.len() as u64) < number;
        failed.retain(|one| one.kind() != Kind::Rollback);
        Self { deployed, failed, has_gap }
    }

    /// What the file had for some machines when it was last deployed.
    pub fn entry(&self, machines: &str) -> Option<&'h WantedMachines> {
        entry(self.deployed?, machines)
    }

    /// Whether `has` holds for the last deployed revision and for all that have failed since. `false` if that is
    /// unknown, because some of them are no longer kept, or if none was deployed.
    pub fn all_have(&self, has: impl Fn(&Revision) -> bool) -> bool {
        !self.has_gap && self.deployed.is_some_and(&has) && self.failed.iter().copied().all(&has)
    }
}
