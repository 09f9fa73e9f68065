//! The interface for external drivers: a group of nodes as hosts run it, whose clients, modules and faults come from a
//! driver.
//!
//! The driver sends requests ([`World::send_request`]), sets timers ([`World::set_timer`]), injects faults when it
//! wants them ([`World::inject`]), and processes one event after another ([`World::step`]); then it fetches its
//! notifications ([`World::take_notices`]). All randomness still comes from the seed: a driver that does the same
//! things gets the same world. For several groups, a driver steps the world whose event is next
//! ([`World::next_event_at`]).

use fastrand::Rng;
use telegraft_ports::chain;
use telegraft_proto::internal::Command;
use telegraft_raft::{Index, NodeId, Role, Term};

use crate::{
    clients::{Reply, Request},
    judge::{Judge, Violation, violation},
    machine::{MachineDisk, RunningMachine},
    plan::{Fault, PlannedFault},
    requests::describe_request,
    settings::{Micros, Settings},
    trace::Digest,
    world::{Event, Modules, World},
};

pub use crate::external::{Delivery, ExternalClients, NODE_ITSELF, Notice};

/// Initial time of the clocks in a driven world: 2026-01-01T00:00:00Z, in microseconds since the Unix epoch.
pub const EPOCH: Micros = 1_767_225_600_000_000;

/// The state of a node, for the driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeState {
    /// The node's id.
    pub id: NodeId,
    /// Number of processes that the node has had so far.
    pub incarnation: u64,
    /// Whether a process is running.
    pub runs: bool,
    /// The term in which the node leads, if it does.
    pub leads: Option<Term>,
}

impl World {
    /// Creates a group whose nodes are about to start, without clients, module or faults. `machine` creates the machine
    /// disk of each node.
    ///
    /// # Errors
    /// Returns the errors of `machine`.
    pub fn open(
        settings: Settings,
        machine: &dyn Fn() -> anyhow::Result<Box<dyn MachineDisk>>,
        keep_lines: bool,
    ) -> anyhow::Result<Self> {
        let external = ExternalClients {
            delivery: Delivery::default(),
            rng: Rng::with_seed(settings.seed ^ 0x0075_1de5),
            notices: Vec::new(),
            reads: Vec::new(),
        };
        let modules = Modules { store: &[], other: &[], foreign: &[] };
        let mut world = World::without_events(settings, Vec::new(), modules, Vec::new(), machine, keep_lines)?;
        world.external = Some(external);
        for id in 1..=world.settings.voters {
            let at = world.rng.u64(..50_000);
            world.schedule_at(at, Event::Restart(id));
        }
        Ok(world)
    }

    /// Sends a request to a node, and makes it the client's newest attempt.
    pub fn send_request(&mut self, client: usize, attempt: u64, node: NodeId, request: Request) {
        let Some(external) = &mut self.external else { return };
        if external.reads.len() <= client {
            external.reads.resize(client + 1, (0, None));
        }
        let call = if let Request::Query(_, call) = &request { Some(call.clone()) } else { None };
        external.reads[client] = (attempt, call);
        let copies = external.draw_copies();
        self.trace.event(&[12, self.now, client as u64, attempt, node]);
        self.trace.line(self.now, || format!("client {client} asks n{node}: {}", describe_request(&request)));
        for _ in 0..copies {
            if let Some(delay) = self.network.send_client() {
                self.schedule_after(delay, Event::ToNode(node, client, attempt, Box::new(request.clone())));
            }
        }
    }

    /// Lets a node propose a write now. Its reply is for the client [`NODE_ITSELF`].
    ///
    /// # Errors
    /// Fails if this violates a rule.
    pub fn submit(&mut self, attempt: u64, node: NodeId, command: Command) -> Result<(), Violation> {
        self.trace.event(&[12, self.now, NODE_ITSELF as u64, attempt, node]);
        self.handle_request(node, NODE_ITSELF, attempt, Request::Write(Box::new(command)))
    }

    /// Sends [`Notice::Timer`] to the driver after `delay`.
    pub fn set_timer(&mut self, delay: Micros, owner: u64, number: u64) {
        self.schedule_after(delay.max(1), Event::Timer(owner, number));
    }

    pub(crate) fn timer_due(&mut self, whose: u64, which: u64) {
        if let Some(external) = &mut self.external {
            external.notices.push(Notice::Timer { whose, which });
        }
    }

    pub(crate) fn notify_reply(&mut self, client: usize, attempt: u64, reply: Reply) {
        self.trace.event(&[11, self.now, client as u64, attempt, reply.digest_number()]);
        self.trace.line(self.now, || format!("client {client} receives {reply:?}"));
        if let Some(external) = &mut self.external {
            external.notices.push(Notice::Reply { client, attempt, reply });
        }
    }

    /// Returns the notifications since the last call, in order.
    pub fn take_notices(&mut self) -> Vec<Notice> {
        self.external.as_mut().map_or_else(Vec::new, |external| std::mem::take(&mut external.notices))
    }

    /// Injects a fault now. Returns its number.
    ///
    /// # Errors
    /// Fails if this violates a rule.
    pub fn inject(&mut self, fault: Fault) -> Result<usize, Violation> {
        let number = self.plan.len();
        self.plan.push(Some(PlannedFault { at: self.now, is_second: false, fault: fault.clone() }));
        self.faults += 1;
        self.trace.event(&[1, self.now, number as u64]);
        self.trace.line(self.now, || format!("FAULT {number}: {fault:?}"));
        self.inject_fault(number, fault)?;
        Ok(number)
    }

    /// Sets the delivery of requests and replies from now on.
    pub fn set_delivery(&mut self, delivery: Delivery) {
        if let Some(external) = &mut self.external {
            external.delivery = delivery;
        }
    }

    /// The current delivery of requests and replies.
    pub fn delivery(&self) -> Delivery {
        self.external.as_ref().map_or_else(Delivery::default, |external| external.delivery)
    }

    /// Ends all faults of the network, and lets nodes that are down or paused run again.
    pub fn end_all_faults(&mut self) {
        self.network.restore_all();
        self.set_delivery(Delivery::default());
        let ids: Vec<NodeId> = self.processes.keys().copied().collect();
        for id in ids {
            if let Some(process) = self.processes.get_mut(&id) {
                process.recover(self.now);
            }
            self.schedule_after(1, Event::Restart(id));
        }
    }

    /// Ends all faults, and runs the world until the group has recovered, all nodes have applied everything that is
    /// committed, and their states have been compared. The driver can fetch the notifications afterwards.
    ///
    /// # Errors
    /// Returns the first violation of a rule.
    pub fn settle(&mut self) -> Result<(), Violation> {
        self.set_delivery(Delivery::default());
        self.settings.faults_for = self.now;
        self.heal();
        while !self.finished {
            self.step()?;
        }
        self.finished = false;
        self.healed = false;
        for id in self.judge.newest_members().all() {
            self.compare_digest(id)?;
        }
        Ok(())
    }

    /// The simulated time.
    pub fn now(&self) -> Micros {
        self.now
    }

    /// The simulated time of the next event.
    pub fn next_event_at(&self) -> Option<Micros> {
        self.queue.first_key_value().map(|((at, _), _)| *at)
    }

    /// Lets the time pass until `at`, but not beyond the next event.
    pub fn idle_until(&mut self, at: Micros) {
        self.now = self.now.max(at.min(self.next_event_at().unwrap_or(at)));
    }

    /// Whether the network carries messages from one node to another.
    pub fn connects(&self, from: NodeId, to: NodeId) -> bool {
        from == to || self.network.carries(from, to)
    }

    /// The machine of a node, unless that is down, paused or halted.
    pub fn machine_of(&mut self, node: NodeId) -> Option<&mut dyn RunningMachine> {
        let process = self.processes.get_mut(&node).filter(|process| process.paused_until <= self.now)?;
        Some(&mut *process.running.as_mut().filter(|running| !running.is_halted())?.machine)
    }

    /// The running machine that has applied most.
    pub fn newest_machine(&mut self) -> Option<&mut dyn RunningMachine> {
        let running = self.processes.values_mut().filter_map(|process| process.running.as_mut());
        Some(&mut *running.max_by_key(|running| running.machine.applied_index())?.machine)
    }

    /// The node that leads in the highest term.
    pub fn current_leader(&self) -> Option<NodeId> {
        self.leader()
    }

    /// All nodes, by id.
    pub fn nodes(&self) -> impl Iterator<Item = NodeState> + '_ {
        self.processes.values().map(|process| {
            let raft = process.running.as_ref().map(|running| running.node.raft());
            let leads = raft.filter(|raft| raft.role() == Role::Leader).map(telegraft_raft::Raft::term);
            NodeState { id: process.id, incarnation: process.incarnation, runs: raft.is_some(), leads }
        })
    }

    /// The checkers.
    pub fn judge(&self) -> &Judge {
        &self.judge
    }

    /// The state digest of a running node, and the index at which it holds.
    ///
    /// # Errors
    /// Fails if no node runs, or if its machine cannot compute the digest.
    pub fn state_digest(&mut self) -> Result<(Index, String), Violation> {
        let mut running = self.processes.values_mut().filter_map(|process| process.running.as_mut());
        match running.next().map(|running| running.machine.state_digest()) {
            Some(Ok(digest)) => Ok(digest),
            Some(Err(fault)) => violation('P', chain(&fault)),
            None => violation('V', "no node runs"),
        }
    }

    /// The effect digest of a running node, and its index. `None` if the machines have no such digest.
    pub fn effect_digest(&self) -> Option<(Index, [u8; 32])> {
        let mut running = self.processes.values().filter_map(|process| process.running.as_ref());
        running.next().and_then(|running| running.machine.effect_digest())
    }

    /// The digest of all events so far.
    pub fn digest(&self) -> Digest {
        self.trace.digest()
    }

    /// Takes the lines of the trace so far, if it was requested.
    pub fn take_lines(&mut self) -> Vec<String> {
        std::mem::replace(&mut self.trace, crate::trace::Trace::new(false)).into_lines()
    }

    /// The time that is added to simulated time when nodes stamp commands.
    pub(crate) fn epoch(&self) -> Micros {
        if self.external.is_some() { EPOCH + self.clock_offset } else { 0 }
    }
}

impl Settings {
    /// Settings of nodes that are configured as on real hosts: pre-vote, check-quorum, read-index reads. The seed
    /// decides the rates of their clocks.
    pub fn for_hosts(seed: u64, hosts: u64) -> Self {
        let mut rng = Rng::with_seed(seed ^ 0x0040_57ed);
        let clock = |_| crate::settings::NodeSettings {
            pre_vote: true,
            check_quorum: true,
            clock_ppm: rng.u64(999_000..=1_001_000),
        };
        Settings {
            seed,
            machine: crate::settings::MachineKind::Wasm,
            live: false,
            voters: hosts,
            spares: 0,
            nodes: (0..hosts).map(clock).collect(),
            lease: false,
            quiesce_after_ticks: None,
            inflight_messages_max: 256,
            inflight_bytes_max: 0,
            message_bytes_max: 1 << 20,
            committed_bytes_max: 16 << 20,
            step_down_on_removal: true,
            faults_for: 0,
            clients: 0,
            think: 0,
            keys: 0,
            permanent_cut: false,
            loss: false,
            rates: crate::settings::Rates::default(),
            second: None,
        }
    }
}
