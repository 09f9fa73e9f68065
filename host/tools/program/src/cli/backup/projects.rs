//! Asks a restored cluster for its active modules, and says where they are not those of its projects. Also says what
//! backups lack of a project.

use std::{collections::BTreeSet, time::Duration};

use serde_json::{Value, json};
use telegraft_cli_base::{
    connect::Connection, failure::Failure, machines, modules::list, output::short_digest, streams::stderr_line,
};
use telegraft_directory::{project_of, rule_of};
use telegraft_proto::{
    Selector,
    internal::ClusterRecords,
    v1::{Deployment, ListProjects, Project},
};
use telegraft_restore::projects::{ActiveModules, Mismatch, may_be_newer, mismatches, module_of, previous_if_matching};
use tokio::time::timeout;
use tonic::Code;

use super::failures::{escape_line, warn};
use crate::cli::{
    many::{Selection, abbreviate_names},
    uploaded_files::may_have_files,
};

/// How long a backup waits for the list of projects. The wait is short, because the backup of one machine must also
/// work while the directory has no majority.
const LOOKUP_TIME_MAX: Duration = Duration::from_secs(2);

/// After a backup: prints a note for each project of the saved machines that has uploaded files, because a backup does
/// not have their bytes. Prints nothing if the projects cannot be listed.
pub async fn note_unsaved_files(connection: &Connection) {
    let saved = if connection.machine.is_empty() { "*" } else { &*connection.machine };
    let cluster = connection.to_machine("");
    let listed = timeout(LOOKUP_TIME_MAX, cluster.projects().list(cluster.request(ListProjects {}))).await;
    let Ok(Ok(listed)) = listed else { return };
    for Project { name, current, machines, .. } in listed.into_inner().projects {
        if machines.iter().any(|selector| Selector(selector).covers(saved) || Selector(saved).covers(selector)) {
            note_files(&name, &current.unwrap_or_default());
        }
    }
}

/// Warns that an import over a machine loses its uploaded files, unless the cluster says that it takes none.
pub async fn warn_of_lost_files(connection: &Connection, machine: &str) {
    if may_have_files(connection, machine).await {
        warn(&format!(
            "an import has no uploaded files, not even that of an export. If {machine} has any, replacing it ends their \
             links, and hosts later remove their bytes. `telegraft backup` and `restore` keep them: see docs/modules/files.md"
        ));
    }
}

fn note_files(project: &str, deployment: &Deployment) {
    let Some(files) = &deployment.files else { return };
    stderr_line(format_args!(
        "note: the uploaded files of {} are only in its bucket or folder. A backup older than {} (`keep_deleted`) may refer to \
         removed ones, unless it is a scheduled one that hosts still keep: see docs/modules/files.md",
        escape_line(project),
        humantime::format_duration(Duration::from_millis(files.keep_deleted_ms))
    ));
}

/// The digests of the active modules of those machines of a deployment that `among` covers. The digest is empty if a
/// machine has no module, or is named in the deployment but missing. A machine that does not answer is left out, after
/// a warning.
async fn active_modules(
    connection: &Connection,
    deployment: &Deployment,
    among: Selector<'_>,
) -> Result<ActiveModules, Failure> {
    let all = machines::freshest_list(connection, among.stem()).await?.into_iter().map(|machine| machine.name);
    let names: Vec<String> = all.filter(|name| among.covers(name) && module_of(deployment, name).is_some()).collect();
    let named = deployment
        .modules
        .iter()
        .map(|active_digest| &active_digest.machines)
        .filter(|name| !Selector(name).is_prefix());
    let mut active: ActiveModules = named
        .filter(|name| among.covers(name) && !names.contains(name))
        .map(|name| (name.clone(), String::new()))
        .collect();
    let active_digest = async |machine_connection: Connection| {
        Ok(list(&machine_connection)
            .await?
            .into_iter()
            .find(|module| module.active)
            .map(|module| module.digest)
            .unwrap_or_default())
    };
    let outcomes = Selection::from_names(connection.to_machine(""), "*", names)
        .run_each("listing the modules", active_digest)
        .await;
    if let Some((_, why)) = outcomes.failed.first() {
        let names = abbreviate_names(outcomes.failed.iter().map(|(name, _)| name.as_str()));
        warn(&format!("the modules of {names} cannot be compared with their project: {}", why.message));
    }
    active.extend(outcomes.done);
    Ok(active)
}

/// Adjusts the saved records of projects for a restore to a point in time. A record from hosts without revisions may
/// describe a deployment that the restored machines had not got yet. If only the deployment before has their modules,
/// the record is changed to that one.
pub async fn fit_records_to_machines(connection: &Connection, saved: &mut ClusterRecords) -> Result<(), Failure> {
    for rule in &mut saved.rules {
        if let Some(project) = project_of(rule).filter(may_be_newer)
            && let Some(current) = &project.current
            && let Some((earlier, closed)) =
                previous_if_matching(&project, &active_modules(connection, current, Selector("*")).await?)
        {
            closed.as_deref().into_iter().for_each(warn);
            *rule = rule_of(&earlier);
        }
    }
    Ok(())
}

/// Warns of the machines that do not have the module of their project's served revision, and returns them as JSON.
/// Looks only at the projects that have a `restored` machine, and only at the machines that `among` covers. `None` if
/// the comparison is not possible.
pub async fn compare(connection: &Connection, restored: &[&str], among: Selector<'_>) -> Option<Vec<Value>> {
    let compared = match connection.projects().list(connection.request(ListProjects {})).await {
        Ok(listed) => compare_with(connection, restored, among, listed.into_inner().projects).await,
        // Whoever restores a prefix need not see projects, and older hosts have none.
        Err(status) if matches!(status.code(), Code::PermissionDenied | Code::Unimplemented) => return None,
        Err(status) => Err(Failure::from_read_status("listing the projects", &status)),
    };
    compared.inspect_err(|why| warn(&format!("the projects were not compared with the modules: {}", why.message))).ok()
}

/// Compares the active modules with those that the projects' deployments expect, for each project that has one of the
/// `restored` machines. Only the machines `among` the selector are compared. Prints warnings, and returns a JSON object
/// for each machine that differs.
async fn compare_with(
    connection: &Connection,
    restored: &[&str],
    among: Selector<'_>,
    projects: Vec<Project>,
) -> Result<Vec<Value>, Failure> {
    let is_restored = |current: &Deployment| restored.iter().any(|name| module_of(current, name).is_some());
    let mut all = Vec::new();
    for Project { name, current, revision, .. } in projects {
        let Some(current) = current.filter(is_restored) else { continue };
        note_files(&name, &current);
        let active = active_modules(connection, &current, among).await?;
        let differing = mismatches(&current, &active);
        let served = if revision == 0 { name.clone() } else { format!("revision {revision} of {name}") };
        for (active, wanted) in differing.iter().map(|one| (one.active, one.wanted)).collect::<BTreeSet<_>>() {
            let alike = differing.iter().filter(|one| (one.active, one.wanted) == (active, wanted));
            let names = abbreviate_names(alike.map(|one| one.machine).collect::<Vec<_>>().into_iter());
            let active = if active.is_empty() { "none" } else { short_digest(active) };
            warn(&escape_line(format!(
                "the page and the routes of {served} belong to the module {}, but {active} is active in {names}. Run \
                 `telegraft deploy` with the version that you want",
                short_digest(wanted)
            )));
        }
        all.extend(differing.iter().map(|Mismatch { machine, active, wanted }| {
            json!({ "project": name, "revision": revision, "machine": machine, "active": active, "wanted": wanted })
        }));
    }
    Ok(all)
}
