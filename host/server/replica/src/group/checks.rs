//! The checks that decide whether this host should get the requests of a group. Owns their names and their order.

use std::time::{Duration, Instant};

use telegraft_node::Contradiction;
use telegraft_raft::NodeId;
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_member::{host::state::HostState, peers::liveness::Verdict};

use super::{doubts, state::GroupState};

/// Number of committed entries that may wait to be applied while the host still reports itself ready.
const READY_LAG_MAX: u64 = 10_000;

/// How long a read waits for a replica that has applied nothing yet.
const FIRST_STATE_TIMEOUT: Duration = Duration::from_secs(2);

/// Time for which a host stays ready during an election. Calls wait for the new leader meanwhile. All hosts lose their
/// leader in the same moment, also in a planned transfer, so failing at once would leave a load balancer without any
/// host.
const ELECTION_GRACE_PERIOD: Duration = Duration::from_secs(2);

/// The name of a check, and why it fails; `None` if it passes.
pub type Check = (&'static str, Option<String>);

impl GroupState {
    /// Whether other hosts answer the calls of this replica, because its machine waits for a change of the engine.
    /// That needs another host as the leader. This host leads only if no other one can serve the machine.
    pub fn is_served_elsewhere(&self, host: &HostState) -> bool {
        let leader = self.leader();
        self.status.current().waits_for_engine() && leader != 0 && leader != host.id()
    }

    /// Why a new replica has no data yet; `None` unless it waits for a snapshot. Its commit index does not show that.
    pub fn awaits_first_state(&self) -> Option<String> {
        (self.snapshots.was_announced() && self.applied_index() == 0)
            .then(|| "this host is still copying the machine's data from another one".to_owned())
    }

    /// Gives a new replica a moment to get its data, so that it is not taken for an empty machine.
    ///
    /// # Errors
    ///
    /// Fails if the replica still waits for a snapshot then.
    pub async fn until_first_state(&self, deadline: Instant) -> Result<(), Refusal> {
        if self.applied_index() > 0 {
            return Ok(());
        }
        let now = Instant::now();
        self.until_visible(1, now + FIRST_STATE_TIMEOUT.min(deadline.saturating_duration_since(now) / 2)).await;
        self.check_first_state()
    }

    /// Refuses a call while a new replica waits for a snapshot.
    pub fn check_first_state(&self) -> Result<(), Refusal> {
        let refusal = |why| Refusal::new(Cause::NotCaughtUp, format!("{why}: ask another host, or try again later"));
        self.awaits_first_state().map(refusal).map_or(Ok(()), Err)
    }

    /// Whether the voters for which `counts` is true are a majority.
    pub fn has_quorum(&self, counts: impl Fn(NodeId) -> bool) -> bool {
        let voters = self.members().voters;
        voters.iter().filter(|id| counts(**id)).count() > voters.len() / 2
    }

    /// Whether there is no quorum without the hosts that are suspect or down. The node may still name its last leader
    /// then, because it is quiescent, has just been woken, or has stretched ticks. A follower that is awake and hears
    /// its leader is never cut off.
    pub fn is_cut_off(&self, host: &HostState) -> bool {
        let is_heard = |id| host.steady_verdict(id) < Verdict::Suspect;
        let leader = self.leader();
        (self.is_quiescent() || leader == host.id() || !is_heard(leader))
            && !host.peers.all().keys().all(|id| is_heard(*id))
            && !self.has_quorum(is_heard)
    }

    /// Whether the group has lost its leader only a moment ago, and has the voters to elect another.
    fn expects_leader_soon(&self, host: &HostState) -> bool {
        let lost_at = *self.leader_lost_at.lock();
        lost_at.is_some_and(|lost_at| lost_at.elapsed() < ELECTION_GRACE_PERIOD) && !self.is_cut_off(host)
    }

    /// All checks that apply now. The first one that fails is the most likely cause of the others' failure.
    pub fn checks(&self, host: &HostState) -> Vec<Check> {
        if self.is_served_elsewhere(host) {
            return vec![("upgrade", self.pending_engine_change(host))];
        }
        let leader = if self.is_cut_off(host) { 0 } else { self.leader() };
        let lag = self.apply_lag();
        let cannot_follow = |doubt: &Contradiction| doubt.by_leader && (leader == 0 || leader == doubt.from);
        let lacks_leader = leader == 0 && !self.expects_leader_soon(host);
        let no_leader =
            || lacks_leader.then(|| host.peers.refusal_message().unwrap_or_else(|| "no leader is known".into()));
        // A migration does not count as lag. All replicas migrate at once, so every host would be unready, also for the
        // other machines.
        let lags = (lag > READY_LAG_MAX && !self.is_migrating())
            .then(|| format!("{lag} committed entries are not applied yet"));
        vec![
            ("disk", host.delays.stall_message()),
            ("running", self.status.halted().map(|why| format!("the machine has halted: {why}"))),
            ("log", self.doubts.current().filter(cannot_follow).as_ref().map(doubts::describe)),
            ("leader", host.peers.shut_out_message().or_else(no_leader)),
            ("replicas", self.status.unsettled()),
            ("module", self.status.lacks_module()),
            ("lag", self.awaits_first_state().or(lags)),
        ]
    }

    /// The name of the first check that fails, and why it does.
    pub fn failed_check(&self, host: &HostState) -> Option<(&'static str, String)> {
        self.checks(host).into_iter().find_map(|(name, why)| Some((name, why?)))
    }

    /// Why `host` should not get requests for this group now; `None` if it is ready.
    pub fn not_ready(&self, host: &HostState) -> Option<String> {
        self.failed_check(host).map(|(_, why)| why)
    }
}
