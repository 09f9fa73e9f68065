//! Refuses the changes of hosts that would strand a project's `folder` of files. No backup has those files, and they do
//! not move with a machine.

use futures::future::join_all;
use telegraft_directory::State;
use telegraft_proto::internal::{FileTask, JoinRequest, file_task::Task};
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_cluster::machines::Machines;
use telegraft_server_member::host::state::HostState;

use crate::{
    storage::{FilesRoot, storage_of},
    tasks::TaskRunner,
};

const ADVICE: &str = "copy the files to a `bucket` and deploy that, or make `files` in the data folder of each host a \
                      link to one shared folder (docs/modules/files.md)";

/// The projects that have a folder, each with its name.
fn project_folders(directory: &State) -> Vec<(String, String)> {
    let with_folder = directory.projects().filter_map(|project| {
        let folder = storage_of(&project).filter(|storage| storage.bucket.is_empty())?.folder.clone();
        Some((project.name, folder))
    });
    with_folder.collect()
}

/// Refuses a second host while the only one has a folder that it does not share. No host could then serve the files.
///
/// # Errors
///
/// Says what to change.
pub fn check_join(host: &HostState, request: &JoinRequest) -> Result<(), Refusal> {
    let directory = host.directory.current();
    let folder_id = request.host.as_ref().map(|joining| &joining.folder_id);
    let is_member = directory.present_hosts().any(|known| Some(&known.folder_id) == folder_id);
    if is_member || request.claim.is_some() || directory.present_hosts().count() != 1 {
        return Ok(());
    }
    match project_folders(&directory).first() {
        Some((project, _)) if !FilesRoot::of(host).is_shared => Err(Refusal::new(
            Cause::PreconditionFailed,
            format!("the project {project} has a `folder` of files, which is for one host: {ADVICE}"),
        )),
        Some(_) | None => Ok(()),
    }
}

/// Refuses to remove a host that has the files of a folder, unless another host sees them too. A host that does not
/// answer can be removed, because its files are out of reach already.
///
/// # Errors
///
/// Says what to change.
pub async fn check_removal(machines: &Machines, id: u64) -> Result<(), Refusal> {
    let tasks = TaskRunner::new(machines);
    let directory = machines.host.directory.current();
    for (project, folder) in project_folders(&directory) {
        if !has_files(&tasks, id, &folder).await {
            continue;
        }
        let others: Vec<u64> = directory.present_hosts().map(|host| host.id).filter(|other| *other != id).collect();
        let probes: Vec<_> = others.into_iter().map(|other| has_files(&tasks, other, &folder)).collect();
        if !join_all(probes).await.contains(&true) {
            let message = format!("only host {id} has the `folder` of files of the project {project}: {ADVICE}");
            return Err(Refusal::new(Cause::PreconditionFailed, message));
        }
    }
    Ok(())
}

/// Whether a host answers, and has files in the folder with this name.
async fn has_files(tasks: &TaskRunner, id: u64, folder: &str) -> bool {
    let task = FileTask { task: Some(Task::ProbeFolder(folder.to_owned())), ..FileTask::default() };
    !tasks.host.is_down(id) && tasks.run_on_host(id, task).await.is_ok_and(|reply| reply.has_folder)
}
