//! The refusal of what needs calls or settings, while some hosts do not know them.

use telegraft_directory::ClusterFeature;
use telegraft_server_base::refusal::{Cause, Refusal};

/// Refuses what needs calls or settings in a cluster of this feature level, if not all of its hosts know them. `what` names it.
pub fn check_level(level: u32, what: &str) -> Result<(), Refusal> {
    check_at_least(ClusterFeature::Calls.level(), level, what)
}

/// The same for what needs another level.
pub fn check_at_least(needed: u32, level: u32, what: &str) -> Result<(), Refusal> {
    if level >= needed {
        return Ok(());
    }
    let message = format!(
        "{what} needs the feature level {needed}, and the cluster has {level}: upgrade all hosts first (docs/operating/upgrade.md)"
    );
    Err(Refusal::new(Cause::NotChanged, message))
}
