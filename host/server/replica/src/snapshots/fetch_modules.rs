//! Fetches the files of the directory's modules that this host lacks: those of a state that a leader sends because the
//! log begins later, and those that are missing on disk.

use std::time::Duration;

use anyhow::bail;
use prost::Message as _;
use telegraft_directory::{DIRECTORY_GROUP, ModuleFiles, State, StoredModule};
use telegraft_machine::check_space;
use telegraft_ports::{Digest, chain};
use telegraft_proto::internal::{DirectoryState, SnapshotRequest};
use telegraft_raft::{Index, Message, NodeId};
use telegraft_server_base::disk::space::Space;
use telegraft_server_controllers::{Cancellation, Controller, Next, Progress, Scope, Spec};
use tokio::task::spawn_blocking;

use super::fetch::SnapshotFetcher;
use crate::{group::folder::FolderUsers, start::module_files};

/// Interval at which to look for missing files.
const INTERVAL: Duration = Duration::from_secs(5);
/// Number of failed attempts that are no condition. After its start, a host needs a moment to connect to the others.
const TOLERATED_FAILURES: u32 = 3;

/// The controller that fetches the modules that are missing on this host.
pub struct MissingModules(pub SnapshotFetcher);

impl Controller for MissingModules {
    type Key = ();

    fn spec(&self) -> Spec {
        Spec::new("missing_modules", Scope::Host)
            .scan_every(INTERVAL)
            .retry_pause_max(INTERVAL)
            .tolerated_failures(TOLERATED_FAILURES)
            .cancellation(Cancellation::Never)
    }

    fn keys(&self) -> Vec<()> {
        vec![()]
    }

    async fn reconcile(&self, (): &(), progress: &Progress) -> anyhow::Result<Next> {
        // A snapshot's modules may be on their way.
        let Some(_running) = self.0.try_begin_fetch(DIRECTORY_GROUP) else { return Ok(Next::Postponed(INTERVAL)) };
        match self.0.fetch_modules(&self.0.host.directory.current(), None, progress).await {
            Some(why) => bail!("modules that are missing here cannot be fetched from other hosts: {why}"),
            None => Ok(Next::AtNextScan),
        }
    }
}

impl SnapshotFetcher {
    /// Fetches the modules of a state of the directory, which is the snapshot of a message. Those that no host sends
    /// now are fetched later: the state does not depend on them.
    pub(super) async fn fetch_modules_of(&self, message: &Message) {
        let Some(snapshot) = &message.snapshot else { return };
        if let Ok(state) = DirectoryState::decode(snapshot.data.clone()) {
            let _ = self.fetch_modules(&state.into(), Some(message.from), &Progress::default()).await;
        }
    }

    /// Fetches the modules that this host lacks, from the first host that has them, beginning with `first`. Returns why
    /// one could not be fetched; `None` if this host has them all.
    async fn fetch_modules(&self, state: &State, first: Option<NodeId>, progress: &Progress) -> Option<String> {
        let mut failed = None;
        let files = module_files(&self.host.settings.data_dir);
        for (digest, module) in state.modules.iter().filter(|(digest, module)| !files.has(digest, module)) {
            let peers = self.host.peers.all();
            let connected = peers.iter().filter(|(id, peer)| Some(**id) != first && peer.connected());
            let mut why = Some(format!("{digest}: no other host is connected"));
            for from in first.into_iter().chain(connected.map(|(id, _)| *id)) {
                let fetched = self.fetch_module(from, &files, state.index, *digest, module, progress).await;
                why = fetched.err().map(|error| format!("{digest}: {}", chain(&*error)));
                if why.is_none() {
                    break;
                }
            }
            failed = failed.or(why);
        }
        failed
    }

    /// Fetches the stored bytes of a module.
    async fn fetch_module(
        &self,
        from: NodeId,
        files: &ModuleFiles,
        index: Index,
        digest: Digest,
        module: &StoredModule,
        progress: &Progress,
    ) -> anyhow::Result<()> {
        let partial = files.path(&digest).with_extension("part");
        if let Some(folder) = partial.parent() {
            tokio::fs::create_dir_all(folder).await?;
            let reserve_bytes = Space::reserve_bytes_for_received_snapshots(&self.host.settings.disk);
            tokio::task::block_in_place(|| check_space(folder, module.stored, reserve_bytes))?;
        }
        let request = SnapshotRequest { group: DIRECTORY_GROUP, index, name: digest.to_string(), ..Default::default() };
        // The modules stay as long as the host runs.
        self.fetch_rest(&FolderUsers::default(), from, request, module.stored, &partial, progress).await?;
        let is_complete = module.is_complete();
        let files = files.clone();
        spawn_blocking(move || {
            if is_complete && Digest::of(&std::fs::read(&partial)?) != digest {
                std::fs::remove_file(&partial)?;
                bail!("it arrived damaged");
            }
            Ok(files.put(&digest, &partial)?)
        })
        .await?
    }
}
