//! The [`Storage`] trait, through which the core reads the durable log, and [`MemStorage`], an in-memory log for tests.
//!
//! The core only reads. The host persists what [`Ready`](crate::Ready) hands out.

use std::error::Error;
use std::mem::discriminant;
use std::sync::Arc;

use crate::types::{ConfState, Entry, HardState, Index, Snapshot, Term, count_within_bytes};

/// Why the log could not be read.
#[derive(Clone, Debug, thiserror::Error)]
pub enum StorageError {
    /// The index is at or below the compaction point.
    #[error("the requested index is compacted away")]
    Compacted,
    /// The index is beyond the end of the log.
    #[error("the requested index is not in the log")]
    Unavailable,
    /// A snapshot is being made. Ask again later.
    #[error("the snapshot is not available at the moment")]
    SnapshotTemporarilyUnavailable,
    /// Another error, after which the node stops; see [`Raft::fault`](crate::Raft::fault).
    #[error("the log cannot be read")]
    Other(#[source] Arc<dyn Error + Send + Sync>),
}

impl StorageError {
    /// An error of the underlying store.
    pub fn other(source: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        StorageError::Other(Arc::from(source.into()))
    }
}

/// An error of the store equals only itself.
impl PartialEq for StorageError {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (StorageError::Other(one), StorageError::Other(other)) => Arc::ptr_eq(one, other),
            _ => discriminant(self) == discriminant(other),
        }
    }
}

impl Eq for StorageError {}

/// The durable log, as the core reads it. Calls must be fast, because they are made while a message is processed.
pub trait Storage {
    /// The hard state and the membership at the start.
    fn initial_state(&self) -> Result<(HardState, ConfState), StorageError>;

    /// Entries `low..high`, up to `max_bytes` (see [`Entry::size`]), but at least one if there are any.
    fn entries(&self, low: Index, high: Index, max_bytes: u64) -> Result<Vec<Entry>, StorageError>;

    /// The term of the entry at `index`. Also defined for `first_index() - 1`, the compaction point, where it is 0 for
    /// index 0.
    fn term(&self, index: Index) -> Result<Term, StorageError>;

    /// The index after the compaction point; 1 for a new log.
    fn first_index(&self) -> Index;

    /// The last index; `first_index() - 1` if the log is empty.
    fn last_index(&self) -> Index;

    /// The newest snapshot.
    fn snapshot(&self) -> Result<Snapshot, StorageError>;
}

/// An in-memory log, for tests and simulation.
#[derive(Clone, Debug, Default)]
pub struct MemStorage {
    hard_state: HardState,
    conf_state: ConfState,
    snapshot: Snapshot,
    /// Index and term of the compaction point, the entry before the first of `entries`.
    compacted: (Index, Term),
    entries: Vec<Entry>,
}

impl MemStorage {
    /// An empty log of a group that has no members yet.
    pub fn new() -> Self {
        Self::default()
    }

    /// An empty log with a membership, as if every node had started from the same empty snapshot.
    pub fn with_conf_state(conf_state: ConfState) -> Self {
        MemStorage { conf_state, ..Default::default() }
    }

    /// A log that starts with `snapshot`.
    pub fn with_snapshot(snapshot: Snapshot) -> Self {
        let meta = &snapshot.meta;
        let hard_state = HardState { term: meta.term, vote: 0, commit: meta.index };
        let compacted = (meta.index, meta.term);
        let conf_state = meta.conf_state.clone();
        MemStorage { hard_state, conf_state, snapshot, compacted, entries: Vec::new() }
    }

    /// Replaces the hard state.
    pub fn set_hard_state(&mut self, hard_state: HardState) {
        self.hard_state = hard_state;
    }

    /// The stored hard state.
    pub fn hard_state(&self) -> HardState {
        self.hard_state
    }

    /// Replaces the membership at the next start: the one as of the last applied entry.
    pub fn set_conf_state(&mut self, conf_state: ConfState) {
        self.conf_state = conf_state;
    }

    /// Replaces the snapshot for followers. The log does not change.
    pub fn set_snapshot(&mut self, snapshot: Snapshot) {
        self.snapshot = snapshot;
    }

    /// Appends `entries`, which replace all entries in the log from the first one's index on. Compacted entries are
    /// skipped.
    ///
    /// # Errors
    /// `Unavailable` if the entries would leave a gap after the log's end.
    pub fn append(&mut self, entries: &[Entry]) -> Result<(), StorageError> {
        let first = self.first_index();
        let skip = entries.iter().take_while(|entry| entry.index < first).count();
        let entries = &entries[skip..];
        let Some(head) = entries.first() else { return Ok(()) };
        let keep = (head.index - first) as usize;
        if keep > self.entries.len() {
            return Err(StorageError::Unavailable);
        }
        self.entries.truncate(keep);
        self.entries.extend_from_slice(entries);
        Ok(())
    }

    /// Installs a leader's snapshot. The log is empty afterwards. An older snapshot is ignored.
    pub fn apply_snapshot(&mut self, snapshot: Snapshot) {
        let meta = &snapshot.meta;
        if meta.index < self.first_index() {
            return;
        }
        self.compacted = (meta.index, meta.term);
        self.conf_state = meta.conf_state.clone();
        self.entries.clear();
        self.snapshot = snapshot;
    }

    /// Drops entries up to and including `index`.
    ///
    /// # Errors
    /// `Compacted` if they are already gone, `Unavailable` if the log does not reach that far.
    pub fn compact(&mut self, index: Index) -> Result<(), StorageError> {
        if index < self.first_index() {
            return Err(StorageError::Compacted);
        }
        let term = self.term(index)?;
        let count = (index - self.compacted.0) as usize;
        self.entries.drain(..count);
        self.compacted = (index, term);
        Ok(())
    }

    /// All entries in memory.
    pub fn all_entries(&self) -> &[Entry] {
        &self.entries
    }
}

impl Storage for MemStorage {
    fn initial_state(&self) -> Result<(HardState, ConfState), StorageError> {
        Ok((self.hard_state, self.conf_state.clone()))
    }

    fn entries(&self, low: Index, high: Index, max_bytes: u64) -> Result<Vec<Entry>, StorageError> {
        if low < self.first_index() {
            return Err(StorageError::Compacted);
        }
        if high > self.last_index().saturating_add(1) || low > high {
            return Err(StorageError::Unavailable);
        }
        let first = self.first_index();
        let range = &self.entries[(low - first) as usize..(high - first) as usize];
        Ok(range[..count_within_bytes(range, max_bytes)].to_vec())
    }

    fn term(&self, index: Index) -> Result<Term, StorageError> {
        if index < self.compacted.0 {
            return Err(StorageError::Compacted);
        }
        if index == self.compacted.0 {
            return Ok(self.compacted.1);
        }
        let at = (index - self.compacted.0 - 1) as usize;
        self.entries.get(at).map(|entry| entry.term).ok_or(StorageError::Unavailable)
    }

    fn first_index(&self) -> Index {
        self.compacted.0 + 1
    }

    fn last_index(&self) -> Index {
        self.compacted.0 + self.entries.len() as u64
    }

    fn snapshot(&self) -> Result<Snapshot, StorageError> {
        Ok(self.snapshot.clone())
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::types::{EntryKind, SnapshotMeta};

    fn entry(term: Term, index: Index) -> Entry {
        Entry { term, index, kind: EntryKind::Normal, data: Bytes::new() }
    }

    #[test]
    fn append_overwrites_a_diverged_tail_and_refuses_a_gap() {
        let mut log = MemStorage::new();
        log.append(&[entry(1, 1), entry(1, 2), entry(1, 3)]).unwrap();
        log.append(&[entry(2, 2)]).unwrap();
        assert_eq!(log.last_index(), 2);
        assert_eq!(log.term(2), Ok(2));
        assert_eq!(log.append(&[entry(2, 4)]), Err(StorageError::Unavailable));
    }

    #[test]
    fn the_compaction_point_keeps_its_term() {
        let mut log = MemStorage::new();
        log.append(&[entry(1, 1), entry(2, 2), entry(3, 3)]).unwrap();
        log.compact(2).unwrap();
        assert_eq!(log.term(2), Ok(2));
        assert_eq!(log.term(1), Err(StorageError::Compacted));
        assert_eq!(log.first_index(), 3);
        assert_eq!(log.entries(2, 4, u64::MAX), Err(StorageError::Compacted));
        assert_eq!(log.entries(3, 5, u64::MAX), Err(StorageError::Unavailable));
        assert_eq!(log.compact(2), Err(StorageError::Compacted));
        log.compact(3).unwrap();
        assert_eq!((log.first_index(), log.last_index(), log.term(3)), (4, 3, Ok(3)));
    }

    #[test]
    fn an_older_snapshot_does_not_replace_a_newer_one() {
        let meta = |index| SnapshotMeta { index, term: 1, conf_state: ConfState::default() };
        let mut log = MemStorage::with_snapshot(Snapshot { meta: meta(5), data: Bytes::new() });
        log.apply_snapshot(Snapshot { meta: meta(4), data: Bytes::new() });
        assert_eq!(log.last_index(), 5);
        log.apply_snapshot(Snapshot { meta: meta(9), data: Bytes::new() });
        assert_eq!((log.first_index(), log.last_index()), (10, 9));
    }
}
