//! The log as a whole: the stored entries, the unstable tail, and the commit and applied indexes.
//!
//! `applied <= applying <= committed <= last_index` at all times.

use std::collections::VecDeque;
use std::sync::OnceLock;

use crate::defects::{self, Defect};
use crate::storage::{Storage, StorageError};
use crate::types::{Entry, EntryKind, Index, Snapshot, Term, count_within_bytes, entries_size, payloads_size};
use crate::unstable::Unstable;

/// Number of bytes that are read at a time when the log is searched.
const SCAN_BYTES: u64 = 1 << 20;

/// A batch of committed entries that was handed out and is not applied yet.
#[derive(Clone, Debug)]
struct ApplyBatch {
    last_index: Index,
    bytes: u64,
    payload_bytes: u64,
}

/// A node's view of its log: the entries in `storage`, followed or overridden by those in `unstable`.
#[derive(Debug)]
pub(crate) struct Log<S> {
    storage: S,
    pub unstable: Unstable,
    committed: Index,
    /// The last index that was handed out to be applied.
    applying: Index,
    applied: Index,
    /// The batches between `applied` and `applying`, oldest first.
    handed_out: VecDeque<ApplyBatch>,
    handed_out_bytes: u64,
    handed_out_bytes_max: u64,
    /// Set while no more entries may be handed out, because the limit is reached or has truncated the last batch.
    handing_out_paused: bool,
    /// The first error that has made the log unreadable. The node accepts nothing after it.
    fault: OnceLock<StorageError>,
}

impl<S: Storage> Log<S> {
    pub fn new(storage: S, committed: Index, applied: Index, handed_out_bytes_max: u64) -> Self {
        let unstable = Unstable::new(storage.last_index() + 1);
        let compacted_index = storage.first_index().saturating_sub(1);
        let committed = committed.max(compacted_index);
        let applied = applied.max(compacted_index);
        Log {
            storage,
            unstable,
            committed,
            applying: applied,
            applied,
            handed_out: VecDeque::new(),
            handed_out_bytes: 0,
            handed_out_bytes_max,
            handing_out_paused: false,
            fault: OnceLock::new(),
        }
    }

    pub fn storage(&self) -> &S {
        &self.storage
    }

    pub fn storage_mut(&mut self) -> &mut S {
        &mut self.storage
    }

    pub fn committed(&self) -> Index {
        self.committed
    }

    pub fn applied(&self) -> Index {
        self.applied
    }

    pub fn fault(&self) -> Option<&StorageError> {
        self.fault.get()
    }

    /// Returns `error`, after recording it as the log's fault if it means more than "this index is not in the log".
    fn record_if_fault(&self, error: StorageError) -> StorageError {
        if let StorageError::Other(_) = error {
            let _ = self.fault.set(error.clone());
        }
        error
    }

    /// Unwraps the result of a read that must succeed, because its index is in the log. Any error is recorded as the
    /// log's fault, and gives `None`.
    fn ok_or_record_fault<T>(&self, result: Result<T, StorageError>) -> Option<T> {
        result
            .map_err(|error| {
                let _ = self.fault.set(error);
            })
            .ok()
    }

    pub fn first_index(&self) -> Index {
        match self.unstable.snapshot() {
            Some(snapshot) => snapshot.meta.index + 1,
            None => self.storage.first_index(),
        }
    }

    pub fn last_index(&self) -> Index {
        // Without entries and a snapshot, the tail begins right after the known end of the log, even if storage has not
        // written all of it yet.
        self.unstable.last_index().unwrap_or(self.unstable.offset() - 1)
    }

    /// The term of the entry at `index`, whether it is stored or still unstable. The entry just before the first one
    /// has a known term too. Earlier ones are `Compacted`, and those after the last one are `Unavailable`. A fault of
    /// the storage is also recorded in the log.
    pub fn term(&self, index: Index) -> Result<Term, StorageError> {
        if let Some(term) = self.unstable.term(index) {
            return Ok(term);
        }
        if index.saturating_add(1) < self.first_index() {
            return Err(StorageError::Compacted);
        }
        if index > self.last_index() || index >= self.unstable.offset() {
            return Err(StorageError::Unavailable);
        }
        self.storage.term(index).map_err(|error| self.record_if_fault(error))
    }

    /// The term of the last entry; 0 for an empty log, or if the term cannot be read.
    pub fn last_term(&self) -> Term {
        let last = self.last_index();
        // A log whose entries are all compacted has the last term of its compaction point. Class 24 reports 0.
        if defects::active(Defect::LastTermZeroWhenCompacted) && last < self.first_index() {
            return 0;
        }
        self.ok_or_record_fault(self.term(last)).unwrap_or(0)
    }

    /// Whether the entry at `index` is known to have this term.
    pub fn matches(&self, index: Index, term: Term) -> bool {
        self.term(index) == Ok(term)
    }

    /// Whether a log that ends in (`index`, `term`) has all entries that this log can have committed (Raft §5.4.1).
    pub fn is_up_to_date(&self, index: Index, term: Term) -> bool {
        let last_term = self.last_term();
        term > last_term || (term == last_term && index >= self.last_index())
    }

    /// Entries `low..high`, up to `max_bytes`, but at least one if there are any.
    pub fn slice(&self, low: Index, high: Index, max_bytes: u64) -> Result<Vec<Entry>, StorageError> {
        let high = high.min(self.last_index() + 1);
        if low < self.first_index() {
            return Err(StorageError::Compacted);
        }
        if low >= high {
            return Ok(Vec::new());
        }
        let unstable_offset = self.unstable.offset();
        let mut entries = Vec::new();
        if low < unstable_offset {
            let stored_end = high.min(unstable_offset);
            entries = self.storage.entries(low, stored_end, max_bytes).map_err(|error| self.record_if_fault(error))?;
            // The storage has reached `max_bytes`. Adding the unstable tail would leave a gap.
            if (entries.len() as u64) < stored_end - low {
                return Ok(entries);
            }
        }
        let size = entries_size(&entries);
        if high > unstable_offset && (size < max_bytes || entries.is_empty()) {
            let tail = self.unstable.range(low.max(unstable_offset), high);
            let room = max_bytes.saturating_sub(size);
            let count = count_within_bytes(tail, room);
            // At least one entry is guaranteed for the whole result, not for the tail.
            if entries.is_empty() || entries_size(&tail[..count]) <= room {
                entries.extend_from_slice(&tail[..count]);
            }
        }
        Ok(entries)
    }

    /// Entries from `low` on, up to `max_bytes`.
    pub fn entries_from(&self, low: Index, max_bytes: u64) -> Result<Vec<Entry>, StorageError> {
        self.slice(low, Index::MAX, max_bytes)
    }

    /// Searches from `index` downwards for the first entry whose term is at most `term`. Returns its index and its term
    /// (0 if unknown). Entries up to it may match a log whose entry at `index` has term `term`; later ones cannot (the
    /// back-off of Raft §5.3).
    pub fn last_index_within_term(&self, index: Index, term: Term) -> (Index, Term) {
        let mut index = index;
        while index > 0 {
            match self.term(index) {
                Ok(ours) if ours <= term => return (index, ours),
                Ok(_) => index -= 1,
                Err(_) => return (index, 0),
            }
        }
        (0, 0)
    }

    /// The index of the first of `entries` that differs from the log in its term, or is missing there.
    pub fn first_difference(&self, entries: &[Entry]) -> Option<Index> {
        entries.iter().find(|entry| !self.matches(entry.index, entry.term)).map(|entry| entry.index)
    }

    /// Appends entries after the commit index.
    pub fn append(&mut self, entries: &[Entry]) {
        debug_assert!(
            entries.first().is_none_or(|entry| entry.index > self.committed && entry.index <= self.last_index() + 1)
        );
        self.unstable.append(entries);
    }

    /// Advances the commit index to `index`, but not beyond the end of the log. Returns whether it has advanced.
    pub fn commit_to(&mut self, index: Index) -> bool {
        // The group may have committed entries that this node does not have yet. Class 10 omits the bound.
        let is_unbounded = defects::active(Defect::HeartbeatCommitUnbounded);
        let index = if is_unbounded { index } else { index.min(self.last_index()) };
        let moved = index > self.committed;
        self.committed = self.committed.max(index);
        moved
    }

    /// Records that everything up to (`index`, `term`) is durable.
    pub fn stable_to(&mut self, index: Index, term: Term) {
        self.unstable.stable_to(index, term);
    }

    /// Replaces the log by a snapshot, all of which is committed.
    pub fn restore(&mut self, snapshot: Snapshot) {
        self.committed = snapshot.meta.index;
        self.unstable.restore(snapshot);
    }

    pub fn snapshot(&self) -> Result<Snapshot, StorageError> {
        match self.unstable.snapshot() {
            Some(snapshot) => Ok(snapshot.clone()),
            None => self.storage.snapshot().map_err(|error| self.record_if_fault(error)),
        }
    }

    /// The last index that may be handed out for application. With `unstable_too`, that includes committed entries
    /// that are not durable on this node yet.
    fn last_appliable_index(&self, unstable_too: bool) -> Index {
        // With asynchronous writes, an entry is applied only once it is durable here. Class 5 does not wait for that.
        let unstable_too = unstable_too || defects::active(Defect::AloneCommitsBeforeSync);
        if unstable_too { self.committed } else { self.committed.min(self.unstable.offset() - 1) }
    }

    /// Whether [`Self::take_committed_entries`] has entries to hand out. It has none while a snapshot waits to be
    /// installed, or while the limit of bytes that are being applied is reached.
    pub fn has_committed_entries(&self, unstable_too: bool) -> bool {
        !self.handing_out_paused
            && self.unstable.snapshot().is_none()
            && self.applying < self.last_appliable_index(unstable_too)
    }

    /// Takes the committed entries to apply next.
    pub fn take_committed_entries(&mut self, unstable_too: bool) -> Vec<Entry> {
        if !self.has_committed_entries(unstable_too) {
            return Vec::new();
        }
        let appliable = self.last_appliable_index(unstable_too);
        let room = self.handed_out_bytes_max.saturating_sub(self.handed_out_bytes);
        let Some(entries) = self.ok_or_record_fault(self.slice(self.applying + 1, appliable + 1, room)) else {
            return Vec::new();
        };
        let Some(last) = entries.last().map(|entry| entry.index) else { return entries };
        let bytes = entries_size(&entries);
        self.handed_out.push_back(ApplyBatch { last_index: last, bytes, payload_bytes: payloads_size(&entries) });
        self.handed_out_bytes = self.handed_out_bytes.saturating_add(bytes);
        self.applying = last;
        self.handing_out_paused = self.handed_out_bytes >= self.handed_out_bytes_max || last < appliable;
        entries
    }

    /// Records that entries up to `index` are applied. Returns the payload bytes of the batches that are now complete.
    pub fn applied_to(&mut self, index: Index) -> u64 {
        self.applied = self.applied.max(index.min(self.committed));
        self.applying = self.applying.max(self.applied);
        let mut payload_bytes = 0u64;
        while let Some(batch) = self.handed_out.front() {
            if batch.last_index > self.applied {
                break;
            }
            self.handed_out_bytes = self.handed_out_bytes.saturating_sub(batch.bytes);
            payload_bytes = payload_bytes.saturating_add(batch.payload_bytes);
            self.handed_out.pop_front();
        }
        self.handing_out_paused = self.handed_out_bytes >= self.handed_out_bytes_max;
        payload_bytes
    }

    /// Whether a committed configuration change is not applied yet. Also true if the log cannot be read.
    pub fn has_unapplied_conf_change(&self) -> bool {
        self.has_conf_change_through(self.committed)
    }

    /// Whether an entry after the applied one, up to `last`, changes the configuration. Also true if the log cannot be
    /// read.
    pub fn has_conf_change_through(&self, last: Index) -> bool {
        let mut low = self.applied + 1;
        while low <= last {
            let Some(entries) = self.ok_or_record_fault(self.slice(low, last + 1, SCAN_BYTES)) else { return true };
            if entries.iter().any(|entry| entry.kind != EntryKind::Normal) {
                return true;
            }
            match entries.last() {
                Some(last) => low = last.index + 1,
                None => return false,
            }
        }
        false
    }
}
