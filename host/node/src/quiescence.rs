//! Quiescence: the nodes of an idle group ignore ticks, so that the group costs nothing. This module decides when a
//! node becomes quiescent, and what wakes it.
//!
//! The leader of an idle group announces quiescence in its last heartbeat ([`QUIESCE_CONTEXT`]). From then on it
//! ignores ticks, and so does each follower that has the same log and waits for nothing. Every input that may need
//! ticks wakes a node: a request, a message that is not a response to a heartbeat, a peer that cannot be reached.
//!
//! Safety does not depend on quiescence. Ticks only make a node ask again, campaign or step down, and a voter that
//! ignores them refuses its vote for longer (see `lease.rs`). A node that is awake while the others are quiescent,
//! because it missed the heartbeat or was restarted, soon campaigns, which wakes the leader. A quiescent node cannot
//! notice that its leader is gone: the runner must report it ([`Input::Unreachable`](crate::Input::Unreachable)).
//! A node that does not vote, or has not learned of its promotion, never campaigns. It asks the voters to wake up
//! instead ([`WAKE_CONTEXT`]). A new learner knows no voters yet, so the leader stays awake while a learner lacks
//! entries, unless the runner has promised to wake it ([`Node::excuse_learners`](crate::Node::excuse_learners)).

use telegraft_raft::{
    Index, Message, MessageKind, NodeId, PeerProgress, Term,
    defects::{self, Defect},
};

/// The `context` of a leader's last heartbeat. It needs no response, but may get one.
const QUIESCE_CONTEXT: &[u8] = b"quiesce";

/// The `context` of a wake-up: a heartbeat response that answers no heartbeat. It wakes a leader, and is not passed to
/// the leader's core. Older versions, which do not know it, take it for a late response.
const WAKE_CONTEXT: &[u8] = b"wake";

/// Whether a node is quiescent, or for how long it has been idle.
pub(crate) struct Quiescence {
    /// Number of idle ticks after which a leader becomes quiescent; `None`: never.
    after_ticks: Option<u32>,
    idle_ticks: u32,
    /// Number of ticks since the last message of a leader, or since the node has last asked for one.
    ticks_without_leader: u32,
    quiescent: bool,
    /// Whether a peer was reported unreachable since the node was last quiescent. The core may still count it as
    /// active.
    has_lost_peer: bool,
    /// The learners for which the runner will wake this leader.
    excused_learners: Vec<NodeId>,
    /// The members whose disks have stalled. Their acknowledgements will wake this leader.
    pub(crate) stalled_members: Vec<NodeId>,
}

impl Quiescence {
    pub(crate) fn new(after_ticks: Option<u32>) -> Self {
        let excused = Vec::new();
        Quiescence {
            after_ticks,
            idle_ticks: 0,
            ticks_without_leader: 0,
            quiescent: false,
            has_lost_peer: false,
            excused_learners: excused,
            stalled_members: Vec::new(),
        }
    }

    pub(crate) fn set_excused_learners(&mut self, learners: impl Iterator<Item = NodeId>) {
        self.excused_learners.clear();
        self.excused_learners.extend(learners);
    }

    /// Changes the number of idle ticks, unless the node is never to become quiescent.
    pub(crate) fn set_idle_ticks(&mut self, ticks: u32) {
        self.after_ticks = self.after_ticks.map(|_| ticks);
    }

    pub(crate) fn is_quiescent(&self) -> bool {
        self.quiescent
    }

    pub(crate) fn begin(&mut self) {
        self.quiescent = true;
        self.has_lost_peer = false;
    }

    pub(crate) fn record_lost_peer(&mut self) {
        self.has_lost_peer = true;
    }

    pub(crate) fn has_lost_peer(&self) -> bool {
        self.has_lost_peer
    }

    /// Wakes the node, and restarts the count of idle ticks.
    pub(crate) fn wake(&mut self) {
        self.quiescent = false;
        self.idle_ticks = 0;
    }

    pub(crate) fn tick(&mut self) {
        self.idle_ticks = self.idle_ticks.saturating_add(1);
        self.ticks_without_leader = self.ticks_without_leader.saturating_add(1);
    }

    /// Restarts the count of ticks without a leader, if the message is a leader's.
    pub(crate) fn observe_message(&mut self, message: &Message) {
        if matches!(message.kind, MessageKind::Heartbeat | MessageKind::Append | MessageKind::Snapshot) {
            self.ticks_without_leader = 0;
        }
    }

    /// Whether no leader was heard for `ticks` ticks, in a group whose leader may be quiescent. If so, the count begins
    /// again, so that the result is true only once per period. With the defect of class 106, it is never true.
    pub(crate) fn misses_leader(&mut self, ticks: u32) -> bool {
        let misses = self.after_ticks.is_some() && self.ticks_without_leader >= ticks;
        if misses {
            self.ticks_without_leader = 0;
        }
        misses && !defects::active(Defect::QuiescentWithoutMember)
    }

    /// Whether the node has been idle for long enough to become quiescent, plus `more_ticks`.
    pub(crate) fn is_due(&self, more_ticks: u32) -> bool {
        !self.quiescent && self.after_ticks.is_some_and(|after| self.idle_ticks >= after.saturating_add(more_ticks))
    }

    /// Whether a group may become quiescent although `member` lacks entries. The member must have been silent in this
    /// check-quorum interval and in the one before. And something must wake the group when the member is back: a voter
    /// does that itself by campaigning, and for a learner the runner must have promised it.
    pub(crate) fn may_leave_out(&self, id: NodeId, member: &PeerProgress) -> bool {
        // Right after an interval has begun, even a live member has not responded in it. Class 106 ignores the interval
        // before, and so takes such a member for silent.
        let active_before = member.active_before && !defects::active(Defect::QuiescentWithoutMember);
        !member.recent_active && !active_before && (!member.is_learner || self.excused_learners.contains(&id))
    }
}

/// Whether `member` gets the last heartbeat of a leader whose log ends at `last`. One that is left out campaigns.
pub(crate) fn gets_last_heartbeat(member: &PeerProgress, last: Index) -> bool {
    // At the beginning of a check-quorum interval, the slowest member has not responded yet.
    (member.recent_active || member.active_before) && member.match_index == last
}

/// The message that wakes `to` if it leads.
pub(crate) fn wake_up_message(from: NodeId, to: NodeId, term: Term) -> Message {
    Message { term, context: WAKE_CONTEXT.into(), ..Message::new(MessageKind::HeartbeatResponse, from, to) }
}

pub(crate) fn is_wake_up(message: &Message) -> bool {
    message.kind == MessageKind::HeartbeatResponse && message.context == WAKE_CONTEXT
}

/// The heartbeat after which its receiver may become quiescent. The receiver must have acknowledged the entry at
/// `commit`.
pub(crate) fn last_heartbeat(from: NodeId, to: NodeId, term: Term, commit: Index) -> Message {
    Message { term, commit, context: QUIESCE_CONTEXT.into(), ..Message::new(MessageKind::Heartbeat, from, to) }
}

pub(crate) fn is_last_heartbeat(message: &Message) -> bool {
    message.kind == MessageKind::Heartbeat && message.context == QUIESCE_CONTEXT
}

pub(crate) fn answers_last_heartbeat(message: &Message) -> bool {
    message.kind == MessageKind::HeartbeatResponse && message.context == QUIESCE_CONTEXT
}

/// Whether a quiescent node stays quiescent after this message.
pub(crate) fn keeps_quiescent(message: &Message) -> bool {
    message.kind == MessageKind::HeartbeatResponse || is_last_heartbeat(message)
}

#[cfg(test)]
mod tests {
    use telegraft_raft::ProgressState;

    use super::*;

    #[test]
    fn a_member_with_the_whole_log_is_told_unless_it_was_silent_for_two_intervals() {
        let member = |active_before, recent_active| PeerProgress {
            match_index: 7,
            next_index: 8,
            state: ProgressState::Replicate,
            pending_snapshot: 0,
            recent_active,
            active_before,
            is_learner: false,
            paused: false,
            inflights: 0,
            inflights_full: false,
        };
        assert!(gets_last_heartbeat(&member(false, true), 7));
        assert!(gets_last_heartbeat(&member(true, false), 7), "it is about to respond");
        assert!(!gets_last_heartbeat(&member(false, false), 7));
        assert!(!gets_last_heartbeat(&member(true, true), 8));
    }
}
