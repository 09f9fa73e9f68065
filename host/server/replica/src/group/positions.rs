//! The log positions and the counters of one group. The whole host reads them, and this crate sets them. Others
//! change them only through the methods of `Positions`.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use telegraft_raft::Index;

/// A position or a counter. It does not order other accesses to memory.
#[derive(Debug, Default)]
pub struct Gauge(AtomicU64);

impl Gauge {
    /// The current value.
    pub fn get(&self) -> u64 {
        self.0.load(Relaxed)
    }

    pub(crate) fn set(&self, value: u64) {
        self.0.store(value, Relaxed);
    }

    pub(crate) fn add(&self, count: u64) {
        self.0.fetch_add(count, Relaxed);
    }

    pub(crate) fn raise_to(&self, value: u64) {
        self.0.fetch_max(value, Relaxed);
    }

    pub(super) fn begin_one(&self) -> InFlightGuard<'_> {
        self.add(1);
        InFlightGuard(self)
    }
}

/// Counts a call until it is dropped.
pub struct InFlightGuard<'a>(&'a Gauge);

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Relaxed);
    }
}

/// The log positions and the counters of one group.
#[derive(Debug, Default)]
pub struct Positions {
    /// Index of the oldest entry in the log.
    pub first: Gauge,
    /// Index of the newest entry in the log.
    pub last: Gauge,
    /// Index of the newest committed entry.
    pub commit: Gauge,
    /// Index of the entry, or snapshot, that put the group's members into effect. A replica can lead once it has
    /// applied that.
    pub members: Gauge,
    /// Index that the machine must apply before it counts as caught up; 0 while it keeps up.
    pub apply_due: Gauge,
    /// Index up to which the machine's state is known to survive a power loss.
    pub durable: Gauge,
    /// On the leader: the size of the entries that it has proposed and not applied yet, in bytes.
    pub uncommitted_bytes: Gauge,
    /// Number of writes that wait for their answers.
    pub pending: Gauge,
    /// Number of linearizable reads that wait for confirmation.
    pub pending_reads: Gauge,
    /// Number of reads that are running on threads.
    pub reads_running: Gauge,
    /// Number of reads that were canceled since the start.
    pub reads_canceled: Gauge,
    /// Number of reads that failed on this host since the start.
    pub reads_failed: Gauge,
    /// Number of writes that other hosts forwarded here and that are not answered yet.
    forwarded: Gauge,
    /// Number of writes that other hosts have forwarded here since the start.
    pub all_forwarded: Gauge,
    /// Number of entries applied since the start.
    pub entries_applied: Gauge,
    /// Size of the entries applied since the start, in bytes.
    pub applied_bytes: Gauge,
    /// Number of batches in which the machine applied them.
    pub apply_batches: Gauge,
    /// Time that applying them took, in microseconds.
    pub apply_us: Gauge,
    /// Number of reads that have run since the start.
    pub reads: Gauge,
    /// Number of synced writes of the log since the start.
    pub log_writes: Gauge,
    /// Number of changes of the term that this host has seen.
    pub term_changes: Gauge,
    /// Index of the newest applied entry other than checkpoints and the answers to them; 0 if there was none since the
    /// start.
    pub work: Gauge,
    /// Index of the newest applied checkpoint; 0 if there was none since the start.
    pub checkpoint: Gauge,
}

impl Positions {
    /// Counts a write that another host has forwarded, so that a host that is stopping can wait for its answer.
    pub fn begin_forwarded(&self) -> InFlightGuard<'_> {
        self.all_forwarded.add(1);
        self.forwarded.begin_one()
    }

    /// Whether a write of a client or of another host is not answered yet.
    pub fn has_unanswered_writes(&self) -> bool {
        self.forwarded.get() > 0 || self.pending.get() > 0
    }

    /// Sets [`Self::apply_due`].
    pub fn set_apply_due(&self, index: Index) {
        self.apply_due.set(index);
    }

    /// Whether a machine that has applied this index is still catching up, after a restart or because it has fallen far
    /// behind.
    pub fn lacks_due_entries(&self, applied: Index) -> bool {
        applied < self.apply_due.get().min(self.commit.get())
    }

    /// Records that the log's entries up to `through` are removed. An idle node would not notice.
    pub fn compacted(&self, through: Index) {
        self.first.raise_to(through + 1);
    }
}
