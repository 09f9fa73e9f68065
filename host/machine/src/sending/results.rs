//! The results that a leader has, and that its machine has not applied yet. Owns how they are put into entries.

use std::collections::VecDeque;

use bytes::Bytes;
use prost::Message as _;
use telegraft_proto::{
    internal::{EndCalls, EndedCall},
    v1::{CallError, CallResult, call_result::Outcome},
};

/// Maximum number of entries that are proposed at once, and the size at which they get no more, in bytes. Heartbeats
/// wait behind them.
const ROUND_ENTRIES_MAX: usize = 256;
const ROUND_BYTES_MAX: usize = 2 << 20;
/// Maximum number of calls without a handler that one entry ends, and the size above which it gets no more, in bytes.
const ENTRY_CALLS_MAX: usize = 256;
const ENTRY_BYTES_MAX: usize = 256 << 10;
/// Number of entries, and their size in bytes, above which no more calls are sent.
const ENTRIES_MAX: usize = 4_096;
const BYTES_MAX: usize = 16 << 20;
/// Number of waiting entries, and their size in bytes, from which parts of responses are held back.
const PARTS_BACKLOG_ENTRIES: usize = 64;
const PARTS_BACKLOG_BYTES: usize = 4 << 20;
/// The pause after entries that were not applied, in microseconds.
const PAUSE_US: u64 = 100_000;

/// The gRPC codes of the failures that hosts give to calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "gRPC defines them")]
pub enum FailureCode {
    DeadlineExceeded = 4,
    NotFound = 5,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    Aborted = 10,
    Unimplemented = 12,
    Unavailable = 14,
    DataLoss = 15,
}

impl FailureCode {
    pub(super) fn failure(self, message: impl Into<String>, may_have_arrived: bool) -> Outcome {
        Outcome::Failure(CallError { code: self as u32, message: message.into(), may_have_arrived })
    }
}

/// A result as entries and hosts exchange it.
pub(super) fn encode_result(id: u64, outcome: Outcome) -> Bytes {
    CallResult { id, outcome: Some(outcome), ..CallResult::default() }.encode_to_vec().into()
}

/// The entries that are to be proposed.
#[derive(Debug, Default)]
pub(super) struct ResultQueue {
    entries: VecDeque<EndCalls>,
    /// The size of the newest entry, if more calls without a handler may join it.
    open_bytes: Option<usize>,
    bytes: usize,
    /// The size of the entries that are being proposed, if there are any.
    proposed_bytes: Option<usize>,
    /// Number of entries that are being proposed, and of all that have been applied.
    proposed_entries: usize,
    applied_entries: u64,
    not_before_us: u64,
}

fn entry_bytes(entry: &EndCalls) -> usize {
    entry.calls.iter().map(|call| call.result.len()).sum()
}

impl ResultQueue {
    /// Queues a result. One with a handler gets an entry of its own, in which the handler runs. The others join the
    /// newest entry while that has room.
    pub fn push(&mut self, ended: EndedCall, has_handler: bool) {
        let bytes = ended.result.len();
        self.bytes += bytes;
        if !has_handler
            && let Some(open_bytes) = self.open_bytes
            && open_bytes < ENTRY_BYTES_MAX
            && let Some(entry) = self.entries.back_mut()
            && entry.calls.len() < ENTRY_CALLS_MAX
        {
            entry.calls.push(ended);
            self.open_bytes = Some(open_bytes + bytes);
        } else {
            self.entries.push_back(EndCalls { calls: vec![ended] });
            self.open_bytes = (!has_handler).then_some(bytes);
        }
    }

    /// The number of the newest entry. Entries count from 1, and are applied in that order.
    pub fn newest_entry(&self) -> u64 {
        self.applied_entries + (self.proposed_entries + self.entries.len()) as u64
    }

    /// Whether the entry with this number is known to be applied.
    pub fn is_applied(&self, entry: u64) -> bool {
        entry <= self.applied_entries
    }

    /// Whether so many results wait that no more calls should be sent.
    pub fn is_full(&self) -> bool {
        self.entries.len() >= ENTRIES_MAX || self.bytes() >= BYTES_MAX
    }

    /// Whether the machine keeps up, so that a further part would not wait long.
    pub fn has_room_for_parts(&self) -> bool {
        self.entries.len() < PARTS_BACKLOG_ENTRIES && self.bytes() < PARTS_BACKLOG_BYTES
    }

    /// The size of all results, also of those that are being proposed.
    pub fn bytes(&self) -> usize {
        self.bytes + self.proposed_bytes.unwrap_or(0)
    }

    /// From when the next entries can be proposed; `None` if there are none, or others are being proposed.
    pub fn next_us(&self) -> Option<u64> {
        (self.proposed_bytes.is_none() && !self.entries.is_empty()).then_some(self.not_before_us)
    }

    /// Takes the next entries, unless others are being proposed.
    pub fn take(&mut self, now_us: u64) -> Option<Vec<EndCalls>> {
        self.next_us().filter(|next_us| *next_us <= now_us)?;
        let mut round = Vec::new();
        let mut bytes = 0;
        while round.len() < ROUND_ENTRIES_MAX
            && bytes < ROUND_BYTES_MAX
            && let Some(entry) = self.entries.pop_front()
        {
            bytes += entry_bytes(&entry);
            round.push(entry);
        }
        self.bytes -= bytes;
        if self.entries.is_empty() {
            self.open_bytes = None;
        }
        self.proposed_bytes = Some(bytes);
        self.proposed_entries = round.len();
        Some(round)
    }

    /// Ends the pause after entries that were not applied.
    pub fn retry_now(&mut self) {
        self.not_before_us = 0;
    }

    /// Ends the proposal that [`Self::take`] began. The `unapplied` entries are queued again at the front, after a
    /// pause.
    pub fn finish_proposal(&mut self, unapplied: Vec<EndCalls>, now_us: u64) {
        self.proposed_bytes = None;
        self.applied_entries += std::mem::take(&mut self.proposed_entries).saturating_sub(unapplied.len()) as u64;
        self.not_before_us = if unapplied.is_empty() { 0 } else { now_us.saturating_add(PAUSE_US) };
        for entry in unapplied.into_iter().rev() {
            self.bytes += entry_bytes(&entry);
            self.entries.push_front(entry);
        }
    }
}
