//! What a project's revisions say, and to which of them a rollback returns.

use telegraft_proto::v1::{Deployment, Revision, WantedMachines, WantedRole, revision::Kind, revision_progress::State};

pub(crate) fn state(revision: &Revision) -> State {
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

pub(crate) fn last_done(history: &[Revision]) -> Option<&Revision> {
    history.iter().find(|revision| state(revision) == State::Done)
}

/// The number of the revision to which a rollback returns; 0 if there is none.
#[must_use]
pub fn rollback_target(history: &[Revision]) -> u64 {
    let Some((newest, done)) = history.first().zip(last_done(history)) else { return 0 };
    let harmless = history.iter().filter(|one| one.number > done.number && deployment(one) == deployment(done));
    let target = match newest.kind() {
        Kind::Rollback if newest.number != done.number => newest.origin,
        // A failed revision that is no longer kept may have changed modules too.
        _ if (harmless.count() as u64) < newest.number.saturating_sub(done.number) => done.number,
        _ => done.before,
    };
    if history.iter().any(|one| one.number == target) { target } else { 0 }
}

/// The revisions before one that is planned.
pub(crate) struct Past<'h> {
    /// The newest one that is done, and is no rollback.
    pub deployed: Option<&'h Revision>,
    /// Those that have failed since, but rollbacks.
    pub failed: Vec<&'h Revision>,
    /// Whether some of those since are no longer kept.
    has_gap: bool,
}

impl<'h> Past<'h> {
    pub fn before(number: u64, history: &'h [Revision]) -> Self {
        let earlier = || history.iter().filter(|one| one.number < number);
        let deployed = earlier().find(|one| state(one) == State::Done && one.kind() != Kind::Rollback);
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

    /// Whether the file has had a value ever since it was last deployed.
    pub fn always(&self, has: impl Fn(&Revision) -> bool) -> bool {
        !self.has_gap && self.deployed.is_some_and(&has) && self.failed.iter().copied().all(&has)
    }
}
