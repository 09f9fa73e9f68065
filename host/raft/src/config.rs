//! Settings of one Raft core, and their validation.

use crate::types::{Index, NodeId, Term};

/// How a leader proves that a read is not stale (thesis §6.4).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadOnly {
    /// The leader asks a quorum with a round of heartbeats whether it still leads.
    Safe,
    /// The leader trusts its check-quorum lease. This exists only to run the scripts of etcd-io/raft, and is not sound
    /// under any bound on clock drift: the lease outlasts the last response by up to two election timeouts, is counted
    /// in ticks, which do not pass while the process is paused, and survives a transfer. A host that wants leases must
    /// keep its own.
    LeaseBased,
}

/// Limits what a leader sends to learners that lack committed entries, for times when their catching up is not urgent.
#[derive(Clone, Copy, Debug)]
pub struct CatchUpLimit {
    /// Maximum bytes of committed entries to send to all such learners together. One entry may exceed it. A learner
    /// that had to wait gets more when it answers a heartbeat.
    pub bytes_max: u64,
    /// Whether a learner without any entry gets a snapshot, even if the log has all entries.
    pub by_snapshot: bool,
    /// Whether such learners get neither entries nor a snapshot for now.
    pub is_paused: bool,
}

/// Settings of a core; start from [`Config::new`].
#[derive(Clone, Debug)]
pub struct Config {
    /// This node's id; not 0.
    pub id: NodeId,
    /// Number of ticks without a message from a leader after which an election may start. Each timeout is drawn from
    /// `election_ticks..2 * election_ticks`, and doubles with each failed election until a leader is known.
    pub election_ticks: u32,
    /// Number of ticks between a leader's heartbeats; less than `election_ticks`.
    pub heartbeat_ticks: u32,
    /// Whether a node asks if it could win an election before it enters a new term (thesis §9.6).
    pub pre_vote: bool,
    /// Whether a leader steps down if it has not heard from a quorum for `election_ticks`, or longer on slow links.
    /// Voters then refuse votes while they hear from a leader (thesis §6.2, §4.2.3).
    pub check_quorum: bool,
    /// Maximum bytes of entries in one append message. At least one entry is sent.
    pub message_bytes_max: u64,
    /// Maximum number of unacknowledged append messages to one follower.
    pub inflight_messages_max: usize,
    /// Maximum bytes of unacknowledged entries to one follower; 0 for no limit.
    pub inflight_bytes_max: u64,
    /// Maximum payload bytes of uncommitted entries. Above it a leader refuses proposals.
    pub uncommitted_bytes_max: u64,
    /// Maximum bytes of committed entries that are handed out and not yet applied.
    pub committed_bytes_per_ready_max: u64,
    /// Whether `ready` may be called again while earlier appends are still in progress. See [`Ready`](crate::Ready).
    pub async_storage_writes: bool,
    /// How a leader proves that reads are not stale. `LeaseBased` requires `check_quorum`.
    pub read_only: ReadOnly,
    /// Whether a leader steps down after applying a change that removes or demotes it.
    pub step_down_on_removal: bool,
    /// Whether a follower forwards proposals to its leader.
    pub proposal_forwarding: bool,
    /// Whether a leader refuses a configuration change that cannot be applied now. Only tests turn this off.
    pub conf_change_validation: bool,
    /// Whether a node tells the leaders and candidates of earlier terms what the current term is, also without pre-vote
    /// and check-quorum. Without the answer, the node stays isolated if the others refuse votes while they hear from
    /// that leader. A candidate that the node does not know as a voter would never reach the node's term.
    pub answer_stale: bool,
    /// Whether requests for votes, and their refusals, name the newest committed entry. A node that has restarted or
    /// missed a message may not know that a configuration change in its log is committed. It may then need the vote of
    /// a removed voter whose log is longer, or have the longest log and consider itself a learner: no node could win an
    /// election.
    pub commit_in_votes: bool,
    /// The index up to which entries were applied before this start; 0 if unknown.
    pub applied: Index,
    /// Term and index of the last entry that this node had when it gave up an earlier log of the same group; both 0 if
    /// it never did. It may have acknowledged that entry. So until its log reaches this point again, the node does not
    /// stand for election; and it never votes for a candidate whose log ends before it.
    pub given_up: (Term, Index),
    /// Seed for the election timeouts. Give every node a different one.
    pub seed: u64,
}

impl Config {
    /// Default settings for a node: 10 ticks to an election, a heartbeat every tick, pre-vote, check-quorum.
    pub fn new(id: NodeId, seed: u64) -> Self {
        Config {
            id,
            election_ticks: 10,
            heartbeat_ticks: 1,
            pre_vote: true,
            check_quorum: true,
            message_bytes_max: 1 << 20,
            inflight_messages_max: 256,
            inflight_bytes_max: 0,
            uncommitted_bytes_max: 1 << 28,
            committed_bytes_per_ready_max: 16 << 20,
            async_storage_writes: true,
            read_only: ReadOnly::Safe,
            step_down_on_removal: true,
            proposal_forwarding: false,
            conf_change_validation: true,
            answer_stale: true,
            commit_in_votes: true,
            applied: 0,
            given_up: (0, 0),
            seed,
        }
    }

    /// Checks the settings, including against each other.
    ///
    /// # Errors
    /// [`ConfigError`] names the field and the rule it breaks.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let refuse = |field, rule| Err(ConfigError { field, rule });
        if self.id == 0 {
            return refuse("id", "must not be 0, which stands for no node");
        }
        if self.heartbeat_ticks == 0 {
            return refuse("heartbeat_ticks", "must be at least 1");
        }
        if self.election_ticks <= self.heartbeat_ticks {
            return refuse("election_ticks", "must be greater than heartbeat_ticks");
        }
        if self.election_ticks > u32::MAX / 2 {
            return refuse("election_ticks", "must be at most 2147483647, so that its double is a number of ticks");
        }
        if self.inflight_messages_max == 0 {
            return refuse("inflight_messages_max", "must be at least 1");
        }
        if self.inflight_bytes_max != 0 && self.inflight_bytes_max < self.message_bytes_max {
            return refuse("inflight_bytes_max", "must be 0 (no limit) or at least message_bytes_max");
        }
        if self.uncommitted_bytes_max == 0 {
            return refuse("uncommitted_bytes_max", "must be at least 1");
        }
        if self.committed_bytes_per_ready_max == 0 {
            return refuse("committed_bytes_per_ready_max", "must be at least 1");
        }
        if self.read_only == ReadOnly::LeaseBased && !self.check_quorum {
            return refuse("read_only", "LeaseBased requires check_quorum, which keeps the lease");
        }
        Ok(())
    }
}

/// A setting that cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the setting `{field}` {rule}")]
pub struct ConfigError {
    /// The field of [`Config`].
    pub field: &'static str,
    /// The rule for this field.
    pub rule: &'static str,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_names_the_field() {
        let field = |change: fn(&mut Config)| {
            let mut config = Config::new(1, 1);
            change(&mut config);
            config.validate().map_err(|error| error.field)
        };
        assert_eq!(field(|_| ()), Ok(()));
        assert_eq!(field(|c| c.id = 0), Err("id"));
        assert_eq!(field(|c| c.heartbeat_ticks = 0), Err("heartbeat_ticks"));
        assert_eq!(field(|c| c.election_ticks = 1), Err("election_ticks"));
        assert_eq!(field(|c| c.election_ticks = u32::MAX), Err("election_ticks"));
        assert_eq!(field(|c| c.inflight_messages_max = 0), Err("inflight_messages_max"));
        assert_eq!(field(|c| c.inflight_bytes_max = 1), Err("inflight_bytes_max"));
        assert_eq!(field(|c| c.uncommitted_bytes_max = 0), Err("uncommitted_bytes_max"));
        assert_eq!(field(|c| c.committed_bytes_per_ready_max = 0), Err("committed_bytes_per_ready_max"));
        let lease = |c: &mut Config| (c.read_only, c.check_quorum) = (ReadOnly::LeaseBased, false);
        assert_eq!(field(lease), Err("read_only"));
    }
}
