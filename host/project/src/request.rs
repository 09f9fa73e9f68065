//! Drafts the revision that a request asks for. It must directly follow the revision that the request expects, and must
//! not replace another environment unless the request says so.

use std::collections::BTreeSet;

use telegraft_directory::has_full_manifest;
use telegraft_ports::{Code, settings};
use telegraft_proto::{
    Selector,
    v1::{
        DeployProject, DeployedModule, Deployment, FileStorage, Manifest, Revision, RevisionProgress, WantedMachines,
        WantedModule, revision::Kind, revision_progress::State,
    },
};

use crate::{
    history::{deployment, entries, entry, last_done, revision_state, rollback_target},
    losses::check_allowed_losses,
    manifest::check_manifest,
};

/// Maximum number of machines that a revision defers. Each report about one of them lists all.
const DEFERRED_MAX: usize = 1_000;

/// Why a request gets no revision.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DraftError {
    /// It is malformed.
    #[error("{0}")]
    Invalid(String),
    /// Another revision has come first, or is being deployed.
    #[error("{0}")]
    Overtaken(String),
    /// The project has another environment.
    #[error("{0}")]
    Environment(String),
    /// The cluster lacks the revision to which it returns.
    #[error("{0}")]
    NoTarget(String),
}

impl DraftError {
    /// Its code in the API.
    #[must_use]
    pub fn code(&self) -> Code {
        match self {
            Self::Invalid(_) => Code::InvalidArgument,
            Self::Overtaken(_) => Code::Aborted,
            Self::Environment(_) | Self::NoTarget(_) => Code::FailedPrecondition,
        }
    }
}

/// The revision that a request asks for, without its author, its times, and what [`derive`](crate::plan_submission())
/// adds.
///
/// # Errors
///
/// See [`DraftError`].
pub fn draft(request: &DeployProject, history: &[Revision]) -> Result<Revision, DraftError> {
    check_request(request).map_err(DraftError::Invalid)?;
    let project = &request.project;
    let newest = history.first();
    let done = last_done(history);
    let current_environment = newest.and_then(|newest| newest.environment.as_ref());
    let requested_environment =
        Some(&request.environment).filter(|name| request.manifest.is_some() || !name.is_empty());
    check_environment(request, current_environment, requested_environment)?;
    let number = newest.map_or(0, |newest| newest.number);
    if newest.is_some_and(|newest| revision_state(newest) == State::Running) {
        return Err(DraftError::Overtaken(format!(
            "revision {number} of {project} is being deployed: repeat this afterward"
        )));
    }
    if request.expected != number {
        return Err(DraftError::Overtaken(format!(
            "another deployment has come first: {project} is at revision {number}, not {}. See `telegraft deploy --status`",
            request.expected
        )));
    }
    let origin = if request.manifest.is_none() { Some(find_origin(request, history)?) } else { None };
    // An earlier revision brings the domains of its own environment.
    let environment =
        origin.and_then(|origin| origin.environment.as_ref()).or(requested_environment).or(current_environment);
    check_environment(request, current_environment, environment)?;
    let (kind, manifest) = match origin {
        None => (Kind::Deployment, request.manifest.clone()),
        Some(origin) if !request.rollback && has_full_manifest(origin) => {
            (Kind::Return, Some(manifest_for_return(origin)))
        }
        Some(origin) => (Kind::Rollback, Some(manifest_for_rollback(done.unwrap_or(origin), origin))),
    };
    let mut revision = Revision {
        number: number.saturating_add(1),
        kind: kind.into(),
        origin: origin.map_or(0, |origin| origin.number),
        environment: environment.cloned(),
        manifest,
        for_dev: request.for_dev,
        id: request.id,
        deferred: Vec::from_iter(BTreeSet::from_iter(request.defer.iter().cloned())),
        allow_edited_migrations: request.allow_edited_migrations,
        // A host of 0.6.0 may be the one that brings the deferred machines to the revision.
        strict_checks: !request.defer.is_empty(),
        allowed_losses: request.allowed_losses.clone(),
        progress: Some(RevisionProgress { state: State::Running.into(), ..RevisionProgress::default() }),
        ..Revision::default()
    };
    if !request.rollback
        && let Some(done) = done
    {
        // A rollback should change what is served, so it skips a revision with the same modules, routes and page.
        revision.before = if deployment(done) == deployment(&revision) { done.before } else { done.number };
    }
    Ok(revision)
}

/// Checks what can be checked of a request to deploy without the cluster's state, including its manifest. The error
/// describes the first mistake.
fn check_request(request: &DeployProject) -> Result<(), String> {
    settings::check_name(&request.project).map_err(|rule| format!("`project`: {rule}"))?;
    if request.environment.len() > settings::NAME_BYTES_MAX || request.environment.chars().any(char::is_control) {
        return Err(format!("the name of an environment has at most {} printable bytes", settings::NAME_BYTES_MAX));
    }
    check_allowed_losses(&request.allowed_losses)?;
    if request.defer.len() > DEFERRED_MAX {
        return Err(format!("a deployment defers at most {DEFERRED_MAX} machines"));
    }
    if request.defer.iter().any(|name| name.is_empty() || Selector(name).is_prefix()) {
        return Err("name each deferred machine in full: an empty name or a prefix cannot be deferred".to_owned());
    }
    match (&request.manifest, request.rollback, request.revision) {
        (Some(manifest), false, 0) => check_manifest(manifest),
        (None, true, 0) | (None, false, 1..) => Ok(()),
        _ => Err("set exactly one of `manifest`, `rollback` and `revision`".to_owned()),
    }
}

/// Refuses to replace the environment that the project `has` by a `new` one, unless the request allows that.
fn check_environment(request: &DeployProject, has: Option<&String>, new: Option<&String>) -> Result<(), DraftError> {
    let Some((has, new)) = has.zip(new).filter(|(has, new)| has != new && !request.changes_environment) else {
        return Ok(());
    };
    let [has, new] = [has, new]
        .map(|name| if name.is_empty() { "no environment".to_owned() } else { format!("the environment {name}") });
    Err(DraftError::Environment(format!(
        "this cluster runs {} with {has}, and this deployment has {new}. Each environment needs its own cluster: check \
         --env and --host, or replace it with --change-environment",
        request.project
    )))
}

/// The earlier revision to which a rollback or a return goes back.
fn find_origin<'h>(request: &DeployProject, history: &'h [Revision]) -> Result<&'h Revision, DraftError> {
    let project = &request.project;
    let number = if request.rollback { rollback_target(history) } else { request.revision };
    history.iter().find(|one| one.number == number).ok_or_else(|| {
        DraftError::NoTarget(match number {
            0 => format!(
                "the cluster has no earlier deployment of {project} for --rollback, which goes back only once: choose \
                 a revision of `telegraft deploy --status` with --revision N, or deploy an earlier version of its sources"
            ),
            _ => format!("the cluster has no revision {number} of {project}: see `telegraft deploy --status`"),
        })
    })
}

/// The manifest of `origin`. If that is a rollback, the machines which it has left alone get their modules too.
fn manifest_for_return(origin: &Revision) -> Manifest {
    let mut manifest = origin.manifest.clone().unwrap_or_default();
    let module = |one: &WantedMachines| {
        Some(DeployedModule { machines: one.machines.clone(), digest: one.module.clone()?.digest })
    };
    manifest.deployment.get_or_insert_default().modules = entries(origin).iter().filter_map(module).collect();
    manifest
}

/// An `earlier` deployment with the bucket or the folder of `base`, which alone has the files that were uploaded since.
fn with_storage_of(base: &Revision, mut earlier: Deployment) -> Deployment {
    if let Some(storage) = &mut earlier.files
        && let Some(present) = deployment(base).and_then(|present| present.files.clone())
    {
        let FileStorage { folder, bucket, endpoint, region, secret, secret_variable, .. } = present;
        *storage = FileStorage { folder, bucket, endpoint, region, secret, secret_variable, ..storage.clone() };
    }
    earlier
}

/// The manifest of `base`, with the modules, routes and page of `origin`. Machines that `origin` lacks keep their
/// modules.
fn manifest_for_rollback(base: &Revision, origin: &Revision) -> Manifest {
    let earlier = deployment(origin).cloned().map(|earlier| with_storage_of(base, earlier));
    let mut manifest = Manifest { deployment: earlier, ..base.manifest.clone().unwrap_or_default() };
    let added = entries(origin).iter().filter(|one| entry(base, &one.machines).is_none());
    manifest
        .machines
        .extend(added.map(|one| WantedMachines { machines: one.machines.clone(), ..WantedMachines::default() }));
    manifest.machines.sort_by(|one, other| one.machines.cmp(&other.machines));
    let stays_whole = has_full_manifest(base);
    for own in &mut manifest.machines {
        if entries(origin).iter().any(|one| one.module.is_some() && Selector(&one.machines).overlaps(&own.machines)) {
            own.module = entry(origin, &own.machines).and_then(|one| one.module.clone());
        }
        // Modules with nothing but a digest mark the result as incomplete, like its base. See `has_full_manifest`.
        if !stays_whole && let Some(module) = own.module.as_mut() {
            *module = WantedModule { digest: module.digest.clone(), ..WantedModule::default() };
        }
    }
    manifest
}
