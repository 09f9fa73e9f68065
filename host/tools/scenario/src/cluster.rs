//! A cluster in one process: whole hosts (consensus core, node loop, Wasm machine with SQLite) in simulated time, drawn
//! from one seed. Owns the path from a call to its reply, the events, and their record.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use fastrand::Rng;
use serde_json::Value;
use telegraft_ports::Rejection;
use telegraft_proto::internal::command::Body;
use telegraft_raft::Index;
use telegraft_sim::{
    driver::{NODE_ITSELF, NodeState, Notice},
    settings::Micros,
    trace::Digest,
};

use crate::{
    client::{ANSWER_TIMEOUT_US, Answer, CLIENT_TIMERS, Client, ClientRequest, Stream},
    event::{Chaos, Event, Host, RESTART},
    failure::Failure,
    machine::{FIRST, MAIN, Machine, MachineSpec},
    open_call::OpenCall,
    outgoing::{Environment, OutgoingCalls},
    service::{Method, Module},
    tally::{Story, Tally},
    unnoticed::FailureLog,
};

/// The owner number of timers that end faults between clients and hosts.
pub(crate) const DELIVERY_TIMERS: u64 = 1;
/// The owner number of timers for random events.
pub(crate) const RANDOM_EVENT_TIMERS: u64 = 2;
/// The owner number of timers that callers set.
const CALLER_TIMERS: u64 = 3;
/// The owner number of timers that only cause a step when something is due for the modules' calls.
pub(crate) const SENDER_TIMERS: u64 = 4;
/// A duration that is longer than any simulation.
pub(crate) const FOREVER: Micros = 1 << 50;
/// Maximum number of hosts in a cluster.
pub(crate) const HOSTS_MAX: u64 = 9;

/// The settings of a cluster.
#[derive(Clone, Copy, Debug)]
pub struct Setup {
    /// Number of hosts, 1 to 9.
    pub hosts: u64,
    /// Whether modules are activated with `reuse`: one instance for many entries.
    pub reuse: bool,
    /// Random events while calls are in progress.
    pub chaos: Chaos,
    /// Whether to record a story of all events.
    pub story: bool,
}

impl Default for Setup {
    /// Three hosts, a fresh instance for each entry, and no random events. Only durations are random.
    fn default() -> Self {
        Setup { hosts: 3, reuse: false, chaos: Chaos::NONE, story: false }
    }
}

/// A call of the module's service, for [`Cluster::call_concurrently`].
#[derive(Clone, Debug)]
pub struct Call {
    /// Full name of the method, or its bare name if that is unique.
    pub method: String,
    /// The request, as protobuf JSON.
    pub request: Value,
}

impl Call {
    /// Creates a call.
    pub fn new(method: impl Into<String>, request: Value) -> Self {
        Call { method: method.into(), request }
    }
}

/// A cluster in one process, with an active module. The same seed, with the same calls and events, gives exactly the
/// same run.
///
/// ```
/// use serde_json::json;
/// use telegraft_scenario::{Cluster, Failure};
///
/// # fn main() -> Result<(), Failure> {
/// for seed in 0..3 {
///     let mut cluster = Cluster::new(seed, telegraft_modules::KV)?;
///     cluster.call("Put", json!({ "key": "a", "value": "b25l" }))?;
///     cluster.kill_leader()?;
///     cluster.lose_replies(50);
///     let reply = cluster.call("kv.v1.Kv/Put", json!({ "key": "a", "value": "dHdv" }))?;
///     assert_eq!(reply["version"], "2");
///     let Err(Failure::Rejected(rejection)) = cluster.call("Get", json!({ "key": "b" })) else { panic!() };
///     assert_eq!(rejection.message(), "there is no key \"b\"");
///     cluster.check()?;
/// }
/// # Ok(())
/// # }
/// ```
pub struct Cluster {
    /// There is at least one. Their worlds have the same time, and the first one has all timers.
    pub(crate) machines: Vec<Machine>,
    pub(crate) outgoing: OutgoingCalls,
    pub(crate) rng: Rng,
    pub(crate) hosts: u64,
    /// Client 0 is the operator.
    pub(crate) clients: Vec<Client>,
    /// The replies that have not been taken yet, each with the number of its client.
    pub(crate) answers: VecDeque<(usize, Answer)>,
    pub(crate) story: Story,
    pub(crate) tally: Tally,
    /// The failures of the modules' code. Those in the log are added by [`Cluster::check`].
    pub(crate) failure_log: FailureLog,
    /// The streams of a scenario, by their names.
    pub(crate) streams: BTreeMap<String, Stream>,
    /// The calls that a scenario has opened with `as`, by their names.
    pub(crate) open_calls: BTreeMap<String, OpenCall>,
    due_timers: Vec<u64>,
    pub(crate) chaos: Chaos,
    pub(crate) event_rng: Rng,
    /// The random events that are to come, each with the number of its machine.
    pub(crate) scheduled: BTreeMap<u64, (usize, Event)>,
    pub(crate) scheduled_count: u64,
    observed_nodes: Vec<NodeState>,
}

impl Cluster {
    /// Creates a cluster of three hosts with this component uploaded and active.
    ///
    /// # Errors
    /// Fails if a cluster would refuse the component, if its `init` fails, or if this computer has no space for
    /// temporary files.
    pub fn new(seed: u64, module: impl AsRef<[u8]>) -> Result<Self, Failure> {
        let module = Module::new(bytes::Bytes::copy_from_slice(module.as_ref()))?;
        Cluster::with(seed, &module, Setup::default())
    }

    /// Creates a cluster with other settings than [`Cluster::new`].
    ///
    /// # Errors
    /// Those of [`Cluster::new`].
    pub fn with(seed: u64, module: &Module, setup: Setup) -> Result<Self, Failure> {
        Cluster::with_machines(seed, &[MachineSpec::new(MAIN, module.clone())], Environment::default(), setup)
    }

    /// Creates a cluster with these machines, of which there is at least one.
    pub(crate) fn with_machines(
        seed: u64,
        declared: &[MachineSpec],
        outside: Environment,
        setup: Setup,
    ) -> Result<Self, Failure> {
        if !(1..=HOSTS_MAX).contains(&setup.hosts) {
            return Err(Failure::unable(format!("a cluster has 1 to {HOSTS_MAX} hosts, not {}", setup.hosts)));
        }
        let open = |number| Machine::open(declared, number, seed, setup.hosts, setup.reuse);
        let mut cluster = Cluster {
            machines: (0..declared.len()).map(open).collect::<Result<_, _>>()?,
            outgoing: OutgoingCalls::new(seed, outside),
            rng: Rng::with_seed(seed ^ 0x00c1_0573),
            hosts: setup.hosts,
            clients: vec![Client::new(0)],
            answers: VecDeque::new(),
            story: Story(setup.story.then(Vec::new)),
            tally: Tally::default(),
            failure_log: FailureLog::default(),
            streams: BTreeMap::new(),
            open_calls: BTreeMap::new(),
            due_timers: Vec::new(),
            chaos: Chaos::NONE,
            event_rng: Rng::with_seed(seed ^ 0x0c4a_2ce5),
            scheduled: BTreeMap::new(),
            scheduled_count: 0,
            observed_nodes: Vec::new(),
        };
        for (machine, declared) in declared.iter().enumerate() {
            // The first migration reads the settings.
            if let Some(body) = declared.settings_entry() {
                cluster.write_as_operator(machine, "changes the settings".to_owned(), body)?;
            }
            cluster.install(machine, &declared.module)?;
            for body in &declared.uploads {
                cluster.write_as_operator(machine, "uploads a file".to_owned(), body.clone())?;
            }
        }
        cluster.outgoing.may_send = true;
        cluster.chaos = setup.chaos.for_seed(seed);
        cluster.reset_delivery();
        Ok(cluster)
    }

    /// Calls a method as a gRPC client does. A write goes through the log, with a session, and is sent again until it
    /// is answered. A read is linearizable. The request and the reply are protobuf JSON.
    ///
    /// # Errors
    /// Returns [`Failure::Rejected`] if the module refuses the call. Also fails if the module has no such method, or if
    /// a rule is violated.
    pub fn call(&mut self, method: &str, request: Value) -> Result<Value, Failure> {
        let no_caller = None;
        let not_local = None;
        let (method, ask) = self.machines[FIRST].prepare_request(method, &request, no_caller, not_local)?;
        self.begin_request(1, FIRST, ask)?;
        let answer = self.wait_for(1)?;
        decode_answer(&method, answer)
    }

    /// Reads one host's state, which may be outdated.
    ///
    /// # Errors
    /// Those of [`Cluster::call`].
    pub fn read_local(&mut self, host: Host, method: &str, request: Value) -> Result<Value, Failure> {
        let no_caller = None;
        let (method, ask) = self.machines[FIRST].prepare_request(method, &request, no_caller, Some(host))?;
        self.begin_request(1, FIRST, ask)?;
        let answer = self.wait_for(1)?;
        decode_answer(&method, answer)
    }

    /// Makes calls concurrently, each with a client of its own. Returns their replies in the order of the calls.
    ///
    /// # Errors
    /// Those of [`Cluster::call`], except that a rejection is the reply to one call.
    pub fn call_concurrently(&mut self, calls: &[Call]) -> Result<Vec<Result<Value, Rejection>>, Failure> {
        let mut methods = Vec::with_capacity(calls.len());
        for (call, client) in calls.iter().zip(1..) {
            let no_caller = None;
            let not_local = None;
            let (method, ask) =
                self.machines[FIRST].prepare_request(&call.method, &call.request, no_caller, not_local)?;
            self.begin_request(client, FIRST, ask)?;
            methods.push(method);
        }
        let mut answers: BTreeMap<usize, Answer> = BTreeMap::new();
        while answers.len() < calls.len() {
            self.step()?;
            answers.extend(self.answers.drain(..));
        }
        let reply = |(answer, method): (Answer, &Method)| match decode_answer(method, answer) {
            Ok(reply) => Ok(Ok(reply)),
            Err(Failure::Rejected(rejection)) => Ok(Err(rejection)),
            Err(failure) => Err(failure),
        };
        answers.into_values().zip(&methods).map(reply).collect()
    }

    /// Kills the process of the leading host, which restarts half a second later.
    ///
    /// # Errors
    /// Fails if a rule is violated.
    pub fn kill_leader(&mut self) -> Result<(), Failure> {
        let lasting = Duration::from_millis(500);
        self.inject(&Event::Kill { host: Some(Host::Leader), lasting, power: false })
    }

    /// Kills the process of a host, which restarts at once.
    ///
    /// # Errors
    /// Fails if a rule is violated.
    pub fn restart(&mut self, host: Host) -> Result<(), Failure> {
        self.inject(&Event::Kill { host: Some(host), lasting: RESTART, power: false })
    }

    /// Partitions a host from the others, until [`Cluster::heal`].
    ///
    /// # Errors
    /// Fails if a rule is violated.
    pub fn partition(&mut self, host: Host) -> Result<(), Failure> {
        self.inject(&Event::Partition { hosts: vec![host], lasting: None })
    }

    /// Ends all faults: all hosts run and are connected.
    ///
    /// # Errors
    /// Fails if a rule is violated.
    pub fn heal(&mut self) -> Result<(), Failure> {
        self.inject(&Event::Heal)
    }

    /// Makes a host take a snapshot and drop its log up to it. `None`: all hosts.
    ///
    /// # Errors
    /// Fails if a rule is violated.
    pub fn snapshot(&mut self, host: Option<Host>) -> Result<(), Failure> {
        self.inject(&Event::Snapshot { host })
    }

    /// Loses this percentage of all replies to clients, until [`Cluster::heal`].
    pub fn lose_replies(&mut self, percent: u8) {
        // The event affects no host, so it cannot violate a rule.
        let _ = self.inject(&Event::LoseReplies { percent, lasting: None });
    }

    /// Delivers this percentage of clients' requests and replies twice, until [`Cluster::heal`].
    pub fn duplicate_replies(&mut self, percent: u8) {
        let _ = self.inject(&Event::DuplicateReplies { percent, lasting: None });
    }

    /// Lets simulated time pass.
    ///
    /// # Errors
    /// Fails if a rule is violated.
    pub fn run_for(&mut self, time: Duration) -> Result<(), Failure> {
        let until = self.now() + micros(time);
        self.timer(time, u64::MAX);
        while self.now() < until {
            self.step()?;
        }
        self.due_timers.clear();
        Ok(())
    }

    /// Uploads another component and activates it on all hosts at one log index.
    ///
    /// # Errors
    /// Returns [`Failure::Rejected`] if the machine refuses, in which case the previous module stays active.
    pub fn upgrade(&mut self, module: impl AsRef<[u8]>) -> Result<(), Failure> {
        let module = Module::new(bytes::Bytes::copy_from_slice(module.as_ref()))?;
        self.install(FIRST, &module)
    }

    fn install(&mut self, machine: usize, module: &Module) -> Result<(), Failure> {
        for (description, body) in self.machines[machine].installation(module) {
            self.write_as_operator(machine, description, body)?;
        }
        self.machines[machine].record_activation(module);
        Ok(())
    }

    /// Makes a write as the operator, and waits for its reply.
    fn write_as_operator(&mut self, machine: usize, description: String, body: Body) -> Result<(), Failure> {
        let client = 0;
        let no_caller = None;
        self.begin_request(client, machine, ClientRequest::Write(description, body, no_caller))?;
        self.wait_for(0)?.outcome.map(drop).map_err(Failure::Rejected)
    }

    /// Runs the simulation until this client has its reply.
    pub(crate) fn wait_for(&mut self, client: usize) -> Result<Answer, Failure> {
        loop {
            if let Some(at) = self.answers.iter().position(|(number, _)| *number == client)
                && let Some((_, answer)) = self.answers.remove(at)
            {
                return Ok(answer);
            }
            self.step()?;
        }
    }

    /// Processes the next event of all worlds.
    pub(crate) fn step(&mut self) -> Result<(), Failure> {
        let next = self.machines.iter_mut().min_by_key(|machine| machine.world.next_event_at().unwrap_or(Micros::MAX));
        let Some(machine) = next else { return Ok(()) };
        machine.world.step().map_err(|violation| machine.violation_failure(violation))?;
        let now = machine.world.now();
        self.machines.iter_mut().for_each(|machine| machine.world.idle_until(now));
        self.process_notices()?;
        self.run_open_calls()?;
        self.send_calls()
    }

    /// The simulated time.
    pub(crate) fn now(&self) -> Micros {
        self.machines[FIRST].world.now()
    }

    /// The time that all clocks have reached, in microseconds since the Unix epoch.
    pub(crate) fn clock_us(&self) -> u64 {
        self.machines.iter().map(|machine| machine.world.clocks().0).min().unwrap_or_default()
    }

    /// The newest committed entry of each machine.
    pub(crate) fn committed(&self) -> Vec<Index> {
        self.machines.iter().map(|machine| machine.world.judge().commit_index()).collect()
    }

    /// Sets a timer. `owner` is one of the constants for timers, and says who gets `token` when the timer is due.
    pub(crate) fn set_timer(&mut self, delay: Micros, owner: u64, token: u64) {
        self.machines[FIRST].world.set_timer(delay, owner, token);
    }

    /// Processes the notifications from the worlds' hosts.
    pub(crate) fn process_notices(&mut self) -> Result<(), Failure> {
        self.observe();
        let notices: Vec<_> = self.machines.iter_mut().flat_map(|machine| machine.world.take_notices()).collect();
        for notice in notices {
            match notice {
                Notice::Reply { client: NODE_ITSELF, attempt, reply } => self.outgoing.record_reply(attempt, reply),
                Notice::Timer { whose: SENDER_TIMERS, .. } => self.outgoing.wakes_at = None,
                Notice::Reply { client, attempt, reply } => self.handle_client_reply(client, attempt, reply),
                Notice::Timer { whose: CLIENT_TIMERS, which } => self.handle_client_timer(which)?,
                Notice::Timer { whose: DELIVERY_TIMERS, .. } => {
                    self.reset_delivery();
                    self.story.add_line(self.now(), || "requests and replies arrive exactly once again".to_owned());
                }
                Notice::Timer { whose: RANDOM_EVENT_TIMERS, which } => {
                    if let Some((machine, event)) = self.scheduled.remove(&which) {
                        self.inject_for(machine, &event)?;
                    }
                }
                Notice::Timer { which, .. } => self.due_timers.push(which),
            }
        }
        Ok(())
    }

    /// Sets a timer, which [`Cluster::take_timers`] returns when it is due.
    pub(crate) fn timer(&mut self, delay: Duration, token: u64) {
        self.set_timer(micros(delay), CALLER_TIMERS, token);
    }

    /// Returns the timers that are due.
    pub(crate) fn take_timers(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.due_timers)
    }

    /// Records in the story which hosts run, and which one leads.
    fn observe(&mut self) {
        let now = self.now();
        for Machine { world, prefix, leader: last_leader, .. } in &mut self.machines {
            let leader = world.current_leader();
            if leader != std::mem::replace(last_leader, leader) {
                self.tally.leaders += u64::from(leader.is_some());
                let term = world.nodes().find_map(|node| if Some(node.id) == leader { node.leads } else { None });
                self.story.add_line(now, || match (leader, term) {
                    (Some(host), Some(term)) => format!("{prefix}HOST {host} leads in term {term}"),
                    _ => format!("{prefix}NO HOST leads"),
                });
            }
        }
        if self.story.0.is_none() {
            return;
        }
        let nodes: Vec<NodeState> = self.machines[FIRST].world.nodes().collect();
        for node in &nodes {
            let before = self.observed_nodes.iter().find(|before| before.id == node.id);
            let was_running = before.is_some_and(|before| before.runs && before.incarnation == node.incarnation);
            if node.runs && !was_running {
                self.story.add_line(now, || format!("HOST {} starts", node.id));
            }
        }
        self.observed_nodes = nodes;
    }

    /// Counters of all events so far.
    pub fn tally(&self) -> Tally {
        let entries = self.committed().iter().sum();
        Tally { simulated_us: self.now(), entries, ..self.tally.clone() }
    }

    /// A digest of all events so far. Two runs with the same events have the same digest.
    pub fn digest(&self) -> Digest {
        Digest(self.machines.iter().fold(0, |all: u64, machine| all.rotate_left(1) ^ machine.world.digest().0))
    }

    /// The events so far, one line for each, if [`Setup::story`] is set.
    pub fn story(&self) -> &[String] {
        self.story.0.as_deref().unwrap_or_default()
    }

    /// Adds a line to the story. `line` is only called if a story is recorded.
    pub(crate) fn add_to_story(&mut self, line: impl FnOnce() -> String) {
        self.story.add_line(self.now(), line);
    }
}

/// Converts an answer: a reply to JSON, and a rejection to a failure.
pub(crate) fn decode_answer(method: &Method, answer: Answer) -> Result<Value, Failure> {
    match answer.outcome {
        Ok(_) if method.streams => Err(Failure::bad_call(format!("{} has a stream: subscribe to it", method.name))),
        Ok(reply) => method.decode(reply),
        Err(rejection) => Err(Failure::Rejected(rejection)),
    }
}

/// Converts a duration to simulated microseconds.
pub(crate) fn micros(time: Duration) -> Micros {
    Micros::try_from(time.as_micros()).unwrap_or(FOREVER).clamp(1, 100 * ANSWER_TIMEOUT_US)
}
