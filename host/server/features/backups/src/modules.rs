//! The cluster's modules in `backups.folder`, which its records, recipes and segments share.
//!
//! A host refers to a module's file only while the directory has that module. So a module that has left the directory
//! gets no new users. It is removed when two searches, some time apart, find no file that needs it. The time between
//! the searches is for files that were being written, and for running restores.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use bytes::Bytes;
use telegraft_directory::records::{self, RECORDS_BYTES_MAX};
use telegraft_object_store::{
    ListedFile, Location,
    names::{
        ModuleUse, RECORDS_FOLDER, RecordsFile, StoredBackup, cluster_of_origin, module_file, module_of_file,
        records_location,
    },
    shared::Dependencies,
};
use telegraft_ports::{Digest, chain};
use telegraft_server_cluster::machines::Machines;
use telegraft_server_member::host::state::HostState;
use tokio::{sync::Mutex, task::spawn_blocking, time::sleep};

use crate::place::{is_abandoned, put_file};

/// Time between the two searches, unless `backups.interval` is shorter.
const GRACE_PERIOD: Duration = Duration::from_hours(1);
/// Number of failed searches in a row that are logged as a warning.
const FAILURES_MAX: u32 = 2;

/// When this host has last written or verified the file of each module. The lock is held during that, because many
/// machines get a module together, and one of them should do the work.
#[derive(Default)]
pub struct VerifiedModules(Mutex<BTreeMap<Digest, Instant>>);

/// The files of the cluster's modules, as they were listed.
pub struct ModuleListing<'a> {
    place: Location,
    host: &'a HostState,
    files: BTreeMap<Digest, ListedFile>,
}

impl<'a> ModuleListing<'a> {
    /// Lists them, in the location of all machines.
    pub async fn list(location: &Location, host: &'a HostState) -> anyhow::Result<Self> {
        let place = records_location(location);
        let cluster = host.cluster_prefix();
        let listed = place.list_after(&cluster).await?;
        let files = listed.into_iter().filter_map(|file| Some((module_of_file(&cluster, &file.name)?, file))).collect();
        Ok(Self { place, host, files })
    }

    /// Whether a module has a file.
    pub fn has(&self, digest: &Digest) -> bool {
        self.files.contains_key(digest)
    }

    /// The modules that have a file.
    pub fn digests(&self) -> BTreeSet<Digest> {
        self.files.keys().copied().collect()
    }

    /// Writes a module whose file is missing or damaged. Reads each file once in `backups.interval`.
    pub async fn ensure_stored(&self, verified: &VerifiedModules, digest: Digest, module: Bytes) -> anyhow::Result<()> {
        let mut verified = verified.0.lock().await;
        let bytes = module.len() as u64;
        verified.retain(|_, at| at.elapsed() < self.host.settings.backups.interval);
        if verified.contains_key(&digest) && self.files.get(&digest).is_some_and(|file| file.bytes == bytes) {
            return Ok(());
        }
        let name = module_file(&self.host.cluster_prefix(), &digest.to_string());
        let stored = async { self.place.read(&name).await?.read_to_end(bytes).await }.await;
        if !stored.is_ok_and(|stored| stored == module) {
            if self.has(&digest) {
                tracing::warn!(file = name, "a module in backups.folder cannot be used, and is written again");
            }
            self.place.create().await?;
            put_file(&self.place, self.host, &name, module).await?;
        }
        verified.insert(digest, Instant::now());
        Ok(())
    }

    /// The modules that the directory no longer has. Recent files are left out, because they may come from a host whose
    /// copy of the directory is ahead of this one.
    fn removal_candidates(&self) -> BTreeSet<Digest> {
        let directory = self.host.directory.current();
        let old = self.files.iter().filter(|(_, file)| is_abandoned(file.modified));
        old.map(|(digest, _)| *digest).filter(|digest| !directory.has_module(digest)).collect()
    }
}

/// Removes the modules that nothing names, as long as the host runs.
pub async fn remove_at_intervals(location: &Location, machines: &Machines) {
    let host = &machines.shared().host;
    let interval = host.settings.backups.interval;
    // Hosts that were started together must not search together.
    sleep(GRACE_PERIOD.min(interval).mul_f64(rand::random_range(1.0..2.0))).await;
    let mut failures = 0;
    loop {
        if machines.check_directory().is_ok() {
            let error = remove_unused(location, host).await.err().map(|error| chain(&*error));
            failures = if error.is_some() { failures + 1 } else { 0 };
            match failures {
                0 => {}
                FAILURES_MAX.. => tracing::warn!(error, "unused modules cannot be removed from backups.folder"),
                // For example, another host has removed a backup before it was read.
                _ => tracing::info!(error, "unused modules stay in backups.folder until the next search"),
            }
        }
        sleep(interval).await;
    }
}

/// Returns `true`, and records that in the location, if this host should search now: no other one has searched within
/// `backups.interval`. Searches are rationed because one may read all recipes.
async fn claim_search(location: &Location, host: &HostState) -> anyhow::Result<bool> {
    let place = records_location(location);
    let cluster = host.cluster_prefix();
    let own_id = host.id().to_string();
    let name = format!("{cluster}.searched");
    let last = place.list_after(&cluster).await?.into_iter().find(|file| file.name == name);
    let is_recent =
        last.is_some_and(|file| file.modified.elapsed().is_ok_and(|age| age < host.settings.backups.interval));
    // The location's clock may be ahead, so that this host's own last search looks recent.
    if is_recent && place.read(&name).await?.next(own_id.len() + 1).await? != own_id {
        return Ok(false);
    }
    put_file(&place, host, &name, own_id.into()).await.map(|()| true)
}

/// Removes the modules that have left the directory, if two searches find no file that needs them.
async fn remove_unused(location: &Location, host: &HostState) -> anyhow::Result<()> {
    let cluster = host.cluster_prefix();
    let candidates = ModuleListing::list(location, host).await?.removal_candidates();
    if candidates.is_empty() || !claim_search(location, host).await? {
        return Ok(());
    }
    let unused = unused_of(candidates, location, &cluster).await?;
    if unused.is_empty() {
        return Ok(());
    }
    sleep(GRACE_PERIOD.min(host.settings.backups.interval)).await;
    let unused = unused_of(unused, location, &cluster).await?;
    let modules = ModuleListing::list(location, host).await?;
    for digest in unused {
        if modules.removal_candidates().contains(&digest) {
            modules.place.remove(&module_file(&cluster, &digest.to_string())).await?;
        }
    }
    Ok(())
}

/// Those of the `modules` that no file of the cluster names, not even one of a dropped machine.
async fn unused_of(
    mut modules: BTreeSet<Digest>,
    location: &Location,
    cluster: &str,
) -> anyhow::Result<BTreeSet<Digest>> {
    let mut folders = if modules.is_empty() { Vec::new() } else { location.list_possible_children().await? };
    folders.sort_by_key(|folder| folder != RECORDS_FOLDER);
    for folder in folders {
        let place = location.within(&folder);
        let listed = match place.list().await {
            // The location is the root of a disk.
            Err(_) if folder == "lost+found" => continue,
            listed => listed?,
        };
        for file in listed {
            for digest in modules_needed_by(&place, &file.name, cluster).await? {
                modules.remove(&digest);
            }
            if modules.is_empty() {
                return Ok(modules);
            }
        }
    }
    Ok(modules)
}

/// The cluster's modules that a file needs. A damaged one needs none.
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
        assert_eq!(unused_of(modules.clone(), &location, "a").await.unwrap(), modules);
        std::os::unix::fs::symlink("not-mounted", folder.path().join("main")).unwrap();
        assert!(unused_of(modules, &location, "a").await.is_err());
    }
}
