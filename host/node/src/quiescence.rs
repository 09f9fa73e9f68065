//! Quiescence: the nodes of an idle group ignore ticks, so that the group costs nothing. Owns when a node becomes
//! quiescent, and what wakes it.
//!
//! The leader of an idle group announces quiescence in its last heartbeat ([`QUIESCE`]). From then on it ignores ticks,
//! and so does each follower that has the same log and waits for nothing. Every input that may need ticks wakes a node:
//! a request, a message that is not a response to a heartbeat, a peer that cannot be reached.
//!
//! Safety does not depend on quiescence. Ticks only make a node ask again, campaign or step down, and a voter that
//! ignores them refuses its vote for longer (see `lease.rs`). A node that is awake while the others are quiescent,
//! because it missed the heartbeat or was restarted, soon campaigns, which wakes the leader. A quiescent node cannot
//! notice that its leader is gone: the runner must report it ([`Input::Unreachable`](crate::Input::Unreachable)).
//! A member that does not know that it votes never campaigns, so the leader stays awake while it lacks entries
//! ([`may_leave_out`]).

use telegraft_raft::{
    Index, Message, MessageKind, PeerProgress,
    defects::{self, Defect},
};

/// The `context` of a leader's last heartbeat. Nodes that do not know it respond as usual.
const QUIESCE: &[u8] = b"quiesce";

/// Whether a node is quiescent, or for how long it has been idle.
pub(crate) struct Quiescence {
    /// Number of idle ticks after which a leader becomes quiescent; `None`: never.
    after_ticks: Option<u32>,
    idle_ticks: u32,
    quiescent: bool,
    /// Whether a peer was reported unreachable since the node was last quiescent. The core may still count it as active.
    has_lost_peer: bool,
}

impl Quiescence {
    pub(crate) fn new(after_ticks: Option<u32>) -> Self {
        Quiescence { after_ticks, idle_ticks: 0, quiescent: false, has_lost_peer: false }
    }

    /// Changes the number of idle ticks, unless the node is never to become quiescent.
    pub(crate) fn set_after(&mut self, ticks: u32) {
        self.after_ticks = self.after_ticks.map(|_| ticks);
    }

    pub(crate) fn holds(&self) -> bool {
        self.quiescent
    }

    pub(crate) fn begin(&mut self) {
        (self.quiescent, self.has_lost_peer) = (true, false);
    }

    pub(crate) fn lose_peer(&mut self) {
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
    }

    /// Whether the node has been idle for long enough to become quiescent, plus `more_ticks`.
    pub(crate) fn is_due(&self, more_ticks: u32) -> bool {
        !self.quiescent && self.after_ticks.is_some_and(|after| self.idle_ticks >= after.saturating_add(more_ticks))
    }
}

/// Whether a group may become quiescent although `member` lacks entries: it is silent, and will campaign when it is back.
/// `conf_index` is the index of the newest configuration.
pub(crate) fn may_leave_out(member: &PeerProgress, conf_index: Index) -> bool {
    // Class 106: a member counts as silent as soon as a check-quorum interval begins, and as a voter in its own view.
    if defects::active(Defect::QuiescentWithoutMember) {
        return !member.recent_active && !member.is_learner;
    }
    // A member that has acknowledged nothing in this term may have any log. Waiting for it would keep all groups of a
    // stopped host awake.
    let lacks_configuration = (1..conf_index).contains(&member.match_index);
    !member.recent_active && !member.active_before && !member.is_learner && !lacks_configuration
}

/// Marks a heartbeat as the last one, after which its receiver may become quiescent.
pub(crate) fn last_heartbeat(heartbeat: Message) -> Message {
    Message { context: QUIESCE.into(), ..heartbeat }
}

pub(crate) fn is_last_heartbeat(message: &Message) -> bool {
    message.kind == MessageKind::Heartbeat && message.context == QUIESCE
}

/// Whether a quiescent node stays quiescent after this message.
pub(crate) fn permits(message: &Message) -> bool {
    message.kind == MessageKind::HeartbeatResponse || is_last_heartbeat(message)
}
