//! The basic types of the core: terms, indexes, entries, durable state and configurations.

use bytes::Bytes;

/// The id of a member of the group; 0 means "no node".
pub type NodeId = u64;
/// The number of an election period; 0 is the term before the first election.
pub type Term = u64;
/// A position in the log, from 1; 0 means "no entry".
pub type Index = u64;

/// The kind of an entry, which decides how the core treats its payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntryKind {
    /// A payload for the state machine. Empty in the entry with which a new leader begins its term.
    Normal,
    /// A change of one member; see [`ConfChange`](crate::ConfChange).
    ConfChange,
    /// A change of any number of members; see [`ConfChangeV2`](crate::ConfChangeV2). An empty payload leaves the joint
    /// configuration.
    ConfChangeV2,
}

/// An entry of the replicated log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The term of the leader that created it.
    pub term: Term,
    /// The entry's index.
    pub index: Index,
    /// The kind of the payload.
    pub kind: EntryKind,
    /// The payload.
    pub data: Bytes,
}

impl Entry {
    /// Bytes that this entry counts in a message or a batch, which is roughly its size in protobuf. It is positive even
    /// for an empty entry, so that a batch cannot have an unlimited number of these.
    pub fn size(&self) -> u64 {
        let field = |value: u64| 1 + varint_size(value);
        let payload = if self.data.is_empty() { 0 } else { field(self.payload_size()) + self.payload_size() };
        field(0) + field(self.term) + field(self.index) + payload
    }

    /// Bytes of the payload alone, which count toward the limit of uncommitted bytes.
    pub fn payload_size(&self) -> u64 {
        self.data.len() as u64
    }
}

/// The state that a node must never forget, and must write atomically (Raft, figure 2: persistent state).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    /// The latest term that the node has seen.
    pub term: Term,
    /// The candidate that the node voted for in this term, or 0.
    pub vote: NodeId,
    /// The highest index known to be committed. It may be too low: losing it costs time, but is safe.
    pub commit: Index,
}

/// The members of the group in stored form. Every list is in ascending order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConfState {
    /// The voters; in a joint configuration, those of the incoming half.
    pub voters: Vec<NodeId>,
    /// Members that receive the log, but do not vote or count toward a quorum.
    pub learners: Vec<NodeId>,
    /// The voters of the outgoing half; empty unless the configuration is joint.
    pub voters_outgoing: Vec<NodeId>,
    /// Outgoing voters that become learners when the joint configuration is left.
    pub learners_next: Vec<NodeId>,
    /// Whether the leader automatically proposes to leave the joint configuration.
    pub auto_leave: bool,
}

/// The position of a snapshot in the log, and the membership there.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotMeta {
    /// The membership as of `index`.
    pub conf_state: ConfState,
    /// The last index that the snapshot includes; 0 for "no snapshot".
    pub index: Index,
    /// The term of the entry at `index`.
    pub term: Term,
}

/// The state of a state machine at an index, with the membership there.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Snapshot {
    /// The snapshot's position in the log, and the membership there.
    pub meta: SnapshotMeta,
    /// The state of the host's state machine, which the core ignores.
    pub data: Bytes,
}

/// The role of a node (Raft §5.1; pre-candidate: thesis §9.6).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The node accepts entries from a leader.
    Follower,
    /// The node asks whether it could win an election, without changing any node's term.
    PreCandidate,
    /// The node asks for votes in a new term.
    Candidate,
    /// The node decides the order of the log's entries in its term.
    Leader,
}

/// State that helps clients to find the leader, and need not be durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SoftState {
    /// The leader of the current term, or 0.
    pub leader: NodeId,
    /// This node's role.
    pub role: Role,
}

/// The answer to a request for a read index: a read is linearizable once `index` is applied (thesis §6.4).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadState {
    /// The commit index when the leader accepted the request.
    pub index: Index,
    /// The caller's token, as passed to `read_index`.
    pub context: Bytes,
}

/// Bytes of `value` encoded as a varint.
fn varint_size(value: u64) -> u64 {
    u64::from((u64::BITS - (value | 1).leading_zeros()).div_ceil(7))
}

/// Total size of `entries`, as batches count it.
pub(crate) fn entries_size(entries: &[Entry]) -> u64 {
    entries.iter().fold(0u64, |sum, e| sum.saturating_add(e.size()))
}

/// Total payload of `entries`.
pub(crate) fn payloads_size(entries: &[Entry]) -> u64 {
    entries.iter().fold(0u64, |sum, e| sum.saturating_add(e.payload_size()))
}

/// Number of `entries`, from the front, that fit in `max_bytes`; at least one if there are any.
pub(crate) fn count_within_bytes(entries: &[Entry], max_bytes: u64) -> usize {
    let mut size = 0u64;
    for (taken, entry) in entries.iter().enumerate() {
        size = size.saturating_add(entry.size());
        if size > max_bytes && taken > 0 {
            return taken;
        }
    }
    entries.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(len: usize) -> Entry {
        Entry { term: 1, index: 1, kind: EntryKind::Normal, data: Bytes::from(vec![0; len]) }
    }

    #[test]
    fn a_prefix_holds_at_least_one_entry_and_no_more_than_fits() {
        let entries = [entry(100), entry(100), entry(100)];
        assert_eq!(count_within_bytes(&entries, 0), 1);
        assert_eq!(count_within_bytes(&entries, 216), 2);
        assert_eq!(count_within_bytes(&entries, 215), 1);
        assert_eq!(count_within_bytes(&entries, u64::MAX), 3);
        assert_eq!(count_within_bytes(&[], 5), 0);
    }
}
