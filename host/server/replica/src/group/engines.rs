//! Which engines the voters of a group have, while the cluster is being upgraded to a version with another one.

use std::sync::Arc;

use telegraft_machine::engine_name;
use telegraft_node::engines::{find_majority_engine, is_move_due};
use telegraft_raft::NodeId;
use telegraft_server_member::host::state::HostState;

/// The engines of these voters. `None`: the host is not connected.
fn engines(host: &HostState, voters: &[NodeId]) -> Vec<Option<Arc<str>>> {
    let engine_of = |id: &NodeId| {
        if *id == host.id() { Some(engine_name().into()) } else { host.peer(*id).and_then(|peer| peer.engine()) }
    };
    voters.iter().map(engine_of).collect()
}

/// The engine of a majority of these voters, counting only connected hosts. `None` if there is none.
pub fn engine_of_majority(host: &HostState, voters: &[NodeId]) -> Option<Arc<str>> {
    find_majority_engine(&engines(host, voters)).cloned()
}

/// Why no other host should be stopped now, if the machine waits on this host: it is about to move to this host's
/// engine. Until then only the hosts with the other engine can apply the newest writes.
pub fn pending_engine_change(host: &HostState, voters: &[NodeId]) -> Option<String> {
    is_move_due(&engines(host, voters), engine_name()).then(|| {
        "the machine is moving to this host's version of Telegraft: wait until that is done before you stop another host"
            .to_owned()
    })
}
