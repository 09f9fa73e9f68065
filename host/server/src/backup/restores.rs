//! Backups from which machines are being created on this host: moves their files to the machines, and removes those that no
//! machine needs.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::Context as _;
use telegraft_proto::internal::MachineRecord;
use tokio::time::Instant;

use crate::{host::state::HostState, replica::Replica};

/// The folder for their files.
pub const RESTORES_FOLDER: &str = "restores";
/// How long to wait for the directory before the next attempt.
const PATIENCE: Duration = Duration::from_secs(10);
/// How long to wait for entries that were proposed before this host's start.
const GRACE: Duration = Duration::from_secs(5);

/// Moves the files of a backup to the machine's folder, before its first start.
///
/// # Errors
///
/// If they are missing or cannot be moved.
pub fn place(data_dir: &Path, record: &MachineRecord, folder: &Path) -> anyhow::Result<()> {
    let machines = folder.parent().unwrap_or(folder);
    let from = data_dir.join(RESTORES_FOLDER).join(&record.restored);
    if !folder.exists() && from.exists() {
        fs::create_dir_all(machines)?;
        fs::rename(&from, folder).with_context(|| format!("cannot move {} to {}", from.display(), folder.display()))?;
        fs::File::open(machines)?.sync_all()?;
    }
    let name = &record.name;
    anyhow::ensure!(
        folder.join("machine.db").exists(),
        "the state from which the machine {name} is restored is gone. Drop it, and restore the backup again: \
         telegraft machine drop {name} --force"
    );
    Ok(())
}

/// Removes the backups that are there now, before the first request, and from which no machine was created.
pub fn remove_unused(host: Arc<HostState>, directory: Arc<Replica>) -> impl Future<Output = ()> {
    let folder = host.settings.data_dir.join(RESTORES_FOLDER);
    let there: Vec<PathBuf> = fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
    async move {
        if there.is_empty() {
            return;
        }
        // A machine may have been created of which this host has not heard yet.
        loop {
            let deadline = Instant::now() + PATIENCE;
            if directory.until_current(&host, deadline.into()).await.is_ok() {
                break;
            }
            tokio::time::sleep_until(deadline).await;
        }
        // Its creation may also have been on its way to the leader when this host stopped.
        tokio::time::sleep(GRACE).await;
        let state = host.directory.current();
        if state.machines.is_empty() {
            // The directory is being rebuilt.
            return;
        }
        for path in there {
            let name = path.file_name().unwrap_or_default();
            if !state.machines.values().any(|machine| *machine.restored == *name)
                && let Err(error) = tokio::fs::remove_dir_all(&path).await
            {
                tracing::warn!(%error, "the files of a backup cannot be removed from {}", path.display());
            }
        }
    }
}
