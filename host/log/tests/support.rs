//! Short constructors for entries and writes, shared by the log's tests.

use std::path::Path;

use bytes::Bytes;
use telegraft_log::{MemoryReader, MemoryStore, Options, RocksReader, RocksWriter, Store};
use telegraft_ports::{IndexedConfState, LogReader, LogWrite};
use telegraft_raft::{ConfState, Entry, EntryKind, HardState, Index, SnapshotMeta, Storage, Term};

/// The group of writes that name none.
pub const GROUP: u64 = 0;

/// The logs of all groups, in memory or in RocksDB.
pub trait Logs {
    type Reader: LogReader;
    fn open(&self, group: u64) -> Self::Reader;
    /// Frees the memory of a group's log.
    fn close(&self, _group: u64) {}
}

impl Logs for MemoryStore {
    type Reader = MemoryReader;
    fn open(&self, group: u64) -> MemoryReader {
        self.group(group)
    }
}

impl Logs for Store {
    type Reader = RocksReader;
    fn open(&self, group: u64) -> RocksReader {
        self.group(group).expect("the group's log opens")
    }
    fn close(&self, group: u64) {
        self.close(group);
    }
}

pub fn entry(index: Index, term: Term) -> Entry {
    entry_of(index, term, 20)
}

/// An entry whose data identifies it.
pub fn entry_of(index: Index, term: Term, bytes: usize) -> Entry {
    let mut data = format!("{index}/{term} ").into_bytes();
    data.resize(bytes.max(data.len()), b'.');
    Entry { term, index, kind: EntryKind::Normal, data: Bytes::from(data) }
}

pub fn entries(span: std::ops::RangeInclusive<Index>, term: Term) -> Vec<Entry> {
    span.map(|index| entry(index, term)).collect()
}

pub fn hard_state_of(term: Term, vote: u64, commit: Index) -> HardState {
    HardState { term, vote, commit }
}

/// A synced write of entries and hard state.
pub fn write(entries: Vec<Entry>, hard_state: HardState) -> LogWrite {
    LogWrite { entries, hard_state: Some(hard_state), must_sync: true, ..LogWrite::default() }
}

/// The same write for another group.
pub fn for_group(group: u64, write: LogWrite) -> LogWrite {
    LogWrite { group, ..write }
}

pub fn voters(ids: &[u64]) -> ConfState {
    ConfState { voters: ids.to_vec(), ..ConfState::default() }
}

/// A configuration, and the index of the entry that put it into effect.
pub fn conf(index: Index, ids: &[u64]) -> IndexedConfState {
    IndexedConfState { index, conf_state: voters(ids) }
}

pub fn snapshot(index: Index, term: Term, conf_state: ConfState) -> SnapshotMeta {
    SnapshotMeta { conf_state, index, term }
}

/// All entries of a log, read through the port.
pub fn all_entries(reader: &impl Storage) -> Vec<Entry> {
    reader.entries(reader.first_index(), reader.last_index() + 1, u64::MAX).expect("the log's own range")
}

/// Options with a small memtable, so that tests soon get table files.
pub fn small_options() -> Options {
    Options { memtable_bytes: 64 << 10, ..Options::default() }
}

pub fn open_store(path: &Path) -> (Store, RocksWriter) {
    telegraft_log::open(path, small_options()).expect("the database opens")
}

pub fn open(path: &Path) -> (RocksReader, RocksWriter) {
    let (store, writer) = open_store(path);
    (store.open(GROUP), writer)
}
