//! The committed entries that a machine cannot apply yet, and another host's state that takes their place. A machine
//! waits like this while its engine changes, and after it has lost its data. Its node keeps voting and storing the log.
//!
//! The *machine's stage* is the part of the runner that passes the node's committed entries to the machine.

use std::mem;

use bytes::Bytes;
use telegraft_raft::{Entry, Index, Snapshot};

use crate::input::AppliedEntry;

/// What a machine's stage has received and not passed to the machine.
#[derive(Debug, Default)]
pub struct Backlog {
    /// Entries that the machine has not applied. The core bounds them: it hands out no more than its limit of unapplied
    /// bytes.
    held: Vec<Entry>,
    /// Another host's state that replaces the machine's, as soon as the core has handed out its newest entry.
    replacement: Option<Snapshot>,
}

/// What a machine's stage does next, in the order of the fields.
#[derive(Debug, Default)]
pub struct DueWork {
    /// Restore the machine from this state. The node does not hear of it, because its log stays as it is.
    pub state: Option<Snapshot>,
    /// Report these entries as applied: the other host's state has their effects. No caller waits for their outcomes,
    /// because a halted machine proposes nothing.
    pub skipped: Vec<AppliedEntry>,
    /// Apply these entries.
    pub entries: Vec<Entry>,
}

impl Backlog {
    /// Keeps the entries that the machine has not applied, for later. It has applied the first `applied_count` ones.
    pub fn hold(&mut self, mut entries: Vec<Entry>, applied_count: usize) {
        if applied_count < entries.len() {
            self.held = entries.split_off(applied_count);
        }
    }

    /// Lets the machine continue from another host's state, at an index that the node knows to be committed.
    pub fn replace_by(&mut self, state: Snapshot) {
        self.replacement = Some(state);
    }

    /// Whether another host's state waits. Meanwhile the node counts entries as applied that the machine does not have.
    pub fn is_replacing(&self) -> bool {
        self.replacement.is_some()
    }

    /// Records that the machine was restored from a leader's snapshot at `index`. That snapshot has the effects of all
    /// entries that were handed out before it. A replacement with a higher index is kept, because its sender may be the
    /// only host that has the right engine.
    pub fn on_restored(&mut self, index: Index) {
        self.held = Vec::new();
        self.replacement.take_if(|state| state.meta.index <= index);
    }

    /// Takes the entries that the node has handed out, and returns the work that is due. The log begins at
    /// `first_index`, and the machine is at `applied`.
    pub fn take_due_work(&mut self, mut entries: Vec<Entry>, first_index: Index, applied: Index) -> DueWork {
        if !self.held.is_empty() {
            self.held.append(&mut entries);
            entries = mem::take(&mut self.held);
        }
        let Some(state_index) = self.replacement.as_ref().map(|state| state.meta.index) else {
            return DueWork { entries, ..DueWork::default() };
        };
        let rest = entries.split_off(entries.partition_point(|entry| entry.index <= state_index));
        // The machine must not get this state before the core has handed out all entries up to it, because a
        // configuration change takes effect when its entry is handed out. So those entries are reported as applied,
        // which makes the core hand out more. Entries that the log no longer has are never handed out, so nothing
        // waits for them.
        let is_complete = state_index < first_index
            || entries.last().is_some_and(|entry| entry.index == state_index)
            || applied >= state_index;
        let skip = |Entry { index, term, .. }| AppliedEntry::new(index, term, Ok(Bytes::new()));
        let skipped = entries.into_iter().map(skip).collect();
        let state = if is_complete { self.replacement.take() } else { None };
        DueWork { state, skipped, entries: rest }
    }
}

#[cfg(test)]
mod tests {
    use telegraft_raft::{EntryKind, SnapshotMeta};

    use super::*;

    #[test]
    fn a_restoration_drops_only_a_state_that_is_not_newer() {
        let mut backlog = Backlog::default();
        let entry = |index| Entry { term: 1, index, kind: EntryKind::Normal, data: Bytes::new() };
        let state = Snapshot { meta: SnapshotMeta { index: 8, ..SnapshotMeta::default() }, data: Bytes::new() };
        backlog.hold(vec![entry(1), entry(2)], 1);
        backlog.replace_by(state.clone());
        backlog.on_restored(6);
        let due = backlog.take_due_work((7..=9).map(entry).collect(), 7, 6);
        assert_eq!((due.state.as_ref(), due.skipped.len(), due.entries), (Some(&state), 2, vec![entry(9)]));
        backlog.replace_by(state);
        backlog.on_restored(8);
        assert!(!backlog.is_replacing());
    }
}
