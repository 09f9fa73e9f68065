//! A node with its disks and, while it runs, its process: node loop, log stage and machine stage. This module says what
//! a process does in one step, and the world decides when.

use std::{
    cell::RefCell,
    collections::{BTreeMap, VecDeque},
    path::PathBuf,
    rc::Rc,
    time::Duration,
};

use bytes::Bytes;
use telegraft_machine::engine_name;
use telegraft_node::{
    AppliedEntry, Backlog, Input, Node, NodeConfig, ReadOutcome, Responder, StartContext, UnusableLog, WriteOutcome,
    prepare_log,
};
use telegraft_ports::{LogFault, LogWrite, MachineFault, Ports, WaitReason, chain};
use telegraft_proto::internal::SnapshotInfo;
use telegraft_raft::{Config, Entry, Index, Message, NodeId, Raft, ReadOnly, Snapshot, Storage, invariants};

use crate::{
    disk::{LogDisk, OpenError},
    machine::{MachineDisk, RunningMachine},
    settings::{ELECTION_TICKS, LEASE_DRIFT_PPM, Micros, Settings, TICK},
};

/// The request that a response belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ticket {
    /// The client's number.
    pub client: usize,
    /// Number of the client's attempt.
    pub attempt: u64,
    /// Hash of the proposed data; 0 for a read.
    pub data: u64,
}

/// A node's response to a ticket.
#[derive(Clone, Debug)]
pub enum Response {
    /// The outcome of a write.
    Write(WriteOutcome),
    /// The outcome of a read.
    Read(ReadOutcome),
}

/// The responses of one node that the world has not fetched yet.
pub type ResponseQueue = Rc<RefCell<Vec<(Ticket, Response)>>>;

/// Receives a response, and stores it where the world fetches it.
pub struct Waiter {
    /// The request. `None` for an operator's request, whose response is ignored.
    pub ticket: Option<Ticket>,
    /// The list to which the response is added.
    pub answers: ResponseQueue,
}

impl Waiter {
    fn put(self, response: Response) {
        if let Some(ticket) = self.ticket {
            self.answers.borrow_mut().push((ticket, response));
        }
    }
}

impl Responder for Waiter {
    fn respond(self, outcome: WriteOutcome) {
        self.put(Response::Write(outcome));
    }
    fn respond_read(self, outcome: ReadOutcome) {
        self.put(Response::Read(outcome));
    }
}

/// A job for the machine stage.
pub enum MachineJob {
    /// Apply entries.
    Apply(Vec<Entry>),
    /// Restore from a snapshot.
    Restore(Snapshot),
    /// Make a snapshot of the applied state, then compact the log.
    Snapshot {
        /// Number of entries to keep in the log before the snapshot.
        compact_behind: u64,
    },
    /// Make the applied state durable.
    MakeDurable,
}

/// The work that a turn requested.
#[derive(Default)]
pub struct TurnOutput {
    /// Messages to peers.
    pub messages: Vec<Message>,
    /// Writes for the log stage.
    pub writes: Vec<LogWrite>,
    /// Jobs for the machine stage.
    pub jobs: Vec<MachineJob>,
}

impl Ports for TurnOutput {
    fn send(&mut self, message: Message) {
        self.messages.push(message);
    }
    fn persist(&mut self, write: LogWrite) {
        self.writes.push(write);
    }
    fn apply(&mut self, entries: Vec<Entry>) {
        self.jobs.push(MachineJob::Apply(entries));
    }
    fn restore(&mut self, snapshot: Snapshot) {
        self.jobs.push(MachineJob::Restore(snapshot));
    }
}

/// A snapshot that a process fetches. It fetches one at a time.
pub(crate) struct SnapshotFetch {
    /// The node that sends the files.
    pub from: NodeId,
    pub info: SnapshotInfo,
    /// The leader's message that has announced it; `None` if the machine has asked for this state.
    pub message: Option<Message>,
    /// Where its files are collected.
    pub partials: Vec<PathBuf>,
    /// Number of files that are complete and checked.
    pub checked_files: usize,
    /// Number of streams that have broken so far.
    pub attempts: u32,
    /// Whether the current stream has brought a chunk.
    pub is_connected: bool,
    /// When the complete snapshot was passed on.
    pub handed_over_at: Option<Micros>,
}

/// The running process of a node.
pub struct RunningProcess {
    /// The node loop.
    pub node: Node<LogDisk, Waiter>,
    /// The machine.
    pub machine: Box<dyn RunningMachine>,
    /// The inputs since the last turn.
    pub inbox: Vec<Input<Waiter>>,
    /// Whether a turn is already scheduled.
    pub turn_due: bool,
    /// Writes waiting for the log stage.
    pub writes: VecDeque<LogWrite>,
    /// Number of writes that the log stage is working on.
    pub writes_in_progress: usize,
    /// Jobs waiting for the machine stage.
    pub jobs: VecDeque<MachineJob>,
    /// Whether the machine stage is working.
    pub machine_busy: bool,
    /// Number of ticks since the machine has last applied entries.
    pub idle_ticks: u32,
    /// The state of the core when the checkers last saw it.
    pub last_observation: invariants::Observation,
    /// The index of the configuration that was in effect then.
    pub last_observed_conf_index: Index,
    /// Entries that the machine cannot apply yet, and the state that takes their place.
    pub backlog: Backlog,
    /// The snapshot that is being fetched.
    pub(crate) fetch: Option<SnapshotFetch>,
    /// Whether the machine's data was found to be damaged. It is not used again; the node keeps voting and storing the
    /// log.
    pub is_quarantined: bool,
    /// Whether the machine's data was rebuilt when this process started.
    pub is_rebuilt: bool,
}

/// A node of the world: everything that outlives its processes.
pub struct Process {
    /// The node's id.
    pub id: NodeId,
    /// Number of processes that the node has had so far.
    pub incarnation: u64,
    /// The log's disk.
    pub disk: LogDisk,
    /// The machine's disk.
    pub machine_disk: Box<dyn MachineDisk>,
    /// The process, if one is running.
    pub running: Option<RunningProcess>,
    /// Responses of the process that the world has not fetched yet.
    pub answers: ResponseQueue,
    /// The time until which the process is paused: no event of it is processed before.
    pub paused_until: Micros,
    /// Maximum duration of a sync.
    pub disk_delay_max: Micros,
    /// The time that each sync takes in addition.
    pub sync_delay: Micros,
    /// Maximum time that the machine needs for a batch.
    pub machine_delay_max: Micros,
    /// The time until which disk and machine are slow.
    pub slow_until: Micros,
    /// The time until which the disk is full.
    pub full_until: Micros,
    /// Whether a bit on the disk was flipped.
    pub has_flipped_bit: bool,
    /// Whether the disk was found to be damaged. If so, the node does not start again.
    pub damaged: bool,
    /// The time until which the node is kept down.
    pub down_until: Micros,
    /// The newest index that the machine reported as durable.
    pub machine_durable_index: Index,
    /// Whether the world has damaged the machine's data, so that a start may rebuild it. On other nodes, lost data is a
    /// violation.
    pub may_rebuild: bool,
    /// The engine of the node's version.
    pub engine: String,
    /// Ticks since the host of each other node was last heard from; see [`Process::record_peer_liveness`].
    silences: BTreeMap<NodeId, u32>,
}

/// Why a process did not start.
#[derive(Clone, Debug, thiserror::Error)]
pub enum StartError {
    /// The log cannot be read.
    #[error(transparent)]
    Log(#[from] OpenError),
    /// The machine cannot be opened.
    #[error(transparent)]
    Machine(#[from] MachineFault),
    /// The core refuses the log's content.
    #[error(transparent)]
    Core(#[from] telegraft_raft::Error),
    /// The log does not fit the machine.
    #[error(transparent)]
    Unusable(#[from] UnusableLog),
    /// The log cannot be repaired.
    #[error(transparent)]
    Repair(#[from] LogFault),
}

impl Process {
    /// Creates a node with new disks.
    pub fn new(id: NodeId, disk: LogDisk, machine_disk: Box<dyn MachineDisk>) -> Self {
        Process {
            id,
            incarnation: 0,
            disk,
            machine_disk,
            running: None,
            answers: ResponseQueue::default(),
            paused_until: 0,
            disk_delay_max: DISK_DELAY,
            sync_delay: 0,
            machine_delay_max: MACHINE_DELAY,
            slow_until: 0,
            full_until: 0,
            has_flipped_bit: false,
            damaged: false,
            down_until: 0,
            machine_durable_index: 0,
            may_rebuild: false,
            engine: engine_name().to_owned(),
            silences: BTreeMap::new(),
        }
    }

    /// Counts a tick in which the host of `peer` was `heard` or not. Hosts exchange signs of life, whatever their nodes
    /// do. The node is informed once if there was none for an election timeout.
    pub fn record_peer_liveness(&mut self, peer: NodeId, heard: bool) {
        let silence = self.silences.entry(peer).or_default();
        *silence = if heard { 0 } else { silence.saturating_add(1) };
        if *silence == ELECTION_TICKS {
            self.receive(Input::Unreachable(peer));
        }
    }

    /// Starts a process with the content of the disks, as a host does.
    ///
    /// # Errors
    /// Returns why the process cannot start.
    pub fn start(&mut self, settings: &Settings) -> Result<(), StartError> {
        self.disk.open()?;
        let (machine, is_rebuilt) = if self.may_rebuild {
            self.machine_disk.open_or_rebuild(self.disk.first_index())?
        } else {
            (self.machine_disk.open()?, false)
        };
        let applied = machine.applied_index();
        let restored_from = machine.restored_from();
        // The disk was created with the first voters.
        let context = StartContext { first_voters: &[], applied, restored_from, promises: None };
        for write in prepare_log(&self.disk, context)? {
            self.disk.write(&[write]).and_then(|()| self.disk.sync())?;
        }
        // A machine without data does not get the entries that the log no longer has.
        let awaits_data = machine.waits_for() == Some(WaitReason::Data);
        let applied = if awaits_data { self.disk.first_index() - 1 } else { applied };
        self.incarnation += 1;
        let node_settings = settings.node(self.id);
        let config = Config {
            election_ticks: ELECTION_TICKS,
            pre_vote: node_settings.pre_vote,
            check_quorum: node_settings.check_quorum,
            message_bytes_max: settings.message_bytes_max,
            inflight_messages_max: settings.inflight_messages_max,
            inflight_bytes_max: settings.inflight_bytes_max,
            committed_bytes_per_ready_max: settings.committed_bytes_max,
            step_down_on_removal: settings.step_down_on_removal,
            async_storage_writes: true,
            read_only: ReadOnly::Safe,
            applied,
            ..Config::new(self.id, settings.seed ^ (self.id << 32) ^ self.incarnation)
        };
        let raft = Raft::new(config, self.disk.clone())?;
        let lease =
            Duration::from_micros(u64::from(ELECTION_TICKS - 1) * TICK * (1_000_000 - LEASE_DRIFT_PPM) / 1_000_000);
        let config = NodeConfig {
            pending_writes_max: 1_000,
            pending_reads_max: 1_000,
            read_again_ticks: ELECTION_TICKS,
            lease: settings.lease.then_some(lease),
            election_ticks: ELECTION_TICKS,
            quiesce_after_ticks: settings.quiesce_after_ticks,
            incarnation: (self.id << 32) | self.incarnation,
        };
        let seen = invariants::observe(&raft);
        let mut node = Node::new(raft, self.disk.conf_index(), config);
        if settings.has_lone_writes() {
            node.set_lone_write_pause(Duration::from_micros(TICK));
        }
        self.running = Some(RunningProcess {
            node,
            machine,
            inbox: Vec::new(),
            turn_due: false,
            writes: VecDeque::new(),
            writes_in_progress: 0,
            jobs: VecDeque::new(),
            machine_busy: false,
            idle_ticks: 0,
            last_observation: seen,
            last_observed_conf_index: self.disk.conf_index(),
            backlog: Backlog::default(),
            fetch: None,
            is_quarantined: false,
            is_rebuilt,
        });
        Ok(())
    }

    /// Ends the process. What its machine had only in memory is lost.
    pub fn stop(&mut self) {
        self.running = None;
        self.answers.borrow_mut().clear();
        self.disk.process_died();
    }

    /// Drops the callers that wait, as a host does when its machine halts. They never learn their outcomes, because
    /// their responses go to the old list, which the world no longer reads.
    pub fn abandon_callers(&mut self) {
        self.answers = ResponseQueue::default();
    }

    /// Ends all faults of this node.
    pub fn recover(&mut self, now: Micros) {
        self.paused_until = self.paused_until.min(now);
        self.down_until = self.down_until.min(now);
        self.disk_delay_max = DISK_DELAY;
        self.sync_delay = 0;
        self.machine_delay_max = MACHINE_DELAY;
        self.disk.set_full(false);
    }

    /// Passes an input to the process. Returns whether a process runs; if not, the input is dropped.
    pub fn receive(&mut self, input: Input<Waiter>) -> bool {
        let Some(running) = &mut self.running else { return false };
        running.inbox.push(input);
        true
    }

    /// Creates a waiter for a response of this process.
    pub fn waiter(&self, ticket: Option<Ticket>) -> Waiter {
        Waiter { ticket, answers: Rc::clone(&self.answers) }
    }
}

/// Maximum duration of a sync on a healthy disk.
pub const DISK_DELAY: Micros = 4_000;
/// Maximum time that a healthy machine needs for a batch.
pub const MACHINE_DELAY: Micros = 3_000;
/// Maximum number of entries in one batch of the machine.
const ENTRIES_PER_APPLY_MAX: usize = 64;

/// Number of entries after which a machine commits its transaction at the latest.
const COMMIT_INTERVAL: u64 = 4;
/// Number of ticks without entries after which a machine commits its transaction.
const COMMIT_TICKS: u32 = 25;

impl RunningProcess {
    /// Whether the machine must not be read, and proposes nothing.
    pub fn is_halted(&self) -> bool {
        self.is_quarantined || self.backlog.is_replacing() || self.machine.waits_for().is_some()
    }

    /// Lets the machine make a snapshot for another node, unless it is about to.
    pub fn request_snapshot(&mut self) {
        if !self.jobs.iter().any(|job| matches!(job, MachineJob::Snapshot { .. })) {
            self.jobs.push_back(MachineJob::Snapshot { compact_behind: u64::MAX });
        }
    }

    /// Takes one turn. Returns the work that it requested.
    ///
    /// # Errors
    /// Returns the reason if the node cannot continue, or if a peer contradicts it.
    pub fn turn(&mut self, now: Duration) -> Result<TurnOutput, String> {
        self.turn_due = false;
        let mut output = TurnOutput::default();
        let inbox = std::mem::take(&mut self.inbox);
        self.node.turn(now, inbox, &mut output).map_err(|fault| chain(&fault))?;
        // No host in these worlds loses its data and keeps its id, so no peer may ever contradict another.
        match self.node.take_contradictions().first() {
            Some(contradiction) => Err(format!("a peer contradicts it: {contradiction:?}")),
            None => Ok(output),
        }
    }

    /// Lets a tick pass for the machine, which commits its transaction after a while.
    ///
    /// # Errors
    /// Returns the machine's fault.
    pub fn tick_machine(&mut self) -> Result<(), MachineFault> {
        self.idle_ticks = self.idle_ticks.saturating_add(1);
        if self.idle_ticks == COMMIT_TICKS && !self.is_quarantined { self.machine.make_visible() } else { Ok(()) }
    }

    /// Takes the next job of the machine stage. Consecutive entries are merged.
    pub fn next_job(&mut self) -> Option<MachineJob> {
        let mut job = self.jobs.pop_front()?;
        if let MachineJob::Apply(entries) = &mut job {
            while entries.len() < ENTRIES_PER_APPLY_MAX
                && let Some(MachineJob::Apply(more)) = self.jobs.front_mut()
            {
                entries.append(more);
                self.jobs.pop_front();
            }
        }
        Some(job)
    }

    /// Applies entries. Returns the results for the node. As on a host, the transaction often stays open, so that a
    /// crash undoes entries that were answered. Entries for which the machine must wait go to the backlog.
    ///
    /// # Errors
    /// Returns the machine's fault.
    pub fn apply(&mut self, entries: Vec<Entry>) -> Result<Vec<AppliedEntry>, MachineFault> {
        let outcomes = self.machine.apply_ahead(&entries)?;
        self.idle_ticks = 0;
        if entries.iter().any(|entry| entry.index.is_multiple_of(COMMIT_INTERVAL)) {
            self.machine.make_visible()?;
        }
        // A machine may halt only to wait for an engine or for data.
        let is_waiting = self.machine.waits_for().is_some();
        if let Some(reason) = self.machine.halted()
            && !is_waiting
        {
            return Err(MachineFault::new(format!("it halted: {reason}")));
        }
        if outcomes.len() != entries.len() && !is_waiting {
            return Err(MachineFault::new(format!("{} outcomes for {} entries", outcomes.len(), entries.len())));
        }
        let applied = |(entry, outcome): (&Entry, _)| AppliedEntry::new(entry.index, entry.term, outcome);
        let applied: Vec<_> = entries.iter().zip(outcomes).map(applied).collect();
        self.backlog.hold(entries, applied.len());
        Ok(applied)
    }
}

/// Hash of an entry's data.
pub fn data_hash(data: &Bytes) -> u64 {
    crate::trace::hash(data) | 1
}
