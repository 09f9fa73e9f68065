//! Stops a host whose data folder is *displaced*: the configured path no longer leads to the folder that the host has
//! locked, because a disk was mounted or unmounted, or a folder or a link was replaced. Owns what the host then tells
//! its operator.
//!
//! The host's files are safe meanwhile, because it reaches them through [anchors](telegraft_ports::anchor). It stops
//! nevertheless. Otherwise it would store writes where no operator and no later start would look for them.

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use telegraft_ports::{
    anchor::{self, AnchoredFolder},
    chain,
};
use telegraft_proto::internal::HostState as Standing;
use telegraft_raft::NodeId;
use telegraft_server_base::process::faults::{Fault, Faults};
use telegraft_server_controllers::{Cancellation, Controller, Next, Progress, Scope, Spec};
use telegraft_server_member::{
    folder::{
        advice::{RUNBOOK, replace_command},
        folder_lock::FolderLock,
        identity::{Identity, Membership},
    },
    host::state::HostState,
};
use tokio::task::spawn_blocking;

use super::duplicates;

/// Interval at which the paths are checked.
const INTERVAL: Duration = Duration::from_millis(500);

/// What has taken the place of a host's data folder.
enum Occupant {
    /// No folder, or one without a member's data.
    Nothing,
    /// A copy of this host's data folder, which lacks what the host has stored since.
    OwnCopy,
    /// The data of a removed member of this cluster.
    RemovedMember(NodeId),
    /// The data of a member that has run at this address, while the cluster has removed this host.
    Successor(NodeId),
    /// Data that another host may still need.
    OtherHost(Membership),
}

/// Stops the host when its data folder, or one of the folders in it, is displaced.
pub struct DisplacementWatch {
    host: Arc<HostState>,
    faults: Faults,
    /// Whether the host has been told to stop.
    has_reported: AtomicBool,
}

impl DisplacementWatch {
    /// Creates the controller, which stops the host through `faults`.
    pub fn new(host: Arc<HostState>, faults: Faults) -> Self {
        Self { host, faults, has_reported: AtomicBool::new(false) }
    }
}

impl Controller for DisplacementWatch {
    type Key = ();

    fn spec(&self) -> Spec {
        Spec::new("data_folder", Scope::Host).scan_every(INTERVAL).cancellation(Cancellation::Never)
    }

    fn keys(&self) -> Vec<()> {
        if self.has_reported.load(Relaxed) { Vec::new() } else { vec![()] }
    }

    async fn reconcile(&self, _key: &(), _progress: &Progress) -> anyhow::Result<Next> {
        let host = self.host.clone();
        let examine = move || anchor::first_displaced().map(|folder| prepare_stop_message(&host, &folder));
        if let Some(message) = spawn_blocking(examine).await? {
            self.has_reported.store(true, Relaxed);
            // The host may be stopping already.
            let _ = self.faults.send(Fault::Displaced(message));
        }
        Ok(Next::AtNextScan)
    }
}

/// Keeps the next start from using an outdated copy. Returns what has happened, and what to do. Blocks.
fn prepare_stop_message(host: &HostState, folder: &AnchoredFolder) -> String {
    let id = host.id();
    let name = anchor::name_of(folder.opened_as());
    let replace = replace_command(&host.settings.data_dir, host.other_client_address().as_deref());
    let put_back = "Put the host's own folder back, and start the host again";
    let advice = if folder.path() == host.settings.data_dir {
        match occupant(host, &name) {
            Occupant::Nothing => format!(
                "No host's data is there now. {put_back}. Only if that folder is lost, start the host with an empty one, and run \
                 `telegraft cluster replace {id}`"
            ),
            Occupant::OwnCopy => {
                keep_copy_out(host, &name);
                format!(
                    "A copy of it is there now, which may lack acknowledged writes. {put_back}. Only if that folder is lost, run \
                     {replace}"
                )
            }
            Occupant::RemovedMember(removed) => format!(
                "The outdated data of host {removed} is there now, which was removed from the cluster. To continue on this disk, \
                 run {replace}"
            ),
            Occupant::Successor(successor) => {
                format!(
                    "The data of host {successor} is there now, which has replaced host {id}. Leave it there, and start the host"
                )
            }
            Occupant::OtherHost(other) => {
                format!("The data of host {} of cluster `{}` is there now. {put_back}", other.host_id, other.cluster)
            }
        }
    } else {
        format!("{put_back}. Only if that folder is lost, run {replace}")
    };
    format!(
        "{} no longer leads to the folder that host {id} has locked: a disk was mounted or unmounted there, or the folder was \
         moved. {advice}; see {RUNBOOK}",
        name.display()
    )
}

/// Finds out whose data is at the path `data_dir` now.
fn occupant(host: &HostState, data_dir: &Path) -> Occupant {
    let Ok(Some(Identity { folder_id, member: Some(member), last_address, .. })) = Identity::read(data_dir) else {
        return Occupant::Nothing;
    };
    let directory = host.directory.current();
    let is_removed = member.cluster_id == host.member.cluster_id
        && directory.hosts.get(&member.host_id).is_some_and(|record| record.state() == Standing::Removed);
    let is_successor = member.cluster_id == host.member.cluster_id
        && member.host_id > host.id()
        && last_address.as_ref() == Some(&host.address.peer)
        && host.outsiders.removal_witness().is_some();
    if folder_id == host.folder_id {
        Occupant::OwnCopy
    } else if is_removed {
        Occupant::RemovedMember(member.host_id)
    } else if is_successor {
        Occupant::Successor(member.host_id)
    } else {
        Occupant::OtherHost(member)
    }
}

/// Marks a copy as a duplicate. A supervisor starts the host again within seconds, and only this process knows that the
/// copy is not the original.
fn keep_copy_out(host: &HostState, data_dir: &Path) {
    match FolderLock::acquire(data_dir) {
        Ok(lock) => {
            let is_copy = |identity: Identity| identity.folder_id == host.folder_id;
            if Identity::read(lock.path()).ok().flatten().is_some_and(is_copy) {
                duplicates::mark_as_duplicate(lock.path(), &host.address.peer);
            }
        }
        Err(error) => tracing::error!(error = chain(&*error), "the copy of the data folder cannot be marked"),
    }
}
