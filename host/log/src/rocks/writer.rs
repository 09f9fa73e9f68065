//! Writes the logs of all groups. Every batch is one RocksDB write batch, synced once if any of its writes requires it.

use std::sync::Arc;

use rocksdb::{ColumnFamily, ErrorKind, WriteBatch, WriteOptions};
use telegraft_ports::{LogFault, LogWrite, LogWriter, chain};
use telegraft_raft::{Entry, Index, StorageError};

use super::{
    cache::TailCacheBudget,
    reader::{GroupLog, LogView},
    store::Store,
    synced::SyncRecorder,
    wal::AFTER_UNSYNCED,
};
use crate::{
    codec::{self, StateRecord},
    plan::{
        LogMeta, Position, WritePlan, can_compact, for_each_group, not_open_fault, refuse_if_poisoned, unreadable_term,
        with_group,
    },
};

/// The writing half of all logs in a database. There is only one. The database is closed when the writer, the store and
/// all readers are dropped.
pub struct RocksWriter {
    store: Store,
    cache_budget: TailCacheBudget,
    /// The first failure, after which every write is refused.
    poison: Option<LogFault>,
    /// Whether anything was written since the last sync.
    has_unsynced_writes: bool,
    recorder: SyncRecorder,
    /// A buffer for encoding, kept for its capacity.
    value_buffer: Vec<u8>,
    tables: TableState,
    /// See [`RocksWriter::on_damaged_table`].
    report_damage: Option<Box<dyn FnOnce(String) + Send + Sync>>,
}

/// What the writer knows about the database's tables.
enum TableState {
    /// No damage is known, and RocksDB merges tables as usual.
    Merged,
    /// RocksDB has refused a batch, before it wrote any of it, because it has found this damage in the background.
    Damaged(String),
    /// The database was opened again because of damage. That happens only once.
    NotMerged,
}

/// The changes of a batch to one group's log.
struct GroupChange {
    group: u64,
    log: Arc<GroupLog>,
    plan: WritePlan,
    /// Whether stored entries are removed or replaced.
    rewrites: bool,
}

impl RocksWriter {
    pub(super) fn new(store: Store, recorder: SyncRecorder, tail_cache_bytes: usize) -> Self {
        let cached = TailCacheBudget::new(tail_cache_bytes);
        let tables = TableState::Merged;
        Self {
            store,
            cache_budget: cached,
            poison: None,
            has_unsynced_writes: false,
            recorder,
            value_buffer: Vec::new(),
            tables,
            report_damage: None,
        }
    }

    /// Registers a function that is called with RocksDB's description if a damaged table cannot be merged. The logs
    /// then continue. But until they are opened again, no tables are merged, and the space of removed entries is mostly
    /// not freed.
    pub fn on_damaged_table(&mut self, report: impl FnOnce(String) + Send + Sync + 'static) {
        self.report_damage = Some(Box::new(report));
    }

    /// Begins a batch with room for this many bytes of entries. If earlier writes are not synced yet, the batch is
    /// marked, so that recovery does not take it as proof that they were (see `wal.rs`).
    fn new_batch(&self, data_bytes: usize) -> WriteBatch {
        let mut batch = WriteBatch::with_capacity_bytes(data_bytes + 256);
        if self.has_unsynced_writes {
            batch.put_log_data(AFTER_UNSYNCED);
        }
        batch
    }

    /// Validates the writes of all groups, stores them in one batch, and then makes them visible to readers.
    fn try_write(&mut self, writes: &[LogWrite]) -> Result<(), LogFault> {
        let data_bytes: usize = writes.iter().flat_map(|write| &write.entries).map(|entry| entry.data.len() + 64).sum();
        let mut batch = self.new_batch(data_bytes);
        let mut changes = Vec::new();
        let mut must_sync = false;
        for_each_group(writes, |group, group_writes| {
            let log = self.store.get_open(group).ok_or_else(not_open_fault)?;
            let view = log.view();
            let term = |index| log.term_for_writer(&view, index).map_err(|error| unreadable_term(index, error));
            let plan = WritePlan::build(&view.meta, group_writes, term)?;
            must_sync |= plan.must_sync;
            if plan.has_changes(&view.meta) {
                let rewrites = plan.rewrites_entries(&view.meta);
                put_entries(&mut batch, group, &plan, rewrites, &mut self.value_buffer);
                let guard = self.store.database.lock_shared();
                let (_, state) = guard.with_state().map_err(LogFault::new)?;
                put_state(&mut batch, state, group, &view.meta, &plan.meta);
                drop(view);
                changes.push(GroupChange { group, log, plan, rewrites });
            }
            Ok(())
        })?;
        if changes.is_empty() {
            return if must_sync { self.sync_pending() } else { Ok(()) };
        }
        // Where stored entries are replaced, readers must wait until the new view is published. With the old view, they
        // could otherwise read new entries from the database.
        let rewritten: Vec<Arc<GroupLog>> =
            changes.iter().filter(|change| change.rewrites).map(|change| Arc::clone(&change.log)).collect();
        let _readers_off: Vec<_> = rewritten.iter().map(|log| log.lock_for_rewrite()).collect();
        self.commit(batch, must_sync, || describe_changes(&changes))?;
        changes.into_iter().for_each(|change| self.publish(&change.log, change.plan));
        Ok(())
    }

    /// Publishes a written change to readers.
    fn publish(&mut self, log: &GroupLog, plan: WritePlan) {
        let mut view = log.view_mut();
        if plan.clears_entries {
            view.tail.clear();
        }
        let last = plan.meta.last.index;
        let bytes = view.tail.replace_from(plan.entries);
        view.meta = plan.meta;
        drop(view);
        if bytes > 0 {
            self.cache_budget.add(log.weak_view(), last, bytes);
        }
    }

    /// Writes a batch, and syncs it if `sync` is set. `what` describes the batch for an error.
    fn commit(&mut self, batch: WriteBatch, sync: bool, what: impl FnOnce() -> String) -> Result<(), LogFault> {
        let mut options = WriteOptions::default();
        options.set_sync(sync);
        let written = self.store.database.lock_shared().db().map_err(LogFault::new)?.write_opt(batch, &options);
        if let Err(error) = written {
            // Corruption means that a merge has found a damaged table. A failed write or sync has another kind.
            if error.kind() == ErrorKind::Corruption && matches!(self.tables, TableState::Merged) {
                self.tables = TableState::Damaged(error.to_string());
            }
            return Err(not_durable(&what(), error));
        }
        self.has_unsynced_writes = true;
        if sync {
            // RocksDB syncs the whole write-ahead log, so earlier writes are durable now as well.
            self.note_sync();
        }
        Ok(())
    }

    /// Notes that all writes are durable.
    fn note_sync(&mut self) {
        self.has_unsynced_writes = false;
        // A failure here is harmless: the writes are durable, and the file is allowed to lag behind.
        if let Err(error) = self.recorder.record() {
            tracing::debug!(%error, "how far the log is synced cannot be recorded");
        }
    }

    /// Syncs earlier writes, if any are unsynced. This serves a write that requires a sync but changes nothing, because
    /// it may repeat what an unsynced write has stored.
    fn sync_pending(&mut self) -> Result<(), LogFault> {
        if self.has_unsynced_writes {
            let guard = self.store.database.lock_shared();
            guard.db().map_err(LogFault::new)?.flush_wal(true).map_err(|error| not_durable("earlier writes", error))?;
            drop(guard);
            self.note_sync();
        }
        Ok(())
    }

    /// Removes a group's entries up to and including `through`, as [`LogWriter::compact`] describes.
    fn try_compact(&mut self, group: u64, through: Index) -> Result<(), LogFault> {
        let Some(log) = self.store.get_open(group) else { return Ok(()) };
        let (first, new_start) = {
            let view = log.view();
            if !can_compact(&view.meta, through) {
                return Ok(());
            }
            let term = match log.term_for_writer(&view, through) {
                // The damage concerns only this group, whose log stays as it is. A later compaction can remove the
                // entry.
                Err(StorageError::Other(_)) => {
                    tracing::warn!(group, through, "the log is not compacted, because this entry cannot be read");
                    return Ok(());
                }
                read => read.map_err(|error| unreadable_term(through, error))?,
            };
            (view.meta.start.index.saturating_add(1), Position { index: through, term })
        };
        let after = through.saturating_add(1);
        let mut batch = self.new_batch(0);
        batch.delete_range(codec::entry_key(group, first).as_slice(), codec::entry_key(group, after).as_slice());
        let key = StateRecord::Start.key(group);
        let guard = self.store.database.lock_shared();
        let (_, state) = guard.with_state().map_err(LogFault::new)?;
        batch.put_cf(state, key, codec::encode_position(&key, new_start));
        drop(guard);

        let _readers_off = log.lock_for_rewrite();
        // This is synced, because files are removed next, and the log must not begin in a removed file.
        let sync = true;
        self.commit(batch, sync, || format!("the compaction up to {through}"))?;
        let mut view = log.view_mut();
        view.tail.drop_oldest(through, usize::MAX);
        view.meta.start = new_start;
        drop(view);
        self.remove_files(group, first, through);
        Ok(())
    }

    /// Deletes all entries and records of a group. `log` is the group's log if it is open; its readers then see an
    /// empty log.
    fn try_remove(&mut self, group: u64, log: Option<&GroupLog>) -> Result<(), LogFault> {
        let mut batch = self.new_batch(0);
        batch.delete_range(codec::entry_key(group, 0).as_slice(), codec::entries_end_key(group).as_slice());
        let guard = self.store.database.lock_shared();
        let (_, state) = guard.with_state().map_err(LogFault::new)?;
        StateRecord::ALL.iter().for_each(|record| batch.delete_cf(state, record.key(group)));
        drop(guard);

        let _readers_off = log.map(GroupLog::lock_for_rewrite);
        let sync = true;
        self.commit(batch, sync, || "its removal".to_owned())?;
        if let Some(log) = log {
            *log.view_mut() = LogView::default();
        }
        self.remove_files(group, 1, Index::MAX - 1);
        Ok(())
    }

    /// Removes files that contain only deleted entries from `first` to `last`. RocksDB frees the remaining space when
    /// it compacts.
    ///
    /// The deletion record must cover more entries than up to `last`, so that the file that contains it is not removed.
    /// Without that record, older entries in other files would reappear.
    fn remove_files(&self, group: u64, first: Index, last: Index) {
        let from = codec::entry_key(group, first);
        let to = codec::entry_key(group, last);
        if let Ok(Err(error)) = self.store.database.lock_shared().db().map(|db| db.delete_file_in_range(from, to)) {
            tracing::warn!(%error, group, last, "files of deleted entries could not be removed yet");
        }
    }

    /// Runs `attempt`. If RocksDB has refused its batch because of a damaged table, opens the database again without
    /// merges, and runs `attempt` once more.
    fn retry_after_table_damage(
        &mut self,
        attempt: impl Fn(&mut Self) -> Result<(), LogFault>,
    ) -> Result<(), LogFault> {
        let result = attempt(self);
        let TableState::Damaged(found) = &self.tables else { return result };
        let found = found.clone();
        self.tables = TableState::NotMerged;
        tracing::error!(%found, "a table of the log is damaged: the log continues, but its tables are not merged any more");
        // Readers have seen the earlier writes, so those must not get lost. This fails if a sync has failed before.
        self.sync_pending()?;
        let database = &self.store.database;
        let reopened = database.reopen_without_merges().and_then(|()| database.start_recording_syncs());
        self.recorder = reopened
            .map_err(|error| LogFault::new("the log cannot continue with its damaged table").caused_by(error))?;
        if let Some(report) = self.report_damage.take() {
            report(found);
        }
        attempt(self)
    }

    /// Runs `attempt`, unless the writer is poisoned by an earlier failure. A failure poisons the writer.
    fn run_unless_poisoned(&mut self, attempt: impl Fn(&mut Self) -> Result<(), LogFault>) -> Result<(), LogFault> {
        refuse_if_poisoned(self.poison.as_ref())?;
        self.retry_after_table_damage(attempt).inspect_err(|fault| {
            tracing::error!(fault = %chain(fault), "the log accepts no more writes");
            self.poison = Some(fault.clone());
        })
    }
}

impl LogWriter for RocksWriter {
    fn write(&mut self, writes: &[LogWrite]) -> Result<(), LogFault> {
        self.run_unless_poisoned(|writer| writer.try_write(writes))
    }

    fn compact(&mut self, group: u64, through: Index) -> Result<(), LogFault> {
        self.run_unless_poisoned(|writer| writer.try_compact(group, through).map_err(|fault| with_group(group, fault)))
    }

    fn remove(&mut self, group: u64) -> Result<(), LogFault> {
        refuse_if_poisoned(self.poison.as_ref())?;
        let store = self.store.clone();
        let (log, _exclusive) = store.take_exclusively(group);
        self.run_unless_poisoned(|writer| {
            writer.try_remove(group, log.as_deref()).map_err(|fault| with_group(group, fault))
        })
    }
}

/// Adds a group's new entries to the batch. With `rewrites`, it first deletes the stored entries that they or a
/// snapshot replace. `value` is a buffer.
fn put_entries(batch: &mut WriteBatch, group: u64, plan: &WritePlan, rewrites: bool, value: &mut Vec<u8>) {
    if rewrites {
        let first = match plan.entries.first() {
            Some(entry) if !plan.clears_entries => entry.index,
            _ => 0,
        };
        batch.delete_range(codec::entry_key(group, first).as_slice(), codec::entries_end_key(group).as_slice());
    }
    for entry in &plan.entries {
        let key = codec::entry_key(group, entry.index);
        codec::encode_entry(&key, entry, value);
        batch.put(key, &*value);
    }
}

/// Adds a group's changed records to the batch.
fn put_state(batch: &mut WriteBatch, state: &ColumnFamily, group: u64, old: &LogMeta, new: &LogMeta) {
    if new.hard_state != old.hard_state {
        let key = StateRecord::HardState.key(group);
        batch.put_cf(state, key, codec::encode_hard_state(&key, &new.hard_state));
    }
    if new.conf != old.conf {
        let key = StateRecord::ConfState.key(group);
        batch.put_cf(state, key, codec::encode_conf_state(&key, &new.conf));
    }
    // The first write of a new log always includes the record of its start.
    if new.start != old.start || *old == LogMeta::default() {
        let key = StateRecord::Start.key(group);
        batch.put_cf(state, key, codec::encode_position(&key, new.start));
    }
    if new.snapshot != old.snapshot
        && let Some(snapshot) = &new.snapshot
    {
        let key = StateRecord::Snapshot.key(group);
        batch.put_cf(state, key, codec::encode_snapshot(&key, snapshot));
    }
}

/// Describes a batch for an error message.
fn describe_changes(changes: &[GroupChange]) -> String {
    let describe = |GroupChange { group, plan, .. }: &GroupChange| match (plan.entries.first(), plan.entries.last()) {
        (Some(Entry { index: first, .. }), Some(Entry { index: last, .. })) => {
            format!("entries {first} to {last} of group {group}")
        }
        _ => format!("the hard state of group {group}"),
    };
    match changes {
        [] => "nothing".to_owned(),
        [only] => describe(only),
        [first, others @ ..] => format!("{} and writes of {} more groups", describe(first), others.len()),
    }
}

fn not_durable(what: &str, error: rocksdb::Error) -> LogFault {
    LogFault::new(format!("{what} could not be made durable")).caused_by(error)
}
