//! [`Backups`]: what this host has for the backups and archives that it writes by itself.

use std::sync::Arc;

use telegraft_backup::Location;
use telegraft_config::settings::Settings;
use telegraft_server_cluster::machines::per_machine::PerMachine;
use telegraft_server_outside::keys::KeyFile;
use tokio::sync::OnceCell;

use crate::{idle::Idle, modules::Compared, needs::Archive, packs::Spared, status::BackupStatus};

/// The backups and archives of a host.
pub struct Backups {
    /// The location that `backups.folder` names, if any.
    pub(super) location: Option<Location>,
    /// The same location; `None` unless this host archives logs.
    pub(super) archives_in: Option<Location>,
    /// Encrypt the secrets of webhooks in the cluster's records.
    pub keys: Arc<KeyFile>,
    pub(super) status: BackupStatus,
    pub(super) archives: PerMachine<Archive>,
    pub(super) compared: Compared,
    pub(super) idle: Idle,
    pub(super) spared: Spared,
    /// What was [decided](crate::sharing) for the location.
    pub(super) shares: OnceCell<bool>,
}

impl Backups {
    /// Creates the backups of a host that has no machines yet.
    ///
    /// # Errors
    ///
    /// Fails if `backups.folder` cannot be used.
    pub fn new(settings: &Settings, keys: Arc<KeyFile>) -> anyhow::Result<Arc<Self>> {
        let location = Location::of_backups(&settings.backups.folder)?;
        let archives_in = if settings.backups.archives() { location.clone() } else { None };
        Ok(Arc::new(Self {
            location,
            archives_in,
            keys,
            status: BackupStatus::default(),
            archives: PerMachine::default(),
            compared: Compared::default(),
            idle: Idle::default(),
            spared: Spared::default(),
            shares: OnceCell::new(),
        }))
    }
}
