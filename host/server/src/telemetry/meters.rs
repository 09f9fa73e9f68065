//! The counters and histograms of the host as a whole. They have no label for the machine, so their number is the same
//! with thousands of machines.

use std::{
    collections::BTreeMap,
    sync::{
        LazyLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use parking_lot::{Mutex, MutexGuard};
use telegraft_raft::NodeId;

use super::histogram::Histogram;

/// The meters of this process.
pub static METERS: LazyLock<Meters> = LazyLock::new(Meters::default);

/// How a client's call has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// It was answered.
    Ok,
    /// The call was invalid, or the machine rejected it.
    Rejected,
    /// The cluster could not carry it out.
    Failed,
    /// Its caller was gone before the answer.
    Canceled,
}

impl Ending {
    /// All endings.
    pub const ALL: [Self; 4] = [Self::Ok, Self::Rejected, Self::Failed, Self::Canceled];

    /// The ending's name in metrics and logs.
    pub fn name(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Rejected => "rejected",
            Self::Failed => "failed",
            Self::Canceled => "canceled",
        }
    }
}

/// The meters of clients' writes, or of their reads.
#[derive(Debug, Default)]
pub struct CallMeters {
    ended: [AtomicU64; Ending::ALL.len()],
    /// Durations of the calls.
    pub time: Histogram,
}

impl CallMeters {
    /// The number of calls with this ending.
    pub fn ended(&self, ending: Ending) -> &AtomicU64 {
        &self.ended[ending as usize]
    }
}

/// The meters of a host.
#[derive(Debug, Default)]
pub struct Meters {
    /// Clients' writes.
    pub writes: CallMeters,
    /// Clients' reads.
    pub reads: CallMeters,
    /// Number of commands that this host has proposed as a leader.
    pub proposals: AtomicU64,
    /// Number of those that it did not see applied.
    pub proposals_failed: AtomicU64,
    /// Number of alarms that have fired in entries of this host, as a leader.
    pub alarms_fired: AtomicU64,
    /// Number of attempts to fire an alarm that have failed in such entries.
    pub alarms_failed: AtomicU64,
    /// Number of elections that this host has stood in.
    pub elections: AtomicU64,
    /// Number of times that this host has learned of a new leader of a group.
    pub leader_changes: AtomicU64,
    /// Durations of the log's synced writes.
    pub log_sync: Histogram,
    /// Durations of the batches that machines have applied.
    pub apply: Histogram,
    /// Number of clients' calls that were slow.
    pub slow_calls: AtomicU64,
    /// Number of guests' calls that were slow.
    pub slow_commands: AtomicU64,
    /// Number of spans that the collector has accepted.
    pub spans_exported: AtomicU64,
    /// Number of spans that were lost.
    pub spans_dropped: AtomicU64,
    round_trips: Mutex<BTreeMap<NodeId, Histogram>>,
}

/// Counts a proposal, and counts it as failed if it is dropped before it was applied.
pub struct Proposal {
    is_applied: bool,
}

impl Proposal {
    /// Counts a proposal.
    pub fn begin() -> Self {
        METERS.proposals.fetch_add(1, Relaxed);
        Self { is_applied: false }
    }

    /// Ends a proposal that was applied.
    pub fn applied(mut self) {
        self.is_applied = true;
    }
}

impl Drop for Proposal {
    fn drop(&mut self) {
        if !self.is_applied {
            METERS.proposals_failed.fetch_add(1, Relaxed);
        }
    }
}

impl Meters {
    /// Durations of round trips to the other hosts.
    pub fn round_trips(&self) -> MutexGuard<'_, BTreeMap<NodeId, Histogram>> {
        self.round_trips.lock()
    }
}
