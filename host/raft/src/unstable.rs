//! The end of the log that is not known to be durable, and a snapshot that is not installed yet.
//!
//! ```text
//!   storage | handed out, not confirmed | not handed out
//!           ^ offset                    ^ handed_out_to          ^ offset + entries.len()
//! ```

use crate::defects::{self, Defect};
use crate::types::{Entry, Index, Snapshot, Term};

/// Entries and a snapshot that are not known to be in storage.
#[derive(Clone, Debug)]
pub(crate) struct Unstable {
    snapshot: Option<Snapshot>,
    snapshot_handed_out: bool,
    entries: Vec<Entry>,
    /// Index of `entries[0]`, or of the next entry if there is none.
    offset: Index,
    /// Entries below this index have been handed to the host.
    handed_out_to: Index,
}

impl Unstable {
    pub fn new(offset: Index) -> Self {
        Unstable { snapshot: None, snapshot_handed_out: false, entries: Vec::new(), offset, handed_out_to: offset }
    }

    pub fn offset(&self) -> Index {
        self.offset
    }

    pub fn snapshot(&self) -> Option<&Snapshot> {
        self.snapshot.as_ref()
    }

    /// The last index of the entries or the snapshot; `None` if there is neither.
    pub fn last_index(&self) -> Option<Index> {
        match (self.entries.last(), &self.snapshot) {
            (Some(entry), _) => Some(entry.index),
            (None, Some(snapshot)) => Some(snapshot.meta.index),
            (None, None) => None,
        }
    }

    /// The term of the entry at `index`; `None` if it is not in the tail.
    pub fn term(&self, index: Index) -> Option<Term> {
        match index.checked_sub(self.offset) {
            Some(at) => self.entries.get(usize::try_from(at).ok()?).map(|entry| entry.term),
            None => self
                .snapshot
                .as_ref()
                .filter(|snapshot| snapshot.meta.index == index)
                .map(|snapshot| snapshot.meta.term),
        }
    }

    /// The entries of `low..high` that are in the tail.
    pub fn range(&self, low: Index, high: Index) -> &[Entry] {
        let at = |index: Index| (index.saturating_sub(self.offset)).min(self.entries.len() as u64) as usize;
        let from = at(low);
        let to = at(high);
        &self.entries[from.min(to)..to]
    }

    /// The entries that are not handed out yet.
    pub fn next_entries(&self) -> &[Entry] {
        self.range(self.handed_out_to, Index::MAX)
    }

    /// The snapshot, if it is not handed out yet.
    pub fn next_snapshot(&self) -> Option<&Snapshot> {
        if self.snapshot_handed_out { None } else { self.snapshot.as_ref() }
    }

    /// The last entry in the tail, handed out or not.
    pub fn last_entry(&self) -> Option<&Entry> {
        self.entries.last()
    }

    /// Marks everything as handed out.
    pub fn hand_out(&mut self) {
        self.handed_out_to = self.offset + self.entries.len() as u64;
        self.snapshot_handed_out = self.snapshot.is_some();
    }

    /// Drops entries up to (`index`, `term`), which are durable. Has no effect unless that entry is in the tail and was
    /// handed out.
    pub fn stable_to(&mut self, index: Index, term: Term) {
        // The term must match too: a new leader may have overwritten the entry at this index while it was being
        // written, and the new entry is not durable yet. Class 18 compares only the index.
        let is_same_entry = self.term(index) == Some(term) || defects::active(Defect::OverwrittenAppendAcknowledged);
        if index < self.offset || index >= self.handed_out_to || !is_same_entry {
            return;
        }
        self.entries.drain(..(index + 1 - self.offset) as usize);
        self.offset = index + 1;
        self.handed_out_to = self.handed_out_to.max(self.offset);
    }

    /// Drops the snapshot at `index`, which is installed.
    pub fn stable_snapshot_to(&mut self, index: Index) {
        // A newer snapshot may have arrived while this one was being installed, and must stay pending. Class 22 drops
        // whichever snapshot is pending.
        let drops_any = defects::active(Defect::SnapshotsOvertakeEachOther);
        if self.snapshot.as_ref().is_some_and(|snapshot| snapshot.meta.index == index || drops_any) {
            self.snapshot = None;
            self.snapshot_handed_out = false;
        }
    }

    /// Replaces the tail by a snapshot.
    pub fn restore(&mut self, snapshot: Snapshot) {
        *self = Unstable::new(snapshot.meta.index + 1);
        self.snapshot = Some(snapshot);
    }

    /// Appends `entries`, which begin at or before the tail's end. They replace all entries from the first one's index
    /// on.
    pub fn append(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first().map(|entry| entry.index) else { return };
        if first <= self.offset {
            // The entries in storage from here on are obsolete too, so all entries must be handed out again.
            self.entries.clear();
            self.offset = first;
            self.handed_out_to = first;
        } else {
            self.entries.truncate((first - self.offset) as usize);
            self.handed_out_to = self.handed_out_to.min(first);
        }
        self.entries.extend_from_slice(entries);
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::types::EntryKind;

    fn entries(term: Term, range: std::ops::Range<Index>) -> Vec<Entry> {
        range.map(|index| Entry { term, index, kind: EntryKind::Normal, data: Bytes::new() }).collect()
    }

    #[test]
    fn entries_are_handed_out_once_and_again_when_overwritten() {
        let mut tail = Unstable::new(5);
        tail.append(&entries(1, 5..8));
        assert_eq!(tail.next_entries().len(), 3);
        tail.hand_out();
        assert!(tail.next_entries().is_empty());
        tail.append(&entries(2, 6..7));
        assert_eq!(tail.next_entries(), entries(2, 6..7));
        assert_eq!(tail.last_index(), Some(6));
        tail.append(&entries(3, 4..5));
        assert_eq!((tail.offset(), tail.next_entries().len(), tail.last_index()), (4, 1, Some(4)));
    }

    #[test]
    fn only_the_very_entry_that_was_handed_out_can_become_stable() {
        let mut tail = Unstable::new(5);
        tail.append(&entries(1, 5..8));
        tail.stable_to(6, 1);
        assert_eq!(tail.offset(), 5, "not handed out");
        tail.hand_out();
        tail.stable_to(6, 2);
        assert_eq!(tail.offset(), 5, "another term");
        tail.stable_to(6, 1);
        assert_eq!((tail.offset(), tail.term(6), tail.term(7)), (7, None, Some(1)));
        tail.stable_to(6, 1);
        assert_eq!(tail.offset(), 7, "a duplicate");
    }

    #[test]
    fn a_snapshot_answers_for_its_index_until_it_is_installed() {
        let mut tail = Unstable::new(5);
        let mut snapshot = Snapshot::default();
        snapshot.meta.index = 9;
        snapshot.meta.term = 3;
        tail.restore(snapshot);
        assert_eq!((tail.last_index(), tail.term(9), tail.offset()), (Some(9), Some(3), 10));
        tail.hand_out();
        assert!(tail.next_snapshot().is_none() && tail.snapshot().is_some());
        tail.stable_snapshot_to(8);
        assert!(tail.snapshot().is_some());
        tail.stable_snapshot_to(9);
        assert!(tail.snapshot().is_none());
    }
}
