//! [`Raft`], the state of one node: the parts that all roles share, and the work that is handed out to the host.
//!
//! `step.rs` passes messages to the roles, which are in `follower.rs`, `candidate.rs` and `leader.rs`.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::confchange::{self, Changer, ConfChangeV2};
use crate::config::{CatchUpLimit, Config, ReadOnly};
use crate::defects::{self, Defect};
use crate::error::Error;
use crate::inflights::InflightLimits;
use crate::log::Log;
use crate::message::{Message, MessageKind};
use crate::progress::Progress;
use crate::read_only::ReadRounds;
use crate::ready::{AppendTicket, PeerProgress, Ready, StableMark, Status};
use crate::storage::{Storage, StorageError};
use crate::timeouts::{ElectionBackoff, QuorumGrace, SilencePeriod};
use crate::tracker::{Configuration, Election, Tracker};
use crate::types::{ConfState, HardState, Index, NodeId, ReadState, Role, SoftState, Term};

/// One node of a Raft group: a state machine over messages and ticks.
///
/// It does no I/O. The host feeds it ([`step`](Raft::step), [`tick`](Raft::tick), [`propose`](Raft::propose)), takes
/// work from it ([`ready`](Raft::ready)) and reports finished work ([`persisted`](Raft::persisted),
/// [`applied`](Raft::applied)).
#[derive(Debug)]
pub struct Raft<S: Storage> {
    pub(crate) config: Config,
    pub(crate) inflight_limits: InflightLimits,
    pub(crate) term: Term,
    pub(crate) vote: NodeId,
    pub(crate) leader: NodeId,
    pub(crate) role: Role,
    pub(crate) log: Log<S>,
    pub(crate) tracker: Tracker,
    pub(crate) read_rounds: ReadRounds,
    pub(crate) read_states: Vec<ReadState>,
    /// The node that leadership is being transferred to, or 0.
    pub(crate) lead_transferee: NodeId,
    /// If this node leads: no configuration change may be proposed while `applied` is below this index.
    pub(crate) pending_conf_index: Index,
    /// If this node leads: payload bytes of this term's entries that are not applied yet.
    pub(crate) uncommitted_bytes: u64,
    /// If this node leads: the limit of what learners get, and the bytes that they have got since it was set.
    pub(crate) catch_up: Option<CatchUpLimit>,
    pub(crate) catch_up_bytes: u64,
    /// Ticks since the election timer was reset. On a leader: since the last quorum check, or the start of a transfer.
    pub(crate) election_elapsed: u32,
    /// Ticks until a node that was not allowed to campaign checks that again, which reads the log.
    pub(crate) campaign_pause_ticks: u32,
    pub(crate) heartbeat_elapsed: u32,
    pub(crate) randomized_election_ticks: u32,
    pub(crate) backoff: ElectionBackoff,
    pub(crate) quorum_grace: QuorumGrace,
    pub(crate) silence_period: SilencePeriod,
    /// The election that this node has begun in the current term, until it is decided.
    pub(crate) election: Option<Election>,
    rng: fastrand::Rng,
    /// Messages for the next `Ready` that may be sent at once.
    pub(crate) messages: Vec<Message>,
    /// Messages for the next `Ready` that wait until it is durable, including those to this node itself.
    messages_after_append: Vec<Message>,
    /// The soft state as of the last `Ready`. The next one reports it only if it has changed.
    ready_soft_state: SoftState,
    /// The hard state as of the last `Ready`.
    ready_hard_state: HardState,
    /// The sequence number of the newest ticket that was handed out.
    last_issued_ticket: u64,
    /// The sequence number of the newest ticket that was returned.
    last_persisted_ticket: u64,
    /// The sequence number of the ticket with which this node's newest vote becomes durable.
    vote_ticket: u64,
}

impl<S: Storage> Raft<S> {
    /// Creates a node that starts, or restarts, from the state in `storage`.
    ///
    /// # Errors
    /// [`Error`] if a setting is unusable, the storage cannot be read, or it contradicts itself.
    pub fn new(config: Config, storage: S) -> Result<Self, Error> {
        config.validate()?;
        let (hard_state, conf_state) = storage.initial_state()?;
        let low = storage.first_index().saturating_sub(1);
        let last_index = storage.last_index();
        if hard_state.commit > last_index {
            return Err(Error::CommittedEntriesLost { commit: hard_state.commit, last_index });
        }
        let applied = if config.applied == 0 { low } else { config.applied };
        if applied < low || applied > last_index {
            return Err(Error::AppliedOutOfRange { applied, low, high: last_index });
        }
        // The stored commit index may lag, because it is written lazily. Applied entries were committed, so they count
        // too.
        let committed = hard_state.commit.max(applied);
        storage.term(last_index)?;
        let (configuration, progress) = confchange::restore(&conf_state, last_index);
        let soft_state = SoftState { leader: 0, role: Role::Follower };
        let mut raft = Raft {
            catch_up: None,
            catch_up_bytes: 0,
            inflight_limits: InflightLimits {
                messages: config.inflight_messages_max,
                bytes: config.inflight_bytes_max,
            },
            term: hard_state.term,
            vote: hard_state.vote,
            leader: 0,
            role: Role::Follower,
            log: Log::new(storage, committed, applied, config.committed_bytes_per_ready_max),
            tracker: Tracker::new(configuration, progress),
            read_rounds: ReadRounds::default(),
            read_states: Vec::new(),
            lead_transferee: 0,
            pending_conf_index: 0,
            uncommitted_bytes: 0,
            election_elapsed: 0,
            campaign_pause_ticks: 0,
            heartbeat_elapsed: 0,
            randomized_election_ticks: config.election_ticks,
            backoff: ElectionBackoff::default(),
            quorum_grace: QuorumGrace::default(),
            silence_period: SilencePeriod::default(),
            election: None,
            rng: fastrand::Rng::with_seed(config.seed),
            messages: Vec::new(),
            messages_after_append: Vec::new(),
            ready_soft_state: soft_state,
            ready_hard_state: hard_state,
            last_issued_ticket: 0,
            last_persisted_ticket: 0,
            vote_ticket: 0,
            config,
        };
        let term = raft.term;
        let no_leader = 0;
        raft.become_follower(term, no_leader);
        raft.ready_hard_state = raft.hard_state();
        Ok(raft)
    }

    /// Advances the node's time by one tick.
    pub fn tick(&mut self) {
        if self.log.fault().is_some() {
            return;
        }
        match self.role {
            Role::Leader => self.tick_leader(),
            Role::Follower | Role::PreCandidate | Role::Candidate => self.tick_election(),
        }
    }

    /// Sets the election timeout. It is used until the next one is drawn.
    pub fn set_randomized_election_timeout(&mut self, ticks: u32) {
        self.randomized_election_ticks = ticks.max(1);
    }

    /// Whether [`ready`](Raft::ready) has any work to hand out.
    pub fn has_ready(&self) -> bool {
        let unstable_too = !self.config.async_storage_writes;
        self.soft_state() != self.ready_soft_state
            || self.hard_state() != self.ready_hard_state
            || !self.messages.is_empty()
            || !self.messages_after_append.is_empty()
            || !self.read_states.is_empty()
            || self.log.unstable.next_snapshot().is_some()
            || !self.log.unstable.next_entries().is_empty()
            || (self.log.fault().is_none() && self.log.has_committed_entries(unstable_too))
    }

    /// Takes the accumulated work. It is not handed out again.
    pub fn ready(&mut self) -> Ready {
        let soft_state = self.soft_state();
        let hard_state = self.hard_state();
        let entries = self.log.unstable.next_entries().to_vec();
        let snapshot = self.log.unstable.next_snapshot().cloned();
        let committed_entries = self.log.take_committed_entries(!self.config.async_storage_writes);
        let previous_hard_state = self.ready_hard_state;
        let mut ready = Ready {
            soft_state: (soft_state != self.ready_soft_state).then_some(soft_state),
            hard_state: (hard_state != previous_hard_state).then_some(hard_state),
            must_sync: !entries.is_empty()
                || hard_state.term != previous_hard_state.term
                || hard_state.vote != previous_hard_state.vote,
            entries,
            snapshot,
            messages: std::mem::take(&mut self.messages),
            messages_after_append: Vec::new(),
            append: None,
            committed_entries,
            read_states: std::mem::take(&mut self.read_states),
        };
        let has_writes = ready.hard_state.is_some() || !ready.entries.is_empty() || ready.snapshot.is_some();
        // A message that waits for durability needs a ticket even if this `Ready` writes nothing, because the writes
        // of earlier ones may still be in progress.
        if has_writes || !self.messages_after_append.is_empty() {
            let me = self.config.id;
            let (to_self, to_peers) =
                std::mem::take(&mut self.messages_after_append).into_iter().partition(|message| message.to == me);
            ready.messages_after_append = to_peers;
            self.last_issued_ticket += 1;
            let mark = |entry: &crate::types::Entry| StableMark { index: entry.index, term: entry.term };
            ready.append = Some(AppendTicket {
                sequence: self.last_issued_ticket,
                term: self.term,
                stable: self.log.unstable.last_entry().map(mark),
                snapshot: ready.snapshot.as_ref().map(|snapshot| snapshot.meta.index),
                self_messages: to_self,
            });
        }
        self.log.unstable.hand_out();
        self.ready_soft_state = soft_state;
        self.ready_hard_state = hard_state;
        ready
    }

    /// Reports that everything in the ticket's [`Ready`], and in all earlier ones, is durable.
    pub fn persisted(&mut self, ticket: AppendTicket) {
        self.last_persisted_ticket = ticket.sequence;
        for message in ticket.self_messages {
            self.step_own(message);
        }
        // In a later term the entry at that index and term may have been overwritten and written again, so that a
        // receipt for the first write proves nothing about the second. The next receipt covers it. Class 18 accepts a
        // receipt of any term.
        let is_of_current_term = ticket.term == self.term || defects::active(Defect::OverwrittenAppendAcknowledged);
        if is_of_current_term && let Some(mark) = ticket.stable {
            self.log.stable_to(mark.index, mark.term);
        }
        if let Some(index) = ticket.snapshot {
            self.log.unstable.stable_snapshot_to(index);
            self.applied(index);
        }
    }

    /// Reports that committed entries up to `index` are applied. An index below an earlier one has no effect.
    pub fn applied(&mut self, index: Index) {
        let payload_bytes = self.log.applied_to(index);
        self.uncommitted_bytes = self.uncommitted_bytes.saturating_sub(payload_bytes);
        self.leave_joint_when_due();
    }

    /// Applies a committed configuration change. Must be called on every node for each such entry when it is applied. A
    /// change that is not possible has no effect, on every node alike.
    pub fn apply_conf_change(&mut self, change: &ConfChangeV2) -> ConfState {
        let changer = Changer {
            configuration: &self.tracker.configuration,
            progress: &self.tracker.progress,
            last_index: self.log.last_index(),
        };
        if let Ok((configuration, progress)) = changer.apply(change) {
            self.tracker.progress = progress;
            self.switch_to_configuration(configuration);
        }
        self.conf_state()
    }

    /// Makes a configuration the one in effect.
    pub(crate) fn switch_to_configuration(&mut self, configuration: Configuration) {
        self.tracker.configuration = configuration;
        if self.role == Role::Leader {
            self.adapt_leader_to_configuration();
        }
    }

    /// This node's id.
    pub fn id(&self) -> NodeId {
        self.config.id
    }

    /// The current term.
    pub fn term(&self) -> Term {
        self.term
    }

    /// The candidate this node voted for in the current term, or 0.
    pub fn vote(&self) -> NodeId {
        self.vote
    }

    /// The leader of the current term, or 0 if unknown.
    pub fn leader(&self) -> NodeId {
        self.leader
    }

    /// This node's role.
    pub fn role(&self) -> Role {
        self.role
    }

    /// On a leader: the size of the payloads that it has proposed, and that are not applied yet.
    pub fn uncommitted_bytes(&self) -> u64 {
        self.uncommitted_bytes
    }

    /// The highest index that is known to be committed.
    pub fn commit_index(&self) -> Index {
        self.log.committed()
    }

    /// The highest index that is known to be applied.
    pub fn applied_index(&self) -> Index {
        self.log.applied()
    }

    /// The last index of the log, durable or not.
    pub fn last_index(&self) -> Index {
        self.log.last_index()
    }

    /// The term of the entry at `index`, durable or not.
    ///
    /// # Errors
    /// [`StorageError::Compacted`] or [`StorageError::Unavailable`] if the term is unknown.
    pub fn term_at(&self, index: Index) -> Result<Term, StorageError> {
        self.log.term(index)
    }

    /// The membership in effect.
    pub fn conf_state(&self) -> ConfState {
        self.tracker.configuration.to_conf_state()
    }

    /// The membership in effect, as sets.
    pub fn configuration(&self) -> &Configuration {
        &self.tracker.configuration
    }

    /// The storage with the node's durable state.
    pub fn storage(&self) -> &S {
        self.log.storage()
    }

    /// The storage, for hosts that write to it what [`ready`](Raft::ready) handed out.
    pub fn storage_mut(&mut self) -> &mut S {
        self.log.storage_mut()
    }

    /// The error with which a read of the log failed permanently. The node must then stop: the core accepts nothing
    /// more.
    pub fn fault(&self) -> Option<&StorageError> {
        self.log.fault()
    }

    /// A snapshot of the node's state for display and tests.
    pub fn status(&self) -> Status {
        let mut progress = BTreeMap::new();
        if self.role == Role::Leader {
            progress.extend(self.tracker.progress.iter().map(|(id, p)| (*id, self.peer_progress(p))));
        }
        Status {
            id: self.config.id,
            hard_state: self.hard_state(),
            soft_state: self.soft_state(),
            applied: self.log.applied(),
            last_index: self.log.last_index(),
            lead_transferee: self.lead_transferee,
            progress,
        }
    }

    /// A copy of what this node tracks about one member, for its status.
    fn peer_progress(&self, progress: &Progress) -> PeerProgress {
        PeerProgress {
            match_index: progress.match_index(),
            next_index: progress.next_index(),
            state: progress.state(),
            pending_snapshot: progress.pending_snapshot(),
            recent_active: progress.is_recently_active(),
            active_before: progress.was_active_before(),
            is_learner: progress.is_learner(),
            paused: progress.is_paused(),
            inflights: progress.inflights().count(),
            inflights_full: progress.inflights().is_full(&self.inflight_limits),
        }
    }

    pub(crate) fn hard_state(&self) -> HardState {
        HardState { term: self.term, vote: self.vote, commit: self.log.committed() }
    }

    pub(crate) fn soft_state(&self) -> SoftState {
        SoftState { leader: self.leader, role: self.role }
    }

    /// Begins a term, or a role within a term, with all per-term state reset.
    pub(crate) fn reset(&mut self, term: Term) {
        if self.term != term {
            self.term = term;
            self.vote = 0;
        }
        self.leader = 0;
        self.election_elapsed = 0;
        self.heartbeat_elapsed = 0;
        let ticks = self.config.election_ticks;
        self.randomized_election_ticks = ticks + self.rng.u32(0..ticks);
        self.lead_transferee = 0;
        self.election = None;
        self.tracker.reset_pre_votes();
        let me = self.config.id;
        let last_index = self.log.last_index();
        for (id, progress) in &mut self.tracker.progress {
            let matched = if *id == me { last_index } else { 0 };
            *progress = Progress::at_new_term(matched, last_index + 1, progress.is_learner());
        }
        self.pending_conf_index = 0;
        self.uncommitted_bytes = 0;
        self.read_rounds.reset();
    }

    /// Gives this term's vote to `candidate`. The next `Ready` stores it.
    pub(crate) fn vote_for(&mut self, candidate: NodeId) {
        self.vote = candidate;
        self.vote_ticket = self.last_issued_ticket + 1;
    }

    /// Whether this node has voted, and the vote is not durable yet.
    pub(crate) fn is_storing_vote(&self) -> bool {
        self.last_persisted_ticket < self.vote_ticket
    }

    /// Whether timeouts adapt to slow disks and links. They always do, unless the defect of class 107 is injected.
    pub(crate) fn adapts_timeouts(&self) -> bool {
        !defects::active(Defect::FixedTimeouts)
    }

    /// An empty message from this node to `to`, in the current term.
    pub(crate) fn message(&self, kind: MessageKind, to: NodeId) -> Message {
        Message { term: self.term, ..Message::new(kind, self.config.id, to) }
    }

    /// Queues a message. Messages that make promises wait until the state is durable.
    pub(crate) fn send(&mut self, message: Message) {
        if message.kind.waits_for_append() {
            self.messages_after_append.push(message);
        } else {
            self.messages.push(message);
        }
    }

    /// Whether this node may become leader: it is a voter, no snapshot is pending, and its log has reached
    /// [`Config::given_up`], the end of an earlier log that it discarded.
    pub(crate) fn is_promotable(&self) -> bool {
        let own_progress = self.tracker.progress.get(&self.config.id);
        let given_up = self.config.given_up;
        own_progress.is_some_and(|progress| !progress.is_learner())
            && self.log.unstable.snapshot().is_none()
            && (given_up == (0, 0) || (self.log.last_term(), self.log.last_index()) >= given_up)
    }

    /// Whether a leader is believed to be alive, so that this node refuses votes (thesis §4.2.3).
    pub(crate) fn in_lease(&self) -> bool {
        self.config.check_quorum && self.leader != 0 && self.election_elapsed < self.config.election_ticks
    }

    /// Answers a read request, on this node or on the one that sent it.
    pub(crate) fn answer_read(&mut self, from: NodeId, context: Bytes, index: Index) {
        if from == 0 || from == self.config.id {
            self.read_states.push(ReadState { index, context });
        } else {
            let message = self.message(MessageKind::ReadIndexResponse, from);
            self.send(Message { index, context, ..message });
        }
    }

    pub(crate) fn reads_by_lease(&self) -> bool {
        self.config.read_only == ReadOnly::LeaseBased
    }
}
