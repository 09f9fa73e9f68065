//! The cluster's modules in `backups.folder`, which its records, recipes and segments share.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Instant,
};

use bytes::Bytes;
use telegraft_object_store::{
    ListedFile, Location,
    names::{module_file, module_of_file, records_location},
};
use telegraft_ports::Digest;
use telegraft_server_member::host::state::HostState;
use tokio::sync::Mutex;

use crate::place::{is_abandoned, put_file};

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

    /// Removes a module's file.
    pub async fn remove(&self, digest: &Digest) -> anyhow::Result<()> {
        self.place.remove(&module_file(&self.host.cluster_prefix(), &digest.to_string())).await
    }

    /// The modules that the directory no longer has. Recent files are left out, because they may come from a host whose
    /// copy of the directory is ahead of this one.
    pub fn removal_candidates(&self) -> BTreeSet<Digest> {
        let directory = self.host.directory.current();
        let old = self.files.iter().filter(|(_, file)| is_abandoned(file.modified));
        old.map(|(digest, _)| *digest).filter(|digest| !directory.has_module(digest)).collect()
    }
}
