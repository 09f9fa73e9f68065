//! A host's settings for the HTTP calls of modules (docs/operating/destinations.md).

use std::path::PathBuf;

use serde::Serialize;

/// What modules may call besides the destinations that the cluster lists.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct DestinationSettings {
    /// Whether every machine may call every port of this computer's loopback addresses.
    pub loopback: bool,
}

/// How secrets are encrypted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct SecretSettings {
    /// File with the keys, outside the data folder. A host with managed certificates has one in its credentials folder
    /// by default. Empty: this host can neither set nor use secrets.
    pub key_file: PathBuf,
}
