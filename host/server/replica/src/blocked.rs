//! Finds the groups that this host leads in vain: its heartbeats arrive, but its entries do not, as on a link that loses large
//! packets. Owns how long a leader waits for a commit before it gives way.
//!
//! A transfer needs a follower with the whole log, so it cannot help. Instead the leader's messages are dropped until the others
//! have elected another one. To Raft, this is a network that loses messages.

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
pub const INTERVAL: Duration = Duration::from_millis(250);
/// How long a leader waits for a commit of small entries. It doubles each time that the host was held up, so that leadership comes
/// to rest if all links are slow.
const PATIENCE: Duration = Duration::from_secs(3);
/// The rate at which large entries must travel, in bytes a second.
const RATE_MIN: u64 = 64 << 10;
/// The longest first wait, however large they are.
const PATIENCE_MAX: Duration = Duration::from_secs(30);
/// Number of the followers' syncs that are waited for on top.
const SYNCS: u32 = 4;
/// Number of the longest election timeouts in which the others must elect a leader. Then this host takes part again.
const ELECTIONS: u32 = 5;

/// A group that makes no progress.
struct Waiting {
    /// Its term, its commit index, and the sum of its followers' indexes.
    place: (Term, Index, Index),
    waited: Duration,
    patience: Duration,
}

/// The groups of one host that wait for a commit.
#[derive(Default)]
pub struct Blocked {
    waiting: BTreeMap<u64, Waiting>,
    /// Those that give way, and for how much longer.
    giving_way: Vec<(Arc<GroupState>, Duration)>,
}

impl Blocked {
    /// Whether checks are needed although no group is awake.
    pub fn is_busy(&self) -> bool {
        !self.giving_way.is_empty()
    }

    /// Call it after each [`INTERVAL`] of the groups' time, with those that are awake.
    pub fn check<'g>(&mut self, host: &HostState, awake: impl Iterator<Item = &'g Arc<GroupState>>) {
        self.giving_way.retain_mut(|(group, left)| {
            *left = left.saturating_sub(INTERVAL);
            let continues = !left.is_zero() && [0, host.id()].contains(&group.leader());
            group.gives_way.store(continues, Relaxed);
            continues
        });
        let waits = |group: &&Arc<GroupState>| {
            group.positions.commit.get() < group.positions.last.get() && group.leads() && !group.gives_way.load(Relaxed)
        };
        let uncommitted: Vec<_> =
            awake.filter(waits).filter_map(|group| Some((group, others_could_commit(host, group)?))).collect();
        // All groups share the links. What is proposed later does not delay this commit.
        let bytes: u64 = uncommitted.iter().map(|(group, _)| group.positions.uncommitted_bytes.get()).sum();
        let doublings = if host.delays.is_held_up() { 0 } else { host.delays.times_held_up() };
        let patience = (PATIENCE + Duration::from_secs(bytes / RATE_MIN)).min(PATIENCE_MAX) * (1 << doublings);
        let before = std::mem::take(&mut self.waiting);
        for (group, disk_time) in uncommitted {
            let others = group.members().voters.into_iter().filter(|id| *id != host.id());
            // A follower that catches up is progress too, unless it has all that is committed.
            let commit = group.positions.commit.get();
            let place = (
                group.leadership().term,
                commit,
                others.map(|id| group.match_index(id).min(commit)).fold(0, u64::wrapping_add),
            );
            let known = before.get(&group.id).filter(|known| known.place == place);
            let (waited, patience) =
                known.map_or((Duration::ZERO, patience), |known| (known.waited + INTERVAL, known.patience));
            if waited < patience + disk_time * SYNCS {
                self.waiting.insert(group.id, Waiting { place, waited, patience });
                continue;
            }
            tracing::info!(
                group = group.id,
                ?waited,
                "no entry is committed: this host lets the others elect a leader"
            );
            host.delays.links_are_blocked();
            group.gives_way.store(true, Relaxed);
            self.giving_way.push((group.clone(), host.settings.raft.election_max * ELECTIONS));
        }
    }
}

/// The longest disk time of the other voters that are well, if these are a majority. One that gets a snapshot is not well.
fn others_could_commit(host: &HostState, group: &GroupState) -> Option<Duration> {
    let disk_ms = |id: NodeId| {
        let needs_snapshot = group.snapshots.last_sent(id).is_some_and(|at| at.elapsed() < PATIENCE_MAX);
        let is_up = host.verdict(id) == Verdict::Up && !needs_snapshot;
        host.peer(id).filter(|peer| is_up && condition::is_fit(host, peer))?.condition().disk_ms
    };
    let voters = group.members().voters;
    let times: Vec<u32> = voters.iter().copied().filter_map(disk_ms).collect();
    times.iter().max().filter(|_| times.len() > voters.len() / 2).map(|ms| Duration::from_millis((*ms).into()))
}
