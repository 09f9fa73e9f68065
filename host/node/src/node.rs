//! [`Node`], and the stages of its turn. A node holds the consensus core, and the writes and reads that wait for their
//! results.

use std::time::Duration;

use telegraft_ports::{IndexedConfState, LogWrite, Ports};
use telegraft_raft::{
    CatchUpLimit, ConfChangeDecodeError, ConfChangeKind, ConfChangeV2, ConfState, Entry, EntryKind, HardState, Index,
    Message, MessageKind, NodeId, ProposeError, Raft, Ready, Role, Snapshot, SnapshotMeta, Storage, StorageError,
    defects::{self, Defect},
};

use crate::{
    contradictions::{Contradiction, Contradictions},
    input::{Input, Write},
    lease::{LeaseScope, Leases},
    lone::LoneWrites,
    order::{ConfigurationHistory, DeferredMessages, WorkSequencer},
    pending::{PendingWrites, ReadOutcome, Responder, WriteOutcome},
    quiescence::{self, Quiescence},
    reads::PendingReadQueue,
};

/// Settings of the node itself; those of the core are in [`telegraft_raft::Config`].
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// Maximum number of waiting writes; further ones are refused as overload.
    pub pending_writes_max: usize,
    /// Maximum number of waiting reads; further ones are refused as overload.
    pub pending_reads_max: usize,
    /// Ticks after which a read is requested from the leader again, because the request or its response may have been
    /// lost.
    pub read_again_ticks: u32,
    /// How long a leader answers reads without asking a quorum, after it has proven that it leads. `None`: it asks for
    /// each read. All nodes of a group must agree on whether there are leases. Their soundness depends on the drift of
    /// the hosts' clocks; see `lease.rs`.
    pub lease: Option<Duration>,
    /// The core's `election_ticks`: if there are leases, a voter refuses its vote for this long after it heard from a
    /// leader.
    pub election_ticks: u32,
    /// Ticks without any request after which the group becomes quiescent; `None`: never. The last heartbeat tells
    /// the followers what is committed, so any number will do.
    pub quiesce_after_ticks: Option<u32>,
    /// Distinguishes this run of the node from all earlier ones: random, or never used before.
    pub incarnation: u64,
}

/// Maximum bytes of writes that are proposed together; a larger write is proposed alone.
const PROPOSAL_BYTES: usize = 1 << 20;

/// Why a node cannot continue. The process must stop.
#[derive(Clone, Debug, thiserror::Error, PartialEq, Eq)]
pub enum NodeFault {
    /// The consensus core could not read its log.
    #[error("node: the consensus core cannot continue")]
    Core(#[source] StorageError),
    /// The log stage reported more writes than it was given.
    #[error("node: the log reported a write as durable that was never handed to it")]
    UnknownWrite,
    /// A committed entry that should change the configuration cannot be decoded.
    #[error("node: entry {index} does not hold a configuration change")]
    NotAChange {
        /// The index of the entry.
        index: Index,
        /// The decoder's error.
        source: ConfChangeDecodeError,
    },
}

/// A member of a Raft group: the consensus core with the waiting writes and the appends in progress. The crate
/// documentation describes its turn.
pub struct Node<S: Storage, R> {
    raft: Raft<S>,
    config: NodeConfig,
    pending_writes: PendingWrites<R>,
    reads: PendingReadQueue<R>,
    leases: Leases,
    quiescence: Quiescence,
    lone_writes: LoneWrites,
    order: WorkSequencer,
    configurations: ConfigurationHistory,
    /// A hard state that has not been persisted with any write yet, because only its commit index is new. That makes no
    /// promise, so it waits for the next necessary write. (After a restart, the machine's applied index replaces it.)
    unwritten_hard_state: Option<HardState>,
    /// Writes of the current turn. They are proposed together, so that each peer gets one append instead of one per
    /// write.
    proposals: Vec<Write<R>>,
    /// Reads of the current turn, which are requested together.
    readers: Vec<R>,
    /// Set if an append of this turn has only announced a commit index: the index in the core's acknowledgement of that
    /// append. [`Self::drop_needless_responses`] drops this acknowledgement.
    needless_acknowledgement: Option<Index>,
    contradictions: Contradictions,
}

impl<S: Storage, R: Responder> Node<S, R> {
    /// Creates a node around a core that was built with `async_storage_writes`, on a log whose configuration is that of
    /// `conf_index`.
    pub fn new(raft: Raft<S>, conf_index: Index, config: NodeConfig) -> Self {
        Self {
            pending_writes: PendingWrites::new(),
            reads: PendingReadQueue::new(config.incarnation),
            leases: Leases::new(config.lease, config.election_ticks),
            quiescence: Quiescence::new(config.quiesce_after_ticks),
            lone_writes: LoneWrites::default(),
            order: WorkSequencer::default(),
            configurations: ConfigurationHistory::new(IndexedConfState {
                index: conf_index,
                conf_state: raft.conf_state(),
            }),
            unwritten_hard_state: None,
            proposals: Vec::new(),
            readers: Vec::new(),
            needless_acknowledgement: None,
            contradictions: Contradictions::default(),
            raft,
            config,
        }
    }

    /// The consensus core, for inspection.
    pub fn raft(&self) -> &Raft<S> {
        &self.raft
    }

    /// Whether the node ignores ticks until another input arrives.
    pub fn is_quiescent(&self) -> bool {
        self.quiescence.is_quiescent()
    }

    /// Changes [`NodeConfig::quiesce_after_ticks`], unless that is `None`.
    pub fn quiesce_after(&mut self, ticks: u32) {
        self.quiescence.set_idle_ticks(ticks);
    }

    /// Lets a write wake a quiescent group for only one round, if there was no request for this long.
    pub fn set_lone_write_pause(&mut self, pause: Duration) {
        self.lone_writes.set_min_pause(pause);
    }

    /// Lets the group become quiescent without the learners whose hosts are away, until the next call. The runner must
    /// wake this node when such a host is back, for example with a read.
    pub fn excuse_learners(&mut self, is_away: impl Fn(NodeId) -> bool) {
        self.quiescence
            .set_excused_learners(self.raft.configuration().learners.iter().copied().filter(|id| is_away(*id)));
    }

    /// Lets the group become quiescent without the acknowledgements of the members whose disks have stalled, until the
    /// next call.
    pub fn excuse_stalled(&mut self, is_stalled: impl Fn(NodeId) -> bool) {
        let members = self.raft.configuration();
        self.quiescence.stalled_members =
            members.voters.iter().chain(&members.learners).copied().filter(|id| is_stalled(*id)).collect();
    }

    /// See [`Raft::limit_catch_up`].
    pub fn limit_catch_up(&mut self, limit: Option<CatchUpLimit>) -> u64 {
        self.raft.limit_catch_up(limit)
    }

    /// Number of writes that wait for their results.
    pub fn pending_writes(&self) -> usize {
        self.pending_writes.len()
    }

    /// Number of reads that wait for their results.
    pub fn pending_reads(&self) -> usize {
        self.reads.len()
    }

    /// Whether this node leads, and waits for a quorum to store entries.
    pub fn is_replicating(&self) -> bool {
        self.leads() && self.raft.commit_index() < self.raft.last_index()
    }

    /// Whether this node waits for the confirmation of reads.
    pub fn is_confirming_reads(&self) -> bool {
        self.reads.has_open_request()
    }

    /// Takes the contradictions that were recorded since the last call.
    pub fn take_contradictions(&mut self) -> Vec<Contradiction> {
        self.contradictions.take()
    }

    /// The metadata for a snapshot of the machine at the applied `index`. `None` for index 0, and if the log or the
    /// configuration of that index is no longer known.
    pub fn snapshot_meta(&self, index: Index) -> Option<SnapshotMeta> {
        let conf_state = self.configuration_at(index)?.clone();
        // The term must come from the core, not from the stored log: until a restoration has reached the log, the log
        // may have another entry at this index. The defect asks the stored log.
        let asks_stored_log = defects::active(Defect::SnapshotOfStaleTerm);
        let term = if asks_stored_log { self.raft.storage().term(index) } else { self.raft.term_at(index) };
        let term = term.ok()?;
        if index == 0 || index > self.raft.commit_index() {
            return None;
        }
        Some(SnapshotMeta { conf_state, index, term })
    }

    /// The index of the entry, or snapshot, that put the current configuration into effect.
    pub fn conf_index(&self) -> Index {
        self.configurations.newest_index()
    }

    /// The members as of `index`, if still known.
    fn configuration_at(&self, index: Index) -> Option<&ConfState> {
        self.configurations.at(index).map(|conf| &conf.conf_state)
    }

    /// Processes what happened, in order, and hands out all work that follows from it. `now` is read after the last
    /// input of the inbox arrived, from a clock that keeps running while the process is paused. Only leases and lone
    /// writes use it.
    ///
    /// # Errors
    ///
    /// If the core can no longer read its log, or a guarantee of the ports was violated. The node must not be used
    /// again.
    pub fn turn(
        &mut self,
        now: Duration,
        inbox: impl IntoIterator<Item = Input<R>>,
        ports: &mut impl Ports,
    ) -> Result<(), NodeFault> {
        for input in inbox {
            self.receive(now, input, ports)?;
        }
        self.propose_collected_writes();
        self.request_read_index(now);
        while self.raft.has_ready() {
            let ready = self.raft.ready();
            self.handle_ready(ready, ports)?;
        }
        if self.lone_writes.is_in_round() {
            self.advance_lone_write_round(ports);
        }
        if self.quiescence.is_due(0) && self.leads() {
            self.maybe_quiesce_group(ports);
        }
        match self.raft.fault() {
            Some(fault) => Err(NodeFault::Core(fault.clone())),
            None => Ok(()),
        }
    }

    /// Handles one input. Writes and reads are only collected here, so that those of one turn go to the core together.
    fn receive(&mut self, now: Duration, input: Input<R>, ports: &mut impl Ports) -> Result<(), NodeFault> {
        // Writes are collected only while they follow each other, so that they keep their order with other inputs.
        if !matches!(input, Input::Write(_)) {
            self.propose_collected_writes();
        }
        if self.is_woken_by(&input) {
            let is_quiescent_leader = self.quiescence.is_quiescent() && self.leads();
            self.lone_writes.on_waking_input(&input, is_quiescent_leader, now, ports);
            self.quiescence.wake();
        }
        match input {
            Input::Persisted { count } => {
                for _ in 0..count {
                    let Some(promises) = self.order.on_write_durable(ports) else {
                        return Err(NodeFault::UnknownWrite);
                    };
                    self.release_promises(promises, ports);
                }
            }
            Input::Applied(entries) => {
                if let Some(last) = entries.last() {
                    self.raft.applied(last.index);
                    self.configurations.forget_before(last.index);
                }
                for entry in entries {
                    self.pending_writes.on_applied(entry);
                }
                self.reads.on_applied(self.raft.applied_index());
            }
            Input::Restored => self.order.on_restored(ports),
            // A wake-up has had its only effect above.
            Input::Peer(message) if quiescence::is_wake_up(&message) => {}
            Input::Peer(message) => self.step(message),
            Input::Unreachable(peer) => {
                self.quiescence.record_lost_peer();
                self.raft.report_unreachable(peer);
            }
            Input::SnapshotSent { to, arrived } => self.raft.report_snapshot(to, arrived),
            Input::Tick if self.quiescence.is_quiescent() => {}
            Input::Tick => {
                self.quiescence.tick();
                self.raft.tick();
                self.leases.tick();
                self.wake_missed_leader(ports);
                if let Some(token) = self.reads.tick(self.config.read_again_ticks) {
                    self.raft.read_index(token);
                }
            }
            Input::Write(write) => self.proposals.push(write),
            Input::Read(reader) => self.readers.push(reader),
            Input::DescribeSnapshot { index, responder } => responder.respond_snapshot(self.snapshot_meta(index)),
            Input::ChangeMembers { change, responder } => self.propose_change(change, responder),
            Input::TransferLeader(to) => {
                self.leases.record_transfer(self.raft.term());
                self.raft.transfer_leader(to);
            }
        }
        Ok(())
    }

    /// Passes a peer's message to the core, unless the rules of leases refuse it. A message that the core refuses has
    /// changed nothing. If it contradicts this node's log, it is recorded for the runner to report.
    fn step(&mut self, message: Message) {
        self.quiescence.observe_message(&message);
        if !self.leases.admits(&message, self.raft.term()) {
            return;
        }
        if message.kind == MessageKind::TransferLeader {
            self.leases.record_transfer(self.raft.term());
        }
        let Message { from, kind, index, .. } = message;
        let is_last_heartbeat = quiescence::is_last_heartbeat(&message);
        let has_no_entries = message.entries.is_empty();
        let commit_before = self.raft.commit_index();
        match self.raft.step(message) {
            Ok(()) if is_last_heartbeat && self.raft.leader() == from && self.is_idle() => self.quiescence.begin(),
            Ok(()) if kind == MessageKind::Append && has_no_entries && self.raft.commit_index() > commit_before => {
                self.needless_acknowledgement = Some(index);
            }
            Ok(()) => {}
            Err(error) => self.contradictions.record_refusal(from, kind, error),
        }
    }

    /// Whether an input wakes a quiescent node, because its processing may need ticks.
    fn is_woken_by(&self, input: &Input<R>) -> bool {
        match input {
            Input::Tick
            | Input::Persisted { .. }
            | Input::Applied(_)
            | Input::Restored
            | Input::DescribeSnapshot { .. }
            | Input::SnapshotSent { .. } => false,
            Input::Peer(message) if quiescence::is_wake_up(message) => {
                self.leads() && self.raft.configuration().members().contains(&message.from)
            }
            Input::Peer(message) => !quiescence::keeps_quiescent(message),
            // A leader without a quorum must step down, and a follower without a leader must campaign.
            Input::Unreachable(peer) => self.leads() || self.raft.leader() == *peer,
            Input::Write(_) | Input::Read(_) | Input::ChangeMembers { .. } | Input::TransferLeader(_) => true,
        }
    }

    /// If this node is not a voter and has not heard from a leader for an election timeout, asks all voters to wake up,
    /// because one of them may be a quiescent leader. A voter wakes such a leader by campaigning instead.
    fn wake_missed_leader(&mut self, ports: &mut impl Ports) {
        let me = self.raft.id();
        let term = self.raft.term();
        let members = self.raft.configuration();
        if term > 0 && !members.is_voter(me) && self.quiescence.misses_leader(self.config.election_ticks) {
            members.all_voters().into_iter().for_each(|voter| ports.send(quiescence::wake_up_message(me, voter, term)));
        }
    }

    /// Whether everything in the log is committed, and no read is waiting. A write whose entry was replaced needs no
    /// ticks.
    fn is_idle(&self) -> bool {
        self.raft.commit_index() == self.raft.last_index() && self.reads.len() == 0
    }

    /// Makes the whole group quiescent, if a quorum responds, and each member has the whole log or may be left out.
    /// Only a leader calls this.
    fn maybe_quiesce_group(&mut self, ports: &mut impl Ports) {
        let me = self.raft.id();
        let last_index = self.raft.last_index();
        if !self.is_idle() || self.raft.applied_index() < last_index || self.raft.configuration().is_joint() {
            return;
        }
        let status = self.raft.status();
        let peers = || status.progress.iter().filter(|(id, _)| **id != me);
        let is_stalled = |id: &NodeId| self.quiescence.stalled_members.contains(id);

        // A peer that is silent, or was reported unreachable, gets two more election timeouts. Any live peer responds
        // within that time, although the core forgets after each timeout which peers have responded.
        let active_peers = peers().filter(|(_, peer)| peer.recent_active).count();
        let misses_a_peer = self.quiescence.has_lost_peer() || active_peers + 1 < status.progress.len();
        let has_waited_for_peers = self.quiescence.is_due(2 * self.config.election_ticks);
        if misses_a_peer && !has_waited_for_peers {
            return;
        }

        let may_leave_out_laggards = peers()
            .filter(|(_, peer)| peer.match_index < last_index)
            .all(|(id, peer)| is_stalled(id) || self.quiescence.may_leave_out(*id, peer));
        let is_active = |id: NodeId| id == me || status.progress.get(&id).is_some_and(|peer| peer.recent_active);
        if status.lead_transferee != 0 || !may_leave_out_laggards || !self.raft.configuration().has_quorum(is_active) {
            return;
        }

        for (id, peer) in peers() {
            if quiescence::gets_last_heartbeat(peer, last_index) || is_stalled(id) {
                ports.send(quiescence::last_heartbeat(me, *id, self.raft.term(), peer.match_index));
            }
        }
        self.quiesce_as_leader();
    }

    /// Announces the commit of a lone write. The leader stays awake until it has applied the entry: if that takes long,
    /// a follower that waits for the answer wakes up, and needs heartbeats.
    fn advance_lone_write_round(&mut self, ports: &mut impl Ports) {
        if !self.leads() {
            self.lone_writes.finish();
        } else if self.is_idle()
            && self.lone_writes.announce_commit(&self.raft, ports)
            && self.raft.applied_index() == self.raft.last_index()
        {
            self.quiesce_as_leader();
        }
    }

    fn quiesce_as_leader(&mut self) {
        self.lone_writes.finish();
        self.raft.postpone_heartbeat();
        self.quiescence.begin();
    }

    /// Requests one read index for all reads of this turn from the leader, which may be this node. A leader with a
    /// valid lease uses its commit index without asking. The newest reads are refused if too many wait.
    fn request_read_index(&mut self, now: Duration) {
        let room = self.config.pending_reads_max.saturating_sub(self.reads.len());
        while self.readers.len() > room {
            if let Some(reader) = self.readers.pop() {
                reader.respond_read(ReadOutcome::Overloaded);
            }
        }
        if self.readers.is_empty() {
            return;
        }
        let readers = std::mem::take(&mut self.readers);
        if self.raft.leader() == 0 {
            readers.into_iter().for_each(|reader| reader.respond_read(ReadOutcome::NoLeader));
        } else if self.leads() && self.leases.is_valid(self.lease_scope(), now) {
            self.reads.add_confirmed(self.raft.commit_index(), readers);
            self.reads.on_applied(self.raft.applied_index());
        } else {
            let token = self.reads.add_request(now, readers);
            self.raft.read_index(token);
        }
    }

    fn leads(&self) -> bool {
        self.raft.role() == Role::Leader
    }

    fn lease_scope(&self) -> LeaseScope {
        LeaseScope { term: self.raft.term(), conf_index: self.configurations.newest_index() }
    }

    /// Proposes a change of the group's members. If the core accepts the change, `responder` waits among the pending
    /// writes for the result of its entry. Otherwise `responder` is told at once why the change was refused.
    fn propose_change(&mut self, change: ConfChangeV2, responder: R) {
        if self.leads() && self.would_strand_the_other_voter(&change) {
            return responder.respond(WriteOutcome::TransferFirst);
        }
        match self.raft.propose_conf_change(change) {
            Ok(index) => self.pending_writes.add(index, self.raft.term(), responder),
            Err(ProposeError::TooManyUncommitted) => responder.respond(WriteOutcome::Overloaded),
            Err(error) if error.left_an_empty_entry() => responder.respond(WriteOutcome::ChangeRefused(error)),
            Err(_) => responder.respond(WriteOutcome::NotLeader { leader: self.raft.leader() }),
        }
    }

    /// Proposes the writes that were collected in this turn. The newest ones are refused if too many wait.
    fn propose_collected_writes(&mut self) {
        let room = self.config.pending_writes_max.saturating_sub(self.pending_writes.len());
        while self.proposals.len() > room {
            if let Some(write) = self.proposals.pop() {
                write.responder.respond(WriteOutcome::Overloaded);
            }
        }
        while !self.proposals.is_empty() {
            self.propose_batch();
        }
    }

    /// Proposes the oldest of the collected writes together, up to the size of one message. If they are refused for
    /// lack of room, the others are not affected.
    fn propose_batch(&mut self) {
        let mut bytes = 0;
        let fitting = self.proposals.iter().take_while(|write| {
            bytes += write.data.len();
            bytes <= PROPOSAL_BYTES
        });
        let count = fitting.count().max(1);
        let (data, responders): (Vec<_>, Vec<_>) =
            self.proposals.drain(..count).map(|write| (write.data, write.responder)).unzip();
        match self.raft.propose(data) {
            Ok(first_index) => {
                let term = self.raft.term();
                for (index, responder) in (first_index..).zip(responders) {
                    self.pending_writes.add(index, term, responder);
                }
            }
            Err(error) => {
                let outcome = match error {
                    ProposeError::TooManyUncommitted => WriteOutcome::Overloaded,
                    _ => WriteOutcome::NotLeader { leader: self.raft.leader() },
                };
                responders.into_iter().for_each(|responder| responder.respond(outcome.clone()));
            }
        }
    }

    /// Whether `change` removes this leader from a group of two voters. It would step down once that is committed, and
    /// the other, if it has not learned of the commit, could neither win without this node's vote nor be sure of
    /// getting it.
    fn would_strand_the_other_voter(&self, change: &ConfChangeV2) -> bool {
        let me = self.raft.id();
        let conf = self.raft.conf_state();
        let own_change = change.changes.iter().rfind(|single| single.node == me).map(|single| single.kind);
        let stops_voting = matches!(own_change, Some(ConfChangeKind::RemoveNode | ConfChangeKind::AddLearnerNode));
        stops_voting && conf.voters.len() == 2 && conf.voters.contains(&me)
    }

    /// Drops two kinds of responses that the leader does not need: that to its last heartbeat, and that to an append
    /// which only announces a commit index, whose entries were acknowledged before. To Raft, this is a network that
    /// loses messages. If the leader needs a response after all, it repeats the append after its next heartbeat.
    fn drop_needless_responses(&mut self, ready: &mut Ready) {
        ready.messages.retain(|message| !quiescence::answers_last_heartbeat(message));
        let needless_index = self.needless_acknowledgement.take();
        let is_needless = |message: &Message| {
            message.kind == MessageKind::AppendResponse && !message.reject && Some(message.index) == needless_index
        };
        // Only one is dropped. If the entries have arrived in this turn too, their own acknowledgement looks the same.
        if let Some(position) = ready.messages_after_append.iter().position(is_needless) {
            ready.messages_after_append.remove(position);
        }
    }

    /// Hands the work of one [`Ready`] to the ports: messages, the write to the log, and committed entries.
    fn handle_ready(&mut self, mut ready: Ready, ports: &mut impl Ports) -> Result<(), NodeFault> {
        self.drop_needless_responses(&mut ready);
        // The core lets a candidate ask for votes before its own vote is durable, since that vote counts only then. But
        // a node that crashed in between could campaign in that term again, on a shorter log, and count the responses
        // to both requests. So vote requests wait for the write too, unless the defect is injected.
        let holds_vote_requests = !defects::active(Defect::AskedBeforeDurable);
        let (vote_requests, messages): (Vec<_>, Vec<_>) =
            ready.messages.into_iter().partition(|message| message.kind == MessageKind::Vote && holds_vote_requests);
        messages.into_iter().for_each(|message| self.lone_writes.send(message, ports));

        for state in &ready.read_states {
            if let Some(asked_at) = self.reads.on_confirmed(state)
                && self.leads()
            {
                self.leases.renew(self.lease_scope(), asked_at);
            }
        }
        // The leader or the role has changed, so the requests that are still open may never be answered.
        if ready.soft_state.is_some() {
            self.reads.fail_open_requests();
        }
        self.reads.on_applied(self.raft.applied_index());

        let messages = vote_requests.into_iter().chain(ready.messages_after_append).collect();
        let promises = DeferredMessages { tickets: ready.append.into_iter().collect(), messages };
        self.unwritten_hard_state = ready.hard_state.or(self.unwritten_hard_state);
        if ready.must_sync || !ready.entries.is_empty() || ready.snapshot.is_some() {
            let has_only_hard_state = ready.entries.is_empty() && ready.snapshot.is_none();
            let delayed_vote = if has_only_hard_state { self.split_off_vote_if_defective() } else { None };
            let snapshot = ready.snapshot.map(|snapshot| self.restore(snapshot, ports));
            let write = LogWrite {
                hard_state: self.unwritten_hard_state.take(),
                must_sync: ready.must_sync || snapshot.is_some(),
                entries: ready.entries,
                snapshot,
                ..LogWrite::default()
            };
            self.order.persist(write, promises, ports);
            if delayed_vote.is_some() {
                let write = LogWrite { hard_state: delayed_vote, must_sync: true, ..LogWrite::default() };
                self.order.persist(write, DeferredMessages::default(), ports);
            }
        } else if let Some(promises) = self.order.attach_to_newest_write(promises) {
            // There is nothing to write, and no earlier write is in progress.
            self.release_promises(promises, ports);
        }

        if !ready.committed_entries.is_empty() {
            self.apply(ready.committed_entries, ports)?;
        }
        Ok(())
    }

    /// Term and vote must be written together, before the vote is sent. Class 3 writes the term alone, sends the vote,
    /// and writes the vote later. With that defect, this removes the vote from the hard state that is written next, and
    /// returns the complete hard state for the later write. Without it, this does nothing and returns `None`.
    fn split_off_vote_if_defective(&mut self) -> Option<HardState> {
        let hard_state = self.unwritten_hard_state?;
        if !defects::active(Defect::TermWrittenWithoutVote) || hard_state.vote == 0 {
            return None;
        }
        self.unwritten_hard_state = Some(HardState { vote: 0, ..hard_state });
        Some(hard_state)
    }

    /// Passes a snapshot to the machine. Returns the metadata that the log must record.
    fn restore(&mut self, snapshot: Snapshot, ports: &mut impl Ports) -> SnapshotMeta {
        let meta = snapshot.meta.clone();
        self.order.restore(snapshot, ports);
        self.configurations.add(IndexedConfState { index: meta.index, conf_state: meta.conf_state.clone() });
        self.pending_writes.on_restored(meta.index);
        meta
    }

    /// Sends the messages that had to wait for a durable write: first those to this node itself, then the others.
    fn release_promises(&mut self, promises: DeferredMessages, ports: &mut impl Ports) {
        promises.tickets.into_iter().for_each(|ticket| self.raft.persisted(ticket));
        promises.messages.into_iter().for_each(|message| ports.send(message));
    }

    /// Passes committed entries to the machine. A configuration change takes effect in the core at once, and is durable
    /// in the log before the machine applies its entry.
    fn apply(&mut self, mut entries: Vec<Entry>, ports: &mut impl Ports) -> Result<(), NodeFault> {
        while let Some(change_position) = entries.iter().position(|entry| entry.kind != EntryKind::Normal) {
            // The entries before the change need not wait for its write.
            let rest = entries.split_off(change_position);
            if !entries.is_empty() {
                self.order.apply(entries, ports);
            }
            entries = rest;
            let Some(entry) = entries.first() else { break };
            self.apply_configuration(entry, ports)?;
            let rest = entries.split_off(1);
            self.order.apply(entries, ports);
            entries = rest;
        }
        if !entries.is_empty() {
            self.order.apply(entries, ports);
        }
        Ok(())
    }

    /// Puts the configuration change in `entry` into effect in the core, and writes the result to the log. All further
    /// work for the machine waits for that write.
    fn apply_configuration(&mut self, entry: &Entry, ports: &mut impl Ports) -> Result<(), NodeFault> {
        let index = entry.index;
        if index <= self.configurations.newest_index() {
            // The change has been in effect since before a restart. Applying a joint change a second time would give
            // another configuration.
            return Ok(());
        }
        let change = ConfChangeV2::decode(entry).map_err(|source| NodeFault::NotAChange { index, source })?;
        let conf = IndexedConfState { index, conf_state: self.raft.apply_conf_change(&change) };
        self.configurations.add(conf.clone());
        let write = LogWrite { conf_state: Some(conf), must_sync: true, ..LogWrite::default() };
        self.order.persist(write, DeferredMessages::default(), ports);
        self.order.raise_barrier();
        Ok(())
    }
}
