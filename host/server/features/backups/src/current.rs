//! [`CurrentBackups`]: the generation of [`Backups`] that works now.

use std::sync::Arc;

use parking_lot::RwLock;
use telegraft_config::settings::BackupSettings;
use telegraft_server_cluster::machines::Machine;
use telegraft_server_outside::keys::KeyFile;

use crate::{needs::ArchiveNeeds, state::Backups};

/// The backups of a host, whose settings may change while it runs.
pub struct CurrentBackups {
    /// Encrypt the secrets of webhooks in the cluster's records.
    pub keys: Arc<KeyFile>,
    /// Replicas are added and removed under this lock, so that a new generation misses none.
    generation: RwLock<Arc<Backups>>,
}

impl CurrentBackups {
    /// Creates the backups of a host that has no machines yet, and only its own `settings`.
    ///
    /// # Errors
    ///
    /// Fails if `backups.folder` cannot be used.
    pub fn new(settings: &BackupSettings, keys: Arc<KeyFile>) -> anyhow::Result<Arc<Self>> {
        let generation = RwLock::new(Backups::new(settings, 0, keys.clone())?);
        Ok(Arc::new(Self { keys, generation }))
    }

    /// The generation that works now. Use it for one request.
    pub fn get(&self) -> Arc<Backups> {
        self.generation.read().clone()
    }

    pub(crate) fn add_replica(&self, machine: &Arc<Machine>) {
        let backups = self.generation.read();
        backups.archives.insert(machine, ArchiveNeeds::new(backups.scheduler.clone()));
    }

    pub(crate) fn remove_replica(&self, machine: &Machine) {
        self.generation.read().archives.remove(machine);
    }

    /// Lets `next` take over the replicas. It knows nothing of their archives, like a host that has just started.
    pub(crate) fn replace(&self, next: Arc<Backups>) {
        let mut generation = self.generation.write();
        for (machine, earlier) in generation.archives.all() {
            let needs = ArchiveNeeds::new(next.scheduler.clone());
            needs.hold_log_after(earlier.log_held_after());
            next.archives.insert(&machine, needs);
        }
        *generation = next;
    }
}
