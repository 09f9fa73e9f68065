//! Revisions of the kind *recorded*. An older command line deploys a project by itself, and writes only the project's
//! record. The directory derives revisions from such a record, so that every project has a history.

use telegraft_proto::v1::{Deployment, Manifest, Project, Revision, WantedMachines, WantedModule, revision::Kind};

use crate::{
    projects::sorted_union,
    revisions::{deployment_of, done_progress, is_done},
    state::State,
};

/// The revision with this `number` that stands for a `deployment`. `before` is the target of its rollback, or 0.
fn recorded_revision(project: &Project, deployment: &Deployment, number: u64, before: u64) -> Revision {
    let wanted = |machines: String| {
        let module = deployment.modules.iter().find(|one| one.machines == machines);
        let module = module.map(|one| WantedModule { digest: one.digest.clone(), ..WantedModule::default() });
        WantedMachines { machines, module, ..WantedMachines::default() }
    };
    let names = sorted_union(&project.machines, deployment.modules.iter().map(|one| one.machines.clone()));
    let machines = names.into_iter().map(wanted).collect();
    let manifest = Some(Manifest { machines, deployment: Some(deployment.clone()), ..Manifest::default() });
    Revision {
        number,
        kind: Kind::Recorded.into(),
        manifest,
        before,
        progress: Some(done_progress()),
        ..Revision::default()
    }
}

/// The revisions of a project that has only its record, the newest first.
#[must_use]
pub fn recorded_revisions(project: &Project) -> Vec<Revision> {
    match (&project.current, &project.previous) {
        (None, _) => Vec::new(),
        // The two numbers are that of the revision, and that of the target of its rollback (0 for none).
        (Some(current), None) => vec![recorded_revision(project, current, 1, 0)],
        (Some(current), Some(previous)) => {
            vec![recorded_revision(project, current, 2, 1), recorded_revision(project, previous, 1, 0)]
        }
    }
}

impl State {
    /// Gives each project its first revisions, when the cluster reaches the level of
    /// [`Revisions`](crate::ClusterFeature::Revisions).
    pub(crate) fn record_projects(&mut self) {
        for project in self.projects().collect::<Vec<_>>() {
            self.record_project(&project);
        }
    }

    /// Adds a revision for what a project's record serves.
    pub(crate) fn record_project(&mut self, project: &Project) {
        self.append_served(&project.name, recorded_revisions(project));
    }

    /// Adds the first of `revisions` as finished, and marks it as served. The second, if any, is the target of its
    /// rollback, and is added too unless a finished revision with the same deployment is kept. An added revision keeps
    /// its number only if that is higher than the project's newest.
    pub(crate) fn append_served(&mut self, project: &str, revisions: Vec<Revision>) {
        let kept = self.revisions(project);
        let mut append = |revision: Revision, before| {
            let number = revision.number.max(self.last_revision(project).saturating_add(1));
            let environment = revision.environment.or_else(|| kept.first()?.environment.clone());
            let revision = Revision { number, before, environment, id: 0, progress: Some(done_progress()), ..revision };
            let no_run = None;
            self.add_revision(project, &revision, no_run);
            number
        };
        let mut revisions = revisions.into_iter();
        let served = revisions.next();
        let target = revisions.next();
        let before = target.map_or(0, |target| {
            let same = kept.iter().find(|one| is_done(one) && deployment_of(one) == deployment_of(&target));
            same.map_or_else(|| append(target, 0), |same| same.number)
        });
        let number = served.map_or(0, |served| append(served, before));
        self.mark_served(project, number);
        self.prune_revisions(project);
    }
}
