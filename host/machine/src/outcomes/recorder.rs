//! [`OutcomeRecorder`]: makes the records of the entries that a machine applies.

use std::{collections::BTreeMap, mem};

use bytes::Bytes;
use telegraft_ports::Outcome;
use telegraft_raft::Index;

use super::{
    files::{OutcomeFolder, OutcomeWriter},
    record::{OutcomeRecord, host_rejection},
};
use crate::state::schema::EffectDigest;

/// How a replayed entry compares with its record in the archive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordComparison {
    /// The entry.
    pub index: Index,
    /// Whether the replay has the recorded effects, of this entry and of all before it.
    pub is_equal: bool,
}

/// What the records are made for.
enum Purpose {
    /// Nothing, as in a trial. None are made.
    Nothing,
    /// A host's archive.
    Archive(OutcomeWriter),
    /// The comparison with these archived records.
    Replay(BTreeMap<Index, OutcomeRecord>),
}

/// Makes a record of each applied entry.
pub(crate) struct OutcomeRecorder {
    purpose: Purpose,
    /// The records that are neither written nor compared yet, of consecutive entries.
    records: Vec<OutcomeRecord>,
    /// The entry of the first of these.
    first: Index,
    /// The [`host_rejection`] of the open entry.
    rejection: Bytes,
}

impl OutcomeRecorder {
    /// A recorder that writes to `folder`. Without one, it makes records only for a [replay](Self::begin_replay).
    pub fn new(folder: Option<OutcomeFolder>) -> Self {
        let purpose = folder.map_or(Purpose::Nothing, |folder| Purpose::Archive(OutcomeWriter::new(folder)));
        Self { purpose, records: Vec::new(), first: 0, rejection: Bytes::new() }
    }

    /// Notes how the open entry's run has ended. That need not be the entry's outcome: an entry that passes a result
    /// to a handler succeeds even if the handler fails.
    pub fn note_run(&mut self, outcome: &Outcome) {
        self.rejection = host_rejection(outcome);
    }

    /// Makes the record of the entry at `index`, after which the machine has the digest `effects`.
    pub fn end_entry(&mut self, index: Index, effects: &EffectDigest) {
        let rejection = mem::take(&mut self.rejection);
        if matches!(self.purpose, Purpose::Nothing) {
            return;
        }
        // After an aborted transaction, its entries are applied again.
        self.records.truncate(index.saturating_sub(self.first) as usize);
        if self.records.is_empty() {
            self.first = index;
        }
        debug_assert_eq!(index, self.first + self.records.len() as u64, "an entry has no record");
        self.records.push(OutcomeRecord::new(effects, rejection));
    }

    /// Writes the records of the transaction that is about to be committed.
    pub fn before_commit(&mut self) {
        if let Purpose::Archive(writer) = &mut self.purpose
            && !self.records.is_empty()
        {
            writer.write(self.first, &mem::take(&mut self.records));
        }
    }

    /// Has the next entries follow these records of the archive.
    pub fn begin_replay(&mut self, archived: BTreeMap<Index, OutcomeRecord>) {
        self.purpose = Purpose::Replay(archived);
    }

    /// The archive's record of an entry that is being replayed.
    pub fn archived(&self, index: Index) -> Option<&OutcomeRecord> {
        match &self.purpose {
            Purpose::Replay(archived) => archived.get(&index),
            Purpose::Nothing | Purpose::Archive(_) => None,
        }
    }

    /// Compares the entries since [`Self::begin_replay`] with their archived records, in the order of the log.
    pub fn end_replay(&mut self) -> Vec<RecordComparison> {
        let mut comparisons = Vec::new();
        for (index, own) in (self.first..).zip(mem::take(&mut self.records)) {
            if let Some(archived) = self.archived(index) {
                comparisons.push(RecordComparison { index, is_equal: own.has_same_effects(archived) });
            }
        }
        self.purpose = Purpose::Nothing;
        comparisons
    }
}
