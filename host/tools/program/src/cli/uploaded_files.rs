//! Finds out whether a command that replaces a machine must warn of its uploaded files.

use telegraft_cli_base::connect::Connection;
use telegraft_proto::{
    Selector,
    v1::{ListProjects, Project},
};
use tonic::Code;

/// Whether a machine may have uploaded files. `false` only if the cluster says that no project takes any for it.
pub async fn may_have_files(connection: &Connection, machine: &str) -> bool {
    let cluster = connection.to_machine("");
    let takes_files = |project: &Project| {
        project.current.as_ref().is_some_and(|current| current.files.is_some())
            && project.machines.iter().any(|selector| Selector(selector).covers(machine))
    };
    match cluster.projects().list(cluster.request(ListProjects {})).await {
        Ok(listed) => listed.into_inner().projects.iter().any(takes_files),
        // Older hosts have no projects.
        Err(status) => status.code() != Code::Unimplemented,
    }
}
