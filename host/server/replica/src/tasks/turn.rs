//! The turns of a group's node. A turn collects the node's inputs, runs the node once, and carries out what it
//! requests.
//!
//! A turn takes completed work first, then peers' messages, then clients' reads and writes. So under load, work in
//! flight finishes before new work begins. On a busy host, the writes that arrive while a batch is replicated wait and
//! form the next batch, and so do the reads that arrive while others are confirmed. They wait at most until the next
//! tick. On a host with time to spare, nothing waits.
//!
//! Ticks stand for time that the process could use. After a pause, a turn gets at most two ticks, behind the messages
//! that have arrived, and the other overdue ticks are dropped. So of the ticks that follow a message, two may come at
//! once and the third half a tick later: `n` ticks take longer than `n - 3` tick intervals of real time.
//! [`RaftSettings::lease`](telegraft_config::settings::RaftSettings::lease) relies on that bound.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use crossbeam_channel::Receiver;
use prost::Message as _;
use telegraft_directory::DIRECTORY_GROUP;
use telegraft_node::{Input, Node, NodeFault, Write};
use telegraft_ports::{LogReader, LogWrite, Ports};
use telegraft_proto::internal::{Command, command::Body};
use telegraft_raft::{
    CatchUpLimit, Entry, EntryKind, Index, Message, MessageKind, NodeId, Role, Snapshot, StorageError,
};
use telegraft_server_base::{disk::space::Level, process::faults::Fault, telemetry::meters::METERS};
use telegraft_server_member::{clock::since_boot, host::state::HostState};
use tokio::sync::mpsc;

use super::log::GroupLog;
use crate::{
    group::{
        inbox::{Completion, Inboxes, MachineWork, PEER_INBOX_MAX, TransferOrder, Waiter},
        moves::{MoveBudget, MoveLimiter, PacedMove},
        state::{GroupState, Leadership},
        successor,
    },
    integrity::damaged_log,
    ticks::TickClock,
};

/// Maximum number of clients' writes in one turn.
const WRITES_PER_TURN_MAX: usize = 2_048;
/// Number of waiting writes that are proposed although earlier ones are not committed yet.
const WRITES_HELD_MAX: usize = 256;
/// Maximum number of clients' reads in one turn.
const READS_PER_TURN_MAX: usize = 4_096;
/// Maximum number of ticks that are made up for after a pause of the process. With more, a paused leader would step
/// down, or a paused follower campaign, because of time that no host could have used.
const TICKS_CAUGHT_UP_MAX: u32 = 2;
/// Maximum number of turns before other tasks get the thread, such as those that send the turns' messages.
const TURNS_IN_A_ROW_MAX: u32 = 4;
/// Interval at which the peers' progress is published.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// Carries out what the node requests: its connections to log, machine and peers.
pub struct HostPorts {
    host: Arc<HostState>,
    group: u64,
    log: GroupLog,
    to_machine: mpsc::UnboundedSender<MachineWork>,
    /// Whether the node's messages are dropped, because this host's log has forked.
    drops_all_messages: bool,
    /// Whether the messages are dropped with which the node would stay the leader, or become it
    /// ([`crate::blocked_leaders`]).
    is_stepping_down: bool,
    /// Reports for the next turn about peers whose queue was full.
    reports: Vec<Input<Waiter>>,
}

impl HostPorts {
    /// Creates the ports of one group.
    pub fn new(
        host: Arc<HostState>,
        group: u64,
        log: GroupLog,
        to_machine: mpsc::UnboundedSender<MachineWork>,
    ) -> Self {
        Self { host, group, log, to_machine, drops_all_messages: false, is_stepping_down: false, reports: Vec::new() }
    }

    /// Reports a message that was dropped because the peer's queue was full. The Raft core sends it again if it
    /// matters.
    fn report_dropped_message(&mut self, to: NodeId, lost_a_snapshot: bool) {
        if lost_a_snapshot {
            self.reports.push(Input::SnapshotSent { to, arrived: false });
        }
        if !self.reports.iter().any(|input| matches!(input, Input::Unreachable(peer) if *peer == to)) {
            self.reports.push(Input::Unreachable(to));
        }
    }
}

impl Ports for HostPorts {
    fn send(&mut self, message: Message) {
        use MessageKind::{Append, Heartbeat, PreVote, Vote};
        let claims_leadership = matches!(message.kind, Append | Heartbeat | PreVote | Vote);
        if self.drops_all_messages || (self.is_stepping_down && claims_leadership) {
            return;
        }
        let to = message.to;
        let is_snapshot = message.kind == MessageKind::Snapshot;
        if !self.host.peers.send(self.group, message) {
            self.report_dropped_message(to, is_snapshot);
        }
    }

    fn persist(&mut self, write: LogWrite) {
        self.log.write(write);
    }

    fn apply(&mut self, entries: Vec<Entry>) {
        let _ = self.to_machine.send(MachineWork::Apply(entries));
    }

    fn restore(&mut self, snapshot: Snapshot) {
        let _ = self.to_machine.send(MachineWork::Restore(Box::new(snapshot)));
    }
}

/// Whether a message appends entries that add data, such as clients' writes and alarms. A host without disk space drops
/// such a message as if the network had lost it, and the leader sends it again. The other hosts continue, and this one
/// still follows and votes.
fn appends_data_entries(message: &Message) -> bool {
    let is_data_entry = |entry: &Entry| {
        let command = Command::decode(entry.data.clone());
        entry.kind == EntryKind::Normal
            && command.is_ok_and(|command| command.body.as_ref().is_some_and(Body::is_of_data))
    };
    message.kind == MessageKind::Append && message.entries.iter().any(is_data_entry)
}

/// A group's node with everything that its turns use.
pub struct TurnLoop<S: LogReader> {
    /// The node.
    pub node: Node<S, Waiter>,
    /// The host it runs on.
    pub host: Arc<HostState>,
    /// Publishes the group's state.
    pub group: Arc<GroupState>,
    /// The queues of inputs from the rest of the host.
    pub inboxes: Inboxes,
    /// Completed work of the log and the machine.
    pub completions: Receiver<Completion>,
    /// Carries out what the node requests.
    pub ports: HostPorts,
    /// Starts turns when ticks are due.
    pub clock: TickClock,
    /// Set when the turns are to end.
    pub(super) stop: Arc<AtomicBool>,
    /// Inputs for the next turn.
    pub inputs: Vec<Input<Waiter>>,
    /// Index of the entry that set the published members. `None` if none are published yet.
    pub published_conf_index: Option<Index>,
    /// The group's use of the rate for moves.
    pub move_budget: MoveBudget,
    /// The moves of all groups that this host leads.
    pub moves: Arc<MoveLimiter>,
}

impl<S: LogReader> TurnLoop<S> {
    /// Whether clients' writes may be added to this host's log of the group.
    fn has_room_for_data_entries(&self) -> bool {
        match self.host.space.level() {
            Level::Enough => true,
            // The log of a halted machine cannot be compacted. It must not use up the space that the other machines
            // need.
            Level::Low | Level::Full => !self.group.status.lacks_space(),
            // The last of the space is reserved for the directory.
            Level::Reserve => self.group.id == DIRECTORY_GROUP,
        }
    }

    /// Takes a turn whenever there is work, until `stop` is set.
    ///
    /// # Errors
    ///
    /// Returns the fault if the node cannot continue.
    pub async fn run(mut self) -> Result<(), Fault> {
        let mut next_tick = Instant::now() + self.host.settings.raft.tick;
        let mut next_progress = Instant::now();
        let mut turns_in_a_row = 0;
        while !self.stop.load(Relaxed) {
            self.collect_completions_and_messages();
            let now = Instant::now();
            self.collect_ticks(now, &mut next_tick);
            self.collect_client_requests(now);
            self.drop_unacceptable_messages();
            if self.inputs.is_empty() {
                if self.node.is_quiescent() {
                    // Thousands of groups may be idle, so an idle one keeps no buffers.
                    self.inputs = Vec::new();
                    self.inboxes.shrink();
                }
                self.inboxes.bell.rung().await;
                if !self.inboxes.writes.is_empty() || !self.inboxes.reads.is_empty() {
                    // Let other tasks queue the calls that arrived together with this one, so that they share a turn.
                    tokio::task::yield_now().await;
                }
                turns_in_a_row = 0;
                continue;
            }

            // Read the clock after the inputs: a read that arrived during a pause of this process must not be judged by
            // a time before the pause.
            let lease_now = since_boot().map_err(Fault::Clock)?;
            self.ports.is_stepping_down = self.group.is_stepping_down.load(Relaxed);
            if let Err(fault) = self.run_node(lease_now, now) {
                return Box::pin(self.handle_fault(fault)).await;
            }
            self.inputs.append(&mut self.ports.reports);
            self.record_contradictions();
            self.publish();
            if now >= next_progress || self.node.is_quiescent() {
                next_progress = now + PROGRESS_INTERVAL;
                self.publish_progress();
            }
            turns_in_a_row = (turns_in_a_row + 1) % TURNS_IN_A_ROW_MAX;
            if turns_in_a_row == 0 {
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    }

    /// Removes peers' messages from the inputs: all of them if the log has forked, and those that add data if the disk
    /// has no room for it.
    fn drop_unacceptable_messages(&mut self) {
        if self.group.status.has_forked() {
            self.leave_consensus();
            self.inputs.retain(|input| !matches!(input, Input::Peer(_)));
        }
        if !self.has_room_for_data_entries() {
            self.inputs.retain(|input| !matches!(input, Input::Peer(message) if appends_data_entries(message)));
        }
    }

    /// Records the peers' messages that have contradicted this host's log. If one proves that this replica has lost
    /// acknowledged entries, the replica leaves consensus: its vote could elect a leader that lacks committed entries.
    fn record_contradictions(&mut self) {
        for contradiction in self.node.take_contradictions() {
            self.group.doubts.raise(contradiction);
        }
        if !self.ports.drops_all_messages
            && let Some(why) = self.group.doubts.lost_entries()
        {
            self.group.status.halt_forked(why);
            self.leave_consensus();
        }
    }

    /// Runs the node once on the collected inputs. During a move that is not urgent, limits the bytes that the node may
    /// send to the new replica in this turn, and charges those that it has sent.
    fn run_node(&mut self, lease_now: Duration, now: Instant) -> Result<(), NodeFault> {
        let Some(PacedMove { by_snapshot, is_paused }) = self.group.change.paced() else {
            self.move_budget = MoveBudget::default();
            return self.node.turn(lease_now, self.inputs.drain(..), &mut self.ports);
        };
        let pace = self.moves.pace();
        let applied_bytes = self.group.positions.applied_bytes.get();
        let bytes_max = pace.map_or(u64::MAX, |pace| self.move_budget.available(pace, applied_bytes, now));
        self.node.limit_catch_up(Some(CatchUpLimit { bytes_max, by_snapshot, is_paused }));
        let result = self.node.turn(lease_now, self.inputs.drain(..), &mut self.ports);
        let sent_bytes = self.node.limit_catch_up(None);
        if let Some(pace) = pace {
            self.move_budget.spend(pace, applied_bytes, sent_bytes, now);
        }
        result
    }

    /// If a machine's log cannot be read, quarantines that replica, and drops its inputs until `stop` is set. Other
    /// faults stop the host.
    async fn handle_fault(&mut self, fault: NodeFault) -> Result<(), Fault> {
        let error = match fault {
            NodeFault::Core(error @ StorageError::Other(_)) if self.group.id != DIRECTORY_GROUP => error,
            other => return Err(Fault::Node(other.into())),
        };
        damaged_log::quarantine(&self.host, &self.group, &error).await;
        self.leave_consensus();
        self.group.leadership.send_modify(|now| (now.role, now.leader) = (Role::Follower, 0));
        // Dropping a request closes its answer's channel, so its caller does not wait until the deadline.
        while !self.stop.load(Relaxed) {
            self.collect_completions_and_messages();
            self.inputs.clear();
            while self.inboxes.transfers.take().is_some() {}
            while self.inboxes.reads.take().is_some() {}
            while self.inboxes.writes.take().is_some() {}
            self.inboxes.bell.rung().await;
        }
        Ok(())
    }

    /// Drops the node's messages from here on. A leader first wakes its followers with a heartbeat that commits
    /// nothing: while they are quiescent and this host is up, they would never elect another one.
    fn leave_consensus(&mut self) {
        let raft = self.node.raft();
        if !self.ports.drops_all_messages && raft.role() == Role::Leader {
            for peer in raft.status().progress.keys().filter(|id| **id != raft.id()) {
                let heartbeat = Message::new(MessageKind::Heartbeat, raft.id(), *peer);
                self.ports.send(Message { term: raft.term(), ..heartbeat });
            }
        }
        self.ports.drops_all_messages = true;
    }

    /// Adds the ticks that are due to the inputs, and advances `next_tick`. A quiescent node gets none.
    fn collect_ticks(&mut self, now: Instant, next_tick: &mut Instant) {
        let tick = self.host.settings.raft.tick;
        if self.node.is_quiescent() {
            *next_tick = now + tick;
            return;
        }
        if *next_tick > now {
            return;
        }
        let tick = tick * self.tick_stretch();
        for number in 1..=TICKS_CAUGHT_UP_MAX {
            if *next_tick > now {
                break;
            }
            self.node.quiesce_after(self.clock.quiesce_after_ticks(&self.host.settings.raft));
            // Peers that are away or stalled must not keep the group from becoming quiescent.
            self.node.excuse_learners(|id| self.host.peer(id).is_some_and(|peer| peer.is_away()));
            self.node.excuse_stalled(|id| self.host.peer(id).is_some_and(|peer| peer.is_excused()));
            self.inputs.push(Input::Tick);
            *next_tick += tick;
            if number == TICKS_CAUGHT_UP_MAX {
                // Drop the ticks that are still overdue.
                *next_tick = (*next_tick).max(now + tick / 2);
            }
        }
    }

    /// The factor by which this node's ticks are longer ([`crate::ticks`]). A group that must replace a leader whose
    /// host is gone runs at the normal speed, because writes wait for that election. Also publishes whether it must.
    fn tick_stretch(&self) -> u32 {
        let stretch = self.host.peers.stretch();
        let leader = self.node.raft().leader();
        let is_gone = |id: &NodeId| self.host.peer(*id).is_some_and(|peer| !peer.connected());
        let has_lost_leader =
            || if leader == 0 { self.node.raft().configuration().voters.iter().any(is_gone) } else { is_gone(&leader) };
        let is_electing = stretch > 1 && has_lost_leader();
        self.group.is_electing.store(is_electing, Relaxed);
        if is_electing { 1 } else { stretch }
    }

    /// Adds to the inputs what the log and the machine have completed, and then the peers' messages.
    fn collect_completions_and_messages(&mut self) {
        self.inputs.extend(self.completions.try_iter().map(Input::from));
        let peers = std::iter::from_fn(|| self.inboxes.peers.take());
        self.inputs.extend(peers.take(PEER_INBOX_MAX));
    }

    /// Adds clients' requests to the inputs. One whose deadline has passed is answered as expired instead.
    ///
    /// A busy host leaves reads and writes in their queues while an earlier batch is in flight, so that batches grow.
    /// A tick ends that wait. [`Self::collect_ticks`] runs just before this, so a tick is the last input if one is due.
    fn collect_client_requests(&mut self, now: Instant) {
        let skips_batching = !self.clock.is_busy() || matches!(self.inputs.last(), Some(Input::Tick));
        while let Some(request) = self.inboxes.transfers.take() {
            self.begin_transfer(request);
        }
        if skips_batching || !self.node.is_confirming_reads() {
            for _ in 0..READS_PER_TURN_MAX {
                let Some(read) = self.inboxes.reads.take() else { break };
                if read.deadline <= now {
                    read.waiter.answer_expired();
                } else {
                    self.inputs.push(Input::Read(read.waiter));
                }
            }
        }
        if skips_batching || self.is_batch_due() {
            for _ in 0..WRITES_PER_TURN_MAX {
                let Some(write) = self.inboxes.writes.take() else { break };
                if write.deadline <= now {
                    write.waiter.answer_expired();
                } else {
                    self.inputs.push(Input::Write(Write { data: write.data, responder: write.waiter }));
                }
            }
        }
    }

    /// Whether a busy host proposes the waiting writes now. It holds them back while earlier entries are being
    /// replicated, or while more writes are in flight than wait: a few more gain nothing while the machine works on
    /// many.
    fn is_batch_due(&self) -> bool {
        let waiting = self.inboxes.writes.len();
        let is_busy = self.node.is_replicating() || waiting < self.node.pending_writes();
        // A quiescent node gets no tick that would end the wait, and may have pending writes whose entries were
        // replaced.
        waiting >= WRITES_HELD_MAX || !is_busy || self.node.is_quiescent()
    }

    /// Chooses the next leader, tells the node to transfer leadership to it, and answers the request with the choice.
    fn begin_transfer(&mut self, request: TransferOrder) {
        let choice = successor::choose(&self.host, self.node.raft(), request.to);
        if let Ok(to) = choice
            && to != self.host.id()
        {
            tracing::info!(group = self.group.id, to, "transferring leadership");
            self.inputs.push(Input::TransferLeader(to));
        }
        // The caller may be gone. A transfer that has begun continues.
        let _ = request.answer.send(choice);
    }

    /// Copies the node's state to the [`GroupState`], where the rest of the host reads it.
    fn publish(&mut self) {
        if self.published_conf_index != Some(self.node.conf_index()) {
            self.published_conf_index = Some(self.node.conf_index());
            self.group.positions.members.set(self.node.conf_index());
            self.group.set_members(self.node.raft().conf_state());
        }
        self.publish_leadership();
        let raft = self.node.raft();
        let positions = &self.group.positions;
        // A compaction is published before the log thread has made it. An idle group has no later turn to restore that.
        positions.first.raise_to(raft.storage().first_index());
        positions.last.set(raft.last_index());
        positions.commit.set(raft.commit_index());
        positions.uncommitted_bytes.set(raft.uncommitted_bytes());
        positions.pending.set((self.node.pending_writes() + self.inboxes.writes.len()) as u64);
        positions.pending_reads.set((self.node.pending_reads() + self.inboxes.reads.len()) as u64);
        let quiescence_changed = self.group.set_quiescent(self.node.is_quiescent());
        if quiescence_changed && !self.node.is_quiescent() {
            // The node has woken up, and needs ticks again.
            self.clock.wake(&self.group, &self.inboxes.bell);
        }
    }

    /// Publishes, counts and logs a change of the role, the leader or the term. Wakes the watchers only if there is
    /// one.
    fn publish_leadership(&self) {
        let raft = self.node.raft();
        let leadership = Leadership { role: raft.role(), leader: raft.leader(), term: raft.term() };
        self.group.leadership.send_if_modified(|published| {
            if *published == leadership {
                return false;
            }
            let is_new_term = published.term != leadership.term;
            self.group.positions.term_changes.add(u64::from(is_new_term));
            // The only voter of a group leads in the turn in which it becomes a candidate.
            let has_campaigned = is_new_term && matches!(leadership.role, Role::Candidate | Role::Leader);
            METERS.elections.add(u64::from(has_campaigned));
            let has_new_leader = leadership.leader != 0 && (is_new_term || published.leader != leadership.leader);
            METERS.leader_changes.add(u64::from(has_new_leader));
            if published.leader != 0 && leadership.leader == 0 {
                *self.group.leader_lost_at.lock() = Some(std::time::Instant::now());
            }
            let Leadership { role, leader, term } = leadership;
            tracing::info!(group = self.group.id, ?role, leader, term, "leadership");
            *published = leadership;
            true
        });
    }

    /// Publishes the match index of each member.
    fn publish_progress(&self) {
        let status = self.node.raft().status();
        let indexes = status.progress.iter().map(|(id, progress)| (*id, progress.match_index));
        self.group.set_match_indexes(indexes.collect());
    }
}
