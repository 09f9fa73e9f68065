//! The controller that removes the modules in `backups.folder` that nothing names.
//!
//! A host refers to a module's file only while the directory has that module. So a module that has left the directory
//! gets no new users. It is removed when two searches, some time apart, find no file that needs it. The time between
//! the searches is for files that were being written, and for running restores.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use anyhow::Context as _;
use parking_lot::Mutex;
use telegraft_directory::records::{self, RECORDS_BYTES_MAX};
use telegraft_object_store::{
    FailureKind, Location, RestoreLease,
    names::{ModuleUse, RECORDS_FOLDER, RecordsFile, StoredBackup, cluster_of_origin, is_machine_folder},
    shared::Dependencies,
};
use telegraft_ports::Digest;
use telegraft_server_cluster::machines::DirectoryHandle;
use telegraft_server_controllers::{Controller, Next, Progress, Scope, Spec};
use telegraft_server_member::host::state::HostState;
use tokio::task::spawn_blocking;

use crate::{modules::ModuleListing, place::SILENCE_MAX, removal::tolerate_refusal, state::Backups};

/// Time between the two searches, and before the first one after a start, unless `backups.interval` is shorter.
const GRACE_PERIOD: Duration = Duration::from_hours(1);

/// Searches for unused modules once in `backups.interval`. One search may read all recipes.
pub(crate) struct ModuleRemoval {
    backups: Arc<Backups>,
    host: Arc<HostState>,
    directory: DirectoryHandle,
    /// What the first search has found. Empty unless the second one is next.
    unused: Mutex<BTreeSet<Digest>>,
}

impl Controller for ModuleRemoval {
    type Key = ();

    fn spec(&self) -> Spec {
        Spec::new("backup_modules", Scope::Host)
            .scan_every(self.grace_period())
            .stall_limit(SILENCE_MAX)
            .retry_pause_max(self.grace_period())
            // A search fails if another host removes a backup between its listing and its reading.
            .tolerated_failures(3)
    }

    fn keys(&self) -> Vec<()> {
        let has_work = self.host.started.elapsed() >= self.grace_period()
            && self.backups.owners.division(&self.host).has_cluster_files()
            && !self.directory.replica.group.status.has_forked();
        if has_work {
            return vec![()];
        }
        self.unused.lock().clear();
        Vec::new()
    }

    async fn reconcile(&self, (): &(), progress: &Progress) -> anyhow::Result<Next> {
        let Some(location) = &self.backups.location() else { return Ok(Next::AtNextScan) };
        self.search(location, progress).await.context("unused modules cannot be removed from backups.folder")
    }
}

impl ModuleRemoval {
    pub(crate) fn new(backups: Arc<Backups>, host: Arc<HostState>, directory: DirectoryHandle) -> Self {
        Self { backups, host, directory, unused: Mutex::default() }
    }

    fn grace_period(&self) -> Duration {
        GRACE_PERIOD.min(self.backups.interval)
    }

    /// Makes the first search, or else the second one, and then removes what that has found.
    async fn search(&self, location: &Location, progress: &Progress) -> anyhow::Result<Next> {
        let cluster = self.host.cluster_prefix();
        let found_before = self.unused.lock().clone();
        if found_before.is_empty() {
            let candidates = ModuleListing::list(location, &self.host).await?.removal_candidates();
            let unused = unused_of(candidates, location, &cluster, progress).await?;
            let pause = if unused.is_empty() { self.backups.interval } else { self.grace_period() };
            *self.unused.lock() = unused;
            return Ok(Next::After(pause));
        }
        let unused = unused_of(found_before, location, &cluster, progress).await?;
        if RestoreLease::is_held(location).await? {
            return Ok(Next::Postponed(self.grace_period()));
        }
        let modules = ModuleListing::list(location, &self.host).await?;
        for digest in unused {
            if modules.removal_candidates().contains(&digest) {
                // A file that a bucket still locks is found again by the next search.
                tolerate_refusal(modules.remove(&digest).await, &mut None)?;
                progress.advance();
            }
        }
        self.unused.lock().clear();
        Ok(Next::After(self.backups.interval))
    }
}

/// Those of the `modules` that no file of the cluster names, not even one of a dropped machine.
async fn unused_of(
    mut modules: BTreeSet<Digest>,
    location: &Location,
    cluster: &str,
    progress: &Progress,
) -> anyhow::Result<BTreeSet<Digest>> {
    let mut folders = if modules.is_empty() { Vec::new() } else { location.list_possible_children().await? };
    folders.retain(|folder| folder == RECORDS_FOLDER || is_machine_folder(folder));
    folders.sort_by_key(|folder| folder != RECORDS_FOLDER);
    for folder in folders {
        let place = location.within(&folder);
        let listed = match place.list().await {
            // The location is the root of a disk.
            Err(_) if folder == "lost+found" => continue,
            listed => listed?,
        };
        for file in listed {
            match modules_needed_by(&place, &file.name, cluster).await {
                Ok(needed) => modules.retain(|digest| !needed.contains(digest)),
                // A backup that may become readable again may need any module.
                Err(error) if matches!(FailureKind::of(&error), FailureKind::Cold | FailureKind::Unreadable) => {
                    modules.clear()
                }
                Err(error) => return Err(error),
            }
            progress.advance();
            if modules.is_empty() {
                return Ok(modules);
            }
        }
    }
    Ok(modules)
}

/// The cluster's modules that a file needs. Damaged records need none.
async fn modules_needed_by(place: &Location, name: &str, cluster: &str) -> anyhow::Result<BTreeSet<Digest>> {
    if RecordsFile::from_name(name).is_some_and(|file| file.cluster == cluster) {
        let file = place.read(name).await?.read_to_end(RECORDS_BYTES_MAX).await?;
        let read = spawn_blocking(move || records::decode(&file)).await?;
        return Ok(read.map(|saved| records::modules(&saved)).unwrap_or_default());
    }
    if StoredBackup::from_name(name).is_some_and(|kept| cluster_of_origin(&kept.origin) == cluster) {
        return Ok(Dependencies::read(place.read(name).await?).await?.modules().collect());
    }
    Ok(ModuleUse::from_name(name)
        .into_iter()
        .filter(|one| cluster_of_origin(&one.origin) == cluster)
        .map(|one| one.module)
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn no_module_is_unused_while_a_linked_folder_cannot_be_reached() {
        let folder = tempfile::tempdir().unwrap();
        let location = Location::Folder(folder.path().to_owned());
        let modules = BTreeSet::from([Digest::of(b"a")]);
        assert_eq!(unused_of(modules.clone(), &location, "a", &Progress::default()).await.unwrap(), modules);
        std::os::unix::fs::symlink("not-mounted", folder.path().join("main")).unwrap();
        assert!(unused_of(modules, &location, "a", &Progress::default()).await.is_err());
    }
}
