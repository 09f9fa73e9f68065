//! Receives messages: refuses impossible ones, compares terms, grants votes, and passes the rest to the node's role.
//!
//! A message is validated before anything changes, so that a refused one has no effect.

use bytes::Bytes;

use crate::defects::{self, Defect};
use crate::error::StepError;
use crate::message::{CAMPAIGN_TRANSFER, Message, MessageKind};
use crate::raft::Raft;
use crate::storage::Storage;
use crate::types::{Index, Role, Term};

/// The largest accepted term or index. No correct node comes near it, because both grow by one. It keeps arithmetic on
/// received values from overflowing.
const TERM_OR_INDEX_MAX: u64 = u64::MAX / 4;

impl<S: Storage> Raft<S> {
    /// Handles a message from a peer.
    ///
    /// # Errors
    /// [`StepError`] if the message makes an impossible claim or cannot be accepted; then nothing has changed. A
    /// message that is merely late or irrelevant is dropped silently.
    pub fn step(&mut self, message: Message) -> Result<(), StepError> {
        self.validate(&message)?;
        if message.kind.is_termless() {
            return self.step_termless(message);
        }
        let is_part_of_election = matches!(message.kind, MessageKind::Vote | MessageKind::VoteResponse);
        if is_part_of_election && self.leader == 0 && self.adapts_timeouts() {
            self.backoff.record_voter_message();
        }
        if message.term < self.term {
            self.answer_stale(&message);
            return Ok(());
        }
        if message.term > self.term && !self.enter_term_of(&message) {
            return Ok(());
        }
        match message.kind {
            MessageKind::Vote | MessageKind::PreVote => self.handle_vote_request(&message),
            _ => self.step_role(message),
        }
        Ok(())
    }

    /// Handles this node's own vote or acknowledgement, which is now durable.
    pub(crate) fn step_own(&mut self, message: Message) {
        // A granted pre-vote carries the term for which it was requested, which is the next one.
        let is_current_pre_vote = message.kind == MessageKind::PreVoteResponse && message.term == self.term + 1;
        // An acknowledgement of an earlier term must be dropped, because its entries may have been overwritten since.
        // Class 18 counts it.
        let counts_stale_acknowledgement =
            message.kind == MessageKind::AppendResponse && defects::active(Defect::OverwrittenAppendAcknowledged);
        if message.term == self.term || is_current_pre_vote || counts_stale_acknowledgement {
            self.step_role(message);
        }
    }

    fn step_role(&mut self, message: Message) {
        match self.role {
            Role::Follower => self.step_follower(message),
            Role::PreCandidate | Role::Candidate => self.step_candidate(message),
            Role::Leader => self.step_leader(message),
        }
    }

    /// Handles a request that a follower has forwarded for its host: a proposal, a read, or a leadership transfer.
    fn step_termless(&mut self, message: Message) -> Result<(), StepError> {
        match message.kind {
            MessageKind::Propose => {
                let entries = message.entries.into_iter().map(|entry| (entry.kind, entry.data)).collect();
                match self.propose_entries(message.from, entries) {
                    Ok(_) | Err(crate::ProposeError::Forwarded) => Ok(()),
                    Err(error) if error.left_an_empty_entry() => Ok(()),
                    Err(_) => Err(StepError::Dropped),
                }
            }
            MessageKind::ReadIndex => {
                if self.leader == 0 {
                    return Err(StepError::Dropped);
                }
                self.read_index_for(message.from, message.context);
                Ok(())
            }
            MessageKind::TransferLeader => {
                self.transfer_leader(message.from);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Answers a message from an earlier term. The sender may be a leader that does not know about the new term, or a
    /// node that cannot win because its log is behind. If any node uses leases or pre-vote, no other message would tell
    /// the sender.
    fn answer_stale(&mut self, message: &Message) {
        // Class 35 stays silent, so the sender never learns of the new term.
        if defects::active(Defect::CheckQuorumSilence) {
            return;
        }
        match message.kind {
            MessageKind::Heartbeat | MessageKind::Append if self.answers_stale_leaders() => {
                let response = self.message(MessageKind::AppendResponse, message.from);
                self.send(response);
            }
            MessageKind::Vote if !self.config.answer_stale => {}
            // Not a `VoteResponse`: the sender may campaign in the current term by now, and would count it as a
            // refusal.
            MessageKind::PreVote | MessageKind::Vote => {
                let response = self.message(MessageKind::PreVoteResponse, message.from);
                self.send(Message { reject: true, ..response });
            }
            _ => {}
        }
    }

    fn answers_stale_leaders(&self) -> bool {
        self.config.check_quorum || self.config.pre_vote || self.config.answer_stale
    }

    /// Handles a term that is newer than this node's. Returns whether to continue with the message.
    fn enter_term_of(&mut self, message: &Message) -> bool {
        match message.kind {
            // A voter that hears from its leader ignores candidates (the next arm), so that they cannot depose a
            // working leader. In class 34, the voter enters the candidate's term.
            MessageKind::Vote | MessageKind::PreVote if defects::active(Defect::NoPreVote) => {
                let no_leader = 0;
                self.become_follower(message.term, no_leader);
                true
            }
            MessageKind::Vote | MessageKind::PreVote if self.in_lease() && message.context != CAMPAIGN_TRANSFER => {
                false
            }
            // A pre-vote request and its granted response do not change the term.
            MessageKind::PreVote => true,
            MessageKind::PreVoteResponse if !message.reject => true,
            MessageKind::Append | MessageKind::Heartbeat | MessageKind::Snapshot => {
                self.become_follower(message.term, message.from);
                true
            }
            _ => {
                let no_leader = 0;
                self.become_follower(message.term, no_leader);
                true
            }
        }
    }

    /// Answers a vote request (Raft §5.2, §5.4.1). Learners vote too, because they may already be voters in a
    /// configuration that they have not applied yet.
    fn handle_vote_request(&mut self, request: &Message) {
        if self.commit_hinted_conf_change(request) && request.term > self.term + 1 {
            // A pre-vote has not raised the term, but a leader of this node's term may lack the committed entry.
            let no_leader = 0;
            self.become_follower(request.term - 1, no_leader);
        }
        let is_pre_vote = request.kind == MessageKind::PreVote;
        // The same candidate gets the vote again, because the first response may have been lost. Class 33 refuses.
        let is_repeated = self.vote == request.from && !defects::active(Defect::RepeatedVoteDenied);
        let is_undecided = self.vote == 0 && self.leader == 0;
        let is_for_future_term = is_pre_vote && request.term > self.term;
        // Learners must vote, as explained above. In class 15, they refuse.
        let refuses_as_learner = self.tracker.configuration.learners.contains(&self.config.id)
            && defects::active(Defect::LearnerRefusesVote);
        let can_vote = (is_repeated || is_undecided || is_for_future_term) && !refuses_as_learner;
        // The candidate must have all that this node may have acknowledged, also in a log that it has discarded.
        let is_up_to_date = self.log.is_up_to_date(request.index, request.log_term)
            && (request.log_term, request.index) >= self.config.given_up;
        let is_granted = can_vote && is_up_to_date && self.log.fault().is_none();
        let kind = if is_pre_vote { MessageKind::PreVoteResponse } else { MessageKind::VoteResponse };
        let response = self.message(kind, request.from);
        if is_granted {
            // The response carries the request's term. For a pre-vote, this node has not entered that term.
            let context = if is_pre_vote { request.context.clone() } else { Bytes::new() };
            self.send(Message { term: request.term, context, ..response });
            if !is_pre_vote {
                self.election_elapsed = 0;
                self.vote_for(request.from);
            }
        } else {
            self.send(self.with_commit_hint(Message { reject: true, ..response }));
        }
    }

    /// Refuses impossible messages.
    fn validate(&self, message: &Message) -> Result<(), StepError> {
        if self.log.fault().is_some() {
            return Err(StepError::Stopped);
        }
        if message.to != self.config.id {
            return Err(StepError::WrongReceiver(message.to));
        }
        if message.from == 0 || message.from == self.config.id {
            return Err(StepError::BadSender(message.from));
        }
        if message.kind.is_response() && !self.tracker.progress.contains_key(&message.from) {
            return Err(StepError::UnknownPeer(message.from));
        }
        if message.kind.is_termless() {
            return Ok(());
        }
        if message.term == 0 || message.term > TERM_OR_INDEX_MAX {
            return Err(StepError::BadTerm);
        }
        match message.kind {
            MessageKind::Append => validate_append(message)?,
            MessageKind::Snapshot => validate_snapshot(message)?,
            MessageKind::Vote | MessageKind::PreVote if message.log_term > message.term => {
                return Err(StepError::BadTerm);
            }
            _ => {}
        }
        if message.kind.is_from_leader() && message.term >= self.term {
            self.validate_leader(message)?;
        }
        let acknowledges = message.kind == MessageKind::AppendResponse && !message.reject;
        if acknowledges
            && self.role == Role::Leader
            && message.term == self.term
            && message.index > self.log.last_index()
        {
            return Err(StepError::BeyondLog(message.index));
        }
        Ok(())
    }

    /// Refuses claims that no leader of this or a later term can make, given this node's log.
    fn validate_leader(&self, message: &Message) -> Result<(), StepError> {
        let known_leader = if self.role == Role::Leader { self.config.id } else { self.leader };
        if message.term == self.term && known_leader != 0 && known_leader != message.from {
            return Err(StepError::TwoLeaders(message.from));
        }
        match message.kind {
            // A heartbeat's commit index is at most what this node has acknowledged, so it cannot be beyond the log
            // unless the node has lost entries. Class 10 omits the check.
            MessageKind::Heartbeat if defects::active(Defect::HeartbeatCommitUnbounded) => Ok(()),
            MessageKind::Heartbeat if message.commit > self.log.last_index() => {
                Err(StepError::BeyondLog(message.commit))
            }
            MessageKind::Append => {
                self.conflict_with_committed(message).map_or(Ok(()), |index| Err(StepError::CommittedConflict(index)))
            }
            _ => Ok(()),
        }
    }

    /// The first index at which an append contradicts a committed entry of this log; `None` if there is none.
    fn conflict_with_committed(&self, append: &Message) -> Option<Index> {
        let positions = std::iter::once((append.index, append.log_term))
            .chain(append.entries.iter().map(|entry| (entry.index, entry.term)));
        let mut committed = positions.take_while(|(index, _)| *index <= self.log.committed());
        // Compacted entries cannot be compared.
        let differs = |(index, term): &(Index, Term)| self.log.term(*index).is_ok_and(|ours| ours != *term);
        committed.find(differs).map(|(index, _)| index)
    }
}

/// Checks that an append's entries follow its preceding entry without gaps, and that their terms neither decrease nor
/// exceed the sender's.
fn validate_append(append: &Message) -> Result<(), StepError> {
    if append.index > TERM_OR_INDEX_MAX || append.log_term > append.term {
        return Err(StepError::BadTerm);
    }
    let mut previous_index = append.index;
    let mut previous_term = append.log_term;
    for entry in &append.entries {
        if entry.index != previous_index + 1
            || entry.term < previous_term
            || entry.term > append.term
            || entry.term == 0
        {
            return Err(StepError::BadEntries);
        }
        previous_index = entry.index;
        previous_term = entry.term;
    }
    Ok(())
}

/// Refuses a snapshot message that no leader could have sent: one without a snapshot or without voters, or whose
/// snapshot has an impossible index or term.
fn validate_snapshot(message: &Message) -> Result<(), StepError> {
    let Some(meta) = message.snapshot.as_ref().map(|snapshot| &snapshot.meta) else {
        return Err(StepError::BadSnapshot);
    };
    let has_bad_position =
        meta.index == 0 || meta.index > TERM_OR_INDEX_MAX || meta.term == 0 || meta.term > message.term;
    if has_bad_position || meta.conf_state.voters.is_empty() {
        return Err(StepError::BadSnapshot);
    }
    Ok(())
}
