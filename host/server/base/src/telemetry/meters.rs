//! The counters and histograms of the host as a whole. They have no label for the machine, so their number is the same
//! with thousands of machines.

use std::{
    collections::BTreeMap,
    sync::{
        LazyLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;
use telegraft_raft::NodeId;

use super::histogram::Histogram;

/// The meters of this process.
pub static METERS: LazyLock<Meters> = LazyLock::new(Meters::default);

/// A count that only grows.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Counts so many more.
    pub fn add(&self, count: u64) {
        self.0.fetch_add(count, Relaxed);
    }

    /// The count since the start.
    pub fn get(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

/// How a client's call has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallOutcome {
    /// It was answered.
    Ok,
    /// The call was invalid, or the machine rejected it.
    Rejected,
    /// The cluster could not carry it out.
    Failed,
    /// Its caller was gone before the answer.
    Canceled,
}

impl CallOutcome {
    /// All outcomes.
    pub const ALL: [Self; 4] = [Self::Ok, Self::Rejected, Self::Failed, Self::Canceled];

    /// The outcome's name in metrics and logs.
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
    counts_by_outcome: [Counter; CallOutcome::ALL.len()],
    /// Durations of the calls.
    pub time: Histogram,
}

impl CallMeters {
    /// The number of calls with this outcome.
    pub fn count_of(&self, outcome: CallOutcome) -> &Counter {
        &self.counts_by_outcome[outcome as usize]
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
    pub proposals: Counter,
    /// Number of those that it did not see applied.
    pub proposals_failed: Counter,
    /// Number of alarms that have fired in entries of this host, as a leader.
    pub alarms_fired: Counter,
    /// Number of attempts to fire an alarm that have failed in such entries.
    pub alarms_failed: Counter,
    /// Number of attempts of modules' HTTP calls.
    pub requests: Counter,
    /// Number of those that were refused, had no usable response, or had a status that tells of a fault or of overload.
    pub requests_failed: Counter,
    /// Number of elections that this host has stood in.
    pub elections: Counter,
    /// Number of times that this host has learned of a new leader of a group.
    pub leader_changes: Counter,
    /// Durations of the log's synced writes.
    pub log_sync: Histogram,
    /// Durations of the batches that machines have applied.
    pub apply: Histogram,
    /// Their sum in microseconds, which takes no lock to read.
    pub apply_us: Counter,
    /// Number of their entries.
    pub entries_applied: Counter,
    /// Number of clients' calls that were slow.
    pub slow_calls: Counter,
    /// Number of guests' calls that were slow.
    pub slow_commands: Counter,
    /// Number of spans that the collector has accepted.
    pub spans_exported: Counter,
    /// Number of spans that were lost.
    pub spans_dropped: Counter,
    /// Durations of round trips to the other hosts.
    pub round_trips: Mutex<BTreeMap<NodeId, Histogram>>,
}

/// Counts a proposal, and counts it as failed if it is dropped before it was applied.
pub struct ProposalMeter {
    is_applied: bool,
}

impl ProposalMeter {
    /// Counts a proposal.
    pub fn begin() -> Self {
        METERS.proposals.add(1);
        Self { is_applied: false }
    }

    /// Ends a proposal that was applied.
    pub fn mark_applied(mut self) {
        self.is_applied = true;
    }
}

impl Drop for ProposalMeter {
    fn drop(&mut self) {
        if !self.is_applied {
            METERS.proposals_failed.add(1);
        }
    }
}

impl Meters {
    /// Number of clients' writes and reads that the cluster could not carry out.
    pub fn calls_failed(&self) -> u64 {
        self.writes.count_of(CallOutcome::Failed).get() + self.reads.count_of(CallOutcome::Failed).get()
    }

    /// Records the duration of a round trip to another host.
    pub fn record_round_trip(&self, peer: NodeId, time: Duration) {
        self.round_trips.lock().entry(peer).or_default().record(time);
    }

    /// Forgets the round trips to hosts that have left the cluster.
    pub fn retain_round_trips(&self, is_peer: impl Fn(NodeId) -> bool) {
        self.round_trips.lock().retain(|id, _| is_peer(*id));
    }
}
