//! The inputs of a turn.

use bytes::Bytes;
use telegraft_ports::Outcome;
use telegraft_raft::{ConfChangeV2, Index, Message, NodeId, Term};

/// Something that happened since the last turn.
pub enum Input<R> {
    /// The oldest `count` writes handed to [`Ports::persist`](telegraft_ports::Ports::persist) and not yet reported are
    /// durable.
    Persisted {
        /// The number of durable writes.
        count: usize,
    },
    /// These entries, the oldest handed to [`Ports::apply`](telegraft_ports::Ports::apply) and not yet reported, have
    /// been applied.
    Applied(Vec<AppliedEntry>),
    /// The machine holds the snapshot handed to [`Ports::restore`](telegraft_ports::Ports::restore), durably.
    Restored,
    /// A message from a peer.
    Peer(Message),
    /// The network could not deliver to this peer, or nothing has been heard from it for too long. A runner must notice
    /// the latter on its own while the node is quiescent.
    Unreachable(NodeId),
    /// The snapshot sent to this peer arrived, or did not.
    SnapshotSent {
        /// The peer that the snapshot was sent to.
        to: NodeId,
        /// Whether the whole snapshot was delivered.
        arrived: bool,
    },
    /// One unit of the core's time passed.
    Tick,
    /// A client's write.
    Write(Write<R>),
    /// A client's read. It is answered once this node's machine has applied everything that was committed when the read
    /// arrived, whichever node leads.
    Read(R),
    /// A request for the [metadata](crate::Node::snapshot_meta) of a snapshot of this node's machine.
    DescribeSnapshot {
        /// The index that the machine had applied.
        index: Index,
        /// Receives the metadata.
        responder: R,
    },
    /// An operator's membership change; answered like a write.
    ChangeMembers {
        /// The requested change.
        change: ConfChangeV2,
        /// Receives the result.
        responder: R,
    },
    /// An operator's request to transfer leadership to this peer. It is abandoned after an election timeout. A follower
    /// forwards it.
    TransferLeader(NodeId),
}

/// A client's write.
pub struct Write<R> {
    /// Data of the log entry to propose.
    pub data: Bytes,
    /// Receives the result.
    pub responder: R,
}

/// The result of applying one entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppliedEntry {
    /// The entry's index.
    pub index: Index,
    /// The entry's term.
    pub term: Term,
    /// The machine's result.
    pub outcome: Outcome,
    /// The index that its writer is told; see [`index_of_effect`](telegraft_ports::Machine::index_of_effect).
    pub index_of_effect: Index,
}

impl AppliedEntry {
    /// The result of an entry that repeats no earlier one.
    pub fn new(index: Index, term: Term, outcome: Outcome) -> Self {
        Self { index, term, outcome, index_of_effect: index }
    }
}
