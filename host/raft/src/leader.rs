//! Leaders: proposals, commitment, heartbeats, check-quorum, leadership transfer, reads.
//!
//! `replication.rs` brings the followers' logs up to date.

use bytes::Bytes;

use crate::confchange::{Changer, ConfChange, ConfChangeV2};
use crate::defects::{self, Defect};
use crate::error::ProposeError;
use crate::message::{Message, MessageKind};
use crate::progress::{Progress, ProgressState};
use crate::quorum;
use crate::raft::Raft;
use crate::read_only::ReadRequest;
use crate::storage::Storage;
use crate::timeouts::ElectionBackoff;
use crate::types::{Entry, EntryKind, Index, NodeId, Role, payloads_size};

impl<S: Storage> Raft<S> {
    /// Takes the lead after a won election. Also appends an empty entry of the new term, and sends it to the followers.
    pub(crate) fn become_leader(&mut self) {
        self.reset(self.term);
        self.leader = self.config.id;
        self.role = Role::Leader;
        self.backoff = ElectionBackoff::default();
        if let Some(me) = self.tracker.progress.get_mut(&self.config.id) {
            me.become_replicate();
            me.set_recently_active(true);
        }
        // The inherited entries may contain a configuration change that is not applied yet.
        self.pending_conf_index = self.log.last_index();
        // A leader can commit inherited entries only together with one of its own term (Raft §5.4.2, §8).
        self.append_as_leader(vec![(EntryKind::Normal, Bytes::new())]);
        self.broadcast_append();
    }

    /// Advances a leader's two timers. Once per election timeout, the leader checks its quorum and gives up on overdue
    /// snapshots and transfers. Once per heartbeat interval, it sends heartbeats.
    pub(crate) fn tick_leader(&mut self) {
        self.heartbeat_elapsed = self.heartbeat_elapsed.saturating_add(1);
        self.election_elapsed = self.election_elapsed.saturating_add(1);
        if self.election_elapsed >= self.config.election_ticks {
            self.election_elapsed = 0;
            self.tracker.progress.values_mut().for_each(Progress::age_snapshot);
            if self.config.check_quorum {
                self.check_quorum();
            }
            // If the transferee has not taken over within an election timeout, the leader gives up the transfer, and
            // accepts proposals again. Class 37 waits for the transferee forever.
            if self.lead_transferee != 0 && !defects::active(Defect::TransferNeverTimesOut) {
                self.lead_transferee = 0;
                // The transfer may have prevented leaving a joint configuration, and in an idle group nothing else
                // would trigger that.
                self.leave_joint_when_due();
            }
        }
        if self.role == Role::Leader && self.heartbeat_elapsed >= self.config.heartbeat_ticks {
            self.heartbeat_elapsed = 0;
            self.broadcast_heartbeat();
        }
    }

    /// Begins the interval between two heartbeats again, because the caller has sent one itself.
    pub fn postpone_heartbeat(&mut self) {
        self.heartbeat_elapsed = 0;
    }

    /// Steps down if no quorum was heard from since the last check that passed (thesis §6.2), unless the responses may
    /// still be on their way.
    fn check_quorum(&mut self) {
        let me = self.config.id;
        if let Some(progress) = self.tracker.progress.get_mut(&me) {
            progress.set_recently_active(true);
        }
        // A leader that hears from no quorum must step down, because the nodes that still hear it refuse to elect
        // another one. Class 34 keeps leading.
        if !self.tracker.quorum_active() && !defects::active(Defect::NoPreVote) {
            let may_continue = self.quorum_grace.record_failed_check() && self.adapts_timeouts();
            if !may_continue {
                let no_leader = 0;
                self.become_follower(self.term, no_leader);
            }
            return;
        }
        self.quorum_grace.record_passed_check();
        for (id, progress) in &mut self.tracker.progress {
            progress.begin_interval();
            progress.set_recently_active(*id == me);
        }
    }

    pub(crate) fn step_leader(&mut self, message: Message) {
        match message.kind {
            MessageKind::AppendResponse => self.handle_append_response(&message),
            MessageKind::HeartbeatResponse => self.handle_heartbeat_response(&message),
            _ => {}
        }
    }

    /// Proposes payloads for the state machine, as consecutive entries that are sent together. Returns the index of the
    /// first. If they would exceed the limit of uncommitted bytes, none is appended.
    ///
    /// # Errors
    /// See [`ProposeError`]. On a follower with `proposal_forwarding`, `Forwarded` means that the leader gets the
    /// proposal; its outcome is not reported here.
    pub fn propose(&mut self, data: Vec<Bytes>) -> Result<Index, ProposeError> {
        self.propose_entries(self.config.id, data.into_iter().map(|data| (EntryKind::Normal, data)).collect())
    }

    /// Proposes a configuration change. Returns its index.
    ///
    /// # Errors
    /// As for [`propose`](Raft::propose). A leader that refuses the change itself appends an empty entry in its place
    /// (see [`ProposeError::left_an_empty_entry`]).
    pub fn propose_conf_change(&mut self, change: impl Into<ConfChange>) -> Result<Index, ProposeError> {
        let (kind, data) = change.into().encode();
        self.propose_entries(self.config.id, vec![(kind, data)])
    }

    /// Appends entries that the node `from` has proposed, or forwards them if this node does not lead. Returns the
    /// index of the first entry. A configuration change that is refused is replaced by an empty entry. All entries are
    /// appended even then, but the result is the reason for the refusal.
    pub(crate) fn propose_entries(
        &mut self,
        from: NodeId,
        mut entries: Vec<(EntryKind, Bytes)>,
    ) -> Result<Index, ProposeError> {
        if self.log.fault().is_some() {
            return Err(ProposeError::Stopped);
        }
        if entries.is_empty() {
            return Err(ProposeError::Empty);
        }
        if self.role != Role::Leader {
            return Err(self.forward_proposal(from, entries));
        }
        if !self.tracker.progress.contains_key(&self.config.id) {
            return Err(ProposeError::NotInConfiguration);
        }
        if self.lead_transferee != 0 {
            return Err(ProposeError::Transferring);
        }
        let payload_bytes: u64 = entries.iter().map(|(_, data)| data.len() as u64).sum();
        if !self.has_room_for(payload_bytes) {
            return Err(ProposeError::TooManyUncommitted);
        }
        let mut refusal = None;
        let mut index = self.log.last_index();
        for (kind, data) in &mut entries {
            index += 1;
            if *kind == EntryKind::Normal {
                continue;
            }
            match self.admit_conf_change(*kind, data) {
                Ok(()) => self.pending_conf_index = index,
                Err(error) => {
                    refusal = Some(error);
                    (*kind, *data) = (EntryKind::Normal, Bytes::new());
                }
            }
        }
        let first_index = self.append_as_leader(entries);
        self.broadcast_append();
        refusal.map_or(Ok(first_index), Err)
    }

    /// Forwards a proposal to the leader, if that is allowed. Returns what to tell the proposer, which is
    /// [`ProposeError::Forwarded`] on success.
    fn forward_proposal(&mut self, from: NodeId, entries: Vec<(EntryKind, Bytes)>) -> ProposeError {
        match (self.role, self.leader) {
            (Role::Follower, 0) | (Role::Candidate | Role::PreCandidate, _) => ProposeError::NoLeader,
            // Never forward a proposal to its sender: two nodes that each consider the other the leader would forward
            // it back and forth.
            (_, leader) if !self.config.proposal_forwarding || leader == from => ProposeError::NotLeader,
            (_, leader) => {
                let entries = entries.into_iter().map(|(kind, data)| Entry { term: 0, index: 0, kind, data }).collect();
                self.send(Message { entries, ..Message::new(MessageKind::Propose, from, leader) });
                ProposeError::Forwarded
            }
        }
    }

    /// Checks a configuration change. Only one may be in progress, and it must be possible to apply it when its turn
    /// comes (thesis §4.1).
    fn admit_conf_change(&self, kind: EntryKind, data: &Bytes) -> Result<(), ProposeError> {
        let change = ConfChangeV2::decode(&Entry { term: 0, index: 0, kind, data: data.clone() })?;
        if !self.config.conf_change_validation {
            return Ok(());
        }
        let configuration = &self.tracker.configuration;
        let leaves_joint = change.changes.is_empty();
        // The next change must wait until the last one is applied, or the quorums of the configurations in use might
        // not overlap. Class 2 does not wait.
        if self.pending_conf_index > self.log.applied() && !defects::active(Defect::ChangesWithoutWaiting) {
            return Err(ProposeError::ConfChangePending);
        }
        // A member that needs a snapshot must not block changes, because a change may be what removes that member.
        // Class 39 refuses all changes meanwhile.
        let needs_snapshot = |progress: &Progress| {
            progress.state() == ProgressState::Snapshot || progress.match_index() + 1 < self.log.first_index()
        };
        if defects::active(Defect::SnapshotBlocksChange) && self.tracker.progress.values().any(needs_snapshot) {
            return Err(ProposeError::ConfChangePending);
        }
        if configuration.is_joint() && !leaves_joint {
            return Err(ProposeError::ConfChangeInJoint);
        }
        if !configuration.is_joint() && leaves_joint {
            return Err(ProposeError::ConfChangeNotJoint);
        }
        let progress = &self.tracker.progress;
        let changer = Changer { configuration, progress, last_index: self.log.last_index() };
        changer.apply(&change).map(drop).map_err(ProposeError::ConfChangeInvalid)
    }

    /// Whether the payload fits within the limit of uncommitted bytes. This limits what may be lost, and held in
    /// memory, if commitment stalls. One proposal always fits.
    fn has_room_for(&self, payload_bytes: u64) -> bool {
        let total_bytes = self.uncommitted_bytes.saturating_add(payload_bytes);
        self.uncommitted_bytes == 0 || payload_bytes == 0 || total_bytes <= self.config.uncommitted_bytes_max
    }

    /// Appends entries of the current term, and returns the index of the first. The leader acknowledges them to itself,
    /// and that acknowledgement counts once they are durable.
    fn append_as_leader(&mut self, entries: Vec<(EntryKind, Bytes)>) -> Index {
        let first = self.log.last_index() + 1;
        let term = self.term;
        let numbered = entries.into_iter().zip(first..);
        let entries: Vec<Entry> = numbered.map(|((kind, data), index)| Entry { term, index, kind, data }).collect();
        self.uncommitted_bytes = self.uncommitted_bytes.saturating_add(payloads_size(&entries));
        self.log.append(&entries);
        let acknowledgement = self.message(MessageKind::AppendResponse, self.config.id);
        self.send(Message { index: self.log.last_index(), ..acknowledgement });
        // Even a group's only voter commits an entry only after its fsync. Class 5 commits at once.
        if defects::active(Defect::AloneCommitsBeforeSync) && self.tracker.is_single_voter(self.config.id) {
            let last_index = self.log.last_index();
            self.tracker.progress.get_mut(&self.config.id).map(|me| me.acknowledge(last_index));
            self.maybe_commit();
        }
        first
    }

    /// Commits the entries that a quorum has, if the last of them is of the current term (Raft §5.4.2, figure 8).
    /// Returns whether the commit index has advanced.
    pub(crate) fn maybe_commit(&mut self) -> bool {
        let mut index = self.tracker.committed_index();
        let me = self.config.id;
        // Only the voters of the configuration count toward a quorum. In class 16, a removed leader counts itself too.
        if defects::active(Defect::RemovedLeaderCountsItself) && !self.tracker.configuration.is_voter(me) {
            let mut voters = self.tracker.configuration.voters.clone();
            let durable = self.log.unstable.offset() - 1;
            voters.insert(me);
            let match_index_of = |id| self.tracker.progress.get(&id).map(Progress::match_index);
            index =
                quorum::majority_committed(&voters, &|id| if id == me { Some(durable) } else { match_index_of(id) });
        }
        // An entry of an earlier term can be overwritten even if a quorum has it. Class 1 commits entries of any term.
        let accepts_any_term = defects::active(Defect::CommitByCountingEarlierTerms);
        let may_commit = index > self.log.committed() && (accepts_any_term || self.log.matches(index, self.term));
        may_commit && self.log.commit_to(index)
    }

    /// Whether this leader has committed an entry of its own term, so that its commit index is up to date.
    pub(crate) fn has_committed_in_term(&self) -> bool {
        self.log.matches(self.log.committed(), self.term)
    }

    /// Adapts the leader to a changed configuration.
    pub(crate) fn adapt_leader_to_configuration(&mut self) {
        let own_progress = self.tracker.progress.get(&self.config.id);
        if own_progress.is_none_or(|progress| progress.is_learner()) {
            // This leader was removed or demoted. It was needed until now to commit the change, and may step down
            // (thesis §4.2.2). In class 16, it keeps leading.
            let keeps_leading = defects::active(Defect::RemovedLeaderCountsItself);
            if self.config.step_down_on_removal && !keeps_leading {
                let no_leader = 0;
                self.become_follower(self.term, no_leader);
            }
            return;
        }
        // The quorum of the new voters may have more entries than that of the old ones.
        if self.maybe_commit() {
            self.release_postponed_reads();
            self.broadcast_append();
        } else {
            for id in self.peers() {
                let even_empty = false;
                self.maybe_send_append(id, even_empty);
            }
        }
        // With other voters, a quorum may have answered the open rounds.
        self.answer_confirmed_reads();
        if self.lead_transferee != 0 && !self.tracker.configuration.is_voter(self.lead_transferee) {
            self.lead_transferee = 0;
        }
    }

    /// Leaves a joint configuration automatically, if it is applied and no transfer is in progress. Otherwise this is
    /// tried again at the next application, here or on the next leader.
    pub(crate) fn leave_joint_when_due(&mut self) {
        let auto_leave = self.tracker.configuration.auto_leave;
        // Any leader must leave the joint configuration, because the one that proposed it may be gone. In class 11,
        // only that leader does.
        if defects::active(Defect::AutoLeaveForgotten) && !self.log.matches(self.pending_conf_index, self.term) {
            return;
        }
        if self.role == Role::Leader && auto_leave && self.log.applied() >= self.pending_conf_index {
            let _ = self.propose_conf_change(ConfChangeV2::default());
        }
    }

    /// Transfers leadership to `to`, after its log has all entries of the leader's (thesis §3.10). A follower forwards
    /// the request.
    pub fn transfer_leader(&mut self, to: NodeId) {
        if self.role != Role::Leader {
            if self.role == Role::Follower && self.leader != 0 && self.leader != to {
                self.send(Message::new(MessageKind::TransferLeader, to, self.leader));
            }
            return;
        }
        let Some(progress) = self.tracker.progress.get(&to).filter(|progress| !progress.is_learner()) else { return };
        let is_caught_up = progress.match_index() == self.log.last_index();
        if self.lead_transferee == to {
            return;
        }
        // The request replaces a transfer to another node. A transfer to the leader itself only cancels that.
        self.lead_transferee = 0;
        if to == self.config.id {
            return;
        }
        // The transfer must complete within an election timeout from now.
        self.election_elapsed = 0;
        self.lead_transferee = to;
        if is_caught_up {
            self.send_timeout_now(to);
        } else {
            let even_empty = true;
            self.maybe_send_append(to, even_empty);
        }
    }

    pub(crate) fn send_timeout_now(&mut self, to: NodeId) {
        let message = self.message(MessageKind::TimeoutNow, to);
        self.send(message);
    }

    /// Requests an index at which a read is linearizable. The answer comes as a [`ReadState`](crate::ReadState) with
    /// the same `context`. If leadership changes there may be no answer; then ask again. `context` should be unique.
    pub fn read_index(&mut self, context: Bytes) {
        self.read_index_for(self.config.id, context);
    }

    /// Handles the request of the node `from` for a read index. A follower forwards it to its leader. The request is
    /// dropped silently if no leader is known, or too many requests wait.
    pub(crate) fn read_index_for(&mut self, from: NodeId, context: Bytes) {
        if self.role != Role::Leader {
            if self.role == Role::Follower && self.leader != 0 && self.leader != from {
                let message = Message::new(MessageKind::ReadIndex, from, self.leader);
                self.send(Message { context, ..message });
            }
            return;
        }
        if self.read_rounds.is_full() {
            return;
        }
        let request = ReadRequest { from, context };
        // A leader serves reads only after it has committed an entry of its own term. The defect `AloneReadsEarly`
        // exempts a group's only voter from this rule, and class 6 exempts every leader.
        let is_exempt_alone = defects::active(Defect::AloneReadsEarly) && self.tracker.is_single_voter(self.config.id);
        let is_exempt = defects::active(Defect::ReadBeforeCommitInTerm);
        if self.has_committed_in_term() || is_exempt_alone || is_exempt {
            self.start_read(request);
        } else {
            // Until then the leader's commit index may be lower than one at which its predecessor acknowledged entries,
            // even if that was this node before a restart.
            self.read_rounds.postpone(request);
        }
    }

    /// Starts the reads that have waited for this leader's first commit in its term, if that commit has happened.
    pub(crate) fn release_postponed_reads(&mut self) {
        if self.has_committed_in_term() {
            for request in self.read_rounds.take_postponed() {
                self.start_read(request);
            }
        }
    }

    /// Notes the commit index for a read, and starts the round of heartbeats that confirms the leadership. A group's
    /// only voter and a leader that trusts its lease need no confirmation, and answer at once.
    fn start_read(&mut self, request: ReadRequest) {
        let index = self.log.committed();
        if self.tracker.is_single_voter(self.config.id) || self.reads_by_lease() {
            self.answer_read(request.from, request.context, index);
            return;
        }
        self.read_rounds.open(self.config.id, index, request);
        self.broadcast_heartbeat();
    }

    /// Answers the reads whose rounds a quorum has confirmed.
    pub(crate) fn answer_confirmed_reads(&mut self) {
        // The highest round that a quorum has answered is computed like the highest index that a quorum has stored.
        let confirmed_round =
            self.tracker.configuration.committed_index(|id| self.read_rounds.highest_round_answered_by(id));
        for (request, index) in self.read_rounds.close_rounds_through(confirmed_round) {
            self.answer_read(request.from, request.context, index);
        }
    }
}
