//! Messages from peers that contradict this node's log or leader. The core refuses them, so they change nothing. But
//! they mean that one of the two logs is wrong: entries were lost, or belong to another group, or a host voted twice.
//! This module decides which of the core's refusals mean that.

use telegraft_raft::{Index, MessageKind, NodeId, StepError};

/// Maximum number of contradictions that wait for the runner. Further ones are dropped, since a peer repeats them.
const WAITING_MAX: usize = 16;

/// A message from a peer that contradicts this node's log or leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Contradiction {
    /// The peer that sent the message.
    pub from: NodeId,
    /// Why the core refused the message.
    pub why: StepError,
    /// Whether the peer sent the message as a leader.
    pub by_leader: bool,
}

impl Contradiction {
    /// The index of the entry in question, if there is one.
    pub fn index(&self) -> Option<Index> {
        match self.why {
            StepError::CommittedConflict(index) | StepError::BeyondLog(index) => Some(index),
            _ => None,
        }
    }
}

/// The contradictions that the runner has not taken yet.
#[derive(Default)]
pub(crate) struct Contradictions(Vec<Contradiction>);

impl Contradictions {
    /// Records a message that the core refused, if it is a contradiction.
    pub(crate) fn record_refusal(&mut self, from: NodeId, kind: MessageKind, why: StepError) {
        let contradicts = match why {
            StepError::BadTerm
            | StepError::BadEntries
            | StepError::BadSnapshot
            | StepError::TwoLeaders(_)
            | StepError::CommittedConflict(_)
            | StepError::BeyondLog(_) => true,
            // These messages are misdirected, late or no longer useful. They do not contradict the log.
            StepError::WrongReceiver(_)
            | StepError::BadSender(_)
            | StepError::UnknownPeer(_)
            | StepError::Stopped
            | StepError::Dropped => false,
        };
        if contradicts && self.0.len() < WAITING_MAX {
            self.0.push(Contradiction { from, why, by_leader: kind.is_from_leader() });
        }
    }

    pub(crate) fn take(&mut self) -> Vec<Contradiction> {
        std::mem::take(&mut self.0)
    }
}
