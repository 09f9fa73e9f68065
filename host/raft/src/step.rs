//! Receives messages: refuses impossible ones, compares terms, grants votes, and passes the rest to the node's role.
//!
//! A message is validated before anything changes, so that a refused one has no effect.

use crate::defects::{self, Defect};
use crate::error::StepError;
use crate::message::{CAMPAIGN_TRANSFER, Message, MessageKind};
use crate::raft::Raft;
use crate::storage::Storage;
use crate::types::{Index, Role, Term};

/// The largest accepted term or index. No correct node comes near it, because both grow by one. It keeps arithmetic on
/// received values from overflowing.
const NUMBER_MAX: u64 = u64::MAX / 4;

impl<S: Storage> Raft<S> {
    /// Handles a message from a peer.
    ///
    /// # Errors
    /// [`StepError`] if the message makes an impossible claim or cannot be accepted; then nothing has changed. A
    /// message that is merely late or irrelevant is dropped silently.
    pub fn step(&mut self, m: Message) -> Result<(), StepError> {
        self.validate(&m)?;
        if m.kind.is_termless() {
            return self.step_termless(m);
        }
        let is_voting = matches!(m.kind, MessageKind::Vote | MessageKind::VoteResponse);
        if is_voting && self.leader == 0 && self.adapts_timeouts() {
            self.backoff.hear_voter();
        }
        if m.term < self.term {
            self.answer_stale(&m);
            return Ok(());
        }
        if m.term > self.term && !self.enter_term_of(&m) {
            return Ok(());
        }
        match m.kind {
            MessageKind::Vote | MessageKind::PreVote => self.handle_vote_request(&m),
            _ => self.step_role(m),
        }
        Ok(())
    }

    /// Handles a message from this node to itself, which is now durable.
    pub(crate) fn step_own(&mut self, m: Message) {
        let asks_ahead = m.kind == MessageKind::PreVoteResponse && m.term == self.term + 1;
        // Class 18: any acknowledgement counts, whatever was written in its place since.
        let late = m.kind == MessageKind::AppendResponse && defects::active(Defect::OverwrittenAppendAcknowledged);
        if m.term == self.term || asks_ahead || late {
            self.step_role(m);
        }
    }

    fn step_role(&mut self, m: Message) {
        match self.role {
            Role::Follower => self.step_follower(m),
            Role::PreCandidate | Role::Candidate => self.step_candidate(m),
            Role::Leader => self.step_leader(m),
        }
    }

    fn step_termless(&mut self, m: Message) -> Result<(), StepError> {
        match m.kind {
            MessageKind::Propose => {
                let entries = m.entries.into_iter().map(|e| (e.kind, e.data)).collect();
                match self.propose_entries(m.from, entries) {
                    Ok(_) | Err(crate::ProposeError::Forwarded) => Ok(()),
                    Err(error) if error.left_an_empty_entry() => Ok(()),
                    Err(_) => Err(StepError::Dropped),
                }
            }
            MessageKind::ReadIndex => {
                if self.leader == 0 {
                    return Err(StepError::Dropped);
                }
                self.read_index_for(m.from, m.context);
                Ok(())
            }
            MessageKind::TransferLeader => {
                self.transfer_leader(m.from);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Answers a message from an earlier term. The sender may be a leader that does not know about the new term, or a
    /// node that cannot win because its log is behind. If any node uses leases or pre-vote, no other message would tell
    /// the sender.
    fn answer_stale(&mut self, m: &Message) {
        // Class 35: a message from an earlier term is not answered.
        if defects::active(Defect::CheckQuorumSilence) {
            return;
        }
        match m.kind {
            MessageKind::Heartbeat | MessageKind::Append if self.answers_stale_leaders() => {
                let answer = self.message(MessageKind::AppendResponse, m.from);
                self.send(answer);
            }
            MessageKind::Vote if !self.config.answer_stale => {}
            // Not a `VoteResponse`: the sender may campaign in the current term by now, and would count it as a refusal.
            MessageKind::PreVote | MessageKind::Vote => {
                let answer = self.message(MessageKind::PreVoteResponse, m.from);
                self.send(Message { reject: true, ..answer });
            }
            _ => {}
        }
    }

    fn answers_stale_leaders(&self) -> bool {
        self.config.check_quorum || self.config.pre_vote || self.config.answer_stale
    }

    /// Handles a term that is newer than this node's. Returns whether to continue with the message.
    fn enter_term_of(&mut self, m: &Message) -> bool {
        match m.kind {
            // Class 34: a voter helps to depose the leader that it hears from.
            MessageKind::Vote | MessageKind::PreVote if defects::active(Defect::NoPreVote) => {
                self.become_follower(m.term, 0);
                true
            }
            MessageKind::Vote | MessageKind::PreVote if self.in_lease() && m.context != CAMPAIGN_TRANSFER => false,
            // A pre-vote request and its granted response do not change the term.
            MessageKind::PreVote => true,
            MessageKind::PreVoteResponse if !m.reject => true,
            MessageKind::Append | MessageKind::Heartbeat | MessageKind::Snapshot => {
                self.become_follower(m.term, m.from);
                true
            }
            _ => {
                self.become_follower(m.term, 0);
                true
            }
        }
    }

    /// Answers a vote request (Raft §5.2, §5.4.1). Learners vote too, because they may already be voters in a
    /// configuration that they have not applied yet.
    fn handle_vote_request(&mut self, m: &Message) {
        if self.learn_of_change(m) && m.term > self.term + 1 {
            // A pre-vote has not raised the term, but a leader of this node's term may lack the committed entry.
            self.become_follower(m.term - 1, 0);
        }
        let pre = m.kind == MessageKind::PreVote;
        // Class 33: a vote is granted once, even if the response was lost.
        let again = self.vote == m.from && !defects::active(Defect::RepeatedVoteDenied);
        let free = again || (self.vote == 0 && self.leader == 0) || (pre && m.term > self.term);
        // Class 15: a learner does not grant votes.
        let learner = self.tracker.configuration.learners.contains(&self.config.id);
        let free = free && !(learner && defects::active(Defect::LearnerRefusesVote));
        let has_all = self.log.is_up_to_date(m.index, m.log_term) && (m.log_term, m.index) >= self.config.given_up;
        let granted = free && has_all && self.log.fault().is_none();
        let kind = if pre { MessageKind::PreVoteResponse } else { MessageKind::VoteResponse };
        let answer = self.message(kind, m.from);
        if granted {
            self.send(Message { term: m.term, ..answer });
            if !pre {
                self.election_elapsed = 0;
                self.vote_for(m.from);
            }
        } else {
            self.send(self.with_commit(Message { reject: true, ..answer }));
        }
    }

    /// Refuses impossible messages.
    fn validate(&self, m: &Message) -> Result<(), StepError> {
        if self.log.fault().is_some() {
            return Err(StepError::Stopped);
        }
        if m.to != self.config.id {
            return Err(StepError::WrongReceiver(m.to));
        }
        if m.from == 0 || m.from == self.config.id {
            return Err(StepError::BadSender(m.from));
        }
        if m.kind.is_response() && !self.tracker.progress.contains_key(&m.from) {
            return Err(StepError::UnknownPeer(m.from));
        }
        if m.kind.is_termless() {
            return Ok(());
        }
        if m.term == 0 || m.term > NUMBER_MAX {
            return Err(StepError::BadTerm);
        }
        match m.kind {
            MessageKind::Append => validate_append(m)?,
            MessageKind::Snapshot => validate_snapshot(m)?,
            MessageKind::Vote | MessageKind::PreVote if m.log_term > m.term => return Err(StepError::BadTerm),
            _ => {}
        }
        if m.kind.is_from_leader() && m.term >= self.term {
            self.validate_leader(m)?;
        }
        let acknowledges = m.kind == MessageKind::AppendResponse && !m.reject;
        if acknowledges && self.role == Role::Leader && m.term == self.term && m.index > self.log.last_index() {
            return Err(StepError::BeyondLog(m.index));
        }
        Ok(())
    }

    /// Refuses claims that no leader of this or a later term can make, given this node's log.
    fn validate_leader(&self, m: &Message) -> Result<(), StepError> {
        let known = if self.role == Role::Leader { self.config.id } else { self.leader };
        if m.term == self.term && known != 0 && known != m.from {
            return Err(StepError::TwoLeaders(m.from));
        }
        match m.kind {
            // Class 10: a leader's commit index is not checked.
            MessageKind::Heartbeat if defects::active(Defect::HeartbeatCommitUnbounded) => Ok(()),
            MessageKind::Heartbeat if m.commit > self.log.last_index() => Err(StepError::BeyondLog(m.commit)),
            MessageKind::Append => {
                self.conflict_with_committed(m).map_or(Ok(()), |at| Err(StepError::CommittedConflict(at)))
            }
            _ => Ok(()),
        }
    }

    /// The first index at which an append contradicts a committed entry of this log; `None` if there is none.
    fn conflict_with_committed(&self, m: &Message) -> Option<Index> {
        let named = std::iter::once((m.index, m.log_term)).chain(m.entries.iter().map(|e| (e.index, e.term)));
        let mut committed = named.take_while(|(index, _)| *index <= self.log.committed());
        // Compacted entries cannot be compared.
        let differs = |(index, term): &(Index, Term)| self.log.term(*index).is_ok_and(|ours| ours != *term);
        committed.find(differs).map(|(index, _)| index)
    }
}

fn validate_append(m: &Message) -> Result<(), StepError> {
    if m.index > NUMBER_MAX || m.log_term > m.term {
        return Err(StepError::BadTerm);
    }
    let mut last: (Index, Term) = (m.index, m.log_term);
    for entry in &m.entries {
        if entry.index != last.0 + 1 || entry.term < last.1 || entry.term > m.term || entry.term == 0 {
            return Err(StepError::BadEntries);
        }
        last = (entry.index, entry.term);
    }
    Ok(())
}

fn validate_snapshot(m: &Message) -> Result<(), StepError> {
    let Some(meta) = m.snapshot.as_ref().map(|s| &s.meta) else { return Err(StepError::BadSnapshot) };
    let bad_place = meta.index == 0 || meta.index > NUMBER_MAX || meta.term == 0 || meta.term > m.term;
    if bad_place || meta.conf_state.voters.is_empty() {
        return Err(StepError::BadSnapshot);
    }
    Ok(())
}
