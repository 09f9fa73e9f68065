//! The list of other hosts that this host has connections to. It follows the directory, and the addresses that hosts
//! report when they open a stream.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use telegraft_config::settings::HostAddress;
use telegraft_directory::State;
use telegraft_ports::chain;
use telegraft_proto::internal::HostState as Standing;
use telegraft_raft::{Index, NodeId};
use telegraft_server_base::{
    process::faults::{Faults, spawn_task},
    refusal::{Cause, Refusal},
};
use telegraft_server_member::{
    calling::{
        dial::Callee,
        identity::{Caller, channel, relay_channel},
        slow_links,
    },
    host::state::HostState,
    peers::{
        heartbeats,
        outboxes::Outboxes,
        peer::{Link, PeerState},
    },
};

use super::{silence, streams::PeerSender};
use crate::group::groups::Groups;

/// Maximum number of hosts on the list, which is more than a cluster may have.
const PEERS_MAX: usize = 128;
/// How long a host must still be heard at its address after a call from another one, before that caller is a duplicate.
/// The last messages of a host that has moved may be late. The longest pause that they may announce comes on top.
const OVERLAP_MIN: Duration = Duration::from_secs(1);

/// The list of other hosts. Cheap to clone.
#[derive(Clone)]
pub struct Roster {
    host: Arc<HostState>,
    groups: Groups,
    faults: Faults,
    /// The hosts that a recovery has given up, and that the directory may still list.
    lost: Arc<[NodeId]>,
    /// Held from a look at the list until the change that follows from it.
    changing: Arc<Mutex<()>>,
}

impl Roster {
    /// Starts with the hosts that this one learned of when it joined. Never calls those that are `lost`. Must be called
    /// within the runtime.
    pub fn start(host: Arc<HostState>, groups: Groups, faults: Faults, lost: &[NodeId]) -> Self {
        let roster = Self { host, groups, faults, lost: lost.into(), changing: Arc::default() };
        let member = &roster.host.member;
        member.hosts.iter().for_each(|address| roster.update_address(address, member.as_of));
        let mut directory = roster.host.directory.subscribe();
        let mut known = directory.borrow_and_update().clone();
        roster.apply_directory_changes(&State::default(), &known);
        let following = roster.clone();
        spawn_task("roster", roster.faults.clone(), async move {
            while directory.changed().await.is_ok() {
                let state = directory.borrow_and_update().clone();
                following.apply_directory_changes(&known, &state);
                known = state;
            }
        });
        spawn_task("silence", roster.faults.clone(), silence::watch(roster.host.clone(), roster.groups.clone()));
        roster
    }

    /// Records the address of a host that has opened a stream. It is newer than the directory's.
    ///
    /// # Errors
    ///
    /// Fails if the same host has an open stream from another address.
    pub fn record_caller(&self, caller: &Caller) -> Result<(), Refusal> {
        let Caller { address, as_of } = caller;
        if let Some(known) = self.host.peer(address.id)
            && known.connected()
            && known.address != *address
        {
            let silence = known.liveness().silence(Instant::now());
            let pause = heartbeats::interval_for_strangers(self.host.peers.all().len());
            // If the known address is still heard long after the first call from the new one, the host has not just
            // moved: two processes run under its id.
            let has_overlapped =
                silence + pause + OVERLAP_MIN < self.host.outsiders.record_rival(address.id, &address.peer);
            // Only the directory says which of the two is the member, so that they cannot keep each other out.
            let directory = self.host.directory.current();
            let is_recorded = directory.host(address.id).is_some_and(|host| host.peer_address == known.address.peer);
            if has_overlapped && is_recorded && directory.index >= *as_of {
                return Err(self.host.outsiders.refuse_duplicate(address.id, &address.peer, &known.address.peer));
            }
            let message = format!(
                "host {} is connected from {}, and now also from {}: if it has not just moved, two processes run as this host; \
                 stop one of them",
                address.id, known.address.peer, address.peer
            );
            return Err(Refusal::new(Cause::NoMember, message));
        }
        self.update_address(address, (*as_of).max(self.host.directory.current().index));
        Ok(())
    }

    /// Applies the changes between two states of the directory. Unchanged records are skipped, because a host itself
    /// may have reported a newer address.
    fn apply_directory_changes(&self, before: &State, state: &State) {
        let changed = state.hosts.values().filter(|host| before.hosts.get(&host.id) != Some(host));
        for host in changed.filter(|host| host.id != self.host.id()) {
            if host.state() == Standing::Removed {
                self.forget(host.id, state.index);
            } else {
                let address =
                    HostAddress { id: host.id, client: host.client_address.clone(), peer: host.peer_address.clone() };
                self.update_address(&address, state.index);
            }
        }
    }

    /// Connects to a host, or to its new address, unless a newer address is known.
    fn update_address(&self, address: &HostAddress, as_of: Index) {
        // The directory of a migrated cluster has no address of a host until that host has reported it.
        if address.id == self.host.id() || address.peer.is_empty() || self.lost.contains(&address.id) {
            return;
        }
        let _changing = self.changing.lock();
        let known = self.host.peer(address.id);
        if known.is_none() && self.host.peers.all().len() >= PEERS_MAX {
            tracing::warn!(peer = address.id, "a host is ignored: too many hosts claim to belong to this cluster");
            return;
        }
        if known.as_ref().is_some_and(|known| known.address == *address || known.as_of > as_of) {
            return;
        }
        self.connect(address, as_of, Link::UNMEASURED);
    }

    /// Puts a host on the list with new connections, which end any earlier ones. The caller holds `changing`.
    fn connect(&self, address: &HostAddress, as_of: Index, link: Link) {
        let at = &address.peer;
        let callee = || Callee::member(&self.host, address.id).with_slowness(link.slowness);
        let connect = || anyhow::Ok((channel(at, callee())?, channel(at, callee())?, relay_channel(at, callee())?));
        let (call_channel, message_channel, client_channel) = match connect() {
            Ok(channels) => channels,
            Err(error) => {
                tracing::error!(peer = address.id, "a host's address cannot be used: {}", chain(&*error));
                return;
            }
        };
        tracing::info!(peer = address.id, address = address.peer, "another host of the cluster");
        let peer = PeerState::new(address.clone(), as_of, call_channel, client_channel).with_link(link);
        let peer = Arc::new(match self.host.peer(address.id) {
            Some(known) => peer.moved_from(&known),
            None => peer,
        });
        let (outbox, messages) = Outboxes::new();
        let sender = PeerSender::new(self.host.clone(), self.groups.clone(), peer.clone(), message_channel);
        self.host.peers.insert(peer.clone(), outbox);
        let roster = self.clone();
        spawn_task("peer", self.faults.clone(), async move {
            tokio::select! {
                biased;
                () = sender.run(messages) => {}
                () = roster.adapt_to_link(&peer) => {}
            }
        });
    }

    /// Replaces the connections to a peer when their time limits no longer fit the link. Never returns, because the
    /// sender of the old connections must still report what it has lost.
    async fn adapt_to_link(&self, peer: &Arc<PeerState>) {
        let link = slow_links::until_changed(&self.host, peer).await;
        {
            let _changing = self.changing.lock();
            let id = peer.address.id;
            // The peer may have moved or left meanwhile.
            if self.host.peer(id).is_some_and(|current| Arc::ptr_eq(&current, peer)) {
                tracing::warn!(peer = id, round_trip = ?link.round_trip, "a link's time limits have changed");
                self.connect(&peer.address, peer.as_of, link);
            }
        }
        std::future::pending().await
    }

    /// Removes a host that has left the cluster at the directory's index `as_of`, unless its address is newer than
    /// that.
    fn forget(&self, id: u64, as_of: Index) {
        let _changing = self.changing.lock();
        if self.host.peer(id).is_some_and(|known| known.as_of <= as_of) {
            tracing::info!(peer = id, "a host was removed from the cluster");
            self.host.peers.remove(id);
        }
    }
}

#[cfg(test)]
mod tests {
    use telegraft_config::settings::Settings;
    use telegraft_proto::internal::{DirectoryState, HostRecord};
    use tokio::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn the_newest_word_of_an_address_counts() {
        let host = HostState::standalone_for_tests(Settings::default());
        let (faults, _) = mpsc::unbounded_channel();
        let roster = Roster::start(host.clone(), Groups::default(), faults, &[]);
        let heard = |port, as_of| {
            let address = HostAddress { id: 2, client: format!("127.0.0.1:{port}"), peer: "127.0.0.1:1".into() };
            roster.record_caller(&Caller { address, as_of }).unwrap();
            host.client_address(2)
        };
        assert_eq!(heard(5, 6), "127.0.0.1:5");
        assert_eq!(heard(7, 7), "127.0.0.1:7");
        let directory = |port, index| {
            let record = HostRecord {
                id: 2,
                client_address: format!("127.0.0.1:{port}"),
                peer_address: "127.0.0.1:1".into(),
                ..HostRecord::default()
            };
            let mut state = State::from(DirectoryState { hosts: vec![record], ..DirectoryState::default() });
            state.index = index;
            state
        };
        roster.apply_directory_changes(&State::default(), &directory(5, 6));
        assert_eq!(host.client_address(2), "127.0.0.1:7", "this host replays what has long changed");
        roster.apply_directory_changes(&directory(5, 6), &directory(5, 8));
        assert_eq!(host.client_address(2), "127.0.0.1:7", "the directory has not heard of it yet");
        host.peer(2).unwrap().record_stream_opened();
        roster.apply_directory_changes(&directory(6, 8), &directory(5, 9));
        assert_eq!(host.client_address(2), "127.0.0.1:5");
        assert!(host.peer(2).unwrap().connected(), "its stream is open, whatever its address");
        let elsewhere = HostAddress { id: 2, client: "127.0.0.1:9".into(), peer: "127.0.0.1:2".into() };
        let two = roster.record_caller(&Caller { address: elsewhere, as_of: 9 }).unwrap_err();
        assert_eq!((two.cause, host.client_address(2)), (Cause::NoMember, "127.0.0.1:5".to_owned()));
        roster.forget(2, 8);
        assert_eq!(host.client_address(2), "127.0.0.1:5");
        roster.forget(2, 9);
        assert_eq!((host.client_address(2), host.peers.all().len()), (String::new(), 0));
    }
}
