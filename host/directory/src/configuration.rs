//! The keys of the hosts' configuration that the cluster stores (docs/operating/cluster-settings.md).
//!
//! The directory treats keys and values as text. Which keys exist and which values are valid differs between releases,
//! and all hosts must apply a command alike. So the host that takes a request checks it, and each host checks again
//! before it uses a value.

use std::{collections::BTreeMap, sync::Arc};

use telegraft_proto::internal::{self, Setting};

/// The key that a copy of a cluster must not use before its release.
pub const BACKUP_FOLDER_KEY: &str = "backups.folder";
/// The key that turns access control on.
pub const ACCESS_REQUIRED_KEY: &str = "access.required";

/// The stored keys. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredConfiguration {
    pub(crate) values: Arc<BTreeMap<String, String>>,
    pub(crate) version: u64,
    pub(crate) is_backup_folder_held: bool,
}

impl StoredConfiguration {
    /// The values by their keys. A value has the form of a flag's.
    #[must_use]
    pub fn values(&self) -> &BTreeMap<String, String> {
        &self.values
    }

    /// The index of the entry that has made the newest change; 0 if there was none.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Whether the stored `backups.folder` comes from the cluster of which this one is a copy, and awaits a release.
    #[must_use]
    pub fn is_backup_folder_held(&self) -> bool {
        self.is_backup_folder_held
    }

    /// The keys with their values, as messages have them.
    pub(crate) fn to_list(&self) -> Vec<Setting> {
        self.values.iter().map(|(name, value)| Setting { name: name.clone(), value: value.clone() }).collect()
    }

    /// The stored message. `None` before the first change, because a host of an earlier release may read the state.
    pub(crate) fn to_record(&self) -> Option<internal::StoredConfiguration> {
        (self.version > 0).then(|| internal::StoredConfiguration {
            values: self.to_list(),
            version: self.version,
            is_backup_folder_held: self.is_backup_folder_held,
        })
    }
}

impl From<internal::StoredConfiguration> for StoredConfiguration {
    fn from(record: internal::StoredConfiguration) -> Self {
        Self {
            values: Arc::new(record.values.into_iter().map(|Setting { name, value }| (name, value)).collect()),
            version: record.version,
            is_backup_folder_held: record.is_backup_folder_held,
        }
    }
}
