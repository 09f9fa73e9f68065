//! Completes a new revision with what it takes from the cluster: the values that it spares, and the hashes of hidden
//! values. Also decides that no new revision is needed if nothing has changed.

use telegraft_directory::has_full_manifest;
use telegraft_proto::v1::{
    HiddenValue, Manifest, Revision, hidden_value::Kind as HiddenKind, revision::Kind, revision_progress::State,
};
use telegraft_site::files::describe_place;

use crate::{
    differences::{hash_key_of, newly_former},
    history::{deployment, is_canceled, owed_machines, revision_state, rollback_target},
    observed::ObservedCluster,
    plan::{Plan, drift, first_plan, overwrite_advice},
    steps::{Change, Step},
};

/// A revision that is ready to be stored, if its plan has no obstacles after the dry runs.
#[derive(Clone)]
pub struct PlannedRevision {
    /// The new revision. If nothing has changed, the revision that the cluster already runs.
    pub revision: Revision,
    /// Its first plan.
    pub plan: Plan,
    /// The hidden values that its steps need.
    pub values: Vec<HiddenValue>,
    /// Whether anything is to be stored.
    pub is_new: bool,
}

/// Completes a [`draft`](crate::draft), and plans it. `hash` computes the keyed hash of a hidden value, like those in
/// [`ObservedCluster::hashes`]. It returns an empty text if the cluster has no key for that.
#[must_use]
pub fn plan_submission(
    mut revision: Revision,
    history: &[Revision],
    observed: &ObservedCluster,
    values: &[HiddenValue],
    hash: &dyn Fn(HiddenKind, &str) -> String,
) -> PlannedRevision {
    let mut values = fill_in_hashes(&mut revision, values, hash);
    let mut plan = first_plan(&revision, history, observed, &values);
    revision.spared.clone_from(&plan.spared);
    values.retain(|value| plan.steps.iter().any(|step| step_needs_value(step, value)));
    if revision.kind() == Kind::Rollback {
        plan.notes.extend(skipped_revision_note(revision.origin, history));
        plan.notes.extend(rollback_notes(revision.origin, history, observed));
        plan.notes.extend(kept_storage_note(&revision, history));
        plan.obstacles.extend(file_loss_obstacle(revision.origin, history, observed));
    } else {
        adopt_cluster_hashes(&mut revision, &plan, &values, observed);
    }
    let is_same = |newest: &&Revision| {
        revision_state(newest) == State::Done
            && newest.environment == revision.environment
            && have_same_manifest(newest, &revision)
            && owes_same_machines(newest, &revision)
    };
    let changes_nothing =
        plan.steps.is_empty() && plan.obstacles.is_empty() && observed.projects.contains(&plan.record);
    let same = if changes_nothing { history.first().filter(is_same).cloned() } else { None };
    if let Some(same) = &same {
        // No new revision is stored, so the notes must name the running one.
        let [unused, running] = [revision.number, same.number].map(overwrite_advice);
        plan.notes.iter_mut().for_each(|note| *note = note.replace(&unused, &running));
    }
    PlannedRevision { is_new: same.is_none(), revision: same.unwrap_or(revision), plan, values }
}

/// Records in a revision the cluster's hashes of the hidden values that no step sets, because those keep the values
/// that they have. `values` are the ones that steps set.
fn adopt_cluster_hashes(revision: &mut Revision, plan: &Plan, values: &[HiddenValue], observed: &ObservedCluster) {
    for_each_hash(&mut revision.manifest, |kind, machines, name, revision_hash| {
        // A secret that stays removed keeps the file's hash instead of that of its prefix's secret, so that a later
        // return to this revision can set it.
        let stays_removed = kind == HiddenKind::Secret && plan.spared.contains(&format!("{machines} secret {name}"));
        if stays_removed || values.iter().any(|one| is_for(one, kind, machines, name)) {
            return;
        }
        let secret = if kind == HiddenKind::Secret { observed.secret(machines, name) } else { None };
        let cluster_hash = observed.hash(kind, secret.map_or(machines, |secret| &secret.machines), name);
        if !cluster_hash.is_empty() {
            cluster_hash.clone_into(revision_hash);
        }
    });
}

fn is_for(value: &HiddenValue, kind: HiddenKind, machines: &str, name: &str) -> bool {
    value.kind() == kind && value.machines == machines && value.name == name
}

/// Calls `visit` with the kind, the machines, the name and the hash of each hidden value in a manifest.
fn for_each_hash(manifest: &mut Option<Manifest>, mut visit: impl FnMut(HiddenKind, &str, &str, &mut String)) {
    for entry in manifest.iter_mut().flat_map(|manifest| &mut manifest.machines) {
        for secret in &mut entry.secrets {
            visit(HiddenKind::Secret, &entry.machines, &secret.name, &mut secret.value_hash);
        }
        for webhook in &mut entry.webhooks {
            visit(HiddenKind::WebhookUrl, &entry.machines, &webhook.name, &mut webhook.url_hash);
            if !webhook.secret_variable.is_empty() {
                visit(HiddenKind::WebhookSecret, &entry.machines, &webhook.name, &mut webhook.secret_hash);
            }
        }
    }
}

/// Fills in the hashes of a new manifest from the `given` values, and returns the values that it has used. The manifest
/// of an earlier revision already has hashes, and takes only values that match them.
fn fill_in_hashes(
    revision: &mut Revision,
    given: &[HiddenValue],
    hash: &dyn Fn(HiddenKind, &str) -> String,
) -> Vec<HiddenValue> {
    let is_new = revision.kind() == Kind::Deployment;
    let mut offered = given.to_vec();
    let mut taken = Vec::new();
    offered.retain(|one| !one.value.is_empty());
    // Most URLs have no hidden part, so the visible URL is offered as the whole one.
    for entry in revision.manifest.iter().flat_map(|manifest| &manifest.machines) {
        offered.extend(entry.webhooks.iter().map(|webhook| HiddenValue {
            kind: HiddenKind::WebhookUrl.into(),
            machines: entry.machines.clone(),
            name: webhook.name.clone(),
            value: webhook.url.clone(),
        }));
    }
    for_each_hash(&mut revision.manifest, |kind, machines, name, known| {
        if is_new {
            known.clear();
        }
        let mut own = offered.iter().filter(|one| is_for(one, kind, machines, name));
        if let Some(found) = own.find(|one| known.is_empty() || hash(kind, &one.value) == *known) {
            *known = hash(kind, &found.value);
            taken.push(found.clone());
        }
    });
    taken
}

fn step_needs_value(step: &Step, value: &HiddenValue) -> bool {
    let (is_secret, name) = match &step.change {
        Change::Secret(secret) => (true, &secret.name),
        Change::Webhook(webhook) => (false, &webhook.name),
        _ => return false,
    };
    is_secret == (value.kind() == HiddenKind::Secret) && step.target == value.machines && *name == value.name
}

/// Whether the newest revision is still to reach exactly those machines that a new one would defer.
fn owes_same_machines(newest: &Revision, new: &Revision) -> bool {
    !is_canceled(newest) && owed_machines(newest).eq(new.deferred.iter().map(String::as_str))
}

/// Whether two revisions have the same manifest. The hashes of secrets are ignored, because an operator's rotation of a
/// secret or of the cluster's key is no reason for a new revision. The hash of a webhook's URL counts, because all of
/// it is in the file.
fn have_same_manifest(one: &Revision, other: &Revision) -> bool {
    let is_comparable = one.manifest.as_ref().and_then(hash_key_of) == other.manifest.as_ref().and_then(hash_key_of);
    let [one, other] = [one, other].map(|revision| {
        let mut manifest = revision.manifest.clone();
        for_each_hash(&mut manifest, |kind, _, _, known| {
            if kind != HiddenKind::WebhookUrl || !is_comparable {
                known.clear();
            }
        });
        manifest
    });
    one == other
}

/// Refuses a rollback to a revision with further `former_clusters`, whose files would be removed. Such a cluster may
/// have been taken off the list because it still runs.
fn file_loss_obstacle(number: u64, history: &[Revision], observed: &ObservedCluster) -> Option<String> {
    let origin = history.iter().find(|one| one.number == number && has_full_manifest(one))?;
    let project = observed.projects.iter().find(|one| one.name == observed.project)?;
    let present = project.current.as_ref().and_then(|served| served.files.as_ref());
    let id = newly_former(present, deployment(origin)?.files.as_ref()?).pop()?;
    Some(format!(
        "a rollback would remove the files of the cluster {id}: deploy the earlier sources without it in \
         `former_clusters`, or if it has ended for good, run `telegraft deploy --revision {number}`"
    ))
}

/// The note of a rollback that leaves the files in another storage than its origin had.
fn kept_storage_note(rollback: &Revision, history: &[Revision]) -> Option<String> {
    let origin = history.iter().find(|one| one.number == rollback.origin)?;
    let earlier = describe_place(deployment(origin)?.files.as_ref()?);
    let present = describe_place(deployment(rollback)?.files.as_ref()?);
    (earlier != present).then(|| {
        format!(
            "files stay in {present}: to return to {earlier}, copy them there, and run `telegraft deploy \
             --revision {}`",
            origin.number
        )
    })
}

/// The note of a rollback to revision `number` that goes further back than its author may expect, because the last
/// revision has changed nothing that a rollback undoes.
fn skipped_revision_note(number: u64, history: &[Revision]) -> Option<String> {
    let mut done = history.iter().filter(|one| one.number > number && revision_state(one) == State::Done);
    let skipped = done.next()?;
    let previous = done.next()?;
    (number == rollback_target(history) && deployment(skipped) == deployment(previous)).then(|| {
        format!(
            "the rollback SKIPS revision {0}, which changed no module, route, sign-in or page, and returns to those of \
             revision {number}. To undo only revision {0}, run `telegraft deploy --revision {1}`",
            skipped.number, previous.number
        )
    })
}

/// The notes about what still differs from a revision after a rollback to it.
fn rollback_notes(number: u64, history: &[Revision], observed: &ObservedCluster) -> Vec<String> {
    let mut notes =
        vec!["machines and their settings, limits, grants, destinations and webhooks stay as they are".to_owned()];
    let Some(origin) = history.iter().find(|one| one.number == number && has_full_manifest(one)) else { return notes };
    let mut steps = drift(&Revision { kind: Kind::Return.into(), ..origin.clone() }, &[], observed).steps;
    steps.retain(|step| match &step.change {
        Change::Template(template) => template.module.is_empty(),
        Change::Activate(_) | Change::RollOut(_) | Change::CancelRollout(_) | Change::Publish(_) => false,
        _ => true,
    });
    let note = |Step { target, text, .. }| {
        format!("{target} still differs: `telegraft deploy --revision {number}` would {text}")
    };
    notes.extend(steps.into_iter().map(note));
    notes
}

#[cfg(test)]
mod tests {
    use telegraft_proto::v1::{Deployment, RevisionProgress};

    use super::*;

    fn done(number: u64, before: u64, page: &str) -> Revision {
        let deployment = Some(Deployment { page: page.to_owned(), ..Deployment::default() });
        let manifest = Some(Manifest { deployment, ..Manifest::default() });
        let progress = Some(RevisionProgress { state: State::Done.into(), ..RevisionProgress::default() });
        Revision { number, before, manifest, progress, ..Revision::default() }
    }

    #[test]
    fn a_rollback_names_the_revision_that_it_skips() {
        let history = [done(17, 15, "new"), done(16, 15, "new"), done(15, 0, "old")];
        let note = skipped_revision_note(15, &history).unwrap();
        assert!(note.contains("SKIPS revision 17") && note.contains("--revision 16`"), "{note}");
        assert_eq!(skipped_revision_note(15, &history[1..]), None);
    }
}
