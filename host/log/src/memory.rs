//! The in-memory logs. They follow the same port and rules as the logs in RocksDB, but do not survive the process.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};
use telegraft_ports::{LogFault, LogReader, LogWrite, LogWriter};
use telegraft_raft::{ConfState, Entry, HardState, Index, Snapshot, Storage, StorageError, Term};

use crate::{
    LogStats,
    plan::{
        LogMeta, Position, WritePlan, can_compact, check_range, for_each_group, not_open_fault, refuse_if_poisoned,
        snapshot_of, take_within_bytes, unreadable_term, with_group,
    },
};

/// The in-memory logs of all groups; clones share them.
#[derive(Clone, Default)]
pub struct MemoryStore {
    logs: Arc<Mutex<BTreeMap<u64, MemoryReader>>>,
}

/// The reading half of a group's in-memory log; clones share it.
#[derive(Clone, Default)]
pub struct MemoryReader {
    shared: Arc<RwLock<LogContents>>,
}

/// The writing half of all in-memory logs.
pub struct MemoryWriter {
    store: MemoryStore,
    /// The first failure, after which every write is refused.
    poison: Option<LogFault>,
}

#[derive(Default)]
struct LogContents {
    meta: LogMeta,
    /// The entries after `meta.start`.
    entries: VecDeque<Entry>,
}

/// Creates in-memory logs for any number of groups.
#[must_use]
pub fn memory() -> (MemoryStore, MemoryWriter) {
    let store = MemoryStore::default();
    (store.clone(), MemoryWriter { store, poison: None })
}

impl MemoryStore {
    /// Opens a group's log. A new one has a zero hard state, an empty configuration and no entries.
    #[must_use]
    pub fn group(&self, id: u64) -> MemoryReader {
        self.logs().entry(id).or_default().clone()
    }

    fn logs(&self) -> MutexGuard<'_, BTreeMap<u64, MemoryReader>> {
        self.logs.lock()
    }

    /// The log of a group. Fails if the log is not open.
    fn require_open(&self, group: u64) -> Result<MemoryReader, LogFault> {
        self.logs().get(&group).cloned().ok_or_else(not_open_fault)
    }
}

impl LogContents {
    /// The position in `entries` of the entry at `index`; `None` if it is not after the start.
    fn offset(&self, index: Index) -> Option<usize> {
        usize::try_from(index.checked_sub(self.meta.start.index)?.checked_sub(1)?).ok()
    }

    fn term(&self, index: Index) -> Result<Term, StorageError> {
        if index == self.meta.start.index {
            return Ok(self.meta.start.term);
        }
        let offset = self.offset(index).ok_or(StorageError::Compacted)?;
        self.entries.get(offset).map(|entry| entry.term).ok_or(StorageError::Unavailable)
    }

    fn apply_plan(&mut self, plan: WritePlan) {
        if plan.clears_entries {
            self.entries.clear();
        } else if let Some(keep) = plan.entries.first().and_then(|first| self.offset(first.index)) {
            self.entries.truncate(keep);
        }
        self.entries.extend(plan.entries);
        self.meta = plan.meta;
    }

    /// Removes the entries up to and including `through`, which becomes the log's start. Does nothing if they are
    /// removed already, or are not known to be committed.
    fn compact(&mut self, through: Index) -> Result<(), LogFault> {
        if !can_compact(&self.meta, through) {
            return Ok(());
        }
        let term = self.term(through).map_err(|error| unreadable_term(through, error))?;
        let count = self.offset(through).map_or(0, |offset| offset + 1);
        self.entries.drain(..count.min(self.entries.len()));
        self.meta.start = Position { index: through, term };
        Ok(())
    }
}

impl MemoryReader {
    fn contents(&self) -> RwLockReadGuard<'_, LogContents> {
        self.shared.read()
    }

    fn contents_mut(&self) -> RwLockWriteGuard<'_, LogContents> {
        self.shared.write()
    }

    /// The log's size, for metrics.
    #[must_use]
    pub fn stats(&self) -> LogStats {
        let contents = self.contents();
        let bytes: usize = contents.entries.iter().map(|entry| size_of::<Entry>() + entry.data.len()).sum();
        let entries = contents.entries.len() as u64;
        LogStats { entries, cached_entries: entries, cached_bytes: bytes as u64, stored_bytes: 0 }
    }
}

impl Storage for MemoryReader {
    fn initial_state(&self) -> Result<(HardState, ConfState), StorageError> {
        let contents = self.contents();
        Ok((contents.meta.hard_state, contents.meta.conf.conf_state.clone()))
    }

    fn entries(&self, low: Index, high: Index, max_bytes: u64) -> Result<Vec<Entry>, StorageError> {
        let contents = self.contents();
        check_range(&contents.meta, low, high)?;
        let (Some(from), Some(to)) = (contents.offset(low), contents.offset(high)) else {
            return Err(StorageError::Compacted);
        };
        Ok(take_within_bytes(contents.entries.range(from..to).cloned(), max_bytes))
    }

    fn term(&self, index: Index) -> Result<Term, StorageError> {
        self.contents().term(index)
    }

    fn first_index(&self) -> Index {
        self.contents().meta.start.index + 1
    }

    fn last_index(&self) -> Index {
        self.contents().meta.last.index
    }

    fn snapshot(&self) -> Result<Snapshot, StorageError> {
        snapshot_of(&self.contents().meta)
    }
}

impl LogReader for MemoryReader {
    fn conf_index(&self) -> Index {
        self.contents().meta.conf.index
    }
}

impl MemoryWriter {
    /// Runs `attempt`, unless the writer is poisoned. A failure poisons the writer.
    fn run_unless_poisoned(
        &mut self,
        attempt: impl FnOnce(&MemoryStore) -> Result<(), LogFault>,
    ) -> Result<(), LogFault> {
        refuse_if_poisoned(self.poison.as_ref())?;
        attempt(&self.store).inspect_err(|fault| self.poison = Some(fault.clone()))
    }
}

impl LogWriter for MemoryWriter {
    fn write(&mut self, writes: &[LogWrite]) -> Result<(), LogFault> {
        self.run_unless_poisoned(|store| {
            let mut plans = Vec::new();
            for_each_group(writes, |group, group_writes| {
                let log = store.require_open(group)?;
                let plan = {
                    let contents = log.contents();
                    let term = |index| contents.term(index).map_err(|error| unreadable_term(index, error));
                    WritePlan::build(&contents.meta, group_writes, term)?
                };
                plans.push((log, plan));
                Ok(())
            })?;
            plans.into_iter().for_each(|(log, plan)| log.contents_mut().apply_plan(plan));
            Ok(())
        })
    }

    fn compact(&mut self, group: u64, through: Index) -> Result<(), LogFault> {
        self.run_unless_poisoned(|store| {
            let Ok(log) = store.require_open(group) else { return Ok(()) };
            log.contents_mut().compact(through).map_err(|fault| with_group(group, fault))
        })
    }

    fn remove(&mut self, group: u64) -> Result<(), LogFault> {
        self.run_unless_poisoned(|store| {
            if let Some(log) = store.logs().remove(&group) {
                *log.contents_mut() = LogContents::default();
            }
            Ok(())
        })
    }
}
