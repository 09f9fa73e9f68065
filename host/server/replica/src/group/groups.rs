//! The groups that have a replica on this host, by number. Peers' messages are routed with it.

use std::{collections::BTreeMap, sync::Arc};

use futures::FutureExt as _;
use parking_lot::{Mutex, RwLock};
use telegraft_node::Input;
use telegraft_raft::{Message, MessageKind};

use super::inbox::NodeHandle;

/// Maximum number of groups that wait to be started first. The others start in their order.
const WANTED_MAX: usize = 4_096;
/// Maximum number of peers' requests that are kept for a group that does not run yet.
const EARLY_MESSAGES_MAX: usize = 8;

/// A map from group numbers to nodes. Cheap to clone.
#[derive(Clone, Default)]
pub struct Groups(Arc<Inner>);

#[derive(Default)]
struct Inner {
    nodes: RwLock<BTreeMap<u64, NodeHandle>>,
    /// Groups that are needed now and do not run yet, with the votes that peers have asked them for. Without these, the
    /// first election of a new group would have to wait for a timeout.
    wanted: Mutex<BTreeMap<u64, Vec<Message>>>,
}

impl Groups {
    /// Registers a group that starts on this host.
    pub fn add(&self, group: u64, node: NodeHandle) {
        self.0.nodes.write().insert(group, node.clone());
        let early = self.0.wanted.lock().remove(&group);
        for message in early.into_iter().flatten() {
            // The inbox of a new node has room.
            let _ = node.send_input(Input::Peer(message)).now_or_never();
        }
    }

    /// Removes a group that stops on this host.
    pub fn remove(&self, group: u64) {
        self.0.nodes.write().remove(&group);
    }

    /// The node of one group.
    pub fn get(&self, group: u64) -> Option<NodeHandle> {
        self.0.nodes.read().get(&group).cloned()
    }

    /// Asks for a group that does not run yet to be started before the others. If `message` is a request for a vote, it
    /// is kept, and the group's node gets it when it starts.
    pub fn request_start(&self, group: u64, message: Option<Message>) {
        let mut wanted = self.0.wanted.lock();
        if wanted.len() >= WANTED_MAX && !wanted.contains_key(&group) {
            return;
        }
        let early = wanted.entry(group).or_default();
        if early.len() < EARLY_MESSAGES_MAX {
            early.extend(message.filter(|message| matches!(message.kind, MessageKind::PreVote | MessageKind::Vote)));
        }
    }

    /// The groups that are to be started first.
    pub fn wanted(&self) -> Vec<u64> {
        self.0.wanted.lock().keys().copied().collect()
    }

    /// Forgets a group that does not start on this host.
    pub fn forget(&self, group: u64) {
        self.0.wanted.lock().remove(&group);
    }

    /// The nodes of all groups.
    pub fn all(&self) -> Vec<NodeHandle> {
        self.0.nodes.read().values().cloned().collect()
    }
}
