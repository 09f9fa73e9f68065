//! Reads one group's log, from memory if possible.

use std::sync::{Arc, Weak};

use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use telegraft_ports::{LogReader, chain};
use telegraft_raft::{ConfState, Entry, HardState, Index, Snapshot, Storage, StorageError, Term};

use super::{
    database::Database,
    entries::{self, ReadError},
};
use crate::{
    LogStats,
    plan::{ByteLimit, LogMeta, check_range, snapshot_of, take_within_bytes},
    tail::Tail,
};

/// The reading half of a group's log in RocksDB; clones share it.
#[derive(Clone)]
pub struct RocksReader {
    pub(super) log: Arc<GroupLog>,
}

/// A group's log, as readers and the writer share it.
pub(super) struct GroupLog {
    database: Arc<Database>,
    group: u64,
    /// The part of the log in memory. The cache of all groups may drop entries from it.
    view: Arc<RwLock<LogView>>,
    /// Locked for reading while entries are read from the database, and for writing while entries are removed or
    /// replaced. Taken before `view`.
    rewrite_lock: RwLock<()>,
}

/// The part of a log that readers see.
#[derive(Default)]
pub(super) struct LogView {
    pub(super) meta: LogMeta,
    pub(super) tail: Tail,
}

impl GroupLog {
    pub(super) fn new(database: Arc<Database>, group: u64, meta: LogMeta) -> Self {
        let view = Arc::new(RwLock::new(LogView { meta, tail: Tail::default() }));
        Self { database, group, view, rewrite_lock: RwLock::default() }
    }

    pub(super) fn view(&self) -> RwLockReadGuard<'_, LogView> {
        self.view.read()
    }

    pub(super) fn view_mut(&self) -> RwLockWriteGuard<'_, LogView> {
        self.view.write()
    }

    pub(super) fn weak_view(&self) -> Weak<RwLock<LogView>> {
        Arc::downgrade(&self.view)
    }

    /// Keeps readers off the database until the guard is dropped.
    pub(super) fn lock_for_rewrite(&self) -> RwLockWriteGuard<'_, ()> {
        self.rewrite_lock.write()
    }

    /// Keeps the writer from removing or replacing entries until the guard is dropped.
    fn block_rewrites(&self) -> RwLockReadGuard<'_, ()> {
        self.rewrite_lock.read()
    }

    /// The term at an index, for the writer. The writer calls it while nothing else changes the log.
    pub(super) fn term_for_writer(&self, view: &LogView, index: Index) -> Result<Term, StorageError> {
        match view.term(index)? {
            Some(term) => Ok(term),
            None => self.stored_term(index),
        }
    }

    fn stored_term(&self, index: Index) -> Result<Term, StorageError> {
        entries::read(&self.database, self.group, index).map(|entry| entry.term).map_err(read_error)
    }
}

impl LogView {
    /// The term at an index; `None` if it must be read from the database.
    fn term(&self, index: Index) -> Result<Option<Term>, StorageError> {
        let LogMeta { start, last, .. } = &self.meta;
        if index < start.index {
            return Err(StorageError::Compacted);
        }
        if index > last.index {
            return Err(StorageError::Unavailable);
        }
        if index == start.index {
            return Ok(Some(start.term));
        }
        if index == last.index {
            return Ok(Some(last.term));
        }
        Ok(self.tail.get(index).map(|entry| entry.term))
    }
}

fn read_error(error: ReadError) -> StorageError {
    tracing::error!(error = %chain(&error), "the log cannot be read");
    StorageError::other(error)
}

impl RocksReader {
    /// The log's size, for metrics. Cheap: nothing is read from disk.
    #[must_use]
    pub fn stats(&self) -> LogStats {
        let view = self.log.view();
        let property = |name: &str| self.log.database.property(name).unwrap_or(0);
        LogStats {
            entries: view.meta.last.index - view.meta.start.index,
            cached_entries: view.tail.len() as u64,
            cached_bytes: view.tail.bytes() as u64,
            stored_bytes: property("rocksdb.total-sst-files-size") + property("rocksdb.cur-size-all-mem-tables"),
        }
    }
}

impl Storage for RocksReader {
    fn initial_state(&self) -> Result<(HardState, ConfState), StorageError> {
        let view = self.log.view();
        Ok((view.meta.hard_state, view.meta.conf.conf_state.clone()))
    }

    fn entries(&self, low: Index, high: Index, max_bytes: u64) -> Result<Vec<Entry>, StorageError> {
        {
            let view = self.log.view();
            check_range(&view.meta, low, high)?;
            if let Some(entries) = view.tail.range(low, high) {
                return Ok(take_within_bytes(entries.cloned(), max_bytes));
            }
        }
        let _no_rewrites = self.log.block_rewrites();
        // The view was unlocked, so the log may have been compacted or truncated since the first check.
        check_range(&self.log.view().meta, low, high)?;
        let mut entries = Vec::new();
        let mut limit = ByteLimit::new(max_bytes);
        entries::scan(&self.log.database, self.log.group, low, Some(high), |entry| {
            let fits = limit.admits(&entry);
            if fits {
                entries.push(entry);
            }
            fits
        })
        .map_err(read_error)?;
        Ok(entries)
    }

    fn term(&self, index: Index) -> Result<Term, StorageError> {
        if let Some(term) = self.log.view().term(index)? {
            return Ok(term);
        }
        let _no_rewrites = self.log.block_rewrites();
        // The view was unlocked, so the log may have changed since the first look.
        if let Some(term) = self.log.view().term(index)? {
            return Ok(term);
        }
        self.log.stored_term(index)
    }

    fn first_index(&self) -> Index {
        self.log.view().meta.start.index + 1
    }

    fn last_index(&self) -> Index {
        self.log.view().meta.last.index
    }

    fn snapshot(&self) -> Result<Snapshot, StorageError> {
        snapshot_of(&self.log.view().meta)
    }
}

impl LogReader for RocksReader {
    fn conf_index(&self) -> Index {
        self.log.view().meta.conf.index
    }

    fn is_cached(&self, index: Index) -> bool {
        self.log.view().tail.get(index).is_some()
    }
}
