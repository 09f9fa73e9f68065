//! Messages between nodes.
//!
//! One struct serves all kinds of messages. Most fields are used by a few kinds only, and are zero otherwise;
//! [`MessageKind`] documents them.

use bytes::Bytes;

use crate::types::{Entry, Index, NodeId, Snapshot, Term};

/// The kind of a message, which decides the meaning of its fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum MessageKind {
    /// A follower forwards proposals to the leader: `entries` with payload and kind, but without term and index. Has no
    /// term.
    Propose,
    /// AppendEntries: `entries` follow the entry (`index`, `log_term`). `commit` is the sender's commit index.
    Append,
    /// The response to `Append` or `Snapshot`. `index` is the last index that now matches. With `reject`, it is the
    /// index that did not match; `reject_hint` is an index, and `log_term` its term, from which the leader can search
    /// for the last match.
    AppendResponse,
    /// RequestVote: the candidate's last entry is (`index`, `log_term`). `context` = [`CAMPAIGN_TRANSFER`] overrides
    /// leases.
    Vote,
    /// The response to `Vote`. `reject` is set if the vote is refused.
    VoteResponse,
    /// Like `Vote`, for the next `term`, which the sender has not entered yet. A granted response repeats its
    /// `context`.
    PreVote,
    /// The response to `PreVote`. `term` is the requested term if the vote is granted, otherwise the voter's own.
    PreVoteResponse,
    /// InstallSnapshot: `snapshot` replaces the receiver's log up to its index.
    Snapshot,
    /// Shows that the leader is alive. `commit` is at most the index that the receiver is known to have; `context`
    /// identifies a read round.
    Heartbeat,
    /// The response to `Heartbeat`, with its `context`.
    HeartbeatResponse,
    /// The leader asks the receiver to start an election at once (leadership transfer).
    TimeoutNow,
    /// A follower forwards a request for a read index to the leader; `context` identifies the request. Has no term.
    ReadIndex,
    /// The response to `ReadIndex`: the read is linearizable once `index` is applied; `context` identifies the request.
    ReadIndexResponse,
    /// Asks the leader to transfer leadership to `from`. Has no term.
    TransferLeader,
}

impl MessageKind {
    /// All kinds, in the order of their wire numbers.
    pub const ALL: [MessageKind; 14] = [
        MessageKind::Propose,
        MessageKind::Append,
        MessageKind::AppendResponse,
        MessageKind::Vote,
        MessageKind::VoteResponse,
        MessageKind::PreVote,
        MessageKind::PreVoteResponse,
        MessageKind::Snapshot,
        MessageKind::Heartbeat,
        MessageKind::HeartbeatResponse,
        MessageKind::TimeoutNow,
        MessageKind::ReadIndex,
        MessageKind::ReadIndexResponse,
        MessageKind::TransferLeader,
    ];

    /// The wire number of this kind. It is never 0, and never reused.
    pub fn to_wire(self) -> u32 {
        match self {
            MessageKind::Propose => 1,
            MessageKind::Append => 2,
            MessageKind::AppendResponse => 3,
            MessageKind::Vote => 4,
            MessageKind::VoteResponse => 5,
            MessageKind::PreVote => 6,
            MessageKind::PreVoteResponse => 7,
            MessageKind::Snapshot => 8,
            MessageKind::Heartbeat => 9,
            MessageKind::HeartbeatResponse => 10,
            MessageKind::TimeoutNow => 11,
            MessageKind::ReadIndex => 12,
            MessageKind::ReadIndexResponse => 13,
            MessageKind::TransferLeader => 14,
        }
    }

    /// The kind with this wire number; `None` if no peer may send it.
    pub fn from_wire(number: u32) -> Option<Self> {
        let at = usize::try_from(number).ok()?.checked_sub(1)?;
        Self::ALL.get(at).copied()
    }

    /// Whether the message is a response. A response from a node that is not a member is refused.
    pub(crate) fn is_response(self) -> bool {
        matches!(
            self,
            MessageKind::AppendResponse
                | MessageKind::VoteResponse
                | MessageKind::PreVoteResponse
                | MessageKind::HeartbeatResponse
                | MessageKind::ReadIndexResponse
        )
    }

    /// Whether the message has no term, because it is a forwarded request of the host.
    pub(crate) fn is_termless(self) -> bool {
        matches!(self, MessageKind::Propose | MessageKind::ReadIndex | MessageKind::TransferLeader)
    }

    /// Whether only the leader of the message's term sends this kind.
    pub fn is_from_leader(self) -> bool {
        matches!(self, MessageKind::Append | MessageKind::Snapshot | MessageKind::Heartbeat | MessageKind::TimeoutNow)
    }

    /// Whether the message must wait until the sender's state is durable, because its promise must survive a crash.
    pub(crate) fn waits_for_append(self) -> bool {
        matches!(self, MessageKind::AppendResponse | MessageKind::VoteResponse | MessageKind::PreVoteResponse)
    }
}

/// The `context` of a vote request on behalf of the leader: the voter need not wait for the end of the leader's lease.
pub const CAMPAIGN_TRANSFER: &[u8] = b"transfer";

/// A message from one node to another. [`MessageKind`] documents the fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// The kind of the message.
    pub kind: MessageKind,
    /// Id of the sender.
    pub from: NodeId,
    /// Id of the receiver.
    pub to: NodeId,
    /// The sender's term, except for kinds that document another meaning.
    pub term: Term,
    /// The term that belongs to `index`.
    pub log_term: Term,
    /// A log index.
    pub index: Index,
    /// Consecutive entries.
    pub entries: Vec<Entry>,
    /// A commit index.
    pub commit: Index,
    /// The vote of a hard state, for hosts that send their storage requests as messages.
    pub vote: NodeId,
    /// The snapshot of a `Snapshot` message.
    pub snapshot: Option<Box<Snapshot>>,
    /// Whether the request is refused.
    pub reject: bool,
    /// See [`MessageKind::AppendResponse`]. In a request for a vote and in its refusal: the term of the entry at
    /// `commit`.
    pub reject_hint: Index,
    /// Identifies a request or a round.
    pub context: Bytes,
}

impl Message {
    /// A message with every optional field empty.
    pub fn new(kind: MessageKind, from: NodeId, to: NodeId) -> Self {
        Message {
            kind,
            from,
            to,
            term: 0,
            log_term: 0,
            index: 0,
            entries: Vec::new(),
            commit: 0,
            vote: 0,
            snapshot: None,
            reject: false,
            reject_hint: 0,
            context: Bytes::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wire_numbers_round_trip() {
        for kind in MessageKind::ALL {
            assert_eq!(MessageKind::from_wire(kind.to_wire()), Some(kind));
        }
        assert_eq!(MessageKind::from_wire(0), None);
        assert_eq!(MessageKind::from_wire(15), None);
        assert_eq!(MessageKind::from_wire(u32::MAX), None);
    }
}
