//! Candidates and pre-candidates: elections (Raft §5.2, thesis §9.6).

use crate::defects::{self, Defect};
use crate::message::{CAMPAIGN_TRANSFER, Message, MessageKind};
use crate::quorum::VoteResult;
use crate::raft::Raft;
use crate::storage::Storage;
use crate::timeouts::QuorumGrace;
use crate::tracker::Election;
use crate::types::Role;

/// The reason for an election.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Campaign {
    PreElection,
    Election,
    Transfer,
}

impl<S: Storage> Raft<S> {
    /// Starts an election now, if this node may: it is not the leader, is a voter, and has applied every committed
    /// configuration change.
    pub fn campaign(&mut self) {
        self.campaign_if_allowed(self.initial_campaign_kind());
    }

    /// The kind of campaign with which an ordinary election begins: a pre-election, if pre-vote is configured.
    fn initial_campaign_kind(&self) -> Campaign {
        // A pre-vote lets the node learn that a leader exists before it raises its term and deposes that leader.
        // Class 34 skips the pre-vote.
        let uses_pre_vote = self.config.pre_vote && !defects::active(Defect::NoPreVote);
        if uses_pre_vote { Campaign::PreElection } else { Campaign::Election }
    }

    pub(crate) fn campaign_for_transfer(&mut self) {
        self.campaign_if_allowed(Campaign::Transfer);
    }

    /// Advances the election timer of a node that does not lead, and campaigns when the timeout has expired.
    pub(crate) fn tick_election(&mut self) {
        // The timer stands still while this node's vote is being stored. No other node has heard of the vote yet, so
        // the election has had no chance to succeed.
        if self.leader == 0 && self.is_storing_vote() && self.adapts_timeouts() {
            return;
        }
        self.election_elapsed = self.election_elapsed.saturating_add(1);
        self.campaign_pause_ticks = self.campaign_pause_ticks.saturating_sub(1);
        if let Some(election) = &mut self.election {
            election.voting_ticks = election.voting_ticks.saturating_add(1);
        }
        let timeout_ticks = self.backoff.timeout_ticks(self.randomized_election_ticks);
        if !self.is_promotable() || self.election_elapsed < timeout_ticks || self.campaign_pause_ticks > 0 {
            return;
        }
        self.backoff.record_timeout();
        if self.campaign_if_allowed(self.initial_campaign_kind()) {
            self.election_elapsed = 0;
        } else {
            // The timer is not reset. That would renew the lease of the silent leader, and this node would ignore other
            // candidates. The pause only keeps the node from repeating the check, which reads the log, at every tick.
            self.campaign_pause_ticks = self.randomized_election_ticks;
        }
    }

    /// Returns whether an election has begun.
    fn campaign_if_allowed(&mut self, campaign: Campaign) -> bool {
        // A node must not campaign while a committed configuration change is not applied here, because it could ask the
        // wrong set of voters. Class 14 campaigns all the same.
        let has_unapplied_change =
            || self.log.has_unapplied_conf_change() && !defects::active(Defect::CampaignsWithUnappliedChange);
        if self.role == Role::Leader || !self.is_promotable() || has_unapplied_change() {
            return false;
        }
        self.start_election(campaign);
        true
    }

    /// Becomes a candidate or a pre-candidate, and asks all voters for their votes.
    fn start_election(&mut self, campaign: Campaign) {
        let is_pre_vote = campaign == Campaign::PreElection;
        let (request_kind, response_kind, term) = if is_pre_vote {
            self.become_pre_candidate();
            (MessageKind::PreVote, MessageKind::PreVoteResponse, self.term + 1)
        } else {
            self.become_candidate();
            (MessageKind::Vote, MessageKind::VoteResponse, self.term)
        };
        let index = self.log.last_index();
        let log_term = self.log.last_term();
        if self.log.fault().is_some() {
            return;
        }
        for id in self.tracker.configuration.all_voters() {
            if id == self.config.id {
                // The node's own vote counts once it is durable, like any other.
                let vote = self.message(response_kind, id);
                self.send(Message { term, ..vote });
                continue;
            }
            let mut message =
                self.with_commit_hint(Message { term, index, log_term, ..self.message(request_kind, id) });
            if campaign == Campaign::Transfer {
                message.context = CAMPAIGN_TRANSFER.into();
            } else if is_pre_vote {
                message.context = self.silence_period.context();
            }
            self.send(message);
        }
    }

    /// Begins a round of pre-votes: forgets the leader, and the pre-votes of any earlier round. Sends nothing.
    fn become_pre_candidate(&mut self) {
        // Neither the term nor the vote changes: no election has started yet.
        // An election of this term stays open, because its votes may only be waiting for slow disks.
        if !self.adapts_timeouts() {
            self.election = None;
        }
        self.tracker.reset_pre_votes();
        self.leader = 0;
        self.role = Role::PreCandidate;
    }

    fn become_candidate(&mut self) {
        self.reset(self.term + 1);
        self.vote_for(self.config.id);
        self.election = Some(Election::default());
        self.role = Role::Candidate;
    }

    /// Handles a message as a candidate or a pre-candidate. Messages of earlier terms do not get here.
    pub(crate) fn step_candidate(&mut self, message: Message) {
        match message.kind {
            MessageKind::Append | MessageKind::Heartbeat | MessageKind::Snapshot => {
                // A message of this term: another node has won.
                self.silence_period.end();
                self.become_follower(message.term, message.from);
                self.handle_leader_message(message);
            }
            // The response has revealed a committed configuration change, which has ended this campaign.
            MessageKind::PreVoteResponse | MessageKind::VoteResponse if self.commit_hinted_conf_change(&message) => {}
            // This pre-vote was granted for a term that has begun since, so it does not count for the next one.
            MessageKind::PreVoteResponse if !message.reject && message.term != self.term + 1 => {}
            MessageKind::PreVoteResponse if !self.silence_period.includes(&message.context) => {}
            MessageKind::PreVoteResponse if self.role == Role::PreCandidate => self.count_pre_vote(&message),
            MessageKind::VoteResponse => self.count_vote(&message),
            _ => {}
        }
    }

    /// Adds the newest committed entry to a request for a vote, or to its refusal; see
    /// [`Config::commit_in_votes`](crate::Config::commit_in_votes).
    pub(crate) fn with_commit_hint(&self, message: Message) -> Message {
        if !self.config.commit_in_votes {
            return message;
        }
        let commit = self.log.committed();
        Message { commit, reject_hint: self.log.term(commit).unwrap_or(0), ..message }
    }

    /// Uses the commit index that [`Self::with_commit_hint`] has added to a vote request or to a refusal. If this log
    /// has that entry, and a configuration change up to it is not applied yet, the entry is committed here too, and a
    /// candidate gives up its campaign. Returns whether that has happened.
    pub(crate) fn commit_hinted_conf_change(&mut self, message: &Message) -> bool {
        let commits_conf_change = self.role != Role::Leader
            && (self.log.committed() + 1..=self.log.last_index()).contains(&message.commit)
            // In these messages, `reject_hint` is the term of the entry at `commit`.
            && self.log.term(message.commit) == Ok(message.reject_hint)
            // Not while a snapshot is being installed: the entries before it cannot be read.
            && self.log.applied() + 1 >= self.log.first_index()
            && self.log.has_conf_change_through(message.commit);
        if !commits_conf_change {
            return false;
        }
        self.log.commit_to(message.commit);
        if self.role != Role::Follower {
            // The next campaign uses the new configuration.
            let no_leader = 0;
            self.become_follower(self.term, no_leader);
        }
        true
    }

    fn count_pre_vote(&mut self, response: &Message) {
        match self.tracker.count_pre_vote(response.from, !response.reject) {
            VoteResult::Won => self.start_election(Campaign::Election),
            VoteResult::Lost => self.become_follower(self.term, /* no leader */ 0),
            VoteResult::Pending => {}
        }
    }

    /// Counts a vote of the current term, also if the node has become a pre-candidate since. That is safe, because a
    /// pre-candidate has the term, the vote and the log that it had as a candidate. Anything that changes them closes
    /// the election, and so do a victory and a restart.
    fn count_vote(&mut self, response: &Message) {
        let Some(election) = &mut self.election else { return };
        match election.count_vote(response.from, !response.reject, &self.tracker.configuration) {
            VoteResult::Won => {
                self.quorum_grace = QuorumGrace::after_election(election.voting_ticks, self.config.election_ticks);
                self.become_leader();
            }
            // The pre-votes are for the next term, which this node may still win.
            VoteResult::Lost if self.role == Role::PreCandidate => self.election = None,
            VoteResult::Lost => self.become_follower(self.term, /* no leader */ 0),
            VoteResult::Pending => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::{
        ConfState, Config, Entry, EntryKind, MemStorage, Message, MessageKind, Raft, Role, Snapshot, SnapshotMeta,
    };

    fn members() -> ConfState {
        ConfState { voters: vec![1, 2, 3], ..ConfState::default() }
    }

    fn follower() -> Raft<MemStorage> {
        let config = Config { check_quorum: false, ..Config::new(1, 7) };
        Raft::new(config, MemStorage::with_conf_state(members())).unwrap()
    }

    /// Node 2 leads term 1, and appends a configuration change after `index`.
    fn append_change(raft: &mut Raft<MemStorage>, index: u64) {
        let entries =
            vec![Entry { term: 1, index: index + 1, kind: EntryKind::ConfChangeV2, data: [].as_slice().into() }];
        let append =
            Message { term: 1, index, log_term: index.min(1), entries, ..Message::new(MessageKind::Append, 2, 1) };
        raft.step(append).unwrap();
        assert_eq!(raft.last_index(), index + 1);
    }

    /// Node 3 knows that the entry at `commit` is committed, and asks for a pre-vote.
    fn ask(raft: &mut Raft<MemStorage>, term: u64, commit: u64) {
        let request = Message::new(MessageKind::PreVote, 3, 1);
        raft.step(Message { term, index: commit, log_term: 1, commit, reject_hint: 1, ..request }).unwrap();
    }

    #[test]
    fn a_node_that_learns_of_a_commit_enters_the_term_in_which_it_is_known() {
        let mut raft = follower();
        append_change(&mut raft, 0);
        ask(&mut raft, 5, 1);
        assert_eq!((raft.commit_index(), raft.term()), (1, 4));
    }

    #[test]
    fn a_candidate_learns_from_a_refusal_that_a_change_is_committed() {
        let mut raft = follower();
        append_change(&mut raft, 0);
        raft.campaign();
        let refusal = Message { reject: true, ..Message::new(MessageKind::PreVoteResponse, 3, 1) };
        raft.step(Message { term: raft.term(), commit: 1, reject_hint: 1, ..refusal }).unwrap();
        assert_eq!((raft.commit_index(), raft.role()), (1, Role::Follower));
    }

    #[test]
    fn a_candidate_of_an_earlier_term_is_told_the_term() {
        let mut raft = follower();
        raft.step(Message { term: 5, ..Message::new(MessageKind::Heartbeat, 2, 1) }).unwrap();
        raft.step(Message { term: 3, ..Message::new(MessageKind::Vote, 4, 1) }).unwrap();
        let ready = raft.ready();
        let mut sent = ready.messages.iter().chain(&ready.messages_after_append);
        let answer = sent.find(|message| message.to == 4).expect("an answer");
        assert_eq!((answer.kind, answer.term, answer.reject), (MessageKind::PreVoteResponse, 5, true));
    }

    #[test]
    fn a_node_that_installs_a_snapshot_does_not_read_the_entries_before_it() {
        let mut raft = follower();
        let meta = SnapshotMeta { conf_state: members(), index: 10, term: 1 };
        let snapshot = Some(Box::new(Snapshot { meta, ..Snapshot::default() }));
        raft.step(Message { term: 1, snapshot, ..Message::new(MessageKind::Snapshot, 2, 1) }).unwrap();
        append_change(&mut raft, 10);
        ask(&mut raft, 2, 11);
        assert!(raft.fault().is_none(), "{:?}", raft.fault());
    }
}
