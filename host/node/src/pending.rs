//! The writes that wait for their results: which client waits for which log entry. This module decides whether a
//! proposed entry was applied, was certainly not applied, or has an unknown outcome.

use std::collections::BTreeMap;

use telegraft_ports::Outcome;
use telegraft_raft::{Index, NodeId, ProposeError, SnapshotMeta, Term};

use crate::input::AppliedEntry;

/// The outcome of a proposed write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteOutcome {
    /// The write was committed and applied.
    Applied {
        /// Index of the log entry at which the write took effect. For a retry, that is the first attempt's.
        index: Index,
        /// The machine's result.
        outcome: Outcome,
    },
    /// This node does not lead; nothing was proposed.
    NotLeader {
        /// The leader, or 0 if unknown.
        leader: NodeId,
    },
    /// Another entry was committed in place of the write, which was certainly not applied.
    Replaced,
    /// The write was proposed, and this node can no longer learn its outcome.
    Unknown,
    /// Too many writes are waiting on this node; nothing was proposed.
    Overloaded,
    /// The change would remove the leader from a group of two: leadership must be transferred first. Nothing was
    /// proposed.
    TransferFirst,
    /// The leader refused a membership change, which has no effect.
    ChangeRefused(ProposeError),
}

/// The outcome of a read request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadOutcome {
    /// From now on a read of this node's machine is linearizable: the machine has applied this index, which was the
    /// commit index at some time since the request.
    At {
        /// The applied index.
        index: Index,
    },
    /// No leader is known, or leadership changed meanwhile. The read can be requested again.
    NoLeader,
    /// Too many reads are waiting on this node.
    Overloaded,
}

/// Delivers the result of one request. Exactly one of the methods is called, once. Must not block.
pub trait Responder {
    /// Delivers the result of a write.
    fn respond(self, outcome: WriteOutcome);
    /// Delivers the result of a read.
    fn respond_read(self, outcome: ReadOutcome);
    /// Delivers the description of a snapshot; `None` if its index is no longer, or not yet, known.
    fn respond_snapshot(self, meta: Option<SnapshotMeta>)
    where
        Self: Sized,
    {
        drop(meta);
    }
}

/// Writes that this node proposed as leader, by index and term.
///
/// Two writes may wait at one index, if they were proposed in different terms in which this node led. Which of them
/// takes the index is not known until the index is applied: the log of a newer leader may overwrite the newer entry and
/// bring the older one back (Raft, figure 8). So a client is told "replaced" only when another entry is applied at its
/// index, or when an entry of a later term is applied before its index. The latter suffices because the terms in a log
/// never decrease, and it is needed because an idle machine may not reach the write's index for a long time.
pub(crate) struct PendingWrites<R> {
    waiting: BTreeMap<(Index, Term), R>,
    /// The term of the newest applied entry.
    applied_term: Term,
}

impl<R: Responder> PendingWrites<R> {
    pub(crate) fn new() -> Self {
        Self { waiting: BTreeMap::new(), applied_term: 0 }
    }

    pub(crate) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Adds a write whose entry was proposed at `index` in `term`.
    pub(crate) fn add(&mut self, index: Index, term: Term, responder: R) {
        self.waiting.insert((index, term), responder);
    }

    /// Reports an unknown outcome for all writes up to `index`, where the machine was restored from a snapshot.
    pub(crate) fn on_restored(&mut self, index: Index) {
        while let Some(first) = self.waiting.first_entry() {
            if first.key().0 > index {
                return;
            }
            first.remove().respond(WriteOutcome::Unknown);
        }
    }

    /// Answers the writes at the index of an applied entry: they were either applied or replaced.
    /// Writes at earlier indexes were skipped by a snapshot, so their outcome is unknown.
    pub(crate) fn on_applied(&mut self, entry: AppliedEntry) {
        let AppliedEntry { index, term, outcome, index_of_effect } = entry;
        let mut outcome = Some(outcome);
        while let Some(first) = self.waiting.first_entry() {
            let (waiting_index, waiting_term) = *first.key();
            if waiting_index > index {
                break;
            }
            let responder = first.remove();
            let is_this_entry = waiting_index == index && waiting_term == term;
            let own_outcome = if is_this_entry { outcome.take() } else { None };
            responder.respond(match own_outcome {
                Some(outcome) => WriteOutcome::Applied { index: index_of_effect, outcome },
                None if waiting_index == index => WriteOutcome::Replaced,
                None => WriteOutcome::Unknown,
            });
        }
        // The first entry of a new term rules out all later entries of earlier terms.
        let previous_term = std::mem::replace(&mut self.applied_term, term);
        if previous_term < term {
            let outdated = self.waiting.extract_if(.., |(_, waiting_term), _| *waiting_term < term);
            outdated.for_each(|(_, responder)| responder.respond(WriteOutcome::Replaced));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{cell::RefCell, rc::Rc};

    use bytes::Bytes;

    use super::*;

    type Answers = Rc<RefCell<Vec<(u32, WriteOutcome)>>>;
    struct Note(u32, Answers);
    impl Responder for Note {
        fn respond(self, outcome: WriteOutcome) {
            self.1.borrow_mut().push((self.0, outcome));
        }
        fn respond_read(self, outcome: ReadOutcome) {
            unreachable!("no read was requested: {outcome:?}");
        }
    }
    fn ok() -> Outcome {
        Ok(Bytes::new())
    }

    #[test]
    fn the_writer_of_the_applied_entry_is_answered() {
        let answers = Answers::default();
        let mut pending = PendingWrites::new();
        pending.add(5, 2, Note(1, answers.clone()));
        pending.add(6, 2, Note(2, answers.clone()));
        pending.on_applied(AppliedEntry::new(4, 2, ok()));
        assert!(answers.borrow().is_empty());
        pending.on_applied(AppliedEntry::new(5, 2, ok()));
        assert_eq!(*answers.borrow(), [(1, WriteOutcome::Applied { index: 5, outcome: ok() })]);
        assert_eq!(pending.len(), 1);
    }

    #[test]
    fn an_entry_of_another_term_at_the_index_replaces_the_write() {
        let answers = Answers::default();
        let mut pending = PendingWrites::new();
        pending.add(5, 2, Note(1, answers.clone()));
        pending.on_applied(AppliedEntry::new(5, 3, ok()));
        assert_eq!(*answers.borrow(), [(1, WriteOutcome::Replaced)]);
    }

    #[test]
    fn of_two_writes_at_one_index_the_applied_one_wins_in_either_order() {
        for (term, winner) in [(2, 1), (4, 2)] {
            let answers = Answers::default();
            let mut pending = PendingWrites::new();
            pending.add(6, 2, Note(1, answers.clone()));
            pending.add(6, 4, Note(2, answers.clone()));
            assert!(answers.borrow().is_empty(), "nothing is decided before something is applied at the index");
            pending.on_applied(AppliedEntry::new(6, term, ok()));
            let mut answers = answers.borrow().clone();
            answers.sort_by_key(|(number, _)| *number != winner);
            assert_eq!(answers[0], (winner, WriteOutcome::Applied { index: 6, outcome: ok() }));
            assert_eq!(answers[1].1, WriteOutcome::Replaced);
        }
    }

    #[test]
    fn a_write_that_was_skipped_has_an_unknown_outcome() {
        let answers = Answers::default();
        let mut pending = PendingWrites::new();
        pending.add(5, 2, Note(1, answers.clone()));
        pending.on_applied(AppliedEntry::new(9, 3, ok()));
        assert_eq!(*answers.borrow(), [(1, WriteOutcome::Unknown)]);
    }

    #[test]
    fn after_a_restoration_the_writes_up_to_its_index_have_unknown_outcomes() {
        let answers = Answers::default();
        let mut pending = PendingWrites::new();
        pending.add(5, 2, Note(1, answers.clone()));
        pending.add(6, 2, Note(2, answers.clone()));
        pending.on_restored(5);
        assert_eq!(*answers.borrow(), [(1, WriteOutcome::Unknown)]);
        assert_eq!(pending.len(), 1);
    }

    #[test]
    fn a_write_beyond_an_applied_entry_of_a_later_term_is_replaced() {
        let answers = Answers::default();
        let mut pending = PendingWrites::new();
        pending.add(6, 1, Note(1, answers.clone()));
        pending.add(7, 2, Note(2, answers.clone()));
        pending.on_applied(AppliedEntry::new(4, 1, ok()));
        assert!(answers.borrow().is_empty());
        pending.on_applied(AppliedEntry::new(5, 2, ok()));
        assert_eq!(*answers.borrow(), [(1, WriteOutcome::Replaced)]);
    }
}
