//! The settings that a host uses now: its own, completed with those that the cluster stores.
//!
//! They are derived before each state of the directory is published. So whoever has seen a state finds its settings
//! here, and a host serves no machine with the defaults.

use std::sync::Arc;

use parking_lot::Mutex;
use telegraft_conditions::{
    Condition, Subject,
    kinds::{
        backups::BACKUP_FOLDER_HELD,
        security::{CONFIGURATION_OVERRIDDEN, CONFIGURATION_UNUSABLE},
    },
};
use telegraft_config::settings::{EffectiveSettings, LoadedSettings, Settings};
use telegraft_directory::{ACCESS_REQUIRED_KEY, BACKUP_FOLDER_KEY, StoredConfiguration};
use tokio::sync::watch;

/// One version of the stored configuration, and what follows from it on this host.
pub struct AppliedConfiguration {
    /// What the cluster stores.
    pub stored: StoredConfiguration,
    /// What this host uses.
    pub effective: EffectiveSettings,
}

/// The settings of a host, as they change.
pub struct LiveSettings {
    /// The lock is held while a new version is derived.
    own: Mutex<LoadedSettings>,
    applied: watch::Sender<Arc<AppliedConfiguration>>,
}

fn apply(own: &LoadedSettings, stored: &StoredConfiguration) -> Arc<AppliedConfiguration> {
    Arc::new(AppliedConfiguration { stored: stored.clone(), effective: own.with_stored(stored) })
}

impl LiveSettings {
    /// The settings of a host that has no directory yet.
    pub fn new(own: LoadedSettings) -> Arc<Self> {
        let applied = watch::Sender::new(apply(&own, &StoredConfiguration::default()));
        Arc::new(Self { own: Mutex::new(own), applied })
    }

    /// The values that hold now. Use them for one decision, and do not keep them.
    pub fn current(&self) -> Arc<Settings> {
        self.applied.borrow().effective.settings.clone()
    }

    /// The present version, with what this host does not use of it.
    pub fn applied(&self) -> Arc<AppliedConfiguration> {
        self.applied.borrow().clone()
    }

    /// A receiver that hears of each new version.
    pub fn subscribe(&self) -> watch::Receiver<Arc<AppliedConfiguration>> {
        self.applied.subscribe()
    }

    /// The host's own settings, without the stored ones.
    pub fn own(&self) -> LoadedSettings {
        self.own.lock().clone()
    }

    /// Changes the host's own settings or defaults, by what it learns while it starts. This must precede the creation
    /// of its `HostState`, which copies them.
    pub fn change_own<T>(&self, change: impl FnOnce(&mut LoadedSettings) -> T) -> T {
        let mut own = self.own.lock();
        let result = change(&mut own);
        self.applied.send_replace(apply(&own, &self.applied().stored));
        result
    }

    /// Applies what the cluster stores. Returns `None` if that has not changed.
    pub(super) fn follow(&self, stored: &StoredConfiguration) -> Option<Arc<AppliedConfiguration>> {
        let own = self.own.lock();
        if self.applied().stored == *stored {
            return None;
        }
        let applied = apply(&own, stored);
        self.applied.send_replace(applied.clone());
        tracing::info!(version = stored.version(), "this host uses the configuration that the cluster stores");
        for (key, why) in &applied.effective.unusable {
            tracing::warn!("this host cannot use the stored value of {key}: {why}");
        }
        Some(applied)
    }

    /// One condition for each stored key that this host does not use.
    pub fn conditions(&self) -> Vec<Condition> {
        let applied = self.applied();
        let own = self.own.lock();
        let subject = |key: &str| Subject::Setting(key.to_owned());
        let mut conditions = Vec::new();
        for (key, origin) in own.origins.iter().filter(|(key, _)| applied.effective.overridden.contains(*key)) {
            let message =
                format!("{key} has a value of this host's own (from {origin}), which overrides the cluster's");
            conditions.push(Condition::new(&CONFIGURATION_OVERRIDDEN, subject(key), message));
        }
        for (key, why) in &applied.effective.unusable {
            let message = format!("this host cannot use the cluster's value of {key}, and runs without it: {why}");
            conditions.push(Condition::new(&CONFIGURATION_UNUSABLE, subject(key), message));
        }
        if applied.effective.is_held_closed {
            let message = "access.required is off, but this host stays closed, and will refuse its next start. Turn \
                           access.required on, or restart the host with `insecure = true`";
            conditions.push(Condition::new(&CONFIGURATION_UNUSABLE, subject(ACCESS_REQUIRED_KEY), message.to_owned()));
        }
        if applied.stored.is_backup_folder_held() && !own.origins.contains_key(BACKUP_FOLDER_KEY) {
            let message = "this cluster is a copy, so it writes no backups to the original's backups.folder. If the \
                           original no longer runs, run `telegraft machine calls release --machine main`";
            conditions.push(Condition::new(&BACKUP_FOLDER_HELD, subject(BACKUP_FOLDER_KEY), message.to_owned()));
        }
        conditions
    }
}
