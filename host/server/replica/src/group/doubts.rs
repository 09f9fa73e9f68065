//! Doubts about the cluster's logs: messages from peers that contradict this host's log. Owns the texts that explain
//! them to operators.
//!
//! A doubt is only the claim of one peer, which may itself be wrong. It is logged, counted and reported, but halts
//! nothing; `integrity::forks` decides about that. The exception is a loss.

use std::{
    mem::discriminant,
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use telegraft_node::Contradiction;
use telegraft_raft::{Index, StepError};
use tokio::sync::watch;

/// How long a doubt lasts after the message that caused it. A leader repeats the message at every heartbeat.
const DOUBT_DURATION: Duration = Duration::from_secs(5);

/// The doubts of one group.
#[derive(Default)]
pub struct Doubts {
    newest: Mutex<Option<(Contradiction, Instant)>>,
    count: AtomicU64,
    loss: OnceLock<Contradiction>,
    /// The index at which this host should compare its log with those of the others.
    comparison_index: watch::Sender<Index>,
}

impl Doubts {
    /// Records that a peer contradicted this host. Logs the beginning of a contradiction, not its repetitions.
    pub fn raise(&self, contradiction: Contradiction) {
        self.count.fetch_add(1, Relaxed);
        let same = |old: &Contradiction| {
            old.from == contradiction.from && discriminant(&old.why) == discriminant(&contradiction.why)
        };
        if !self.current().is_some_and(|old| same(&old)) {
            tracing::error!(peer = contradiction.from, "{}", describe(&contradiction));
        }
        if contradiction.by_leader && matches!(contradiction.why, StepError::BeyondLog(_)) {
            self.loss.get_or_init(|| contradiction);
        }
        *self.newest.lock() = Some((contradiction, Instant::now()));
        self.request_comparison(contradiction.index().unwrap_or(Index::MAX));
    }

    /// Requests a comparison of this host's log with those of the others at `index`, or at the newest entry that this
    /// host has applied if that is older.
    pub(crate) fn request_comparison(&self, index: Index) {
        self.comparison_index.send_replace(index);
    }

    /// Changes whenever a comparison is [requested](Self::request_comparison).
    pub(crate) fn watch_comparison_requests(&self) -> watch::Receiver<Index> {
        self.comparison_index.subscribe()
    }

    /// Describes the proof that this replica has lost entries that it had acknowledged; `None` if there is none.
    ///
    /// A heartbeat names no index beyond what its receiver has acknowledged to that leader in that term, and an entry
    /// is acknowledged only when it is durable. A log gets shorter only in a later term, and a replica that takes the
    /// place of one that was given up begins in a later term: then the core takes the heartbeat for an old one. So
    /// neither delays nor crashes lead to this, and no other host needs to confirm it.
    pub fn lost_entries(&self) -> Option<String> {
        self.loss.get().map(describe)
    }

    /// The newest doubt, if it still lasts.
    pub fn current(&self) -> Option<Contradiction> {
        self.newest.lock().filter(|(_, at)| at.elapsed() < DOUBT_DURATION).map(|(contradiction, _)| contradiction)
    }

    /// A warning about the contradictions since the start, which outlasts them. `None` if there were none.
    pub fn warning(&self) -> Option<String> {
        let (Contradiction { from, why, .. }, _) = (*self.newest.lock())?;
        Some(format!(
            "other hosts have contradicted this one since its start, last host {from} ({why}): see this host's log, and compare \
             the replicas with `telegraft status --digest` (docs/operating/repair/forked-logs.md)"
        ))
    }

    /// Number of contradictions since the start.
    pub fn count(&self) -> u64 {
        self.count.load(Relaxed)
    }
}

/// Explains a contradiction, and what to do about it.
pub fn describe(Contradiction { from, why, by_leader }: &Contradiction) -> String {
    const KEEP: &str = "Keep the data folders of all hosts; see docs/operating/repair/forked-logs.md";
    match why {
        StepError::BeyondLog(index) if *by_leader => format!(
            "host {from}, the leader, knows that this host acknowledged entry {index}, but the log here ends before that: \
             this host has lost entries that it had acknowledged, for example because an old copy of its data folder was put \
             back. This replica no longer votes (docs/operating/repair/forked-logs.md). \
             If a majority of the hosts is up without this one, stop it, move its data folder \
             away and keep it, start the host with an empty one, and run `telegraft cluster replace` with its id. Otherwise \
             keep all data folders, and start the hosts that are down; if they are permanently lost, see \
             docs/operating/repair/lost-majority.md"
        ),
        StepError::BeyondLog(index) => format!(
            "this host leads, but host {from} has entry {index}, which is beyond the leader's log: one of the two hosts has \
             lost entries, or was started with the data folder of another host or cluster. {KEEP}"
        ),
        StepError::CommittedConflict(index) => format!(
            "host {from} leads, but its log differs from this host's at entry {index}, which is committed here: the logs \
             have forked, and this host cannot follow. {KEEP}"
        ),
        StepError::TwoLeaders(other) => format!(
            "host {other} leads a term that another host leads too: a host has voted twice, for example because it was \
             started without its data. {KEEP}"
        ),
        other => format!("host {from} sends invalid messages: {other}. Does it run another version?"),
    }
}
