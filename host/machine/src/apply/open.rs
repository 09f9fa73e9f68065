//! [`EntryRun`]: entries that are applied one after the other, with the transaction that is open meanwhile.

use std::{mem, time::Instant};

use telegraft_ports::{MachineFault, Outcome};
use telegraft_proto::internal::command::Body;
use telegraft_raft::{Entry, Index};

use super::policy::CommitPolicy;
use crate::core::batch::Batch;

/// Entries to apply. After a batch, the part that an open transaction has applied is kept for the next batch.
#[derive(Default)]
pub(super) struct EntryRun {
    /// The open transaction.
    pub batch: Option<Batch>,
    /// The entries, in the order of the log.
    pub entries: Vec<Entry>,
    /// The outcomes of those that are applied.
    pub outcomes: Vec<Outcome>,
    /// The newest entry that runs again because [indexes were repaired](super::indexes) for it, or 0.
    pub retried_entry: Index,
    extent: TransactionExtent,
}

/// The part of a [`EntryRun`] that its open transaction has applied. Replaced whole when a transaction begins.
#[derive(Default)]
struct TransactionExtent {
    /// The position of the open transaction's first entry.
    first_position: usize,
    /// Size of the open transaction's entries and their replies, in bytes.
    bytes: usize,
    /// Whether the open transaction must be committed at the end of the batch, because it has an entry that is
    /// neither a write nor a step of a call. The host acts on the effects of these.
    must_commit: bool,
}

impl TransactionExtent {
    /// The extent of an empty transaction whose first entry will be at this position of the run.
    fn starting_at(begun: usize) -> TransactionExtent {
        TransactionExtent { first_position: begun, ..TransactionExtent::default() }
    }
}

/// The time that a batch may take.
pub(super) struct TimeSlice {
    deadline: Option<Instant>,
    /// The furthest position in the run at which an entry was begun. The deadline applies only beyond it, so that a
    /// batch never ends amid entries that are being applied again.
    furthest_position: usize,
}

impl TimeSlice {
    /// Creates the time limit of a batch. Its first entry, at this position, is always applied.
    pub fn new(end: Option<Instant>, reached: usize) -> TimeSlice {
        TimeSlice { deadline: end, furthest_position: reached }
    }

    /// Whether the batch may end before all its entries are applied.
    pub fn is_limited(&self) -> bool {
        self.deadline.is_some()
    }
}

impl EntryRun {
    /// The entry that is to be applied next; `None` if none is left. If the slice's deadline has passed, the entries
    /// without an outcome are dropped from the run, so that none is left.
    pub fn next_entry(&mut self, slice: &mut TimeSlice) -> Option<Entry> {
        let position = self.outcomes.len();
        if position > slice.furthest_position && slice.deadline.is_some_and(|end| end <= Instant::now()) {
            self.entries.truncate(position);
        }
        slice.furthest_position = slice.furthest_position.max(position);
        self.entries.get(position).cloned()
    }

    /// Index of the newest entry that the open transaction has applied.
    pub fn applied(&self) -> Option<Index> {
        self.batch.as_ref().map(|batch| batch.meta().applied)
    }

    /// Records the outcome of the next entry, which was applied in this transaction.
    pub fn record(&mut self, batch: Batch, entry: &Entry, body: Option<&Body>, outcome: Outcome) {
        self.batch = Some(batch);
        self.extent.bytes += entry.data.len() + outcome.as_ref().map_or(0, |reply| reply.len());
        self.outcomes.push(outcome);
        self.extent.must_commit |=
            !matches!(body, Some(Body::Call(_) | Body::Delivery(_) | Body::EndCalls(_) | Body::SetRoute(_)));
    }

    /// Whether the open transaction is to be committed although more entries could join it.
    pub fn should_commit(&self) -> bool {
        self.extent.must_commit
            || CommitPolicy::is_full(self.outcomes.len() - self.extent.first_position, self.extent.bytes)
    }

    /// The entries that the open transaction has applied, and their outcomes.
    pub fn transaction_entries(&self) -> (&[Entry], &[Outcome]) {
        let applied = self.extent.first_position..self.outcomes.len();
        (self.entries.get(applied.clone()).unwrap_or_default(), self.outcomes.get(applied).unwrap_or_default())
    }

    /// Replaces the open transaction by `batch`, which is empty, and forgets the outcomes of the old one. Its entries
    /// are then applied again.
    pub fn restart_transaction(&mut self, batch: Batch) {
        self.batch = Some(batch);
        self.outcomes.truncate(self.extent.first_position);
        self.extent = TransactionExtent::starting_at(self.extent.first_position);
    }

    /// Takes the open transaction to be committed. The next entry begins another one.
    pub fn take_transaction(&mut self) -> Option<Batch> {
        self.extent = TransactionExtent::starting_at(self.outcomes.len());
        self.batch.take()
    }

    /// The outcomes from a position on.
    ///
    /// # Errors
    ///
    /// If the machine has stopped before that position: these entries were applied and answered earlier.
    pub fn outcomes_from(&self, position: usize) -> Result<&[Outcome], MachineFault> {
        self.outcomes.get(position..).ok_or_else(|| {
            MachineFault::new(
                "entries that were applied before cannot be applied again: the module is not deterministic",
            )
        })
    }

    /// Reduces the run to what the next batch needs: the open transaction, with its entries and their outcomes. `None`
    /// if no transaction is open.
    pub fn into_open_transaction(mut self) -> Option<EntryRun> {
        self.batch.as_ref()?;
        self.entries.truncate(self.outcomes.len());
        self.entries.drain(..mem::take(&mut self.extent.first_position));
        let applied = self.entries.len();
        self.outcomes.drain(..self.outcomes.len() - applied);
        Some(self)
    }
}
