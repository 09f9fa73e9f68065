//! What commands say while some hosts of a cluster still run an earlier release.

use telegraft_cli_base::failure::Failure;

/// The failure of something that a cluster's feature level does not allow.
pub fn needs_upgrade(what: &str) -> Failure {
    Failure::refused(format!("{what} needs all hosts of the cluster to run this version: finish the upgrade first"))
}
