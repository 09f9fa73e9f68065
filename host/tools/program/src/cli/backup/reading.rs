//! What every command does that reads scheduled backups: it keeps hosts from removing them meanwhile, and warns if they
//! may be those of a copy of the cluster.

use std::path::Path;

use telegraft_object_store::{RestoreLease, names::branches};

use super::failures::warn;

/// Runs `work`, which reads from `place`. That may be any backup, or a folder of scheduled ones.
pub async fn with_backups_held<T>(place: &Path, work: impl Future<Output = T>) -> T {
    let Some(lease) = RestoreLease::of_place(place).await else { return work.await };
    warn_of_branches(&lease).await;
    lease.hold_during(work).await
}

/// Like the warning of [`with_backups_held`], for a command that only lists.
pub async fn warn_if_forked(place: &Path) {
    if let Some(lease) = RestoreLease::of_place(place).await {
        warn_of_branches(&lease).await;
    }
}

async fn warn_of_branches(lease: &RestoreLease) {
    // The command itself reports a place that cannot be listed.
    let branches = branches(lease.root()).await.unwrap_or_default();
    if !branches.is_empty() {
        warn(&format!(
            "a cluster and a copy of it have both written to this place, so these may be the backups of the copy. The \
             other one continued in the subfolder {}; see docs/operating/backup-storage.md",
            branches.join(" or ")
        ));
    }
}
