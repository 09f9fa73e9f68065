//! The log as a group's node reads it. The log itself knows only its entries; the snapshots for followers whose entries
//! are compacted come from the machine.

use std::sync::Arc;

use telegraft_ports::LogReader;
use telegraft_raft::{ConfState, Entry, HardState, Index, Snapshot, Storage, StorageError, Term};

use crate::group::state::GroupState;

/// A group's log, with the snapshots of its machine.
#[derive(Clone)]
pub struct GroupReader<S> {
    log: S,
    group: Arc<GroupState>,
}

impl<S> GroupReader<S> {
    /// Creates the reader.
    pub fn new(log: S, group: Arc<GroupState>) -> Self {
        Self { log, group }
    }
}

impl<S: LogReader> Storage for GroupReader<S> {
    fn initial_state(&self) -> Result<(HardState, ConfState), StorageError> {
        self.log.initial_state()
    }

    fn entries(&self, low: Index, high: Index, max_bytes: u64) -> Result<Vec<Entry>, StorageError> {
        let read = || self.log.entries(low, high, max_bytes);
        // Turns run on the I/O threads. While this one waits for the disk, another thread takes over its tasks.
        if self.log.is_cached(low) { read() } else { tokio::task::block_in_place(read) }
    }

    fn term(&self, index: Index) -> Result<Term, StorageError> {
        let read = || self.log.term(index);
        // The terms at both ends of the log are in memory.
        let is_known = index >= self.last_index() || self.log.is_cached(index) || index < self.first_index();
        if is_known { read() } else { tokio::task::block_in_place(read) }
    }

    fn first_index(&self) -> Index {
        self.log.first_index()
    }

    fn last_index(&self) -> Index {
        self.log.last_index()
    }

    fn snapshot(&self) -> Result<Snapshot, StorageError> {
        self.group.snapshots.newest_for_log(self.first_index()).ok_or(StorageError::SnapshotTemporarilyUnavailable)
    }
}

impl<S: LogReader> LogReader for GroupReader<S> {
    fn conf_index(&self) -> Index {
        self.log.conf_index()
    }

    fn is_cached(&self, index: Index) -> bool {
        self.log.is_cached(index)
    }
}
