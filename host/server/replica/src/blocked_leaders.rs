//! Finds the groups whose leader on this host is *blocked*: its heartbeats arrive, but its entries do not, as on a link
//! that loses large packets. Owns how long a leader waits for a commit before it steps down.
//!
//! A transfer of leadership cannot help, because it needs a follower with the whole log. Instead the leader's messages
//! are dropped until the others have elected another leader. To Raft, this is a network that loses messages.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use telegraft_raft::{Index, NodeId, Term};
use telegraft_server_member::{
    host::{condition, state::HostState},
    peers::liveness::Verdict,
};

use crate::group::state::GroupState;

/// Interval of the checks.
pub const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long a leader waits for a commit of small entries. It doubles each time that the host was held up, so that
/// leadership stops moving if all links are slow.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(3);
/// The rate at which large entries must travel, in bytes a second.
const RATE_MIN: u64 = 64 << 10;
/// The longest timeout before any doubling, however large the entries are.
const COMMIT_TIMEOUT_MAX: Duration = Duration::from_secs(30);
/// Number of the followers' syncs that are waited for on top.
const FOLLOWER_SYNCS: u32 = 4;
/// Number of the longest election timeouts in which the others must elect a leader. Then this host takes part again.
const STEP_DOWN_ELECTIONS: u32 = 5;

/// How far a group has got. Any change of it restarts the wait for a commit.
#[derive(Clone, Copy, PartialEq, Eq)]
struct ProgressMark {
    term: Term,
    commit: Index,
    /// The sum of the followers' match indexes, each counted up to the commit index.
    followers_sum: Index,
}

/// A group that makes no progress.
struct CommitWait {
    mark: ProgressMark,
    waited: Duration,
    /// It is fixed when the wait begins, because what is proposed later does not delay this commit.
    timeout: Duration,
}

/// The groups of one host that wait for a commit.
#[derive(Default)]
pub struct BlockedLeaderDetector {
    waiting: BTreeMap<u64, CommitWait>,
    /// The groups in which this host is stepping down, and for how much longer its messages are dropped.
    stepping_down: Vec<(Arc<GroupState>, Duration)>,
}

impl BlockedLeaderDetector {
    /// Whether checks are needed although no group is awake.
    pub fn is_stepping_down(&self) -> bool {
        !self.stepping_down.is_empty()
    }

    /// Steps down in each group that has waited too long for a commit. Call it after each [`CHECK_INTERVAL`] of the
    /// groups' time, with the groups that are awake.
    pub fn check<'g>(&mut self, host: &HostState, awake: impl Iterator<Item = &'g Arc<GroupState>>) {
        self.continue_stepping_down(host);
        let awaits_commit = |group: &&Arc<GroupState>| {
            group.positions.commit.get() < group.positions.last.get()
                && group.leads()
                && !group.is_stepping_down.load(Relaxed)
        };
        // Stepping down helps only if the others could commit without this host.
        let uncommitted: Vec<_> =
            awake.filter(awaits_commit).filter_map(|group| Some((group, majority_disk_time(host, group)?))).collect();
        // All groups share the links, so each may have to wait for the bytes of all.
        let bytes: u64 = uncommitted.iter().map(|(group, _)| group.positions.uncommitted_bytes.get()).sum();
        let doublings = if host.delays.is_held_up() { 0 } else { host.delays.times_held_up() };
        let new_timeout =
            (COMMIT_TIMEOUT + Duration::from_secs(bytes / RATE_MIN)).min(COMMIT_TIMEOUT_MAX) * (1 << doublings);
        let earlier_waits = std::mem::take(&mut self.waiting);
        for (group, disk_time) in uncommitted {
            let mark = ProgressMark::read(host, group);
            let wait = match earlier_waits.get(&group.id) {
                Some(earlier) if earlier.mark == mark => {
                    CommitWait { waited: earlier.waited + CHECK_INTERVAL, ..*earlier }
                }
                _ => CommitWait { mark, waited: Duration::ZERO, timeout: new_timeout },
            };
            if wait.waited < wait.timeout + disk_time * FOLLOWER_SYNCS {
                self.waiting.insert(group.id, wait);
                continue;
            }
            tracing::info!(
                group = group.id,
                waited = ?wait.waited,
                "no entry is committed: this host lets the others elect a leader"
            );
            host.delays.record_blocked_links();
            group.is_stepping_down.store(true, Relaxed);
            self.stepping_down.push((group.clone(), host.settings.raft.election_max * STEP_DOWN_ELECTIONS));
        }
    }

    /// Lets a group's messages pass again once another host leads, or the others have had their time to elect one.
    fn continue_stepping_down(&mut self, host: &HostState) {
        self.stepping_down.retain_mut(|(group, remaining)| {
            *remaining = remaining.saturating_sub(CHECK_INTERVAL);
            let continues = !remaining.is_zero() && [0, host.id()].contains(&group.leader());
            group.is_stepping_down.store(continues, Relaxed);
            continues
        });
    }
}

impl ProgressMark {
    /// Notes how far the group has come now. If a later mark differs, the group has made progress in between.
    fn read(host: &HostState, group: &GroupState) -> Self {
        let followers = group.members().voters.into_iter().filter(|id| *id != host.id());
        let commit = group.positions.commit.get();
        Self {
            term: group.leadership().term,
            commit,
            // A follower that catches up is progress too, until it has all that is committed.
            followers_sum: followers.map(|id| group.match_index(id).min(commit)).fold(0, u64::wrapping_add),
        }
    }
}

/// The longest sync time among the other voters that are up, fit to lead, and not fetching a snapshot. `None` if those
/// voters are no majority.
fn majority_disk_time(host: &HostState, group: &GroupState) -> Option<Duration> {
    let disk_ms = |id: NodeId| {
        let needs_snapshot = group.snapshots.last_sent(id).is_some_and(|at| at.elapsed() < COMMIT_TIMEOUT_MAX);
        let is_up = host.verdict(id) == Verdict::Up && !needs_snapshot;
        host.peer(id).filter(|peer| is_up && condition::is_fit_to_lead(host, peer))?.condition().disk_ms
    };
    let voters = group.members().voters;
    let times: Vec<u32> = voters.iter().copied().filter_map(disk_ms).collect();
    if times.len() <= voters.len() / 2 {
        return None;
    }
    times.iter().max().map(|ms| Duration::from_millis((*ms).into()))
}
