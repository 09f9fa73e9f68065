//! What a new revision takes from the cluster: the values that it spares, and the hashes of hidden ones. Owns when none is needed.

use telegraft_directory::is_whole;
use telegraft_proto::v1::{
    HiddenValue, Manifest, Revision, hidden_value::Kind as Hidden, revision::Kind, revision_progress::State,
};

use crate::{
    differences::{key_of, newly_allowed, newly_former, newly_granted},
    history::{deployment, is_canceled, owed_machines, state},
    observed::Observed,
    plan::{Plan, drift, first_plan, restoring},
    steps::{Change, Step},
};

/// A revision that is ready to be stored, if its plan has no obstacles after the dry runs.
#[derive(Clone)]
pub struct Derived {
    /// The new revision, or else the one that the cluster runs.
    pub revision: Revision,
    /// Its first plan.
    pub plan: Plan,
    /// The hidden values that its steps need.
    pub values: Vec<HiddenValue>,
    /// Whether anything is to be stored.
    pub is_new: bool,
}

/// Completes a [`draft`](crate::draft), and plans it. `hash` is that of [`Observed::hashes`]; its text is empty if there are none.
#[must_use]
pub fn derive(
    mut revision: Revision,
    history: &[Revision],
    observed: &Observed,
    values: &[HiddenValue],
    hash: &dyn Fn(Hidden, &str) -> String,
) -> Derived {
    let mut values = hashed(&mut revision, values, hash);
    let mut plan = first_plan(&revision, history, observed, &values);
    revision.spared.clone_from(&plan.spared);
    values.retain(|value| plan.steps.iter().any(|step| needs(step, value)));
    if revision.kind() == Kind::Rollback {
        plan.notes.extend(left_by_rollback(revision.origin, history, observed));
        plan.obstacles.extend(readmission(revision.origin, history, observed));
        plan.obstacles.extend(wider_logins(revision.origin, history, observed));
        plan.obstacles.extend(loss_of_files(revision.origin, history, observed));
    } else {
        // What no step sets keeps the value that it has. A removed secret does not take that of its prefix, so that it can return.
        each_hash(&mut revision.manifest, |kind, machines, name, known| {
            let is_removed = kind == Hidden::Secret && plan.spared.contains(&format!("{machines} secret {name}"));
            if !is_removed && !values.iter().any(|one| is_for(one, kind, machines, name)) {
                let secret = observed.secret(machines, name).filter(|_| kind == Hidden::Secret);
                let has = observed.hash(kind, secret.map_or(machines, |secret| &secret.machines), name);
                if !has.is_empty() {
                    has.clone_into(known);
                }
            }
        });
    }
    let is_same = |newest: &&Revision| {
        state(newest) == State::Done
            && newest.environment == revision.environment
            && want_the_same(newest, &revision)
            && owes_the_same(newest, &revision)
    };
    let is_needless = plan.steps.is_empty() && plan.obstacles.is_empty() && observed.projects.contains(&plan.record);
    let same = history.first().filter(|_| is_needless).filter(is_same).cloned();
    if let Some(same) = &same {
        let [unused, running] = [revision.number, same.number].map(restoring);
        plan.notes.iter_mut().for_each(|note| *note = note.replace(&unused, &running));
    }
    Derived { is_new: same.is_none(), revision: same.unwrap_or(revision), plan, values }
}

fn is_for(value: &HiddenValue, kind: Hidden, machines: &str, name: &str) -> bool {
    value.kind() == kind && value.machines == machines && value.name == name
}

fn each_hash(manifest: &mut Option<Manifest>, mut visit: impl FnMut(Hidden, &str, &str, &mut String)) {
    for entry in manifest.iter_mut().flat_map(|manifest| &mut manifest.machines) {
        for secret in &mut entry.secrets {
            visit(Hidden::Secret, &entry.machines, &secret.name, &mut secret.value_hash);
        }
        for webhook in &mut entry.webhooks {
            visit(Hidden::WebhookUrl, &entry.machines, &webhook.name, &mut webhook.url_hash);
            if !webhook.secret_variable.is_empty() {
                visit(Hidden::WebhookSecret, &entry.machines, &webhook.name, &mut webhook.secret_hash);
            }
        }
    }
}

/// Fills in the hashes of a new manifest, and returns their values. An earlier manifest takes only values that have its hashes.
fn hashed(revision: &mut Revision, given: &[HiddenValue], hash: &dyn Fn(Hidden, &str) -> String) -> Vec<HiddenValue> {
    let is_new = revision.kind() == Kind::Deployment;
    let mut offered = given.to_vec();
    let mut taken = Vec::new();
    offered.retain(|one| !one.value.is_empty());
    // Most URLs have no hidden part.
    for entry in revision.manifest.iter().flat_map(|manifest| &manifest.machines) {
        offered.extend(entry.webhooks.iter().map(|webhook| HiddenValue {
            kind: Hidden::WebhookUrl.into(),
            machines: entry.machines.clone(),
            name: webhook.name.clone(),
            value: webhook.url.clone(),
        }));
    }
    each_hash(&mut revision.manifest, |kind, machines, name, known| {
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

fn needs(step: &Step, value: &HiddenValue) -> bool {
    let (is_secret, name) = match &step.change {
        Change::Secret(secret) => (true, &secret.name),
        Change::Webhook(webhook) => (false, &webhook.name),
        _ => return false,
    };
    is_secret == (value.kind() == Hidden::Secret) && step.target == value.machines && *name == value.name
}

/// Whether the newest revision is still to reach exactly those machines that a new one would defer.
fn owes_the_same(newest: &Revision, new: &Revision) -> bool {
    !is_canceled(newest) && owed_machines(newest).eq(new.deferred.iter().map(String::as_str))
}

/// An operator's rotation of a secret or of the cluster's key is no reason for a revision. All of a webhook's URL is in the file.
fn want_the_same(one: &Revision, other: &Revision) -> bool {
    let is_comparable = one.manifest.as_ref().and_then(key_of) == other.manifest.as_ref().and_then(key_of);
    let [one, other] = [one, other].map(|revision| {
        let mut manifest = revision.manifest.clone();
        each_hash(&mut manifest, |kind, _, _, known| {
            if kind != Hidden::WebhookUrl || !is_comparable {
                known.clear();
            }
        });
        manifest
    });
    one == other
}

/// Refuses a rollback to a revision whose users have been removed since. Even their old logins would work again.
fn readmission(number: u64, history: &[Revision], observed: &Observed) -> Option<String> {
    let origin = history.iter().find(|one| one.number == number && is_whole(one))?;
    let project = observed.projects.iter().find(|one| one.name == observed.project)?;
    let who = newly_allowed(project.current.as_ref(), deployment(origin)?)?;
    Some(format!(
        "a rollback would let {who:.500} sign in again: deploy the earlier sources with the present `[sign_in]`, or let \
         them in with `telegraft deploy --revision {number}`"
    ))
}

/// Refuses a rollback to a revision whose logins may do more, or last longer. That would also apply to the present ones.
fn wider_logins(number: u64, history: &[Revision], observed: &Observed) -> Option<String> {
    let origin = history.iter().find(|one| one.number == number && is_whole(one))?;
    let project = observed.projects.iter().find(|one| one.name == observed.project)?;
    let what = newly_granted(project.current.as_ref()?.sign_in.as_ref()?, deployment(origin)?.sign_in.as_ref()?)?;
    Some(format!(
        "a rollback would give logins {what:.500}: deploy the earlier sources with the present `[sign_in]`, or allow \
         that with `telegraft deploy --revision {number}`"
    ))
}

/// Refuses a rollback to a revision with further `former_clusters`. One may have been taken out because it still runs.
fn loss_of_files(number: u64, history: &[Revision], observed: &Observed) -> Option<String> {
    let origin = history.iter().find(|one| one.number == number && is_whole(one))?;
    let project = observed.projects.iter().find(|one| one.name == observed.project)?;
    let present = project.current.as_ref().and_then(|served| served.files.as_ref());
    let id = newly_former(present, deployment(origin)?.files.as_ref()?).pop()?;
    Some(format!(
        "a rollback would remove the files of the cluster {id}: deploy the earlier sources without it in \
         `former_clusters`, or if it has ended for good, run `telegraft deploy --revision {number}`"
    ))
}

/// The notes about what still differs from a revision after a rollback to it.
fn left_by_rollback(number: u64, history: &[Revision], observed: &Observed) -> Vec<String> {
    let mut notes =
        vec!["machines and their settings, limits, grants, destinations and webhooks stay as they are".to_owned()];
    let Some(origin) = history.iter().find(|one| one.number == number && is_whole(one)) else { return notes };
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
