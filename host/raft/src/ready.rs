//! [`Ready`], the work that the core hands out to its host: writes, messages, and entries to apply.
//!
//! The rules, in the order in which they apply:
//!
//! 1. `snapshot`, `entries` and `hard_state` of one [`Ready`] are written together; a crash leaves all or none of them,
//!    and those of an earlier `Ready` are durable no later than those of a later one.
//! 2. `messages` may be sent before that; `messages_after_append` only once it is durable.
//! 3. Once it is durable the ticket is returned with [`Raft::persisted`](crate::Raft::persisted), in the order of the
//!    `Ready`s.
//! 4. `committed_entries` are applied in order, each once; then [`Raft::applied`](crate::Raft::applied) reports how
//!    far.
//!
//! With `async_storage_writes` the next `Ready` may be taken before the tickets of earlier ones are returned. Without
//! it, the host calls `persisted` and `applied` before it takes the next.

use crate::message::Message;
use crate::types::{Entry, HardState, Index, NodeId, ReadState, Snapshot, SoftState, Term};

/// One batch of work for the host. Nothing in it is handed out twice.
#[derive(Clone, Debug, Default)]
pub struct Ready {
    /// Leader and role, if they have changed since the last `Ready`. Need not be durable.
    pub soft_state: Option<SoftState>,
    /// Term, vote and commit index, if they have changed. Must be written atomically with `entries` and `snapshot`.
    pub hard_state: Option<HardState>,
    /// Entries to append to the log. They replace all entries in the log from the first one's index on.
    pub entries: Vec<Entry>,
    /// A snapshot to install, before `entries` are appended and before anything later is applied. It replaces the whole
    /// log. The ticket tells the core that the state machine has the snapshot, whose index counts as applied from then
    /// on.
    pub snapshot: Option<Snapshot>,
    /// Whether `hard_state` and `entries` must be durable before the ticket is returned, because there are entries, or
    /// term or vote has changed. If false, only the commit index has changed, which may be written lazily. A `snapshot`
    /// must always be installed durably before the ticket is returned.
    pub must_sync: bool,
    /// Messages to peers that may be sent at once. A leader's appends need not wait for its own disk (thesis §10.2.1).
    pub messages: Vec<Message>,
    /// Messages to peers that must not be sent before this `Ready` and all earlier ones are durable, because they make
    /// promises (votes, acknowledgements).
    pub messages_after_append: Vec<Message>,
    /// A receipt to pass to [`Raft::persisted`](crate::Raft::persisted) once this `Ready` is durable. Present if there
    /// is something to persist, or if a message to this node or to a peer waits for earlier writes.
    pub append: Option<AppendTicket>,
    /// Committed entries to apply, in order, after `snapshot`. With `async_storage_writes` they are already locally
    /// durable. Without it, some may be among this `Ready`'s `entries`, so persist these first.
    pub committed_entries: Vec<Entry>,
    /// Reads whose index is now known. Serve each once its index is applied.
    pub read_states: Vec<ReadState>,
}

impl Ready {
    /// Whether there is no work.
    pub fn is_empty(&self) -> bool {
        self.soft_state.is_none()
            && self.hard_state.is_none()
            && self.entries.is_empty()
            && self.snapshot.is_none()
            && self.messages.is_empty()
            && self.messages_after_append.is_empty()
            && self.append.is_none()
            && self.committed_entries.is_empty()
            && self.read_states.is_empty()
    }
}

/// The receipt for one append. Returning it proves that this append and all earlier ones are durable.
///
/// It contains the node's own vote and acknowledgement, which count only once they are durable, and the mark up to
/// which the unstable tail may be dropped. The mark has the index, the entry's term, and the term in which the receipt
/// was issued. A receipt from an earlier term proves nothing about the current log, because the entry at the same index
/// and term may have been overwritten and written again in between (the ABA problem).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppendTicket {
    pub(crate) sequence: u64,
    pub(crate) term: Term,
    pub(crate) stable: Option<StableMark>,
    pub(crate) snapshot: Option<Index>,
    pub(crate) self_messages: Vec<Message>,
}

/// The last entry that has been handed out to be persisted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StableMark {
    /// The entry's index.
    pub index: Index,
    /// The entry's term.
    pub term: Term,
}

impl AppendTicket {
    /// The ticket's position in the sequence of tickets, from 1.
    pub fn sequence(&self) -> u64 {
        self.sequence
    }

    /// The node's term when the ticket was issued.
    pub fn term(&self) -> Term {
        self.term
    }

    /// The entry that becomes stable with this receipt; `None` if no entry waits.
    pub fn stable(&self) -> Option<StableMark> {
        self.stable
    }

    /// The index of the snapshot that this append installs; `None` if there is none.
    pub fn snapshot_index(&self) -> Option<Index> {
        self.snapshot
    }

    /// The node's own votes and acknowledgements that take effect with the receipt.
    pub fn self_messages(&self) -> &[Message] {
        &self.self_messages
    }

    /// Whether the receipt has an effect besides delivering [`Self::self_messages`].
    pub fn confirms_storage(&self) -> bool {
        self.stable.is_some() || self.snapshot.is_some()
    }
}

/// The replication state of one member, as [`Status`] shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerProgress {
    /// Highest index known to match the leader's log.
    pub match_index: Index,
    /// The next index to send.
    pub next_index: Index,
    /// The way in which the leader sends to the member.
    pub state: crate::ProgressState,
    /// Index of the snapshot that is being sent; 0 if none.
    pub pending_snapshot: Index,
    /// Whether the member was heard from in the current check-quorum interval.
    pub recent_active: bool,
    /// Whether the member was heard from in the interval before that.
    pub active_before: bool,
    /// Whether the member is a learner.
    pub is_learner: bool,
    /// Whether sending is held back until the member answers.
    pub paused: bool,
    /// Number of unacknowledged append messages.
    pub inflights: usize,
    /// Whether the maximum number of unacknowledged messages or bytes is reached.
    pub inflights_full: bool,
}

/// The state of a node, for display and tests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// Id of the node.
    pub id: NodeId,
    /// Term, vote and commit index.
    pub hard_state: HardState,
    /// Leader and role.
    pub soft_state: SoftState,
    /// The index up to which entries are applied.
    pub applied: Index,
    /// Last index of the log.
    pub last_index: Index,
    /// The node that leadership is being transferred to; 0 for none.
    pub lead_transferee: NodeId,
    /// The members' progress by id; empty unless this node leads.
    pub progress: std::collections::BTreeMap<NodeId, PeerProgress>,
}
