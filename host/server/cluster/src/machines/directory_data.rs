//! Opens the directory of this host, and rebuilds it if its file is damaged or lost: from its log, or from another
//! host's state.
//!
//! While it is rebuilt, the directory passes through old states, with machines that were dropped and tokens that were
//! revoked. The rest of the host sees none of them: it has no directory, like a host that has just joined, so it starts
//! and removes no machine and serves no client. The replica votes and stores the log as usual.

use std::{
    fs::{self, File},
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, bail, ensure};
use prost::Message as _;
use telegraft_directory::{DIRECTORY_GROUP, Directory};
use telegraft_ports::{FaultKind, Machine as _, WaitReason, anchor, chain, conf_state};
use telegraft_proto::internal::{DirectoryState, RaftSnapshot, SnapshotRequest};
use telegraft_raft::{Index, NodeId, Snapshot, SnapshotMeta, Storage};
use telegraft_server_controllers::{Cancellation, Controller, Next, Progress, Scope, Spec};
use telegraft_server_member::{calling::client::Call, host::state::HostState};
use telegraft_server_replica::{
    Replica, ReplicaServices, ReplicaSetup, group::state::GroupState, start::DIRECTORY_FOLDER,
};
use tokio::{task::spawn_blocking, time::timeout};

use super::{
    directory_handle::DirectoryHandle,
    directory_publisher::{DirectoryPublisher, ReleaseCondition},
    storage::{Logs, ReplicaStorage},
};

/// The name under which other hosts send the directory's state, like a file of a snapshot.
pub const STATE_NAME: &str = "state";
/// The file that exists until a rebuilt directory is up to date, in the directory's folder.
pub const REBUILDING_FILE: &str = "rebuilding";

/// Interval at which the progress is checked.
const INTERVAL: Duration = Duration::from_millis(50);
/// Pause before the other hosts are asked for a state again. They prepare one once a second.
const STATE_PAUSE: Duration = Duration::from_millis(300);
/// Time limit for a majority's confirmation, and for the next part of another host's state.
const REBUILD_STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of another host's state, in bytes. The largest directory is much smaller.
const STATE_BYTES_MAX: usize = 1 << 30;

/// Opens the directory, and starts its replica. The first voter of its group is the host that has founded the cluster.
pub(super) fn start_directory(
    shared: &ReplicaServices,
    logs: &Logs,
    withheld: &Arc<DirectoryPublisher>,
) -> anyhow::Result<Replica> {
    let founder = [shared.host.member.founder];
    match logs {
        Logs::Durable(logs) => {
            let log = logs.group(DIRECTORY_GROUP)?;
            let directory = Box::new(open_directory(shared, withheld, &log)?);
            directory.recover_modules_from_log(&log)?;
            Replica::start(shared, ReplicaSetup::for_directory(&founder), log, directory)
        }
        Logs::Memory(logs) => {
            let log = logs.group(DIRECTORY_GROUP);
            let directory = Box::new(open_directory(shared, withheld, &log)?);
            Replica::start(shared, ReplicaSetup::for_directory(&founder), log, directory)
        }
    }
}

/// Opens the directory that belongs to this log. A damaged file is set aside if it can be rebuilt.
///
/// The directory's states are withheld from the rest of the host until they are known to be recent. That ends here
/// if the file has all committed entries, and otherwise in [`DirectoryCatchUp`].
fn open_directory(
    ReplicaServices { host, damage, .. }: &ReplicaServices,
    withheld: &Arc<DirectoryPublisher>,
    log: &dyn Storage,
) -> anyhow::Result<Directory> {
    let folder = anchor::resolve(&host.settings.data_dir.join(DIRECTORY_FOLDER));
    fs::create_dir_all(&folder).with_context(|| format!("cannot create {}", folder.display()))?;
    let open = || {
        let host = host.clone();
        let withheld = withheld.clone();
        Directory::open(&folder, move |state| withheld.offer(&host, state))
    };
    withheld.withhold(ReleaseCondition::Confirmed);
    let is_compacted = log.first_index() > 1;
    let is_rebuilding = folder.join(REBUILDING_FILE).exists();
    let is_behind = |directory: &Directory| directory.applied_index() + 1 < log.first_index();
    let path = Directory::file(&folder);
    let metadata = fs::metadata(&path);
    // A new host has no file yet, and an interrupted rebuild may have none.
    let expects_file = log.last_index() > 0 && !is_rebuilding;
    // The error describes damage that a rebuild can mend. Any other failure ends the start.
    let opened = match metadata {
        Ok(file) if expects_file && file.len() == 0 => Err(format!("{} is damaged: it is empty", path.display())),
        Err(error) if expects_file && error.kind() == std::io::ErrorKind::NotFound => {
            Err(format!("{} is missing", path.display()))
        }
        _ => match open() {
            Err(fault) if fault.kind == FaultKind::Damaged => Err(chain(&fault)),
            Ok(directory) if is_behind(&directory) && !is_rebuilding => {
                Err(format!("{} is damaged: it lacks entries that the log no longer has", path.display()))
            }
            other => Ok(other?),
        },
    };
    let (hard_state, members) = log.initial_state()?;
    let mut directory = match opened {
        Ok(directory) => directory,
        Err(problem) => {
            let mut all = members.voters.iter().chain(&members.voters_outgoing).chain(&members.learners);
            if is_compacted && all.all(|id| *id == host.id()) {
                bail!(
                    "{problem}. It has the list of hosts, machines and tokens, and cannot be rebuilt: its log is compacted, and \
                     the cluster has no other host. Keep this data folder, which still has the data of all machines. Start a \
                     new cluster in another folder from your backups, with `telegraft cluster init --from FILE`; see \
                     docs/operating/repair/damaged-directory.md"
                );
            }
            let source = if is_compacted { "another host's state" } else { "its log" };
            tracing::error!(
                "{problem}. The cluster's directory is rebuilt from {source}; see \
                 docs/operating/repair/damaged-directory.md"
            );
            damage.repaired(DIRECTORY_GROUP);
            mark_rebuilding(&folder).with_context(|| format!("cannot write a file in {}", folder.display()))?;
            Directory::set_aside(&folder)?;
            open()?
        }
    };
    if is_behind(&directory) {
        directory.await_data();
    }
    let applied = directory.applied_index();
    let commit = hard_state.commit;
    // A directory that begins from nothing stays withheld until a majority has confirmed that it is up to date.
    if folder.join(REBUILDING_FILE).exists() || (applied == 0 && commit > 0) {
        return Ok(directory);
    }
    if applied < commit {
        withheld.withhold(ReleaseCondition::Applied(commit));
    } else {
        directory.remove_unused_modules();
        withheld.release(host);
    }
    Ok(directory)
}

impl DirectoryHandle {
    /// Why this host has no directory yet; `None` unless it is being rebuilt.
    pub fn rebuild_message(&self) -> Option<String> {
        if self.publisher.release_condition() != Some(ReleaseCondition::Confirmed) {
            return None;
        }
        let status = &self.replica.group.status;
        let why = if status.has_forked() {
            "this host cannot rebuild its copy of the cluster's directory, because that replica is quarantined. Keep its data \
             folder, and replace the host; docs/operating/repair/lost-host.md has the steps"
        } else if status.waits_for() == Some(WaitReason::Data) {
            "this host rebuilds its copy of the cluster's directory, for which it needs a host with an intact one, and a \
             majority of the hosts: start those that are down. If no host has an intact directory, keep all data folders, and \
             start a new cluster in other folders from your backups, with `telegraft cluster init --from FILE`"
        } else {
            "this host rebuilds its copy of the cluster's directory, for which it needs a majority of the hosts: start those \
             that are down"
        };
        Some(format!("{why}. This host's log says why; see docs/operating/repair/damaged-directory.md"))
    }
}

/// Records durably that the directory is being rebuilt.
fn mark_rebuilding(folder: &Path) -> std::io::Result<()> {
    File::create(folder.join(REBUILDING_FILE))?.sync_all()?;
    File::open(folder)?.sync_all()
}

/// The controller that brings a withheld directory up to date, and then publishes it.
pub(super) struct DirectoryCatchUp {
    pub(super) directory: DirectoryHandle,
    pub(super) storage: ReplicaStorage,
}

impl Controller for DirectoryCatchUp {
    type Key = ();

    fn spec(&self) -> Spec {
        Spec::new("directory_catch_up", Scope::Host).cancellation(Cancellation::Never)
    }

    fn keys(&self) -> Vec<()> {
        if self.directory.publisher.release_condition().is_some() { vec![()] } else { Vec::new() }
    }

    async fn reconcile(&self, (): &(), progress: &Progress) -> anyhow::Result<Next> {
        let host = &self.directory.host;
        let group = &self.directory.replica.group;
        let is_up_to_date = match self.directory.publisher.release_condition() {
            None => return Ok(Next::AtNextScan),
            Some(ReleaseCondition::Applied(index)) => group.applied_index() >= index || group.status.halted().is_some(),
            Some(ReleaseCondition::Confirmed) if group.status.waits_for() == Some(WaitReason::Data) => {
                let has_arrived = seek_state(host, group, progress).await;
                return Ok(if has_arrived { Next::After(INTERVAL) } else { Next::Postponed(STATE_PAUSE) });
            }
            Some(ReleaseCondition::Confirmed) => {
                let deadline = Instant::now() + host.majority_timeout(REBUILD_STEP_TIMEOUT);
                self.directory.current_state(deadline).await.is_ok()
            }
        };
        if !is_up_to_date {
            return Ok(Next::Postponed(INTERVAL));
        }
        let directory = self.directory.clone();
        let storage = self.storage.clone();
        spawn_blocking(move || publish(&directory, &storage)).await?;
        Ok(Next::AtNextScan)
    }
}

/// Publishes a withheld directory that is up to date, and records the end of its rebuild. Blocks.
fn publish(directory: &DirectoryHandle, storage: &ReplicaStorage) {
    let host = &directory.host;
    // If this fails, the next start tries again.
    let _ = storage.clear_dropped(&directory.publisher.newest());
    directory.publisher.release(host);
    let folder = anchor::resolve(&host.settings.data_dir.join(DIRECTORY_FOLDER));
    if fs::remove_file(folder.join(REBUILDING_FILE)).is_ok() {
        tracing::info!("the cluster's directory is rebuilt");
        // Otherwise a power loss would make the next start wait for a majority.
        let _ = File::open(folder).and_then(|folder| folder.sync_all());
    }
}

/// Asks the other hosts for a state that this host's log can follow, and continues from the first one. Returns
/// whether one has arrived.
async fn seek_state(host: &HostState, group: &GroupState, progress: &Progress) -> bool {
    let positions = &group.positions;
    for id in host.peer_ids() {
        let first = positions.first.get();
        // A host that has no such state prepares one when it is asked.
        let Ok(state) = fetch_state(host, id, first, progress).await else { continue };
        let index = state.meta.index;
        if (first.saturating_sub(1)..=positions.commit.get()).contains(&index) {
            tracing::info!(index, from = id, "a state of the directory has arrived");
            group.replacement.put(state);
            let _ = group.watch_applied().wait_for(|applied| *applied >= index).await;
            return true;
        }
    }
    false
}

/// Fetches the directory's state from the host `id`, for a log that begins at the index `first`.
async fn fetch_state(host: &HostState, id: NodeId, first: Index, progress: &Progress) -> anyhow::Result<Snapshot> {
    let name = STATE_NAME.to_owned();
    let request = SnapshotRequest { group: DIRECTORY_GROUP, index: first, name, ..Default::default() };
    let mut parts = Call::to(host, id).snapshot(request).await?;
    let mut bytes = Vec::new();
    while let Some(part) = timeout(REBUILD_STEP_TIMEOUT, parts.message()).await?? {
        ensure!(bytes.len() + part.data.len() <= STATE_BYTES_MAX, "the state is too large");
        bytes.extend_from_slice(&part.data);
        progress.advance();
    }
    let RaftSnapshot { index, term, conf_state, data } = RaftSnapshot::decode(&*bytes)?;
    ensure!(!DirectoryState::decode(data.clone())?.cluster_id.is_empty(), "the state is empty");
    let conf_state = conf_state::from_proto(conf_state.context("the state has no members")?);
    Ok(Snapshot { meta: SnapshotMeta { conf_state, index, term }, data })
}

/// The directory's state for a host whose log begins at `first`, as `fetch_state` reads it. If there is none, one is
/// prepared soon.
pub fn state_for(group: &GroupState, first: Index) -> Option<Vec<u8>> {
    let Snapshot { meta: SnapshotMeta { conf_state, index, term }, data } = group.snapshots.newest_for_log(first)?;
    Some(RaftSnapshot { index, term, conf_state: Some(conf_state::to_proto(conf_state)), data }.encode_to_vec())
}
