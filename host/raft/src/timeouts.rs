//! Timeouts that adapt to slow disks and links.
//!
//! Raft is live only if a vote travels, is stored and returns well within the election timeout (Raft §5.6). A timeout
//! that is long enough for the slowest disk would delay every failover. So the timeout starts short, and grows only
//! while it has proven too short.

use bytes::Bytes;

/// Maximum number of times that the election timeout doubles. A timeout of 150 ms grows to 38 s at most.
const DOUBLINGS_MAX: u32 = 8;

/// Exponential backoff of the election timeout, for as long as a node knows no leader.
///
/// Only an election in which other nodes take part counts as failed. A node that hears from nobody learns nothing
/// about the speed of disks and links, and must be quick when the others are back.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ElectionBackoff {
    doublings: u32,
    /// Whether another node has requested or answered a vote since the timeout last expired.
    has_heard_voter: bool,
}

impl ElectionBackoff {
    /// Records a vote request or a vote response of another node, whatever its term.
    pub fn record_voter_message(&mut self) {
        self.has_heard_voter = true;
    }

    /// Records that the timeout has expired without a leader.
    pub fn record_timeout(&mut self) {
        if self.has_heard_voter {
            self.doublings = DOUBLINGS_MAX.min(self.doublings + 1);
        }
        self.has_heard_voter = false;
    }

    /// The timeout in ticks, given the one that was drawn. The whole range grows, so candidates also spread out.
    pub fn timeout_ticks(&self, drawn_ticks: u32) -> u32 {
        drawn_ticks.saturating_mul(1 << self.doublings)
    }
}

/// How many quorum checks in a row a leader may fail before it steps down.
///
/// A check runs once in each election timeout. If a round trip takes longer than that, a new leader fails its first
/// checks although all followers respond. So does a leader that wakes an idle group. With fast links, no check may
/// fail.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct QuorumGrace {
    failures_max: u32,
    failures: u32,
    /// Whether a check has passed in this term, so that the round trip is known.
    is_measured: bool,
}

impl QuorumGrace {
    /// The grace of a leader whose votes took `voting_ticks` to arrive: twice that time. The votes had to be stored
    /// too, so it is an upper bound of the round trip.
    pub fn after_election(voting_ticks: u32, election_ticks: u32) -> Self {
        Self { failures_max: voting_ticks.saturating_mul(2) / election_ticks, ..Self::default() }
    }

    /// Records a check that has passed. The first one measures the round trip without the disks, because responses to
    /// heartbeats wait for no write. From then on, the grace is twice that round trip.
    pub fn record_passed_check(&mut self) {
        if !self.is_measured {
            self.failures_max = self.failures.saturating_mul(2);
            self.is_measured = true;
        }
        self.failures = 0;
    }

    /// Records a check that has failed. Returns whether the leader may continue.
    pub fn record_failed_check(&mut self) -> bool {
        self.failures = self.failures.saturating_add(1);
        self.failures <= self.failures_max
    }
}

/// Numbers the periods in which a node misses its leader, so that a pre-vote counts only in the period that asked for
/// it.
///
/// On a slow link, one lost packet delays the heartbeats beyond the election timeout. The voters then grant a pre-vote,
/// and their answers arrive long after the leader was heard again. If those counted in the next such gap, leaders would
/// keep being deposed. Since they do not, a leader must be silent for a whole round trip, which delays nothing on a
/// fast link.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SilencePeriod(u32);

impl SilencePeriod {
    /// Records that a pre-candidate or a candidate has heard a leader.
    pub fn end(&mut self) {
        self.0 = self.0.wrapping_add(1);
    }

    /// The `context` of a request for a pre-vote, which a granted response repeats. It never equals
    /// [`CAMPAIGN_TRANSFER`](crate::CAMPAIGN_TRANSFER), which has another length.
    pub fn context(self) -> Bytes {
        Bytes::copy_from_slice(&self.0.to_be_bytes())
    }

    /// Whether a response with this `context` counts. Those of older versions, and the node's own, have none.
    pub fn includes(self, context: &[u8]) -> bool {
        context.is_empty() || context == self.0.to_be_bytes()
    }
}
