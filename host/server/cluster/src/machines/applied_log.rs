//! A machine's log as its entries were applied, for trials and archives.

use std::sync::Arc;

use telegraft_raft::{ConfState, Entry, HardState, Index, Snapshot, Storage, StorageError, Term};
use telegraft_server_replica::group::state::GroupState;

/// A group's log, in which the entries that were skipped are marked.
pub(super) struct AppliedLog<S> {
    pub storage: S,
    pub group: Arc<GroupState>,
}

impl<S: Storage> Storage for AppliedLog<S> {
    fn initial_state(&self) -> Result<(HardState, ConfState), StorageError> {
        self.storage.initial_state()
    }

    fn entries(&self, low: Index, high: Index, max_bytes: u64) -> Result<Vec<Entry>, StorageError> {
        let mut entries = self.storage.entries(low, high, max_bytes)?;
        self.group.mark_skipped(&mut entries);
        Ok(entries)
    }

    fn term(&self, index: Index) -> Result<Term, StorageError> {
        self.storage.term(index)
    }

    fn first_index(&self) -> Index {
        self.storage.first_index()
    }

    fn last_index(&self) -> Index {
        self.storage.last_index()
    }

    fn snapshot(&self) -> Result<Snapshot, StorageError> {
        self.storage.snapshot()
    }
}
