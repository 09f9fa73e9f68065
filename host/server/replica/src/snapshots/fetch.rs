//! Fetches the snapshots that a leader announces. The leader's Raft message describes only the files, which come over a
//! call of their own: so a large state delays neither heartbeats nor other groups. The node gets the message when all
//! files have arrived and were checked. Until then it votes and answers as usual, and the leader announces a snapshot
//! again from time to time.
//!
//! While a cluster moves to another engine, a host also fetches a state on its own account, with which its machine can
//! continue (`machines::engines`).

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use parking_lot::Mutex;
use telegraft_directory::DIRECTORY_GROUP;
use telegraft_machine::{SnapshotFolder, check_space, decode_snapshot_info, encode_snapshot_info, has_arrived_intact};
use telegraft_node::Input;
use telegraft_ports::{MachineFault, chain, conf_state};
use telegraft_proto::internal::{SnapshotFile, SnapshotInfo, SnapshotRequest};
use telegraft_raft::{Message, NodeId, Snapshot, SnapshotMeta};
use telegraft_retry::Backoff;
use telegraft_server_base::{disk::space::Space, process::tasks::spawn_request_task};
use telegraft_server_controllers::Progress;
use telegraft_server_member::{calling::client::Call, host::state::HostState};
use tokio::{
    fs,
    io::AsyncWriteExt as _,
    task::{block_in_place, spawn_blocking},
};

use crate::{
    group::{folder::FolderUsers, groups::Groups, inbox::NodeHandle, state::GroupState},
    start::MACHINES_FOLDER,
};

/// Maximum number of snapshots that are fetched at once. New replicas and existing ones each have this limit, because
/// new ones may get their snapshots slowly. The leaders of other groups announce their snapshots again. The directory
/// does not count, because machines wait for its modules.
const FETCHES_MAX: usize = 2;
/// How long to wait for the next part of a file.
const PART_TIMEOUT: Duration = Duration::from_secs(10);
/// How often to try to continue a file after its transfer was interrupted. The leader's next offer may be another
/// snapshot, which would have to be fetched from its beginning.
const ATTEMPTS_MAX: u32 = 10;
const ATTEMPT_PAUSES: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(2));
/// How long to wait until the node has taken note of a snapshot.
const PASS_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval at which to look whether it has.
const PASS_INTERVAL: Duration = Duration::from_millis(5);

/// Moves the files of a snapshot to the machine of a group, and checks them.
pub type AcceptSnapshot = dyn Fn(u64, &SnapshotInfo, &[PathBuf]) -> Result<(), MachineFault> + Send + Sync;

/// Fetches snapshots for all groups. Cheap to clone.
#[derive(Clone)]
pub struct SnapshotFetcher {
    pub(super) host: Arc<HostState>,
    groups: Groups,
    accept: Arc<AcceptSnapshot>,
    /// Groups whose snapshots are being fetched, and whether their replicas are new.
    running: Arc<Mutex<BTreeMap<u64, bool>>>,
}

/// A group whose snapshot is being fetched, until this is dropped.
pub(super) struct FetchGuard(Arc<Mutex<BTreeMap<u64, bool>>>, u64);

impl Drop for FetchGuard {
    fn drop(&mut self) {
        self.0.lock().remove(&self.1);
    }
}

impl SnapshotFetcher {
    /// Creates the fetcher. `accept` gets the files of each snapshot that has arrived completely.
    pub fn new(host: Arc<HostState>, groups: Groups, accept: Arc<AcceptSnapshot>) -> Self {
        Self { host, groups, accept, running: Arc::default() }
    }

    /// Begins to fetch the snapshot of a message, unless one is being fetched for this group, or too many are.
    pub fn begin(&self, group: u64, message: Message) {
        let Some(node) = self.groups.get(group) else { return };
        node.group().snapshots.record_announcement();
        // The machine could not restore it, and its files would take the space that the machine waits for.
        if node.group().status.lacks_space() {
            return;
        }
        let Some(running) = self.try_begin_fetch(group) else { return };
        let this = self.clone();
        spawn_request_task(async move {
            let from = message.from;
            if let Err(error) = this.fetch(&node, message).await
                && !node.group().folder.is_closed()
            {
                tracing::warn!(group, from, error = %chain(&*error), "a snapshot could not be fetched: the leader will offer it again");
            }
            drop(running);
        });
    }

    /// Fetches a snapshot from a host, and lets this host's machine continue from it although the log has all of its
    /// entries. Does nothing while a snapshot is being fetched for this group, or too many are.
    ///
    /// # Errors
    ///
    /// If the files do not arrive, or are refused.
    pub async fn continue_from(
        &self,
        group: u64,
        from: NodeId,
        info: SnapshotInfo,
        progress: &Progress,
    ) -> anyhow::Result<()> {
        let Some(fetch_guard) = self.try_begin_fetch(group) else { return Ok(()) };
        let state = self.groups.get(group).context("the group has stopped")?.group().clone();
        let folder_guard = state.folder.enter()?;
        let folder = self.folder(group);
        let files = self.fetch_files(&state, from, &folder, &info, progress).await?;
        self.accept(&state, &info, files).await?;
        drop(folder_guard);
        tracing::info!(group, index = info.index, from, "a state of this host's engine has arrived");
        let conf_state = conf_state::from_proto(info.conf_state.clone().unwrap_or_default());
        let meta = SnapshotMeta { conf_state, index: info.index, term: info.term };
        state.replacement.put(Snapshot { meta, data: encode_snapshot_info(&info) });
        // Keep the guard until the machine has restored the state, so that no other snapshot replaces its files.
        let runs = || self.groups.get(group).is_some_and(|node| Arc::ptr_eq(node.group(), &state));
        while state.applied_index() < info.index && !state.status.is_halted_by_host() && runs() {
            tokio::time::sleep(PASS_INTERVAL).await;
        }
        drop(fetch_guard);
        Ok(())
    }

    /// Waits until this host has the modules of a snapshot, and moves the files to the machine.
    async fn accept(&self, group: &GroupState, info: &SnapshotInfo, files: Vec<PathBuf>) -> anyhow::Result<()> {
        // The machine needs its modules, which are in the directory.
        let mut directory = self.host.directory.subscribe();
        let has_modules = async { directory.wait_for(|state| state.index >= info.directory_index).await.map(drop) };
        group.folder.unless_closed(has_modules).await??;
        let accept = self.accept.clone();
        let id = group.id;
        let info_for_thread = info.clone();
        Ok(spawn_blocking(move || accept(id, &info_for_thread, &files))
            .await?
            .map_err(|fault| group.folder.explain(fault))?)
    }

    /// The snapshots of a group's machine.
    fn folder(&self, group: u64) -> SnapshotFolder {
        let machines = telegraft_ports::anchor::resolve(&self.host.settings.data_dir.join(MACHINES_FOLDER));
        SnapshotFolder::new(&machines.join(group.to_string()))
    }

    /// Lets the fetching of a group's snapshot begin; `None` while one is being fetched for this group, or too many
    /// are.
    pub(super) fn try_begin_fetch(&self, group: u64) -> Option<FetchGuard> {
        let is_new = self.groups.get(group).is_some_and(|node| node.group().positions.commit.get() == 0);
        let mut running = self.running.lock();
        let same_kind_count =
            running.iter().filter(|(other, was_new)| **other != DIRECTORY_GROUP && **was_new == is_new).count();
        let is_over_limit = group != DIRECTORY_GROUP && same_kind_count >= FETCHES_MAX;
        if running.contains_key(&group) || is_over_limit {
            return None;
        }
        running.insert(group, is_new);
        Some(FetchGuard(self.running.clone(), group))
    }

    /// Fetches the files of the snapshot that a leader's message announces, and then passes the message to the node.
    async fn fetch(&self, node: &NodeHandle, mut message: Message) -> anyhow::Result<()> {
        let state = node.group();
        let group = node.group().id;
        let Some(info) = message.snapshot.as_ref().and_then(|snapshot| decode_snapshot_info(&snapshot.data)) else {
            // The directory's snapshot is in the message itself. Only its modules are files.
            self.fetch_modules_of(&message).await;
            return pass_to_node(node, message).await;
        };
        // If this replica has the snapshot's entries already, no files are needed: the node only acknowledges the
        // message.
        let has_entries = || node.group().positions.commit.get() >= info.index;
        if !has_entries() {
            let folder_guard = state.folder.enter()?;
            let folder = self.folder(group);
            let files = self.fetch_files(state, message.from, &folder, &info, &Progress::default()).await?;
            if has_entries() {
                // Another leader's log has brought the machine up to date meanwhile.
                block_in_place(|| folder.clear_incoming(&[]))?;
                drop(folder_guard);
                return pass_to_node(node, message).await;
            }
            self.accept(state, &info, files).await?;
            tracing::info!(group, index = info.index, from = message.from, "a snapshot has arrived");
        }
        // The transfer may have outlasted the sender's term, and the core would ignore the message then. A snapshot
        // holds only committed entries, so it is valid whoever leads: pass it on as if the current leader had sent it.
        let leadership = node.group().leadership();
        if leadership.leader != 0 && leadership.leader != self.host.id() && leadership.term >= message.term {
            message.from = leadership.leader;
            message.term = leadership.term;
        }
        pass_to_node(node, message).await?;
        // Keep the fetch registered until the node has taken the snapshot. Otherwise the leader's next announcement
        // would start the same transfer again.
        let started_at = Instant::now();
        while !has_entries() && started_at.elapsed() < PASS_TIMEOUT && !state.folder.is_closed() {
            tokio::time::sleep(PASS_INTERVAL).await;
        }
        Ok(())
    }

    /// Fetches all files of a snapshot, and returns their paths.
    async fn fetch_files(
        &self,
        group: &GroupState,
        from: NodeId,
        folder: &SnapshotFolder,
        info: &SnapshotInfo,
        progress: &Progress,
    ) -> anyhow::Result<Vec<PathBuf>> {
        let place = |file: &SnapshotFile| folder.incoming(&file.name).context("no snapshot has a file of this name");
        let places = info.files.iter().map(place).collect::<anyhow::Result<Vec<PathBuf>>>()?;
        // A part that arrived earlier is used again if it is of the same file.
        let partial = |(place, file): (&PathBuf, &SnapshotFile)| {
            let digits: String = file.sha256.iter().take(8).map(|byte| format!("{byte:02x}")).collect();
            place.with_extension(digits)
        };
        let partials: Vec<PathBuf> = places.iter().zip(&info.files).map(partial).collect();
        block_in_place(|| folder.clear_incoming(&partials.iter().map(PathBuf::as_path).collect::<Vec<_>>()))?;
        let bytes_on_disk = |path: &PathBuf| std::fs::metadata(path).map_or(0, |file| file.len());
        let missing =
            info.files.iter().zip(&partials).map(|(file, path)| file.bytes.saturating_sub(bytes_on_disk(path)));
        if let Some(incoming_folder) = partials.first().and_then(|path| path.parent()) {
            fs::create_dir_all(incoming_folder).await?;
        }
        block_in_place(|| {
            folder.check_space(
                missing.fold(info.database_bytes, u64::saturating_add),
                Space::reserve_bytes_for_received_snapshots(&self.host.settings.disk),
            )
        })?;
        for (file, partial) in info.files.iter().zip(&partials) {
            let request =
                SnapshotRequest { group: group.id, index: info.index, name: file.name.clone(), ..Default::default() };
            self.fetch_file(&group.folder, from, &request, file.bytes, partial, progress).await?;
            let described = file.clone();
            let arrived = partial.clone();
            if !group.folder.unless_closed(spawn_blocking(move || has_arrived_intact(&described, &arrived))).await??? {
                fs::remove_file(partial).await?;
                anyhow::bail!("{} arrived damaged", file.name);
            }
        }
        Ok(partials)
    }

    /// Fetches the first `bytes` bytes of a file. Continues after interruptions, and where an earlier attempt ended.
    async fn fetch_file(
        &self,
        folder: &FolderUsers,
        from: NodeId,
        request: &SnapshotRequest,
        bytes: u64,
        path: &Path,
        progress: &Progress,
    ) -> anyhow::Result<()> {
        let mut attempts = 1;
        let mut pauses = ATTEMPT_PAUSES;
        while let Err(error) = self.fetch_rest(folder, from, request.clone(), bytes, path, progress).await {
            if attempts == ATTEMPTS_MAX {
                return Err(error);
            }
            attempts += 1;
            folder.unless_closed(tokio::time::sleep(pauses.next_pause())).await?;
        }
        Ok(())
    }

    /// Appends what is missing of a file.
    pub(super) async fn fetch_rest(
        &self,
        folder: &FolderUsers,
        from: NodeId,
        request: SnapshotRequest,
        bytes: u64,
        path: &Path,
        progress: &Progress,
    ) -> anyhow::Result<()> {
        let mut file = fs::OpenOptions::new().create(true).append(true).open(path).await?;
        let mut offset = file.metadata().await?.len();
        if offset < bytes {
            if offset > 0 {
                tracing::info!(group = request.group, file = request.name, offset, "a transfer is resumed");
            }
            let request = SnapshotRequest { offset, ..request };
            let mut parts = folder.unless_closed(Call::to(&self.host, from).snapshot(request)).await??;
            while offset < bytes
                && let Some(part) =
                    folder.unless_closed(tokio::time::timeout(PART_TIMEOUT, parts.message())).await???
            {
                // A module that is being stored may have grown since.
                let missing = usize::try_from(bytes - offset).unwrap_or(usize::MAX);
                let data = part.data.get(..missing).unwrap_or(&part.data);
                // Other files may have grown since the space for the whole snapshot was checked.
                let reserve_bytes = Space::reserve_bytes_for_received_snapshots(&self.host.settings.disk);
                block_in_place(|| check_space(path, data.len() as u64, reserve_bytes))?;
                file.write_all(data).await?;
                // Otherwise the write could outlive this attempt, and land in the middle of the next one.
                file.flush().await?;
                offset += data.len() as u64;
                progress.advance();
            }
        }
        if offset > bytes {
            fs::remove_file(path).await?;
        }
        ensure!(offset == bytes, "{offset} of {bytes} bytes have arrived");
        file.sync_all().await?;
        Ok(())
    }
}

async fn pass_to_node(node: &NodeHandle, message: Message) -> anyhow::Result<()> {
    node.send_input(Input::Peer(message)).await.map_err(|_| anyhow::anyhow!("the group has stopped"))
}
