//! The state of a world: its time, its randomness, its nodes and clients, and one queue of events in the order of
//! simulated time. `events.rs` processes them.

use std::{collections::BTreeMap, rc::Rc};

use fastrand::Rng;
use telegraft_machine::EventWindow;
use telegraft_node::Input;
use telegraft_proto::internal::{SetEvents, command::Body};
use telegraft_raft::{Index, Message, NodeId, Role};

use crate::{
    clients::{Client, ClientObservations, Reply, Request, activate, upload},
    counts::{Counts, RareEvent},
    disk::LogDisk,
    external::ExternalClients,
    judge::Judge,
    machine::MachineDisk,
    network::Network,
    plan::{CrashPoint, PlannedFault},
    process::{MachineJob, Process, RunningProcess},
    settings::{Focus, MachineKind, Micros, Settings},
    subscribers::Subscriber,
    trace::Trace,
};

/// Number of operations that each client must complete after the faults have ended.
pub(crate) const OPERATIONS_AFTER_HEAL: u64 = 2;

/// Something that happens at a simulated time.
///
/// A `u64` after a node's id is the incarnation of the process for which the event was scheduled. The event is dropped
/// if that process has ended, and waits while it is paused.
pub(crate) enum Event {
    /// A tick of a process's clock.
    Tick(NodeId, u64),
    /// A process takes a turn with the inputs that it has collected.
    Turn(NodeId, u64),
    /// A message arrives at its receiver.
    Deliver(Box<Message>),
    /// The log stage has synced its batch.
    LogDone(NodeId, u64),
    /// The machine stage has taken the time that this job needs.
    MachineDone(NodeId, u64, Box<MachineJob>),
    /// The sender of a snapshot learns whether it has arrived.
    SnapshotSent { node: NodeId, incarnation: u64, to: NodeId, arrived: bool },
    /// A client's timer expires: the client's number, and the attempt during which it was set.
    ClientWakes(usize, u64),
    /// A request arrives: the node, the client's number, its attempt, and the request.
    ToNode(NodeId, usize, u64, Box<Request>),
    /// A reply arrives: the client's number, its attempt, and the reply.
    ToClient(usize, u64, Box<Reply>),
    /// The fault with this number in the plan begins.
    Inject(usize),
    /// The fault with this number in the plan ends.
    EndFault(usize),
    /// A node starts, if it is down and may run.
    Restart(NodeId),
    /// The period of faults ends.
    Heal,
    /// The world checks whether the group has recovered.
    CheckConvergence,
    /// A timer of an external driver: its owner and its number.
    Timer(u64, u64),
    /// The subscriber with this number takes a turn.
    SubscriberTurn(usize),
    /// A process takes the next step in fetching a snapshot.
    Fetch(NodeId, u64),
    /// A process repairs its quarantined machine.
    Repair(NodeId, u64),
    /// The hosts look after their waiting machines, and the operator continues the upgrade.
    Upkeep,
}

/// A crash that happens to the next process that reaches a certain point.
pub(crate) struct ArmedCrash {
    pub point: CrashPoint,
    /// Whether the disks also lose data that was not synced.
    pub loses_power: bool,
    pub down_for: Micros,
}

/// Counters of a run.
#[derive(Clone, Debug, Default)]
pub struct Tally {
    /// The simulated time.
    pub simulated: Micros,
    /// Number of events.
    pub events: u64,
    /// Number of clients' operations that were answered.
    pub operations: u64,
    /// Number of operations whose outcome is unknown.
    pub unknown: u64,
    /// Number of committed entries.
    pub committed: u64,
    /// Number of comparisons by the checkers.
    pub checks: u64,
    /// Number of injected faults.
    pub faults: u64,
    /// How often the rarer things have happened.
    pub counts: Counts,
}

impl Tally {
    /// Adds the counters of another run.
    pub fn add(&mut self, other: &Tally) {
        self.simulated += other.simulated;
        self.events += other.events;
        self.operations += other.operations;
        self.unknown += other.unknown;
        self.committed += other.committed;
        self.checks += other.checks;
        self.faults += other.faults;
        self.counts.add(&other.counts);
    }
}

/// The modules that the operator of a world with a Wasm machine uploads.
#[derive(Clone, Copy, Debug)]
pub struct Modules {
    /// The module that the clients use.
    pub store: &'static [u8],
    /// Another module, which the operator activates for some time.
    pub other: &'static [u8],
    /// A module with another name, which emits no events.
    pub foreign: &'static [u8],
}

/// A fault that isolates leaders as soon as they are elected.
pub(crate) struct LeaderIsolation {
    /// The fault's number.
    pub number: usize,
    /// Number of elections that it still waits for.
    pub elections: u32,
    /// How long a leader stays isolated, unless the next one takes its place.
    pub lasting: Micros,
    /// When the current isolation ends.
    pub until: Micros,
}

/// The operator's upgrade.
pub(crate) struct RollingUpgrade {
    /// The hosts with the new version, in the order in which they got it.
    pub upgraded_hosts: Vec<NodeId>,
    /// When the operator has last restarted a host.
    pub stepped_at: Micros,
    /// The time before which no host is upgraded.
    pub pause_until: Micros,
    /// Whether the operator is about to stop all hosts at once, while a write is under way.
    pub is_hasty: bool,
}

impl RollingUpgrade {
    pub(crate) fn new(is_hasty: bool) -> Self {
        RollingUpgrade { upgraded_hosts: Vec::new(), stepped_at: 0, pause_until: 0, is_hasty }
    }
}

/// A running world.
pub struct World {
    pub(crate) settings: Settings,
    pub(crate) now: Micros,
    /// Number of events that were scheduled so far. It orders events that have the same time.
    pub(crate) sequence: u64,
    pub(crate) queue: BTreeMap<(Micros, u64), Event>,
    pub(crate) rng: Rng,
    pub(crate) processes: BTreeMap<NodeId, Process>,
    /// The log disks of `processes` again, so that the checkers can read all of them while one process is borrowed.
    pub(crate) disks: BTreeMap<NodeId, LogDisk>,
    pub(crate) network: Network,
    /// The faults by their numbers; `None` for one that is left out.
    pub(crate) plan: Vec<Option<PlannedFault>>,
    pub(crate) clients: Vec<Client>,
    pub(crate) subscribers: Vec<Subscriber>,
    /// The time by which a driver has set all clocks forward.
    pub(crate) clock_offset: Micros,
    /// Whether a driver keeps the leaders from firing alarms.
    pub holds_alarms: bool,
    /// For each client, the number of writes and linearizable reads that it has completed since the faults ended.
    pub(crate) done_since_heal: Vec<u64>,
    pub(crate) observations: ClientObservations,
    pub(crate) judge: Judge,
    pub(crate) trace: Trace,
    /// Whether the faults of the current period have ended.
    pub(crate) healed: bool,
    /// Whether the operator has activated another module for some time.
    pub(crate) has_swapped_modules: bool,
    /// Crashes that happen when a process reaches a point.
    pub(crate) armed_crashes: Vec<ArmedCrash>,
    /// Number of messages about leadership transfers that the network will lose next.
    pub(crate) transfers_to_lose: u32,
    /// Whether links stay cut after the faults.
    pub(crate) permanently_cut: bool,
    /// The node that is lost permanently, if there is one.
    pub(crate) lost_node: Option<NodeId>,
    /// Number of faults that were injected.
    pub(crate) faults: u64,
    /// Whether the group has recovered from the current period.
    pub(crate) finished: bool,
    pub(crate) modules: Modules,
    /// The external clients of a driven world, which has no clients of its own.
    pub(crate) external: Option<ExternalClients>,
    /// The subject of the second period, once that has begun.
    pub(crate) focus: Option<Focus>,
    pub(crate) isolation: Option<LeaderIsolation>,
    /// Whether a machine that was restored takes a snapshot at once, before its log has heard of the restoration.
    pub(crate) snapshots_when_restored: bool,
    pub(crate) upgrade: Option<RollingUpgrade>,
    /// The backups so far, with their indexes.
    pub(crate) backups: Vec<(Index, Vec<u8>)>,
    pub(crate) counts: Counts,
}

impl World {
    /// Creates a world in which all first voters are about to start. `plan` has the faults, `None` for each that is
    /// left out. `modules` are the ones that the operator installs if the machine is Wasm. `machine` creates the
    /// machine disk of each node.
    ///
    /// # Errors
    /// Returns the errors of `machine`.
    pub fn new(
        settings: Settings,
        plan: Vec<Option<PlannedFault>>,
        modules: Modules,
        machine: &dyn Fn() -> anyhow::Result<Box<dyn MachineDisk>>,
        keep_lines: bool,
    ) -> anyhow::Result<Self> {
        let clients = World::clients_of(&settings, modules);
        let mut world = World::without_events(settings, plan, modules, clients, machine, keep_lines)?;
        world.schedule_first_period();
        Ok(world)
    }

    /// The operator, who first installs the module, and the other clients.
    fn clients_of(settings: &Settings, modules: Modules) -> Vec<Client> {
        let mut clients: Vec<_> = (0..=settings.clients as usize).map(|number| Client::new(number, settings)).collect();
        if settings.machine == MachineKind::Wasm {
            let mut script = upload(modules.store, 64 << 10);
            script.push(activate(modules.store));
            // In some worlds, events leave the window before all subscribers have them.
            if settings.live && settings.seed.is_multiple_of(3) {
                script.push(Body::SetEvents(SetEvents {
                    events_age_us: EventWindow::MIN.age_us,
                    ..SetEvents::default()
                }));
            }
            let no_delay = 0;
            clients[0].add_operator_steps(no_delay, script);
        }
        clients
    }

    /// Creates a world without any scheduled events.
    pub(crate) fn without_events(
        settings: Settings,
        plan: Vec<Option<PlannedFault>>,
        modules: Modules,
        clients: Vec<Client>,
        machine: &dyn Fn() -> anyhow::Result<Box<dyn MachineDisk>>,
        keep_lines: bool,
    ) -> anyhow::Result<Self> {
        let conf_state = telegraft_raft::ConfState { voters: (1..=settings.voters).collect(), ..Default::default() };
        let mut processes = BTreeMap::new();
        for id in settings.ids() {
            processes.insert(id, Process::new(id, LogDisk::new(conf_state.clone()), machine()?));
        }
        let disks = processes.iter().map(|(id, process)| (*id, process.disk.clone())).collect();
        Ok(World {
            now: 0,
            sequence: 0,
            queue: BTreeMap::new(),
            rng: Rng::with_seed(settings.seed ^ 0x3041d),
            processes,
            disks,
            network: Network::new(settings.seed),
            plan,
            done_since_heal: vec![0; clients.len()],
            clients,
            subscribers: Vec::new(),
            clock_offset: 0,
            holds_alarms: false,
            observations: ClientObservations::default(),
            judge: Judge::new(1..=settings.voters),
            trace: Trace::new(keep_lines),
            healed: false,
            has_swapped_modules: false,
            armed_crashes: Vec::new(),
            transfers_to_lose: 0,
            permanently_cut: false,
            lost_node: None,
            faults: 0,
            finished: false,
            modules,
            external: None,
            focus: None,
            isolation: None,
            snapshots_when_restored: false,
            upgrade: None,
            backups: Vec::new(),
            counts: Counts::default(),
            settings,
        })
    }

    /// Schedules the first period: the start of the voters and the clients, the faults, and their end.
    fn schedule_first_period(&mut self) {
        for id in 1..=self.settings.voters {
            let at = self.rng.u64(..50_000);
            self.schedule_at(at, Event::Restart(id));
        }
        for number in 0..self.clients.len() {
            self.schedule_at(100_000, Event::ClientWakes(number, 0));
        }
        for number in 0..self.plan.len() {
            if let Some(planned) = self.plan[number].as_ref().filter(|planned| !planned.is_second) {
                self.schedule_at(planned.at, Event::Inject(number));
            }
        }
        self.schedule_at(self.settings.faults_for, Event::Heal);
    }

    /// The counters of the run so far.
    pub fn tally(&self) -> Tally {
        Tally {
            simulated: self.now,
            events: self.trace.events(),
            operations: self.observations.answered,
            unknown: self.observations.unknown,
            committed: self.judge.commit_index(),
            checks: self.judge.checks,
            faults: self.faults,
            counts: self.counts.clone(),
        }
    }

    pub(crate) fn schedule_at(&mut self, at: Micros, event: Event) {
        self.sequence += 1;
        self.queue.insert((at, self.sequence), event);
    }

    pub(crate) fn schedule_after(&mut self, delay: Micros, event: Event) {
        self.schedule_at(self.now + delay, event);
    }

    /// The process of a node, if one is running.
    pub(crate) fn running(&mut self, node: NodeId) -> Option<&mut RunningProcess> {
        self.processes.get_mut(&node)?.running.as_mut()
    }

    /// Passes an input to a node's process, and schedules a turn.
    pub(crate) fn send_input(&mut self, node: NodeId, input: Input<crate::process::Waiter>) {
        let Some(process) = self.processes.get_mut(&node) else { return };
        if !process.receive(input) {
            return;
        }
        let incarnation = process.incarnation;
        let Some(running) = &mut process.running else { return };
        if !running.turn_due {
            running.turn_due = true;
            // Let inputs that arrive close together share a turn.
            let delay = self.rng.u64(20..400);
            self.schedule_after(delay, Event::Turn(node, incarnation));
        }
    }

    /// The node that leads in the highest term.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        let leads = |process: &&Process| {
            process.running.as_ref().is_some_and(|running| running.node.raft().role() == Role::Leader)
        };
        let term = |process: &&Process| process.running.as_ref().map_or(0, |running| running.node.raft().term());
        self.processes.values().filter(leads).max_by_key(term).map(|process| process.id)
    }

    /// Gives the operator further steps, the first of them `after` this time since the previous one.
    pub(crate) fn add_operator_steps(&mut self, after: Micros, bodies: Vec<Body>) {
        if !self.clients[0].is_busy() {
            let attempt = self.clients[0].attempt;
            self.schedule_after(1, Event::ClientWakes(0, attempt));
        }
        self.clients[0].add_operator_steps(after, bodies);
    }

    /// Counts something that has happened on a node, and traces it.
    pub(crate) fn record_rare_event(&mut self, node: NodeId, what: RareEvent) {
        self.counts.increment(what);
        self.trace.event(&[18, self.now, node, what as u64]);
        self.trace.line(self.now, || format!("n{node} {what:?}"));
    }

    pub(crate) fn random(&mut self) -> &mut Rng {
        &mut self.rng
    }

    /// Creates a responder for requests whose callers do not wait.
    pub(crate) fn detached_waiter(&self, node: NodeId) -> Option<crate::process::Waiter> {
        self.processes
            .get(&node)
            .map(|process| crate::process::Waiter { ticket: None, answers: Rc::clone(&process.answers) })
    }
}
