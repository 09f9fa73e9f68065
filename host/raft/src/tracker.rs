//! The members of the group, their progress and their votes: everything from which a quorum is counted.

use std::collections::{BTreeMap, BTreeSet};

use crate::progress::Progress;
use crate::quorum::{self, VoteResult};
use crate::types::{ConfState, Index, NodeId};

/// The members' progress, in the order of their ids.
pub type ProgressMap = BTreeMap<NodeId, Progress>;

/// The membership in effect.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Configuration {
    /// The voters; in a joint configuration, those of the incoming half.
    pub voters: BTreeSet<NodeId>,
    /// The voters of the outgoing half; empty unless the configuration is joint.
    pub voters_outgoing: BTreeSet<NodeId>,
    /// The members without a vote. None of them is in either half.
    pub learners: BTreeSet<NodeId>,
    /// Outgoing voters that become learners when the joint configuration is left.
    pub learners_next: BTreeSet<NodeId>,
    /// Whether the leader leaves the joint configuration automatically.
    pub auto_leave: bool,
}

impl Configuration {
    /// Whether the configuration is joint, so that majorities of two sets of voters are required.
    pub fn is_joint(&self) -> bool {
        !self.voters_outgoing.is_empty()
    }

    /// Whether `id` votes in either half.
    pub fn is_voter(&self, id: NodeId) -> bool {
        self.voters.contains(&id) || self.voters_outgoing.contains(&id)
    }

    /// All voters of both halves, in the order of their ids.
    pub fn all_voters(&self) -> BTreeSet<NodeId> {
        self.voters.union(&self.voters_outgoing).copied().collect()
    }

    /// All members, in the order of their ids.
    pub fn members(&self) -> BTreeSet<NodeId> {
        self.all_voters().union(&self.learners).copied().collect()
    }

    /// The configuration in the form in which it is stored.
    pub fn to_conf_state(&self) -> ConfState {
        let list = |set: &BTreeSet<NodeId>| set.iter().copied().collect();
        ConfState {
            voters: list(&self.voters),
            learners: list(&self.learners),
            voters_outgoing: list(&self.voters_outgoing),
            learners_next: list(&self.learners_next),
            auto_leave: self.auto_leave,
        }
    }

    /// The highest index that a quorum has acknowledged. `acknowledged` returns each member's index.
    pub fn committed_index(&self, acknowledged: impl Fn(NodeId) -> Option<Index>) -> Index {
        quorum::joint_committed(&self.voters, &self.voters_outgoing, &acknowledged)
    }

    /// The result of an election with the votes so far.
    pub fn vote_result(&self, vote: impl Fn(NodeId) -> Option<bool>) -> VoteResult {
        quorum::joint_vote(&self.voters, &self.voters_outgoing, &vote)
    }

    /// Whether `present` contains a quorum.
    pub fn has_quorum(&self, present: impl Fn(NodeId) -> bool) -> bool {
        self.vote_result(|id| Some(present(id))) == VoteResult::Won
    }
}

/// The election of a candidate, in its current term.
#[derive(Clone, Debug, Default)]
pub(crate) struct Election {
    /// Whether each voter that has responded has granted its vote.
    votes: BTreeMap<NodeId, bool>,
    /// Ticks since the candidate's own vote became durable, which is when its requests leave.
    pub voting_ticks: u32,
}

impl Election {
    /// Counts a vote, and returns the result so far. A second vote of the same voter changes nothing.
    pub fn count_vote(&mut self, voter: NodeId, is_granted: bool, configuration: &Configuration) -> VoteResult {
        self.votes.entry(voter).or_insert(is_granted);
        configuration.vote_result(|id| self.votes.get(&id).copied())
    }
}

/// The configuration, the members' progress, and the responses to the current round of pre-votes.
#[derive(Clone, Debug)]
pub(crate) struct Tracker {
    pub configuration: Configuration,
    pub progress: ProgressMap,
    pre_votes: BTreeMap<NodeId, bool>,
}

impl Tracker {
    pub fn new(configuration: Configuration, progress: ProgressMap) -> Self {
        Tracker { configuration, progress, pre_votes: BTreeMap::new() }
    }

    /// Whether `id` is the group's only voter.
    pub fn is_single_voter(&self, id: NodeId) -> bool {
        let configuration = &self.configuration;
        !configuration.is_joint() && configuration.voters.len() == 1 && configuration.voters.contains(&id)
    }

    pub fn reset_pre_votes(&mut self) {
        self.pre_votes.clear();
    }

    /// Counts a pre-vote, and returns the result so far. A second response of the same voter changes nothing.
    pub fn count_pre_vote(&mut self, voter: NodeId, is_granted: bool) -> VoteResult {
        self.pre_votes.entry(voter).or_insert(is_granted);
        self.configuration.vote_result(|id| self.pre_votes.get(&id).copied())
    }

    pub fn committed_index(&self) -> Index {
        self.configuration.committed_index(|id| self.progress.get(&id).map(Progress::match_index))
    }

    /// Whether a quorum was heard from in the current check-quorum interval.
    pub fn quorum_active(&self) -> bool {
        self.configuration.has_quorum(|id| {
            self.progress.get(&id).is_some_and(|progress| !progress.is_learner() && progress.is_recently_active())
        })
    }

    /// The ids of all members.
    pub fn ids(&self) -> Vec<NodeId> {
        self.progress.keys().copied().collect()
    }
}
