//! The controller that finds a storage which this host cannot use, before a user does. A deployment checks the same,
//! but a secret may be removed afterward, and a host may join without the key. It sends the storage no request.

use std::{sync::Arc, time::Duration};

use anyhow::{Context as _, Result, ensure};
use telegraft_conditions::kinds::projects::FILE_STORAGE_UNUSABLE;
use telegraft_server_controllers::{Controller, Next, Progress, Scope, Spec};
use telegraft_server_member::host::state::HostState;

use crate::{
    projects::{StorageKey, StorageList},
    state::Files,
    storage::{self, NO_KEY},
};

/// Interval of the checks. The key file and the folder can change without a change of the directory.
const SCAN_INTERVAL: Duration = Duration::from_mins(1);
/// Longest pause after a failed check, and so the longest time for which a repair goes unnoticed.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(2);

/// Checks that this host has what it needs to reach each project's storage.
pub struct StorageChecks {
    pub files: Arc<Files>,
    pub host: Arc<HostState>,
    pub storages: Arc<StorageList>,
}

impl Controller for StorageChecks {
    type Key = StorageKey;

    fn spec(&self) -> Spec {
        Spec::new("file_storage_checks", Scope::Host)
            .scan_on_change(self.host.directory.subscribe())
            .scan_every(SCAN_INTERVAL)
            .retry_pause_max(RETRY_PAUSE_MAX)
            .fails_as(&FILE_STORAGE_UNUSABLE)
    }

    fn keys(&self) -> Vec<StorageKey> {
        self.storages.keys()
    }

    async fn reconcile(&self, key: &StorageKey, _: &Progress) -> Result<Next> {
        // A directory without a majority has a condition of its own.
        let Ok(directory) = self.host.confirmations.recent().await else { return Ok(Next::Postponed(RETRY_PAUSE_MAX)) };
        let Some(project) = directory.project(&key.project) else { return Ok(Next::AtNextScan) };
        ensure!(self.files.keys.current().first_id().is_some(), NO_KEY);
        storage::resolve(&self.files, &self.host, &directory.rules, &project).context("uploads and links fail")?;
        Ok(Next::AtNextScan)
    }
}
