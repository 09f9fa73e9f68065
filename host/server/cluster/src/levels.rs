//! The refusal of a request that needs a feature which some hosts of the cluster do not know yet.

use telegraft_directory::ClusterFeature;
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_member::host::state::HostState;

/// Refuses a request if the cluster lacks a feature level. If this host's directory says so, asks a majority first,
/// because it may be behind. `things` names what was requested, in the plural.
pub async fn require_level(host: &HostState, level: u32, things: &str) -> Result<(), Refusal> {
    let has_level = || host.directory.current().level >= level;
    if has_level() || (host.confirmations.confirm().await.is_some() && has_level()) {
        return Ok(());
    }
    let message = format!("{things} need all hosts of the cluster to run this version: finish the upgrade first");
    Err(Refusal::new(Cause::PreconditionFailed, message))
}

/// Refuses a request that needs `feature`, unless a cluster of `cluster_level` has it. `what` names the request in the
/// message, such as "shrinking a machine".
pub fn check_feature(feature: ClusterFeature, cluster_level: u32, what: &str) -> Result<(), Refusal> {
    check_at_least(feature.level(), cluster_level, what)
}

/// Like [`check_feature`], for a feature level that is not known in advance, such as the one that a backup needs.
pub fn check_at_least(needed_level: u32, cluster_level: u32, what: &str) -> Result<(), Refusal> {
    if cluster_level >= needed_level {
        return Ok(());
    }
    let message = format!(
        "{what} needs the feature level {needed_level}, and the cluster has {cluster_level}: upgrade all hosts first (docs/operating/upgrade.md)"
    );
    Err(Refusal::new(Cause::PreconditionFailed, message))
}
