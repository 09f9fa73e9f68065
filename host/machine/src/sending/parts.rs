//! The responses that a leader is passing on in parts. Owns the positions by which the machine tells their attempts
//! apart, and applies each part once.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message as _;
use telegraft_proto::{
    internal::EndedCall,
    v1::{CallResult, ResponsePosition, call_result::Outcome},
};
use telegraft_raft::Index;

/// The attempts that have had parts, and have not ended.
#[derive(Debug)]
pub(super) struct OpenResponses {
    /// Higher than that of every earlier sender of this machine.
    sender_index: Index,
    last_attempt: u64,
    /// Where each continues, by its call.
    positions: BTreeMap<u64, ResponsePosition>,
}

impl OpenResponses {
    pub fn new(sender_index: Index) -> Self {
        Self { sender_index, last_attempt: 0, positions: BTreeMap::new() }
    }

    /// The beginning of an attempt that is later than all others.
    fn new_attempt(&mut self) -> ResponsePosition {
        self.last_attempt += 1;
        ResponsePosition { sender_index: self.sender_index, attempt: self.last_attempt, offset: 0 }
    }

    /// The entry for the next part of a call's response.
    pub fn next_part(&mut self, id: u64, part: Bytes) -> EndedCall {
        let position = self.positions.remove(&id).unwrap_or_else(|| self.new_attempt());
        self.positions.insert(id, ResponsePosition { offset: position.offset + part.len() as u64, ..position });
        encode_at(position, id, Outcome::Part(part))
    }

    /// The entry which tells a call's handler that the parts so far are void: an empty first part.
    pub fn interruption(&mut self, id: u64) -> EndedCall {
        encode_at(self.new_attempt(), id, Outcome::Part(Bytes::new()))
    }

    /// The entry for the result of a call. A response continues the parts of its attempt, if that has had any.
    pub fn result(&mut self, id: u64, outcome: Outcome) -> EndedCall {
        let position = match (self.positions.remove(&id), &outcome) {
            (Some(position), Outcome::Response(_)) => position,
            _ => ResponsePosition::default(),
        };
        encode_at(position, id, outcome)
    }

    /// Forgets the attempt of a call. Returns whether it has had parts.
    pub fn close(&mut self, id: u64) -> bool {
        self.positions.remove(&id).is_some()
    }
}

fn encode_at(position: ResponsePosition, id: u64, outcome: Outcome) -> EndedCall {
    let ResponsePosition { sender_index, attempt, offset } = position;
    let result = CallResult { id, outcome: Some(outcome), offset, ..CallResult::default() };
    EndedCall { result: result.encode_to_vec().into(), sender_index, attempt, ..EndedCall::default() }
}
