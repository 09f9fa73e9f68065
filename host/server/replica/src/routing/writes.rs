//! The path of a write on the host that received it. [`WriteRouter::submit`] proposes the write if this host leads,
//! forwards it to the leader otherwise, and waits while no leader is known.
//!
//! Owns the decision which writes may be retried. An attempt that certainly was not applied can always be repeated. One
//! whose outcome is unknown can be repeated only if the write has a *session* (a client id and a request id), by which
//! the machine recognizes a duplicate. The machine forgets a session after some number of entries, so each attempt
//! carries an `expires_index`, from which on the leader refuses to propose it.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use prost::Message as _;
use telegraft_directory::{ClusterFeature, DIRECTORY_GROUP};
use telegraft_machine::engine_name;
use telegraft_node::{Input, WriteOutcome};
use telegraft_ports::{Cause as RejectionCause, WaitReason};
use telegraft_proto::internal::{
    Activate, Command, DirectoryCommand, Rollback, SetEngine, command::Body, directory_command::Body as Change,
};
use telegraft_raft::{Index, NodeId, Role};
use telegraft_retry::Backoff;
use telegraft_server_base::{
    admission::bounds::Bound,
    process::simulated::SimulatedConditions,
    refusal::{AppliedStatus, Cause, INDEX_KEY, Refusal},
    telemetry::{meters::ProposalMeter, traces::Span},
};
use telegraft_server_member::host::{condition, state::HostState};

use super::{
    deadline::deadline,
    forward::{ForwardResult, Forwarder},
};
use crate::{
    group::{
        inbox::{EnqueueError, NodeAnswer, NodeHandle},
        state::{GroupState, Leadership},
        status::ReplicaStatus,
    },
    records::entries,
};

/// Number of entries after which a write with a session expires: half of those for which the machine remembers a
/// session. The other half is a margin for the writes that wait in the leader's inbox, and enter the log first.
const EXPIRY_ENTRIES: u64 = telegraft_machine::SESSION_ENTRIES / 2;
/// How long a write waits for a leader with a halted machine to transfer leadership, in election timeouts. Then the
/// write is refused.
const HALTED_LEADER_WAIT_ELECTIONS: u32 = 4;
/// How long a change of the engine waits for the writes in flight. Other writes would wait for those anyway.
const GATE_CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Pauses before a write is retried while the leader stays the same.
const RETRY_PAUSES: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(40));

/// Interval at which a write in flight checks whether this host's disk has stalled.
const STALL_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Submits writes to one group. Cheap to clone.
#[derive(Clone)]
pub struct WriteRouter {
    host: Arc<HostState>,
    group: Arc<GroupState>,
    node: NodeHandle,
    forwarder: Forwarder,
    /// See [`HostState::origin_number`].
    origin: u64,
}

/// The result of one attempt to get a write applied.
enum AttemptOutcome {
    /// The write has its final answer.
    Answered(Result<(Index, Bytes), Refusal>),
    /// The write was not applied, and can be retried.
    NotApplied,
    /// The write was not applied, because the leader's machine has halted, its clock is off, or replicas differ. This
    /// may be resolved soon: by another leader, or by the missing digests.
    Blocked(Refusal),
    /// The write may have been applied. Only a write with a session can be retried.
    Unknown(Refusal),
}

impl AttemptOutcome {
    /// Classifies the refusal with which the leader has answered a forwarded write.
    fn from_refusal(refusal: Refusal) -> Self {
        match (&refusal.cause, refusal.applied) {
            (Cause::Halted | Cause::Unsettled | Cause::ClockOff, AppliedStatus::No) => Self::Blocked(refusal),
            // The leader's machine halted after the write was proposed. The other replicas may still apply it.
            (Cause::Halted, _) => Self::Unknown(refusal),
            _ => Self::Answered(Err(refusal)),
        }
    }
}

/// What a write's retry loop remembers between its attempts.
struct RetryState {
    /// Whether the write has a client id, so that the machine recognizes a duplicate.
    has_session: bool,
    /// `Unknown` if an earlier attempt may have applied the write, and otherwise `No`.
    perhaps_applied: AppliedStatus,
    /// The client's `expires_index`; 0 if it has set none.
    client_expires_index: Index,
    /// An index that was committed before any attempt that may have been applied. Such an attempt can only be at a
    /// later index, so counting the expiry from here is safe.
    committed_before: Index,
    /// Until when a write waits for a leader that cannot take it, such as one with a halted machine, to be replaced.
    halted_leader_deadline: Instant,
}

impl RetryState {
    /// The `expires_index` of the next attempt; 0 for none. With a session, it is the earlier of the client's expiry
    /// and this host's. The leader enforces it, because this host cannot: it may be cut off, and an attempt may be
    /// delayed on its way until the machine has forgotten the session.
    fn expires_index(&self) -> Index {
        let expiry_entries = SimulatedConditions::at_start().expiry_entries.unwrap_or(EXPIRY_ENTRIES);
        let host_expiry = self.committed_before.saturating_add(expiry_entries);
        if !self.has_session {
            self.client_expires_index
        } else if self.client_expires_index == 0 {
            host_expiry
        } else {
            self.client_expires_index.min(host_expiry)
        }
    }

    /// Whether the leader has refused the write because of the expiry that this host chose, and not the client.
    fn is_own_expiry(&self, refusal: &Refusal) -> bool {
        refusal.cause == Cause::WriteExpired && self.expires_index() != self.client_expires_index
    }

    /// Records the newest attempt. Returns the answer for the client, or `None` if the write should be retried.
    ///
    /// Once an attempt's outcome was unknown, every later refusal says that the write may have been applied, even if
    /// the refused attempt itself was not.
    fn final_answer(&mut self, attempt: AttemptOutcome, deadline: Instant) -> Option<Result<(Index, Bytes), Refusal>> {
        let may_be_applied = self.perhaps_applied == AppliedStatus::Unknown;
        match attempt {
            AttemptOutcome::Answered(Err(refusal)) if self.is_own_expiry(&refusal) && may_be_applied => {
                let message = "the leader's answer was lost, and so many entries have followed that a retry could apply the \
                               write twice: read the state to find out whether it was applied";
                Some(Err(Refusal { message: message.to_owned(), ..refusal }.with_unknown_outcome()))
            }
            // This host chose the expiry from an outdated commit index. No attempt has been applied, so it is safe to
            // count from the leader's commit index, which the refusal carries, and to try again.
            AttemptOutcome::Answered(Err(refusal)) if self.is_own_expiry(&refusal) => {
                let leader_commit = refusal.metadata.get(INDEX_KEY).and_then(|index| index.parse().ok());
                self.committed_before = self.committed_before.max(leader_commit.unwrap_or_default());
                None
            }
            AttemptOutcome::Answered(answer) if may_be_applied => Some(answer.map_err(Refusal::with_unknown_outcome)),
            AttemptOutcome::Answered(answer) => Some(answer),
            AttemptOutcome::Blocked(refusal) if self.halted_leader_deadline.min(deadline) <= Instant::now() => {
                Some(Err(if may_be_applied { refusal.with_unknown_outcome() } else { refusal }))
            }
            AttemptOutcome::NotApplied | AttemptOutcome::Blocked(_) => None,
            AttemptOutcome::Unknown(_) if self.has_session => {
                self.perhaps_applied = AppliedStatus::Unknown;
                None
            }
            // Without a session, a retry could apply the write twice.
            AttemptOutcome::Unknown(refusal) => Some(Err(refusal)),
        }
    }
}

impl WriteRouter {
    /// Creates the router for the writes of `group`.
    pub fn new(host: Arc<HostState>, group: Arc<GroupState>, node: NodeHandle, forward: Forwarder) -> Self {
        Self { origin: host.origin_number(group.id), host, group, node, forwarder: forward }
    }

    /// See [`deadline`].
    pub fn deadline(&self, timeout: Option<Duration>) -> Instant {
        deadline(&self.host.settings, timeout)
    }

    /// Gets a write applied, whichever host leads, and retries until the deadline while that is safe. Returns its log
    /// index and the machine's reply.
    ///
    /// # Errors
    ///
    /// Returns the refusal to send to the client.
    pub async fn submit(&self, mut command: Command, deadline: Instant) -> Result<(Index, Bytes), Refusal> {
        let mut retry_state = RetryState {
            has_session: !command.client_id.is_empty(),
            perhaps_applied: AppliedStatus::No,
            client_expires_index: command.expires_index,
            committed_before: self.group.positions.commit.get(),
            halted_leader_deadline: Instant::now()
                + self.host.settings.raft.election_max * HALTED_LEADER_WAIT_ELECTIONS,
        };
        let mut leadership_changes = self.group.watch_leadership();
        let mut pauses = RETRY_PAUSES;
        loop {
            // A replica whose log has forked takes no part in consensus, so it cannot know who leads.
            if self.group.status.has_forked()
                && let Some(why) = self.group.status.halted()
            {
                return Err(Refusal::halted(&why).with_applied(retry_state.perhaps_applied));
            }
            let current = *leadership_changes.borrow_and_update();
            if deadline <= Instant::now() {
                let refusal = match self.group.status.current() {
                    ReplicaStatus::Waits(_, why) => self.with_leader_address(Refusal::halted(&why)),
                    _ => self.no_leader_refusal(current),
                };
                return Err(refusal.with_applied(retry_state.perhaps_applied));
            }
            command.expires_index = retry_state.expires_index();
            let attempt = match current {
                Leadership { role: Role::Leader, .. } => self.propose(command.clone(), deadline).await,
                Leadership { leader: 0, .. } => AttemptOutcome::NotApplied,
                Leadership { leader, .. } => {
                    let call = self.forward_to_leader(leader, &command, deadline, retry_state.has_session);
                    let forwarded = if self.node.is_quiescent() {
                        Box::pin(self.wake_node_unless_answered(leader, call)).await
                    } else {
                        call.await
                    };
                    self.classify_forward_result(forwarded)
                }
            };
            if let Some(answer) = retry_state.final_answer(attempt, deadline) {
                return answer;
            }
            // Retry when the leader changes, or after a pause, because forwarding may fail without a change of leader.
            let pause_end = Instant::now() + pauses.next_pause();
            let retry_at = if current.leader == 0 { deadline } else { pause_end.min(deadline) };
            let _ = tokio::time::timeout_at(retry_at.into(), leadership_changes.changed()).await;
        }
    }

    /// Makes one attempt to get a write applied on this host, and never forwards it. For writes that other hosts have
    /// forwarded here. Returns `None` if the write was not applied and can be sent again, as when this host does not
    /// lead.
    pub async fn submit_if_leader(
        &self,
        command: Command,
        deadline: Instant,
    ) -> Option<Result<(Index, Bytes), Refusal>> {
        if !self.group.leads() {
            return None;
        }
        match self.propose(command, deadline).await {
            AttemptOutcome::Answered(answer) => Some(answer),
            AttemptOutcome::NotApplied => None,
            AttemptOutcome::Blocked(refusal) | AttemptOutcome::Unknown(refusal) => Some(Err(refusal)),
        }
    }

    /// Checks that this leader may take a write, proposes it, and waits for the outcome. A host with a halted machine
    /// proposes nothing, because it would not learn the outcome.
    async fn propose(&self, command: Command, deadline: Instant) -> AttemptOutcome {
        let unsettled = match self.group.status.current() {
            ReplicaStatus::Runs => None,
            ReplicaStatus::Unsettled(why) => Some(why),
            ReplicaStatus::Halted(why)
            | ReplicaStatus::Unusable(why)
            | ReplicaStatus::Forked(why)
            | ReplicaStatus::Waits(WaitReason::FailedEntry(_), why) => {
                return AttemptOutcome::Blocked(self.with_leader_address(Refusal::halted(&why)));
            }
            // Another host leads as soon as one has the machine's engine.
            ReplicaStatus::Waits(..) => return AttemptOutcome::NotApplied,
        };
        // The gate is closed while the engine changes. The guard is held until the write is answered.
        let Some(_gate_guard) = self.group.gate.enter() else { return AttemptOutcome::NotApplied };
        // Only entries that change data are refused: the hosts' own reports must get through to resolve the difference.
        if let Some(why) = unsettled
            && command.body.as_ref().is_some_and(Body::is_of_data)
        {
            return AttemptOutcome::Blocked(self.with_leader_address(Refusal::new(Cause::Unsettled, why.to_string())));
        }
        if let Some(why) = condition::disk_space_problem(&self.host, || self.group.members())
            && needs_disk_space(self.group.id, &command)
        {
            return AttemptOutcome::Answered(Err(self.with_leader_address(Refusal::new(Cause::DiskFull, why))));
        }
        let now_us = self.host.clock.now_us();
        // A machine's time never decreases, so a clock that is far ahead must not stamp an entry. The directory does
        // not use the time.
        if self.group.id != DIRECTORY_GROUP
            && let Some(why) = condition::clock_problem(&self.host, now_us)
        {
            return AttemptOutcome::Blocked(self.with_leader_address(Refusal::new(Cause::ClockOff, why)));
        }
        self.stamp_and_propose(command, now_us, deadline).await
    }

    /// Moves the machine to another engine, if this host leads. The machine here may halt at that entry, so writes are
    /// held back until all earlier ones are answered. Returns whether the entry was applied, or may have been.
    pub async fn set_engine(&self, engine: &str) -> bool {
        let now_us = self.host.clock.now_us();
        if condition::clock_problem(&self.host, now_us).is_some() {
            return false;
        }
        let Some(_closed) = self.group.gate.close(GATE_CLOSE_TIMEOUT).await else { return false };
        let command =
            Command { body: Some(Body::SetEngine(SetEngine { engine: engine.to_owned() })), ..Command::default() };
        let attempt = self.stamp_and_propose(command, now_us, self.deadline(None)).await;
        matches!(attempt, AttemptOutcome::Answered(Ok(_)) | AttemptOutcome::Unknown(_))
    }

    /// Completes a command with what only the leader may decide, hands it to the node, and waits for the outcome.
    async fn stamp_and_propose(&self, mut command: Command, now_us: u64, deadline: Instant) -> AttemptOutcome {
        // The expiry is only for the leader, and is not stored in the log.
        if let Err(refusal) = self.check_not_expired(std::mem::take(&mut command.expires_index)) {
            return AttemptOutcome::Answered(Err(refusal));
        }
        stamp(&mut command, now_us);
        self.enable_cluster_features(&mut command);
        let data = Bytes::from(command.encode_to_vec());
        let span = Span::child_of_current("propose");
        entries::record_proposal(&data, &span, || {
            let members = self.group.members();
            members.voters.into_iter().chain(members.learners).filter(|id| *id != self.host.id()).collect()
        });
        let proposal = ProposalMeter::begin();
        let receiver = match self.node.write(data, deadline) {
            Ok(receiver) => receiver,
            Err(EnqueueError::Full) => return AttemptOutcome::Answered(Err(self.overloaded_refusal())),
            Err(EnqueueError::Stopped) => return AttemptOutcome::Answered(Err(self.stopping_refusal())),
        };
        let answer = tokio::select! {
            biased;
            answer = self.wait_for_answer(receiver, deadline) => answer,
            // A machine that has halted reports no outcome, but the other replicas may still apply the entry.
            why = self.group.status.until_stuck() => {
                return AttemptOutcome::Unknown(self.with_leader_address(Refusal::halted(&why)).with_applied(AppliedStatus::Unknown));
            }
        };
        if matches!(answer, Ok(Ok(NodeAnswer::Outcome(WriteOutcome::Applied { .. })))) {
            proposal.mark_applied();
        }
        match answer {
            Ok(Ok(NodeAnswer::Outcome(outcome))) => self.classify_node_outcome(outcome),
            Ok(Ok(NodeAnswer::Expired)) => AttemptOutcome::Answered(Err(self.deadline_refusal(false))),
            // The node has stopped, and dropped the answer's sender.
            Ok(Err(_)) => AttemptOutcome::Answered(Err(self.stopping_refusal().with_applied(AppliedStatus::Unknown))),
            Err(attempt) => attempt,
        }
    }

    /// Sets the fields of a command that may be used only when all hosts know them. A replica halts at an entry with a
    /// field that it does not know.
    fn enable_cluster_features(&self, command: &mut Command) {
        let directory = self.host.directory.current();
        let has_origin = self.group.id != DIRECTORY_GROUP
            && command.body.as_ref().is_some_and(Body::needs_origin)
            && directory.supports(ClusterFeature::Calls);
        command.origin = if has_origin { self.origin } else { 0 };
        let orders_drops = has_origin && directory.supports(ClusterFeature::OrderedDrops);
        command.directory_index = if orders_drops { directory.index } else { 0 };
        if let Some(
            Body::Activate(Activate { limits_grow, has_failed_trial, .. })
            | Body::Rollback(Rollback { limits_grow, has_failed_trial, .. }),
        ) = &mut command.body
        {
            *has_failed_trial &= directory.supports(ClusterFeature::FailedTrials);
            // `limits_grow` and `origin` begin at the same feature level.
            *limits_grow = has_origin;
        }
        if let Some(Body::Rollback(rollback)) = &mut command.body {
            rollback.compares = directory.supports(ClusterFeature::ComparingRollback);
            rollback.holds_calls = directory.supports(ClusterFeature::RollbackHolds);
        }
    }

    /// Waits for the node's `answer` to a proposal. Gives up at the deadline, or earlier if this host's disk has
    /// stalled and another host has taken over: a host that cannot append to its log would never learn the outcome.
    /// The error is the outcome of the attempt in those two cases.
    async fn wait_for_answer<T>(
        &self,
        mut answer: impl Future<Output = T> + Unpin,
        deadline: Instant,
    ) -> Result<T, AttemptOutcome> {
        let another_host_leads = || ![0, self.host.id()].contains(&self.group.leader());
        loop {
            let check_at = deadline.min(Instant::now() + STALL_CHECK_INTERVAL);
            match tokio::time::timeout_at(check_at.into(), &mut answer).await {
                Ok(answer) => return Ok(answer),
                Err(_) if check_at == deadline => {
                    return Err(AttemptOutcome::Answered(Err(self.deadline_refusal(true))));
                }
                Err(_) if self.host.delays.is_stalled() && another_host_leads() => {
                    let message = "the leader's disk stalled while the write was under way, and another host leads now: the write may have been applied";
                    let refusal = self.with_leader_address(Refusal::new(Cause::LeaderChanged, message));
                    return Err(AttemptOutcome::Unknown(refusal.with_applied(AppliedStatus::Unknown)));
                }
                Err(_) => {}
            }
        }
    }

    /// Refuses a write that expires at an index which the log has reached. The writes in the node's inbox still come
    /// before this one. They are fewer than half of the entries for which sessions are remembered, and an
    /// `expires_index` leaves that half as a margin.
    fn check_not_expired(&self, expires_index: Index) -> Result<(), Refusal> {
        if expires_index == 0 || self.group.positions.last.get() < expires_index {
            return Ok(());
        }
        let message = format!("the write has expired: the log has reached its `expires_index`, {expires_index}");
        let mut refusal = self.with_leader_address(Refusal::new(Cause::WriteExpired, message));
        refusal.metadata.insert(INDEX_KEY.to_owned(), self.group.positions.commit.get().to_string());
        Err(refusal)
    }

    /// Converts the node's outcome of a write.
    fn classify_node_outcome(&self, outcome: WriteOutcome) -> AttemptOutcome {
        match outcome {
            WriteOutcome::Applied { outcome: Err(rejection), .. } if rejection.cause == RejectionCause::Sealed => {
                AttemptOutcome::Answered(Err(Refusal::sealed()))
            }
            // No session records this refusal, so unlike a rejection it says nothing about the write's other attempts.
            WriteOutcome::Applied { outcome: Err(rejection), .. }
                if matches!(rejection.cause, RejectionCause::TooManyClients { .. }) =>
            {
                AttemptOutcome::Answered(Err(Refusal::new(Cause::QuotaUsed, rejection.message())))
            }
            WriteOutcome::Applied { index, outcome } => {
                AttemptOutcome::Answered(outcome.map(|reply| (index, reply)).map_err(|rejection| {
                    // The refusal carries the index, so that the client's next read can see what made the machine
                    // reject the write, or what the write has done.
                    let mut refusal = Refusal::rejected(rejection);
                    refusal.metadata.insert(INDEX_KEY.to_owned(), index.to_string());
                    refusal
                }))
            }
            WriteOutcome::NotLeader { .. } | WriteOutcome::Replaced => AttemptOutcome::NotApplied,
            WriteOutcome::Unknown => AttemptOutcome::Unknown(
                self.with_leader_address(Refusal::new(
                    Cause::LeaderChanged,
                    "this host fell behind while the write was under way: it may have been applied",
                ))
                .with_applied(AppliedStatus::Unknown),
            ),
            // Only membership changes have these outcomes; a refused change has no effect.
            WriteOutcome::ChangeRefused(_) | WriteOutcome::TransferFirst => AttemptOutcome::NotApplied,
            WriteOutcome::Overloaded => AttemptOutcome::Answered(Err(self.overloaded_refusal())),
        }
    }

    /// Forwards a write to the leader, and waits for the answer. A write with a session stops waiting as soon as
    /// another leader is known, because it can safely be sent again. One without a session can only wait.
    async fn forward_to_leader(
        &self,
        leader: NodeId,
        command: &Command,
        deadline: Instant,
        has_session: bool,
    ) -> ForwardResult {
        let call = self.forwarder.call(self.group.id, leader, command, deadline);
        if !has_session {
            return call.await;
        }
        let mut leadership = self.group.watch_leadership();
        tokio::select! {
            biased;
            forwarded = call => forwarded,
            _ = leadership.wait_for(|now| now.leader != leader && now.leader != 0) => ForwardResult::Lost,
        }
    }

    /// Waits for a write that was forwarded while the group is quiescent. A quiescent node gets no ticks, so it would
    /// not notice by itself that its leader is gone. If the leader has not answered within an election timeout, this
    /// wakes the node, so that a group with a waiting write elects a leader before the idle groups do.
    async fn wake_node_unless_answered(
        &self,
        leader: NodeId,
        call: impl Future<Output = ForwardResult>,
    ) -> ForwardResult {
        let mut call = std::pin::pin!(call);
        let early_result = tokio::time::timeout(self.host.settings.raft.election_min, &mut call).await;
        if self.node.is_quiescent() && !matches!(early_result, Ok(ForwardResult::Answered(_))) {
            // A node that has stopped does not need it.
            let _ = self.node.send_input(Input::Unreachable(leader)).await;
        }
        match early_result {
            Ok(forwarded) => forwarded,
            Err(_) => call.await,
        }
    }

    /// Converts the result of a forwarded write.
    fn classify_forward_result(&self, forwarded: ForwardResult) -> AttemptOutcome {
        match forwarded {
            ForwardResult::Answered(Ok(reply)) => AttemptOutcome::Answered(Ok(reply)),
            ForwardResult::Answered(Err(refusal)) => AttemptOutcome::from_refusal(refusal),
            ForwardResult::NotSent | ForwardResult::NotLeader => AttemptOutcome::NotApplied,
            ForwardResult::TimedOut { sent } => AttemptOutcome::Answered(Err(self.deadline_refusal(sent))),
            ForwardResult::Lost => AttemptOutcome::Unknown(
                self.with_leader_address(Refusal::new(
                    Cause::LeaderChanged,
                    "the leader became unreachable while the write was under way, so it may have been applied; only \
                     if it had a client id and a request id is it safe to send it again, with the same ones",
                ))
                .with_applied(AppliedStatus::Unknown),
            ),
        }
    }

    /// The refusal of a write whose deadline has passed. If it was `started` (proposed or sent to the leader), it may
    /// still be applied.
    fn deadline_refusal(&self, started: bool) -> Refusal {
        let (applied, message) = if started {
            (
                AppliedStatus::Unknown,
                "the deadline passed while the write waited for a majority of the hosts, or for the machine: it may still be applied",
            )
        } else {
            (AppliedStatus::No, "the deadline passed before the write was started")
        };
        self.with_leader_address(Refusal::new(Cause::Deadline, message)).with_applied(applied)
    }

    /// The refusal of a write that has reached no leader before its deadline.
    fn no_leader_refusal(&self, leadership: Leadership) -> Refusal {
        self.with_leader_address(if leadership.leader == 0 {
            Refusal::new(
                Cause::NoLeader,
                "no leader was known until the deadline: is a majority of the hosts up and connected?",
            )
        } else {
            Refusal::new(Cause::LeaderChanged, "the leader could not be reached until the deadline")
        })
    }

    fn overloaded_refusal(&self) -> Refusal {
        let pending = self.group.positions.pending.get();
        let message = format!("{pending} writes are under way here (requests.pending_max): try again later");
        self.with_leader_address(self.host.ports.bounds.refuse(Bound::QueueLength, Cause::Overloaded, message))
    }

    fn stopping_refusal(&self) -> Refusal {
        self.with_leader_address(Refusal::new(Cause::StartingOrStopping, "this host is stopping: ask another host"))
    }

    /// Adds the leader's address to a refusal.
    fn with_leader_address(&self, refusal: Refusal) -> Refusal {
        refusal.with_leader(&self.host.client_address(self.group.leader()))
    }
}

/// Whether a command adds data: a write, an alarm, a result, a module, an activation (which may keep the state before
/// it) or a machine. All others are accepted on hosts with full disks, since some of them free space.
fn needs_disk_space(group: u64, command: &Command) -> bool {
    match &command.body {
        Some(Body::Call(call)) if group == DIRECTORY_GROUP => {
            let change = DirectoryCommand::decode(call.payload.clone()).ok().and_then(|command| command.body);
            matches!(change, Some(Change::CreateMachine(_) | Change::StoreModule(_)))
        }
        Some(Body::ModuleChunk(_) | Body::Activate(_)) => true,
        other => other.as_ref().is_some_and(Body::is_of_data),
    }
}

/// Adds time and entropy to a command, and the engine on which a module is to run. Only the host that proposes the
/// command does so; the log carries them to every replica.
fn stamp(command: &mut Command, now_us: u64) {
    if let Some(Body::Activate(Activate { engine, .. }) | Body::Rollback(Rollback { engine, .. })) = &mut command.body {
        // A host that forwards the command may have another engine. This one serves the machine.
        engine_name().clone_into(engine);
    }
    command.time_us = now_us;
    command.entropy_high = rand::random();
    command.entropy_low = rand::random();
}

#[cfg(test)]
mod tests {
    use telegraft_directory::command as directory_command;
    use telegraft_proto::internal::{
        AdmitHost, Call, Checkpoint, CreateMachine, DropMachine, ModuleChunk, Remove, StoreModule,
    };

    use super::*;

    fn attempts(has_session: bool) -> RetryState {
        let halted_patience = Instant::now() + Duration::from_secs(60);
        RetryState {
            has_session,
            perhaps_applied: AppliedStatus::No,
            client_expires_index: 0,
            committed_before: 7,
            halted_leader_deadline: halted_patience,
        }
    }

    fn later() -> Instant {
        Instant::now() + Duration::from_secs(60)
    }

    #[test]
    fn what_frees_space_is_not_refused_for_lack_of_it() {
        let of_machine = |body| needs_disk_space(1, &Command { body: Some(body), ..Command::default() });
        assert!(of_machine(Body::Call(Call::default())) && of_machine(Body::ModuleChunk(ModuleChunk::default())));
        assert!(!of_machine(Body::Remove(Remove::default())) && !of_machine(Body::Checkpoint(Checkpoint::default())));
        let of_directory = |change| needs_disk_space(DIRECTORY_GROUP, &directory_command(change));
        assert!(of_directory(Change::CreateMachine(CreateMachine::default())));
        assert!(of_directory(Change::StoreModule(StoreModule::default())));
        assert!(!of_directory(Change::DropMachine(DropMachine::default())));
        assert!(!of_directory(Change::AdmitHost(AdmitHost::default())));
    }

    #[test]
    fn a_halted_leader_is_told_from_all_other_refusals() {
        let halted = Refusal::halted("another engine");
        assert!(matches!(AttemptOutcome::from_refusal(halted.clone()), AttemptOutcome::Blocked(_)));
        assert!(matches!(AttemptOutcome::from_refusal(halted.with_unknown_outcome()), AttemptOutcome::Unknown(_)));
        assert!(matches!(AttemptOutcome::from_refusal(Refusal::bad_call("x")), AttemptOutcome::Answered(Err(_))));
    }

    #[test]
    fn only_a_write_with_a_session_is_tried_again_when_it_may_have_been_applied() {
        let unknown =
            || AttemptOutcome::Unknown(Refusal::new(Cause::LeaderChanged, "lost").with_applied(AppliedStatus::Unknown));
        assert!(matches!(attempts(false).final_answer(unknown(), later()), Some(Err(_))));
        let mut session = attempts(true);
        assert_eq!(session.final_answer(unknown(), later()), None);
        let overloaded = AttemptOutcome::Answered(Err(Refusal::new(Cause::Overloaded, "too much")));
        let refused = session.final_answer(overloaded, later()).and_then(Result::err).map(|refusal| refusal.applied);
        assert_eq!(refused, Some(AppliedStatus::Unknown), "an earlier attempt is in doubt");
    }

    /// The answer of a leader that has committed `index`.
    fn expired(index: Index) -> AttemptOutcome {
        AttemptOutcome::Answered(Err(Refusal::new(Cause::WriteExpired, "late").with_metadata(INDEX_KEY, index)))
    }

    #[test]
    fn a_write_with_a_session_expires_later_only_while_it_is_not_in_doubt() {
        assert_eq!(attempts(false).expires_index(), 0);
        for clients_expiry in [0, u64::MAX] {
            let mut session = RetryState { client_expires_index: clients_expiry, ..attempts(true) };
            assert_eq!(session.expires_index(), 7 + 32_768);
            assert_eq!(session.final_answer(expired(100_000), later()), None);
            assert_eq!(
                session.final_answer(AttemptOutcome::Unknown(Refusal::new(Cause::LeaderChanged, "lost")), later()),
                None
            );
            assert_eq!(session.final_answer(AttemptOutcome::NotApplied, later()), None);
            assert_eq!(session.expires_index(), 132_768);
            let refusal = session.final_answer(expired(200_000), later()).unwrap().unwrap_err();
            assert_eq!((refusal.cause, refusal.applied), (Cause::WriteExpired, AppliedStatus::Unknown));
        }
    }

    #[test]
    fn the_expiry_of_a_client_is_never_extended() {
        let mut session = RetryState { client_expires_index: 50_000, ..attempts(true) };
        assert_eq!(session.final_answer(expired(60_000), later()), None, "this host's own came first");
        assert_eq!(session.expires_index(), 50_000);
        let refusal = session.final_answer(expired(60_000), later()).unwrap().unwrap_err();
        assert_eq!((refusal.cause, refusal.applied), (Cause::WriteExpired, AppliedStatus::No));
    }

    #[test]
    fn a_halted_leader_is_waited_for_no_longer_than_to_the_deadline() {
        let halted = || AttemptOutcome::Blocked(Refusal::halted("another engine"));
        assert_eq!(attempts(false).final_answer(halted(), later()), None);
        assert!(matches!(attempts(false).final_answer(halted(), Instant::now()), Some(Err(_))));
    }
}
