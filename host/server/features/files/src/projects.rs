//! The projects that have files, as the keys of controllers.

use std::sync::Arc;

use parking_lot::Mutex;
use prost::Message as _;
use telegraft_conditions::Subject;
use telegraft_directory::RecordsVersion;
use telegraft_proto::v1::Project;
use telegraft_server_controllers::Key;
use telegraft_server_member::host::state::HostState;

use crate::storage::storage_of;

/// The storage of one project. A change of its `[files]` makes a new key, so nothing that was found in one bucket is
/// applied to another.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct StorageKey {
    pub project: String,
    pub keep_deleted_ms: u64,
    /// The names and prefixes of its machines.
    pub machines: Vec<String>,
    encoded_storage: Vec<u8>,
}

impl StorageKey {
    fn of(project: &Project) -> Option<Self> {
        let storage = storage_of(project)?;
        Some(Self {
            project: project.name.clone(),
            keep_deleted_ms: storage.keep_deleted_ms,
            machines: project.machines.clone(),
            encoded_storage: storage.encode_to_vec(),
        })
    }
}

impl Key for StorageKey {
    fn subject(&self) -> Option<Subject> {
        Some(Subject::Project(self.project.clone()))
    }
}

/// Lists the storages. It decodes the projects only after the directory's rules have changed.
pub struct StorageList {
    host: Arc<HostState>,
    cached: Mutex<(RecordsVersion, Vec<StorageKey>)>,
}

impl StorageList {
    pub fn new(host: Arc<HostState>) -> Self {
        Self { host, cached: Mutex::default() }
    }

    pub fn keys(&self) -> Vec<StorageKey> {
        let directory = self.host.directory.current();
        let (version, keys) = &mut *self.cached.lock();
        if !version.has_rules_of(&directory) {
            *version = directory.records_version();
            *keys = directory.projects().filter_map(|project| StorageKey::of(&project)).collect();
        }
        keys.clone()
    }
}
