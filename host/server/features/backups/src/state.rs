//! [`Backups`]: what this host has for the backups and archives that it writes by itself.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use telegraft_config::settings::Settings;
use telegraft_object_store::Location;
use telegraft_server_cluster::machines::per_machine::PerMachine;
use telegraft_server_controllers::Trigger;
use telegraft_server_outside::keys::KeyFile;
use tokio::sync::OnceCell;

use crate::{
    idle::IdleBackupChecker, modules::VerifiedModules, needs::ArchiveNeeds, owners::Owners, packs::SparedPacks,
    timetable::Timetable,
};

/// The longest pause before failed work in the location is tried again, unless `backups.interval` is shorter.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(60);

/// The backups and archives of a host.
pub struct Backups {
    /// The location that `backups.folder` names, if any.
    pub(super) location: Option<Location>,
    /// The same location; `None` unless this host archives logs.
    pub(super) archive_location: Option<Location>,
    /// Encrypt the secrets of webhooks in the cluster's records.
    pub keys: Arc<KeyFile>,
    /// The setting `backups.interval`.
    pub(super) interval: Duration,
    pub(super) owners: Owners,
    pub(super) timetable: Timetable,
    /// Wakes the controller that writes backups.
    pub(super) scheduler: Trigger,
    /// The newest backup that was found damaged, while it exists, by the name of its machine.
    pub(super) damaged: Mutex<BTreeMap<String, String>>,
    pub(super) archives: PerMachine<ArchiveNeeds>,
    pub(super) verified_modules: VerifiedModules,
    pub(super) idle: IdleBackupChecker,
    pub(super) spared_packs: SparedPacks,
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
        let location = Location::from_backups_setting(&settings.backups.folder)?;
        let archives_in = if settings.backups.archives_logs() { location.clone() } else { None };
        Ok(Arc::new(Self {
            location,
            archive_location: archives_in,
            keys,
            interval: settings.backups.interval,
            owners: Owners::default(),
            timetable: Timetable::default(),
            scheduler: Trigger::default(),
            damaged: Mutex::default(),
            archives: PerMachine::default(),
            verified_modules: VerifiedModules::default(),
            idle: IdleBackupChecker::default(),
            spared_packs: SparedPacks::default(),
            shares: OnceCell::new(),
        }))
    }

    /// The longest pause before failed work in the location is tried again.
    pub(super) fn retry_pause_max(&self) -> Duration {
        RETRY_PAUSE_MAX.min(self.interval)
    }
}
