//! Which members do not use a CA yet, according to what they have announced.

use std::sync::atomic::Ordering::Relaxed;

use telegraft_directory::State;
use telegraft_proto::internal::SealedAuthority;
use telegraft_raft::NodeId;
use telegraft_server_member::host::state::HostState;

/// The generation of this kind of CA that a member has announced. `None` if it is down.
pub(crate) fn announced_generation(host: &HostState, id: NodeId, authority: &SealedAuthority) -> Option<u64> {
    if id == host.id() {
        let own = &host.authorities;
        let generation = if authority.is_for_peers { &own.peer_generation } else { &own.client_generation };
        return Some(generation.load(Relaxed));
    }
    let condition = host.peer(id).filter(|peer| peer.connected())?.condition();
    Some(if authority.is_for_peers { condition.peer_ca_generation } else { condition.client_ca_generation })
}

/// The members that are down, or do not use a CA yet. For the peer CA, also the hosts that are being replaced.
pub(crate) fn pending_hosts(host: &HostState, state: &State, authority: &SealedAuthority) -> Vec<NodeId> {
    let mut pending = state.member_ids();
    pending.retain(|id| announced_generation(host, *id, authority).is_none_or(|used| used < authority.generation));
    if authority.is_for_peers {
        pending.extend(state.returning_hosts());
    }
    pending
}
