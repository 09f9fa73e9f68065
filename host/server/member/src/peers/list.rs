//! The other hosts, and the queues of messages to them. Owns what follows from all of them together: whether they shut
//! this host out, and how long ticks are. `roster` decides who is on the list.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
};

use parking_lot::{Mutex, RwLock};
use telegraft_raft::{Message, NodeId};
use tokio::sync::Notify;

use super::{outboxes::Outboxes, peer::PeerState};

/// Maximum factor by which ticks are longer.
pub const STRETCH_MAX: u32 = 8;

/// The other hosts of the cluster.
pub struct Peers {
    list: RwLock<List>,
    /// The factor by which this host wants ticks to be longer.
    own_stretch: AtomicU32,
    /// The peers whose accepted streams have ended, until `silence` takes care of the quiescent nodes.
    ended_streams: Mutex<BTreeSet<NodeId>>,
    stream_ended: Notify,
}

#[derive(Default)]
struct List {
    states: Arc<BTreeMap<NodeId, Arc<PeerState>>>,
    /// Dropping a peer's queues ends the task that sends from them.
    outboxes: BTreeMap<NodeId, Outboxes>,
}

impl Default for Peers {
    fn default() -> Self {
        Self {
            list: RwLock::default(),
            own_stretch: AtomicU32::new(1),
            ended_streams: Mutex::default(),
            stream_ended: Notify::new(),
        }
    }
}

impl Peers {
    /// The other hosts by id, as they are now.
    pub fn all(&self) -> Arc<BTreeMap<NodeId, Arc<PeerState>>> {
        self.list.read().states.clone()
    }

    /// The peer's state, if `id` is another host of the cluster.
    pub fn get(&self, id: NodeId) -> Option<Arc<PeerState>> {
        self.list.read().states.get(&id).cloned()
    }

    /// Adds a peer, or replaces the one with its id.
    pub fn insert(&self, peer: Arc<PeerState>, outboxes: Outboxes) {
        let mut list = self.list.write();
        list.outboxes.insert(peer.address.id, outboxes);
        Arc::make_mut(&mut list.states).insert(peer.address.id, peer);
    }

    /// Removes a peer, which ends the streams to it.
    pub fn remove(&self, id: NodeId) {
        let mut list = self.list.write();
        list.outboxes.remove(&id);
        Arc::make_mut(&mut list.states).remove(&id);
    }

    /// Adds a peer that gets no Raft messages, for tests.
    #[doc(hidden)]
    pub fn add_for_tests(&self, id: NodeId, channel: tonic::transport::Channel) -> Arc<PeerState> {
        let address = telegraft_config::settings::HostAddress { id, client: String::new(), peer: String::new() };
        let peer = Arc::new(PeerState::new(address, 0, channel.clone(), channel));
        self.insert(peer.clone(), Outboxes::new().0);
        peer
    }

    /// Queues a group's message. Returns `false` if its queue is full. A message to an unknown host is dropped.
    pub fn send(&self, group: u64, message: Message) -> bool {
        self.list.read().outboxes.get(&message.to).is_none_or(|outboxes| outboxes.send(group, message))
    }

    /// Why another host refuses this one; `None` if none does.
    pub fn refusal_message(&self) -> Option<String> {
        self.all().iter().find_map(|(id, peer)| {
            Some(format!("host {id} refuses this host: {}; see docs/operating/repair/no-leader.md", peer.refusal()?))
        })
    }

    /// Why this host must not answer from its own data; `None` if it may.
    ///
    /// It must not if a majority of the hosts that it knows refuse it: then its data belongs to another cluster, or is
    /// outdated. Fewer refusals prove nothing, because the refusing host may be the wrong one: a host that all others
    /// refuse refuses each of them too.
    pub fn shut_out_message(&self) -> Option<String> {
        let peers = self.all();
        let hosts = peers.len() + 1;
        let majority = hosts / 2 + 1;
        let refusing = peers.values().filter(|peer| peer.refusal().is_some()).count();
        if refusing < majority { None } else { self.refusal_message() }
    }

    /// The factor by which ticks are longer than `raft.tick`, because a host has many groups awake (the replicas'
    /// `ticks`). It is the largest that a connected host wants: a leader's heartbeats must fit its followers' timeouts.
    pub fn stretch(&self) -> u32 {
        let list = self.list.read();
        let wanted = list.states.values().map(|peer| peer.liveness().stretch());
        wanted.fold(self.own_stretch(), u32::max).min(STRETCH_MAX)
    }

    /// The factor that this host wants, and tells the others.
    pub fn own_stretch(&self) -> u32 {
        self.own_stretch.load(Relaxed)
    }

    /// Asks all hosts for ticks that are longer by this factor.
    pub fn set_own_stretch(&self, factor: u32) {
        self.own_stretch.store(factor, Relaxed);
    }

    /// Records that the stream to a peer has ended, runs `first_steps`, and only then wakes the task that waits in
    /// [`Self::until_stream_ends`].
    pub async fn end_stream(&self, id: NodeId, first_steps: impl Future<Output = ()>) {
        self.ended_streams.lock().insert(id);
        first_steps.await;
        self.stream_ended.notify_one();
    }

    /// Waits until a stream has ended.
    pub async fn until_stream_ends(&self) {
        self.stream_ended.notified().await;
    }

    /// Whether the stream to a peer has ended since the last call.
    pub fn take_ended_stream(&self, id: NodeId) -> bool {
        self.ended_streams.lock().remove(&id)
    }
}

#[cfg(test)]
mod tests {
    use tonic::transport::Endpoint;

    use super::*;

    #[tokio::test]
    async fn a_host_is_shut_out_by_a_majority_alone() {
        let peers = Peers::default();
        let [second, third] =
            [2, 3].map(|id| peers.add_for_tests(id, Endpoint::from_static("http://127.0.0.1:1").connect_lazy()));
        assert_eq!(peers.shut_out_message(), None);
        third.record_refusal("the caller is of another cluster");
        assert!(
            peers.refusal_message().is_some() && peers.shut_out_message().is_none(),
            "host 3 may be the one of another cluster"
        );
        second.record_refusal("the caller is of another cluster");
        assert_eq!(
            peers.shut_out_message().as_deref(),
            Some("host 2 refuses this host: the caller is of another cluster; see docs/operating/repair/no-leader.md")
        );
    }
}
