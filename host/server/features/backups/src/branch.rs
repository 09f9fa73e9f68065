//! [`Branch`]: where a cluster continues after it has found the files of a copy of itself.
//!
//! A cluster that runs on copies of another one's disks has the same id, and so writes files with the same names. The one
//! that notices this first leaves the location to the other, and continues in `_branch-NUMBER` within it. That is a
//! complete location of its own, so neither cluster trusts or removes the other's files again.
//!
//! The location cannot tell whose branch it is, because both clusters see it. So each host keeps the number in its data
//! folder, and announces it in its heartbeats. The highest number wins.

use std::{
    fs, io,
    path::Path,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use anyhow::Context as _;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use telegraft_object_store::{Location, names::branch_location};
use telegraft_server_base::disk::files::replace_file;
use telegraft_server_member::host::state::HostState;
use tokio::task::spawn_blocking;

/// The file in the data folder. It has the JSON of a [`SavedBranch`].
const FILE_NAME: &str = "backups-branch.json";

/// The branch that this host writes to.
pub(crate) struct Branch {
    /// The setting `backups.folder`.
    folder: String,
    /// 0 if it writes to the location itself.
    number: AtomicU64,
    /// Why the cluster has left the location.
    reason: Mutex<String>,
    /// Held while the branch changes.
    change: tokio::sync::Mutex<()>,
}

/// A branch, which holds only for one cluster and one value of `backups.folder`.
#[derive(Serialize, Deserialize)]
struct SavedBranch {
    cluster: String,
    folder: String,
    number: u64,
    reason: String,
}

impl Branch {
    /// The state of a host that writes to `folder` itself.
    pub(crate) fn new(folder: &Path) -> Self {
        Self {
            folder: folder.to_string_lossy().into_owned(),
            number: AtomicU64::new(0),
            reason: Mutex::default(),
            change: tokio::sync::Mutex::default(),
        }
    }

    /// The number of the branch; 0 if there is none.
    pub(crate) fn number(&self) -> u64 {
        self.number.load(Relaxed)
    }

    /// Why the cluster has left the location.
    pub(crate) fn reason(&self) -> String {
        self.reason.lock().clone()
    }

    /// Continues in the branch that the host had before its start. Blocks.
    ///
    /// If the file is unusable, the host learns the branch from the others, or finds the copy's files again.
    pub(crate) fn load(&self, host: &HostState) {
        let bytes = fs::read(host.settings.data_dir.join(FILE_NAME));
        match bytes.and_then(|bytes| Ok(serde_json::from_slice::<SavedBranch>(&bytes)?)) {
            Ok(saved) if saved.cluster == host.cluster_prefix() && saved.folder == self.folder => {
                self.set(host, saved.number, saved.reason);
            }
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(%error, "{FILE_NAME} cannot be used")
            }
            _ => {}
        }
    }

    /// Begins a new branch in `root`, because of a file in the branch `seen`. Does nothing if the host has left that.
    pub(crate) async fn begin(
        &self,
        host: &HostState,
        root: &Location,
        seen: u64,
        reason: String,
    ) -> anyhow::Result<()> {
        let _change = self.change.lock().await;
        if self.number() != seen {
            return Ok(());
        }
        // The time in microseconds, so that the two clusters choose different numbers.
        self.enter(host, root, host.clock.now_us().max(seen.saturating_add(1)), reason).await
    }

    /// Follows another host into the branch with this number, unless this host has a later one.
    pub(crate) async fn follow(
        &self,
        host: &HostState,
        root: &Location,
        number: u64,
        reason: String,
    ) -> anyhow::Result<()> {
        let _change = self.change.lock().await;
        if number > self.number() { self.enter(host, root, number, reason).await } else { Ok(()) }
    }

    async fn enter(&self, host: &HostState, root: &Location, number: u64, reason: String) -> anyhow::Result<()> {
        branch_location(root, number).create().await?;
        let saved =
            SavedBranch { cluster: host.cluster_prefix(), folder: self.folder.clone(), number, reason: reason.clone() };
        let data_dir = host.settings.data_dir.clone();
        let written = spawn_blocking(move || replace_file(&data_dir, FILE_NAME, &saved)).await?;
        written.with_context(|| format!("cannot write {FILE_NAME}"))?;
        tracing::error!(branch = number, "a copy of this cluster writes to backups.folder, so it is left: {reason}");
        self.set(host, number, reason);
        Ok(())
    }

    fn set(&self, host: &HostState, number: u64, reason: String) {
        *self.reason.lock() = reason;
        self.number.store(number, Relaxed);
        host.backups.branch.store(number, Relaxed);
    }
}
