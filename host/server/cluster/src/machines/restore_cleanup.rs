//! Removes the files of restores that an earlier process has left, unless a machine was created from them.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering::SeqCst},
    time::{Duration, Instant},
};

use anyhow::Context as _;
use parking_lot::Mutex;
use telegraft_server_controllers::{Cancellation, Controller, Next, Progress, Scope, Spec};

use super::{
    directory_handle::DirectoryHandle,
    restores::{RESTORES_FOLDER, drafts_folder},
};

/// How long a step waits for the directory's majority.
const DIRECTORY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for entries that were proposed before this host's start.
const IN_FLIGHT_GRACE: Duration = Duration::from_secs(5);

/// The controller that removes the leftovers. It has no work once they are gone.
pub(super) struct RestoreCleanup {
    directory: DirectoryHandle,
    /// The folders that are neither removed yet, nor known to be needed.
    leftovers: Mutex<Vec<PathBuf>>,
    /// Whether a majority has confirmed this host's directory since the start.
    is_confirmed: AtomicBool,
}

impl RestoreCleanup {
    /// Lists the leftovers. Must be called before this host takes requests, so that no new restore is among them.
    pub(super) fn new(directory: DirectoryHandle) -> Self {
        let host = &directory.host;
        let folders = [host.settings.data_dir.join(RESTORES_FOLDER), drafts_folder(host)];
        let entries = folders.iter().filter_map(|folder| fs::read_dir(folder).ok()).flatten().flatten();
        let leftovers = entries.map(|entry| entry.path()).filter(|path| path.is_dir()).collect();
        Self { directory, leftovers: Mutex::new(leftovers), is_confirmed: AtomicBool::new(false) }
    }

    /// Removes a leftover, unless a machine was created from it.
    async fn remove_if_unused(&self, folder: &Path) -> anyhow::Result<()> {
        let name = folder.file_name().unwrap_or_default();
        if self.directory.host.directory.current().machines.values().any(|machine| *machine.restored == *name) {
            return Ok(());
        }
        match tokio::fs::remove_dir_all(folder).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => {
                removed.with_context(|| format!("the files of a backup cannot be removed from {}", folder.display()))
            }
        }
    }
}

impl Controller for RestoreCleanup {
    type Key = ();

    fn spec(&self) -> Spec {
        Spec::new("restore_cleanup", Scope::Host).cancellation(Cancellation::Never)
    }

    fn keys(&self) -> Vec<()> {
        if self.leftovers.lock().is_empty() { Vec::new() } else { vec![()] }
    }

    async fn reconcile(&self, (): &(), progress: &Progress) -> anyhow::Result<Next> {
        if !self.is_confirmed.load(SeqCst) {
            // A machine may have been created of which this host has not heard yet.
            let state = self.directory.current_state(Instant::now() + DIRECTORY_TIMEOUT).await;
            // A directory that is being rebuilt seems to be empty.
            self.is_confirmed.store(state.is_ok_and(|state| !state.machines.is_empty()), SeqCst);
            // The creation may also have been on its way to the leader when this host stopped.
            return Ok(Next::Postponed(IN_FLIGHT_GRACE));
        }
        let leftovers = self.leftovers.lock().clone();
        let mut outcome = Ok(Next::AtNextScan);
        for folder in leftovers {
            match self.remove_if_unused(&folder).await {
                Ok(()) => self.leftovers.lock().retain(|other| *other != folder),
                // The other folders are still removed.
                Err(error) => outcome = Err(error),
            }
            progress.advance();
        }
        outcome
    }
}
