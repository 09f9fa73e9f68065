//! The log entries of traced writes, so that every host can add spans for writing and applying them.
//!
//! The trace is not in the entry, which is stored, and is applied again after a restart. The leader tells it to the
//! other members beside its Raft messages. An entry has no index yet at that time, so it is known by the beginning of
//! its data: the command's time and entropy.

use std::{
    collections::{BTreeMap, HashMap},
    sync::LazyLock,
    time::{Duration, Instant},
};

use bytes::Bytes;
use opentelemetry::trace::SpanKind;
use parking_lot::{Mutex, MutexGuard};
use telegraft_proto::internal::TracedEntry;
use telegraft_raft::{Entry, NodeId};
use telegraft_server_base::telemetry::{
    context::{ParentSpan, Trace},
    traces::{self, Span},
};

/// Maximum number of traced entries that wait to be applied, and of those that wait to be told to one peer.
const ENTRIES_MAX: usize = 4_096;
/// Time after which a traced entry is forgotten. It may never be committed.
const RETENTION: Duration = Duration::from_secs(60);

/// The beginning of a command's encoding: its time, and more than 64 bits of its entropy.
type Key = [u8; 24];

static TRACED: LazyLock<Mutex<TracedEntries>> = LazyLock::new(Mutex::default);

#[derive(Default)]
struct TracedEntries {
    parents: HashMap<Key, ParentSpan>,
    /// Those from before `since`. Each [`RETENTION`] they are replaced by `parents`.
    older: HashMap<Key, ParentSpan>,
    since: Option<Instant>,
    unsent: BTreeMap<NodeId, Vec<TracedEntry>>,
}

/// `None` while traces are off.
fn lock_traced_entries() -> Option<MutexGuard<'static, TracedEntries>> {
    traces::is_enabled().then(|| TRACED.lock())
}

impl TracedEntries {
    fn add(&mut self, key: Key, parent: ParentSpan) {
        if self.since.is_none_or(|since| since.elapsed() >= RETENTION) {
            self.older = std::mem::take(&mut self.parents);
            self.since = Some(Instant::now());
        }
        if self.parents.len() < ENTRIES_MAX {
            self.parents.insert(key, parent);
        }
    }
}

/// Records that an entry with this data is proposed within `span`. `peers` returns the other members of its group.
pub fn record_proposal(data: &[u8], span: &Span, peers: impl FnOnce() -> Vec<NodeId>) {
    let (Some(parent), Some(key)) = (span.as_parent(), data.first_chunk()) else { return };
    let peers = peers();
    let announcement = TracedEntry { beginning: Bytes::copy_from_slice(key), parent: parent.to_bytes() };
    let Some(mut traced) = lock_traced_entries() else { return };
    traced.add(*key, parent);
    for peer in peers {
        let unsent = traced.unsent.entry(peer).or_default();
        if unsent.len() < ENTRIES_MAX {
            unsent.push(announcement.clone());
        }
    }
}

/// Takes what a peer has not been told yet.
pub fn take_unsent(peer: NodeId) -> Vec<TracedEntry> {
    lock_traced_entries().and_then(|mut traced| traced.unsent.remove(&peer)).unwrap_or_default()
}

/// Records the traced entries that a leader has announced.
pub fn record_received(announced: &[TracedEntry]) {
    if announced.is_empty() {
        return;
    }
    let Some(mut traced) = lock_traced_entries() else { return };
    for TracedEntry { beginning, parent } in announced.iter().take(ENTRIES_MAX) {
        if let (Ok(key), Some(parent)) = (Key::try_from(&beginning[..]), ParentSpan::from_bytes(parent)) {
            traced.add(key, parent);
        }
    }
}

/// Adds a span to each traced entry of a write of the log that has just ended.
pub fn record_written<'a>(entries: impl Iterator<Item = &'a Entry> + Clone, time: Duration) {
    add_spans("log write", entries, time, |parents, key| parents.get(key).copied());
}

/// Adds a span to each traced entry of a batch that a machine has just applied, and forgets these entries.
pub fn record_applied<'a>(entries: impl Iterator<Item = &'a Entry> + Clone, time: Duration) {
    add_spans("apply", entries, time, |parents, key| parents.remove(key));
}

/// Records a span called `name`, which took `time` and ends now, for each of the `entries` that belongs to a traced
/// call. `find` looks up an entry's parent span, and may remove it from the map.
fn add_spans<'a>(
    name: &'static str,
    entries: impl Iterator<Item = &'a Entry> + Clone,
    time: Duration,
    find: fn(&mut HashMap<Key, ParentSpan>, &Key) -> Option<ParentSpan>,
) {
    let Some(mut traced) = lock_traced_entries().filter(|traced| traced.parents.len() + traced.older.len() > 0) else {
        return;
    };
    let batch = entries.clone().count() as u64;
    for entry in entries {
        let Some(key) = entry.data.first_chunk() else { continue };
        let Some(parent) = find(&mut traced.parents, key).or_else(|| find(&mut traced.older, key)) else { continue };
        let mut span = Span::begin(Trace::Below(parent), SpanKind::Internal, || name.into());
        span.backdate(time);
        span.set_number("telegraft.index", entry.index);
        span.set_number("telegraft.batch_entries", batch);
    }
}
