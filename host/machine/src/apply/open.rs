//! [`Run`]: entries that are applied one after the other, with the transaction that is open meanwhile.

use std::{mem, time::Instant};

use telegraft_ports::{MachineFault, Outcome};
use telegraft_proto::internal::command::Body;
use telegraft_raft::{Entry, Index};

use super::policy::CommitPolicy;
use crate::core::batch::Batch;

/// Entries to apply. After a batch, the part that an open transaction has applied is kept for the next batch.
#[derive(Default)]
pub(super) struct Run {
    /// The open transaction.
    pub batch: Option<Batch>,
    /// The entries, in the order of the log.
    pub entries: Vec<Entry>,
    /// The outcomes of those that are applied.
    pub outcomes: Vec<Outcome>,
    extent: Extent,
}

/// The part of a [`Run`] that its open transaction has applied. Replaced whole when a transaction begins.
#[derive(Default)]
struct Extent {
    /// The position of the open transaction's first entry.
    begun: usize,
    /// Size of the open transaction's entries and their replies, in bytes.
    bytes: usize,
    /// Whether the open transaction must be committed at the end of the batch, because it has an entry that is
    /// neither a write nor a step of a call. The host acts on the effects of these.
    must_commit: bool,
}

impl Extent {
    /// The extent of an empty transaction whose first entry will be at this position of the run.
    fn at(begun: usize) -> Extent {
        Extent { begun, ..Extent::default() }
    }
}

/// The time that a batch may take.
pub(super) struct Slice {
    end: Option<Instant>,
    /// The furthest position in the run at which an entry was begun. The deadline applies only beyond it, so that a
    /// batch never ends amid entries that are being applied again.
    reached: usize,
}

impl Slice {
    /// Creates the time limit of a batch. Its first entry, at this position, is always applied.
    pub fn new(end: Option<Instant>, reached: usize) -> Slice {
        Slice { end, reached }
    }

    /// Whether the batch may end before all its entries are applied.
    pub fn is_limited(&self) -> bool {
        self.end.is_some()
    }
}

impl Run {
    /// The entry that is to be applied next; `None` if none is left. If the slice's deadline has passed, the entries
    /// without an outcome are dropped from the run, so that none is left.
    pub fn next_entry(&mut self, slice: &mut Slice) -> Option<Entry> {
        let position = self.outcomes.len();
        if position > slice.reached && slice.end.is_some_and(|end| end <= Instant::now()) {
            self.entries.truncate(position);
        }
        slice.reached = slice.reached.max(position);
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
    pub fn is_complete(&self) -> bool {
        self.extent.must_commit || CommitPolicy::is_full(self.outcomes.len() - self.extent.begun, self.extent.bytes)
    }

    /// The entries that the open transaction has applied, and their outcomes.
    pub fn since_begin(&self) -> (&[Entry], &[Outcome]) {
        let applied = self.extent.begun..self.outcomes.len();
        (self.entries.get(applied.clone()).unwrap_or_default(), self.outcomes.get(applied).unwrap_or_default())
    }

    /// Replaces the open transaction by `batch`, which is empty, and forgets the outcomes of the old one. Its entries
    /// are then applied again.
    pub fn begin_again(&mut self, batch: Batch) {
        self.batch = Some(batch);
        self.outcomes.truncate(self.extent.begun);
        self.extent = Extent::at(self.extent.begun);
    }

    /// Takes the open transaction to be committed. The next entry begins another one.
    pub fn end(&mut self) -> Option<Batch> {
        self.extent = Extent::at(self.outcomes.len());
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
    pub fn left_open(mut self) -> Option<Run> {
        self.batch.as_ref()?;
        self.entries.truncate(self.outcomes.len());
        self.entries.drain(..mem::take(&mut self.extent.begun));
        let applied = self.entries.len();
        self.outcomes.drain(..self.outcomes.len() - applied);
        Some(self)
    }
}
