//! What a backup has of a project, and what a restore makes of that: the revision of its moment, with no route or
//! domain that was closed since. A backup has no progress, so no deployment continues after a restore.

use prost::Message as _;
use telegraft_ports::Rejection;
use telegraft_proto::{
    internal::RevisionRecord,
    v1::{Project, Revision, revision::Kind},
};
use telegraft_site::closing;

use crate::{
    projects::sorted_union,
    recorded_revisions::recorded_revisions,
    revisions::{decode_revision, has_full_manifest},
    state::State,
};

/// The revisions that a backup has: those that are served, and the targets of their rollbacks.
pub(crate) fn revisions_to_back_up(state: &State) -> Vec<RevisionRecord> {
    let mut saved = Vec::new();
    for Project { name, revision: served, .. } in state.projects() {
        let target = state.revision(&name, served).map_or(0, |served| served.before);
        for record in [served, target].into_iter().filter_map(|number| state.revision_record(&name, number)) {
            let revision = Revision {
                progress: None,
                deferred: Vec::new(),
                allow_edited_migrations: false,
                strict_checks: false,
                allowed_losses: Vec::new(),
                ..decode_revision(record)
            }
            .encode_to_vec()
            .into();
            saved.push(RevisionRecord { revision, run: None, catch_up: None, ..record.clone() });
        }
    }
    saved
}

/// A project as it was `then`, without the routes and domains that it has closed or restricted by `now`. Also returns a
/// sentence for people that lists them, if there are any.
#[must_use]
pub fn narrowed_project(mut then: Project, now: &Project) -> (Project, Option<String>) {
    let closed = closing::apply_current_restrictions(&mut then, now);
    // A restore does not remove what later deployments have set. The project must still own those records, so that its
    // next deployment can remove them.
    then.owned = sorted_union(&then.owned, now.owned.iter().cloned());
    let note = (!closed.is_empty())
        .then(|| format!("what {} has closed or restricted since stays so: {}", then.name, closed.join(", ")));
    (then, note)
}

/// The revision that a restored project serves, and the target of its rollback.
pub(crate) fn restored_revisions(state: &State, project: &Project, saved: &[RevisionRecord]) -> Vec<Revision> {
    let find =
        |number| saved.iter().find(|one| one.project == project.name && one.number == number).map(decode_revision);
    let Some(mut served) = find(project.revision) else { return recorded_revisions(project) };
    served.manifest.get_or_insert_default().deployment.clone_from(&project.current);
    // The revision must not keep the kind `Rollback`: plans skip rollbacks, and would take the restored settings for
    // changes that operators have made.
    let (kind, origin) = if has_full_manifest(&served) { (Kind::Restored, served.number) } else { (Kind::Recorded, 0) };
    served.kind = kind.into();
    served.origin = origin;
    let target = find(served.before);
    let mut both: Vec<_> = [Revision { submitted_us: 0, ..served }].into_iter().chain(target).collect();
    let machines = both.iter_mut().flat_map(|one| &mut one.manifest).flat_map(|manifest| &mut manifest.machines);
    for module in machines.filter_map(|one| one.module.as_mut()) {
        // The cluster lacks this module. If the revision kept its name and inputs, a command line would not upload it.
        if !module.digest.parse().is_ok_and(|digest| state.has_module(&digest)) {
            module.name = String::new();
            module.inputs = String::new();
        }
    }
    both
}

/// Whether the cluster already serves the `restored` revision of `project`. `known` is the cluster's record of that
/// project.
pub(crate) fn is_served(state: &State, project: &Project, known: &Project, restored: Option<&Revision>) -> bool {
    let manifest = state.revision(&known.name, known.revision).and_then(|served| served.manifest);
    project.current == known.current
        && restored.is_none_or(|restored| restored.kind() == Kind::Recorded || restored.manifest == manifest)
}

/// Stores a project with its [`restored_revisions`] revisions.
pub(crate) fn put(state: &mut State, project: &Project, revisions: Vec<Revision>) -> Result<(), Rejection> {
    state.check_not_deploying(&project.name)?;
    state.put_project(project)?;
    state.append_served(&project.name, revisions);
    Ok(())
}
