//! Detects silent hosts. Each host sends something to every other host more than once in an election timeout, whatever
//! its groups do; quiescent nodes rely on being told when a host does not.

use std::{collections::BTreeSet, sync::Arc};

use telegraft_raft::NodeId;

use crate::server::{
    group::groups::Groups,
    state::{beat, host::HostState},
};

/// Informs all nodes whenever another host has not been heard from for the shortest election timeout.
pub async fn watch(host: Arc<HostState>, groups: Groups) {
    let raft = &host.settings.raft;
    let mut silent: BTreeSet<NodeId> = BTreeSet::new();
    loop {
        beat::wait(raft.host_heartbeat()).await;
        for (id, (peer, _)) in host.peers().iter() {
            if host.silence(peer) < raft.election_min {
                silent.remove(id);
            } else if silent.insert(*id) {
                Groups::tell_unreachable(groups.all(), *id).await;
            }
        }
    }
}
