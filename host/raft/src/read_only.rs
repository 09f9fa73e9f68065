//! Linearizable reads without a log entry (thesis §6.4).
//!
//! Each request opens a *round*: the leader notes its commit index and sends heartbeats that carry the round's number.
//! A member that answers confirms that the sender led when the round opened, and when every earlier one did. So the
//! leader keeps, for each member, the highest round it answered; a round is confirmed when a quorum has answered it or
//! a later one. Numbers are never reused during a process's lifetime and responses of other terms are dropped, so a
//! late or repeated heartbeat response cannot confirm a round it does not belong to, whatever tokens the callers
//! choose.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use crate::defects::{self, Defect};
use crate::types::{Index, NodeId};

/// Maximum number of waiting requests. Further ones are dropped, as on a change of leadership. This limits the memory
/// of a leader without a quorum.
const REQUESTS_MAX: usize = 1 << 16;

/// A request for a read index: the node that asked (0 for this one), and the caller's token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ReadRequest {
    pub from: NodeId,
    pub context: Bytes,
}

#[derive(Clone, Debug)]
struct Round {
    number: u64,
    index: Index,
    request: ReadRequest,
}

/// The rounds in progress.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReadRounds {
    /// The number of the newest round that was ever opened.
    last_number: u64,
    open: VecDeque<Round>,
    /// For each member, the number of the highest round that it has answered.
    answered: BTreeMap<NodeId, u64>,
    /// Requests that wait for the first commit of the leader's term.
    postponed: Vec<ReadRequest>,
}

impl ReadRounds {
    /// Drops all requests. The numbering continues.
    pub fn reset(&mut self) {
        *self = ReadRounds { last_number: self.last_number, ..Default::default() };
    }

    pub fn is_full(&self) -> bool {
        self.open.len() + self.postponed.len() >= REQUESTS_MAX
    }

    pub fn postpone(&mut self, request: ReadRequest) {
        self.postponed.push(request);
    }

    pub fn take_postponed(&mut self) -> Vec<ReadRequest> {
        std::mem::take(&mut self.postponed)
    }

    /// Opens a round that will answer with `index`. The node itself counts as having answered it.
    pub fn open(&mut self, me: NodeId, index: Index, request: ReadRequest) {
        // A round's number is never reused, or a late response could confirm a newer round. Class 7 starts the
        // numbering over whenever no round is open.
        if defects::active(Defect::ReadRoundsReused) && self.open.is_empty() {
            self.last_number = 0;
            self.answered.clear();
        }
        self.last_number += 1;
        self.open.push_back(Round { number: self.last_number, index, request });
        self.answered.insert(me, self.last_number);
    }

    /// The `context` for heartbeats: the newest open round, or empty.
    pub fn heartbeat_context(&self) -> Bytes {
        match self.open.back() {
            Some(round) => Bytes::copy_from_slice(&round.number.to_le_bytes()),
            None => Bytes::new(),
        }
    }

    /// Records a heartbeat response. Returns whether it belongs to a round.
    pub fn record_response(&mut self, from: NodeId, context: &[u8]) -> bool {
        let Ok(number) = <[u8; 8]>::try_from(context).map(u64::from_le_bytes) else { return false };
        if number > self.last_number || self.open.is_empty() {
            return false;
        }
        let highest = self.answered.entry(from).or_default();
        *highest = number.max(*highest);
        true
    }

    /// The highest round that a member has answered.
    pub fn highest_round_answered_by(&self, id: NodeId) -> Option<u64> {
        self.answered.get(&id).copied()
    }

    /// Closes the rounds up to `number`. Returns their requests, with the indexes to answer.
    pub fn close_rounds_through(&mut self, number: u64) -> Vec<(ReadRequest, Index)> {
        let confirmed = self.open.iter().take_while(|round| round.number <= number).count();
        self.open.drain(..confirmed).map(|round| (round.request, round.index)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request() -> ReadRequest {
        ReadRequest { from: 0, context: Bytes::from_static(b"same") }
    }

    #[test]
    fn an_answer_confirms_its_round_and_those_before_it_only() {
        let mut rounds = ReadRounds::default();
        rounds.open(1, 10, request());
        let first = rounds.heartbeat_context();
        rounds.open(1, 12, request());
        assert!(rounds.record_response(2, &first));
        assert_eq!(rounds.highest_round_answered_by(2), Some(1));
        assert_eq!(rounds.close_rounds_through(1), vec![(request(), 10)]);
        assert!(rounds.record_response(2, &rounds.heartbeat_context()));
        assert!(rounds.record_response(2, &first), "late");
        assert_eq!(rounds.highest_round_answered_by(2), Some(2), "a late response revokes nothing");
        assert_eq!(rounds.close_rounds_through(2), vec![(request(), 12)]);
    }

    #[test]
    fn the_number_of_waiting_requests_is_bounded() {
        let mut rounds = ReadRounds::default();
        (1..REQUESTS_MAX).for_each(|_| rounds.open(1, 10, request()));
        assert!(!rounds.is_full());
        rounds.postpone(request());
        assert!(rounds.is_full());
    }

    #[test]
    fn an_answer_to_a_round_from_before_a_reset_confirms_nothing_new() {
        let mut rounds = ReadRounds::default();
        rounds.open(1, 10, request());
        let old = rounds.heartbeat_context();
        rounds.reset();
        rounds.open(1, 20, request());
        assert!(rounds.record_response(2, &old));
        assert!(rounds.close_rounds_through(rounds.highest_round_answered_by(2).unwrap()).is_empty());
        assert!(!rounds.record_response(2, b"x") && !rounds.record_response(2, &u64::MAX.to_le_bytes()));
    }
}
