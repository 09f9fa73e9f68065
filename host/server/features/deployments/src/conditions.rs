//! What is wrong with a project: its newest revision is not deployed, or this host cannot sign its users in.

use std::time::{Duration, UNIX_EPOCH};

use telegraft_conditions::{
    Condition, Subject,
    kinds::projects::{REVISION_FAILED, REVISION_INCOMPLETE, REVISION_WAITING, SIGN_IN_UNUSABLE},
};
use telegraft_directory::State;
use telegraft_project::{list_names, machines_left_behind};
use telegraft_proto::{
    internal::RuleKind,
    v1::{RevisionProgress, SignInRules, revision_progress::State as RevisionState},
};
use telegraft_server_access::logins::NO_KEY;
use telegraft_server_outside::keys::Keys;
use telegraft_site::credentials::{Credential, owner};

/// The conditions of the projects whose newest revision waits, has failed, or has not reached all machines.
pub fn of_revisions(state: &State) -> Vec<Condition> {
    let mut conditions = Vec::new();
    for rule in state.rules_for_operators(RuleKind::Project, None) {
        let project = &rule.name;
        let number = state.last_revision(project);
        let Some(progress) = state.revision(project, number).and_then(|revision| revision.progress) else { continue };
        conditions.extend(unfinished_revision(project, number, &progress));
        if state.is_owing(project, number) {
            conditions.push(owed_machines(project, number, &progress));
        }
        // Reading all revisions is slow, and the newest one of most projects shows that there is nothing to find.
        if progress.state() == RevisionState::Failed || progress.canceled {
            conditions.extend(left_behind(state, project));
        }
    }
    conditions
}

/// The condition of a revision that waits, or has ended early.
fn unfinished_revision(project: &str, number: u64, progress: &RevisionProgress) -> Option<Condition> {
    let why = progress.why.lines().next();
    let (kind, verb) = match progress.state() {
        RevisionState::Running if why.is_some() => (&REVISION_WAITING, "waits"),
        RevisionState::Failed if progress.canceled => (&REVISION_FAILED, "has ended"),
        RevisionState::Failed => (&REVISION_FAILED, "has failed"),
        RevisionState::Running | RevisionState::Done | RevisionState::Unspecified => return None,
    };
    let message = format!(
        "revision {number} of the project {project} {verb} after {} of {} steps: {}. See `telegraft deploy --status`",
        progress.steps_done,
        progress.steps,
        why.unwrap_or("no reason is recorded")
    );
    let changed_at = UNIX_EPOCH + Duration::from_micros(progress.changed_us);
    Some(Condition::new(kind, Subject::Project(project.to_owned()), message).since(changed_at))
}

/// The condition of a revision that is done, except on deferred machines.
fn owed_machines(project: &str, number: u64, progress: &RevisionProgress) -> Condition {
    let names: Vec<String> = progress.owed.iter().map(|owed| owed.machine.clone()).collect();
    let reason = progress.owed.iter().find_map(|owed| owed.why.lines().next());
    let outlook = reason.map_or_else(|| ", and keeps trying".to_owned(), |why| format!(": {why}"));
    let message = format!(
        "revision {number} of the project {project} has not reached {}{outlook}. See `telegraft deploy --status`",
        list_names(&names)
    );
    Condition::new(&REVISION_INCOMPLETE, Subject::Project(project.to_owned()), message)
}

/// A condition if a failed or canceled revision has ended the attempts to reach deferred machines that still exist.
fn left_behind(state: &State, project: &str) -> Option<Condition> {
    let mut names = machines_left_behind(&state.revisions(project));
    names.retain(|name| state.machine(name).is_some());
    if names.is_empty() {
        return None;
    }
    let message = format!(
        "the project {project} has left {} behind: the cluster no longer tries to reach deferred machines until the next \
         `telegraft deploy`",
        list_names(&names)
    );
    Some(Condition::new(&REVISION_INCOMPLETE, Subject::Project(project.to_owned()), message))
}

/// The conditions of the projects whose sign-in a host with these `keys` cannot serve. A deployment checks the same,
/// but a secret may be removed afterward, and a host may join without the key.
pub fn of_sign_in(state: &State, keys: &Keys) -> Vec<Condition> {
    let mut conditions = Vec::new();
    for project in state.projects() {
        let rules = project.current.as_ref().and_then(|deployment| deployment.sign_in.as_ref());
        if let Some(why) = rules.and_then(|rules| sign_in_obstacle(state, keys, &project.name, rules)) {
            let message = format!("users cannot sign in to the project {}: {why}", project.name);
            conditions.push(Condition::new(&SIGN_IN_UNUSABLE, Subject::Project(project.name), message));
        }
    }
    conditions
}

fn sign_in_obstacle(state: &State, keys: &Keys, project: &str, rules: &SignInRules) -> Option<String> {
    if keys.first_id().is_none() {
        return Some(NO_KEY.to_owned());
    }
    let has_secret = |machines: &str, name: &str| {
        let secrets = state.rules_for_operators(RuleKind::Secret, Some(machines));
        secrets.iter().any(|secret| secret.name == name && keys.has_key(&secret.key_id))
    };
    let is_usable = |credential: &Credential| {
        let mut of_machines = credential.machine_secret.iter();
        has_secret(&owner(project), &credential.name)
            || of_machines.any(|secret| secret.machines.iter().any(|machines| has_secret(machines, &secret.name)))
    };
    let missing =
        rules.providers.iter().filter_map(Credential::of_provider).find(|credential| !is_usable(credential))?;
    Some(format!("this host lacks {}, or its key", missing.purpose))
}
