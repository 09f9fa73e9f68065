//! Tells the host that one of its replicas is halted, so that the replica's calls are forwarded to other hosts. Without
//! this hint, a host that has replicas of all machines never looks for calls to forward.

use std::sync::Arc;

use telegraft_server_member::host::{hints::HALT_REMINDER_INTERVAL, state::HostState};

use crate::group::state::GroupState;

/// Keeps the host's hint fresh while the replica is halted. Runs as long as the group.
pub(crate) async fn announce_halts(host: Arc<HostState>, group: Arc<GroupState>) {
    loop {
        group.status.until_halted().await;
        host.hints.note_own_halt();
        Box::pin(tokio::time::sleep(HALT_REMINDER_INTERVAL)).await;
    }
}
