//! The cluster's modules in `backups.folder`, which its records, recipes and segments share.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Instant,
};

use bytes::Bytes;
use telegraft_object_store::{
    FailureKind, ListedFile, Location,
    names::{module_file, module_of_file, records_location},
};
use telegraft_ports::Digest;
use telegraft_server_member::host::state::HostState;
use tokio::sync::Mutex;

use crate::place::{is_abandoned, put_file};

/// What this host knows of the files of the modules.
#[derive(Default)]
pub struct VerifiedModules {
    /// When this host has last written or verified each. The lock is held during that, because many machines get a module
    /// together, and one of them should do the work.
    verified_at: Mutex<BTreeMap<Digest, Instant>>,
    /// The modules whose unusable files the location has refused to overwrite.
    blocked: parking_lot::Mutex<BTreeSet<Digest>>,
}

impl VerifiedModules {
    /// Whether a module cannot be shared now, so that backups and segments must have it themselves.
    pub fn is_blocked(&self, digest: &Digest) -> bool {
        self.blocked.lock().contains(digest)
    }

    /// Has the file of a module read again before it is next relied on.
    pub async fn forget(&self, digest: &Digest) {
        self.verified_at.lock().await.remove(digest);
    }
}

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

    /// Writes a module whose file is missing or damaged. Reads each file once in `backups.interval`.
    pub async fn ensure_stored(&self, modules: &VerifiedModules, digest: Digest, module: Bytes) -> anyhow::Result<()> {
        let mut verified = modules.verified_at.lock().await;
        let bytes = module.len() as u64;
        verified.retain(|_, at| at.elapsed() < self.host.live_settings().backups.interval);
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
            let written = put_file(&self.place, self.host, &name, module).await;
            if self.has(&digest) && written.as_ref().is_err_and(|error| FailureKind::of(error) == FailureKind::Refused)
            {
                modules.blocked.lock().insert(digest);
            }
            written?;
        }
        modules.blocked.lock().remove(&digest);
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
