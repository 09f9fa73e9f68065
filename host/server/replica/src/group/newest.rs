//! The newest snapshot of one machine on this host, with which followers can be brought up to date.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use telegraft_raft::{Index, NodeId, Snapshot};
use tokio::sync::Notify;

use super::compactions::Compactions;

/// How long a snapshot is kept after a part of it was sent, with the log after it. The receiver needs both until it has
/// restored the state.
const RETENTION_AFTER_SEND: Duration = Duration::from_secs(900);

/// The newest snapshot of a machine, as the group's node and the rest of the host see it.
#[derive(Debug, Default)]
pub struct Snapshots {
    /// The parts of the log that snapshots have replaced, and that are still there.
    pub compactions: Compactions,
    newest: Mutex<Option<Snapshot>>,
    /// Whether a follower needs one that this host does not have.
    wanted: AtomicBool,
    /// Whether a leader has announced one to this replica since the start.
    announced: AtomicBool,
    /// Whether the log should have no entries from before the newest change of the machine's modules.
    full_compaction_requested: AtomicBool,
    /// The size of all entries applied since the host's start, when the newest snapshot was taken.
    applied_bytes: AtomicU64,
    /// The snapshots that are being sent, by receiver, and when a part was last sent.
    sent: Mutex<BTreeMap<NodeId, (Index, Instant)>>,
}

impl Snapshots {
    /// Publishes a new snapshot. `applied_bytes` is the size of all entries applied before it.
    pub fn publish(&self, snapshot: Snapshot, applied_bytes: u64) {
        *self.newest.lock() = Some(snapshot);
        self.applied_bytes.store(applied_bytes, Relaxed);
        self.wanted.store(false, Relaxed);
    }

    /// The newest snapshot, if a log that begins at `first_index` can follow it. Otherwise, asks for a new one.
    pub fn newest_for_log(&self, first_index: Index) -> Option<Snapshot> {
        let newest = self.newest.lock();
        let usable = newest.as_ref().filter(|snapshot| snapshot.meta.index + 1 >= first_index).cloned();
        if usable.is_none() {
            self.wanted.store(true, Relaxed);
        }
        usable
    }

    /// The newest snapshot, if it is at this index.
    pub fn at_index(&self, index: Index) -> Option<Snapshot> {
        let newest = self.newest.lock();
        newest.as_ref().filter(|snapshot| snapshot.meta.index == index).cloned()
    }

    /// Withdraws a snapshot whose files are missing or damaged, and asks for a new one.
    pub fn withdraw(&self, index: Index) {
        let mut newest = self.newest.lock();
        if newest.as_ref().is_some_and(|snapshot| snapshot.meta.index == index) {
            *newest = None;
            self.wanted.store(true, Relaxed);
        }
    }

    /// Withdraws the newest snapshot, if there is one, and asks for a new one.
    pub fn renew(&self) {
        *self.newest.lock() = None;
        self.wanted.store(true, Relaxed);
    }

    /// Records that a part of a snapshot is being sent to this host.
    pub fn record_sending(&self, index: Index, to: NodeId) {
        self.sent.lock().insert(to, (index, Instant::now()));
    }

    /// When a part of a snapshot was last sent to a host that is fetching one.
    pub fn last_sent(&self, to: NodeId) -> Option<Instant> {
        self.sent.lock().get(&to).map(|(_, at)| *at)
    }

    /// What must be kept for the hosts that are fetching a snapshot. Such a host needs the snapshot until it is
    /// restored, and then the entries after it.
    ///
    /// Returns the indexes of those snapshots, and the index up to which the log may be compacted, which is at most
    /// `wanted`. `match_index` returns the newest entry that a host has; `None` if this host does not send it entries.
    /// A receiver is forgotten once it has reached `wanted`, or has fetched nothing for long.
    pub fn needed_by_receivers(
        &self,
        wanted: Index,
        match_index: impl Fn(NodeId) -> Option<Index>,
    ) -> (Vec<Index>, Index) {
        let mut sent = self.sent.lock();
        sent.retain(|to, (_, at)| {
            at.elapsed() < RETENTION_AFTER_SEND && match_index(*to).is_some_and(|has| has < wanted)
        });
        let spared =
            sent.iter().map(|(to, (index, _))| match_index(*to).unwrap_or(0).max(*index)).fold(wanted, Index::min);
        (sent.values().map(|(index, _)| *index).collect(), spared)
    }

    /// Asks for the log to be compacted as far as possible, so that the machine no longer needs the modules that it has
    /// removed.
    pub fn request_full_compaction(&self) {
        self.full_compaction_requested.store(true, Relaxed);
    }

    /// Whether a request for a full compaction waits to be [taken](Self::take_full_compaction_request).
    pub fn is_full_compaction_requested(&self) -> bool {
        self.full_compaction_requested.load(Relaxed)
    }

    /// Whether a full compaction was requested since the last call.
    pub fn take_full_compaction_request(&self) -> bool {
        self.full_compaction_requested.swap(false, Relaxed)
    }

    /// Records that a leader has announced a snapshot to this replica.
    pub(crate) fn record_announcement(&self) {
        self.announced.store(true, Relaxed);
    }

    /// Whether a leader has announced a snapshot to this replica since the start.
    pub fn was_announced(&self) -> bool {
        self.announced.load(Relaxed)
    }

    /// Whether a new snapshot was asked for.
    pub fn is_wanted(&self) -> bool {
        self.wanted.load(Relaxed)
    }

    /// The index of the newest snapshot, or 0.
    pub fn index(&self) -> Index {
        let newest = self.newest.lock();
        newest.as_ref().map_or(0, |snapshot| snapshot.meta.index)
    }

    /// The size of the entries applied since the newest snapshot, in bytes, out of `applied_bytes` since the start.
    pub fn bytes_since(&self, applied_bytes: u64) -> u64 {
        applied_bytes.saturating_sub(self.applied_bytes.load(Relaxed))
    }
}

/// A snapshot with which the machine is to continue although its log has all entries. The machine's task takes it.
#[derive(Debug, Default)]
pub struct ReplacementSlot {
    given: Mutex<Option<Snapshot>>,
    notify: Notify,
}

impl ReplacementSlot {
    /// Gives the machine a snapshot. Its files must have arrived.
    pub fn put(&self, snapshot: Snapshot) {
        *self.given.lock() = Some(snapshot);
        self.notify.notify_one();
    }

    /// Waits for a snapshot.
    pub async fn wait(&self) -> Snapshot {
        loop {
            self.notify.notified().await;
            if let Some(snapshot) = self.given.lock().take() {
                return snapshot;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_is_needed_until_its_receiver_has_caught_up() {
        let snapshots = Snapshots::default();
        snapshots.record_sending(10, 2);
        assert_eq!(snapshots.needed_by_receivers(50, |_| Some(0)), (vec![10], 10), "it is being fetched");
        assert_eq!(
            snapshots.needed_by_receivers(50, |_| Some(30)),
            (vec![10], 30),
            "it was restored, and the log brings the host up to date"
        );
        assert_eq!(snapshots.needed_by_receivers(50, |_| Some(50)), (vec![], 50));
    }

    #[test]
    fn nothing_is_kept_for_a_receiver_that_has_left_the_group() {
        let snapshots = Snapshots::default();
        snapshots.record_sending(10, 2);
        assert_eq!(snapshots.needed_by_receivers(50, |_| None), (vec![], 50));
        assert_eq!(snapshots.needed_by_receivers(50, |_| Some(0)), (vec![], 50), "it is forgotten");
    }
}
