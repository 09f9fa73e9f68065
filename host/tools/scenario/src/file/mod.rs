//! Reads a scenario's file: parses TOML to steps, and reports every mistake that can be found before a run, with its
//! line. The crate documentation describes the format.

mod calls;
mod machines;
mod raw;

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error,
    ops::Range,
    path::Path,
    time::Duration,
};

use anyhow::Context;
use bytes::Bytes;
use serde_json::Value;
use telegraft_ports::ErrorWithAdvice;
use toml::Spanned;

use self::raw::{OneOrMore, RawChaos, RawFile, RawHost, RawInvariant, RawStep, json, toml_to_json};
use crate::{
    caller,
    cluster::HOSTS_MAX,
    event::{Chaos, Event, Host, RESTART},
    failure::parse_code,
    invariants::Invariant,
    machine::{FIRST, MachineSpec},
    outgoing::Environment,
    scenario::{
        Action, ActionKind, Branch, CallAction, Expectation, ExpectedDetails, Mistake, OpenAction, ReceiveAction,
        Scenario, SendAction, Step,
    },
    service::Module,
    template::{is_name, variables_in},
    time::ADVANCE_MAX,
};

/// Maximum number of a branch's clients, and of repetitions by each client.
const COUNT_MAX: u64 = 1_000;
/// Variables that always exist.
const BUILT_IN: [&str; 3] = ["client", "round", "seed"];

/// What is wrong in a step, and what to do: an error or a text. [`ScenarioReader::mistake_at`] adds the line.
type StepError = Box<dyn Error + Send + Sync>;

/// The name of the event that lets time pass.
const ADVANCE_TIME: &str = "advance-time";
/// The name of the event that waits for the end of all calls.
const SETTLE: &str = "settle";
/// The names of the events between which a machine fires no alarm.
const HOLD_ALARMS: &str = "hold-alarms";
const RELEASE_ALARMS: &str = "release-alarms";

/// All events, with the keys that each of them takes in addition to `event`.
const EVENTS: [(&str, &[&str]); 13] = [
    ("kill-leader", &["lasting"]),
    ("kill", &["host", "lasting"]),
    ("restart", &["host"]),
    ("lose-power", &["host", "lasting"]),
    ("pause", &["host", "lasting"]),
    ("partition", &["host", "lasting"]),
    ("bad-network", &["percent", "lasting"]),
    ("heal", &[]),
    ("snapshot", &["host"]),
    ("transfer-leader", &["to"]),
    ("lose-replies", &["percent", "lasting"]),
    ("duplicate-replies", &["percent", "lasting"]),
    ("upgrade", &["module", "expect_error"]),
];

/// Reads a file from top to bottom. Knows the variables and modules that exist at the current step.
struct ScenarioReader<'a> {
    name: &'a str,
    text: &'a str,
    hosts: u64,
    modules: BTreeMap<String, Module>,
    machines: Vec<MachineSpec>,
    outside: Environment,
    /// The module of each machine that is active at the current step. Calls are checked against it.
    active: Vec<Module>,
    /// The number of the current step's machine.
    machine: usize,
    variables: BTreeSet<String>,
    streams: BTreeSet<String>,
}

impl Scenario {
    /// Reads a scenario for a module. The paths of further modules are relative to its folder.
    ///
    /// # Errors
    /// Returns the first mistake in the file, with its line. Files that are not modules are mistakes too.
    pub fn from_file(path: impl AsRef<Path>, module: &Module) -> Result<Self, Mistake> {
        Self::from_file_with_reader(path.as_ref(), module, &|file| {
            std::fs::read(file).map(Bytes::from).with_context(|| format!("{} cannot be read", file.display()))
        })
    }

    /// Like [`Scenario::from_file`], but `read_module` returns the component for the path of each further module.
    ///
    /// # Errors
    /// Those of [`Scenario::from_file`].
    pub fn from_file_with_reader(
        path: &Path,
        module: &Module,
        read_module: &dyn Fn(&Path) -> anyhow::Result<Bytes>,
    ) -> Result<Self, Mistake> {
        let name = path.display().to_string();
        let text = telegraft_ports::input::text(path).context("it cannot be read");
        let no_line = None;
        let text = text.map_err(|error| Mistake::new(&name, no_line, error))?;
        let folder = path.parent().unwrap_or(Path::new("."));
        read(&name, &text, module.clone(), &|file| read_module(&folder.join(file)))
    }

    /// Reads a scenario from a text, with modules in memory. `modules` returns the bytes of a file that the text names.
    ///
    /// # Errors
    /// Those of [`Scenario::from_file`].
    pub fn from_text(
        name: &str,
        text: &str,
        module: &Module,
        modules: &dyn Fn(&str) -> Result<Bytes, String>,
    ) -> Result<Self, Mistake> {
        read(name, text, module.clone(), &|file| modules(file).map_err(anyhow::Error::msg))
    }
}

/// Reads and checks a scenario's file.
fn read(
    name: &str,
    text: &str,
    module: Module,
    bytes_of: &dyn Fn(&str) -> anyhow::Result<Bytes>,
) -> Result<Scenario, Mistake> {
    let raw: RawFile = toml::from_str(text).map_err(|error| {
        // The error itself would repeat the line.
        Mistake::new(name, error.span().map(|span| line_of(text, &span)), error.message().trim_end())
    })?;
    let mut reader = ScenarioReader {
        name,
        text,
        hosts: 3,
        modules: BTreeMap::new(),
        machines: Vec::new(),
        outside: Environment::default(),
        active: Vec::new(),
        machine: FIRST,
        variables: BUILT_IN.iter().map(|name| (*name).to_owned()).collect(),
        streams: BTreeSet::new(),
    };
    if let Some(hosts) = &raw.hosts {
        reader.hosts = *hosts.get_ref();
        if !(1..=HOSTS_MAX).contains(&reader.hosts) {
            return reader
                .mistake_at(&hosts.span(), format!("a cluster has 1 to {HOSTS_MAX} hosts, not {}", reader.hosts));
        }
    }
    for (alias, file) in &raw.modules {
        let made = bytes_of(file.get_ref()).and_then(|bytes| Ok(Module::new(bytes)?));
        match made.with_context(|| format!("module {alias}")) {
            Ok(module) => reader.modules.insert(alias.clone(), module),
            Err(error) => return reader.mistake_at(&file.span(), error),
        };
    }
    reader.machines = reader.machines(&raw, module, bytes_of)?;
    reader.active = reader.machines.iter().map(|machine| machine.module.clone()).collect();
    reader.outside = reader.outside(&raw)?;
    let chaos = match &raw.chaos {
        None => Chaos::NONE,
        Some(raw) => reader.chaos(raw)?,
    };
    if raw.step.is_empty() {
        let why = "the scenario has no steps: add a [[step]] with a call, a read or an event";
        let no_line = None;
        return Err(Mistake::new(name, no_line, why));
    }
    let steps = raw.step.iter().map(|step| reader.step(step)).collect::<Result<_, _>>()?;
    let invariants = raw.invariant.iter().map(|invariant| reader.invariant(invariant)).collect::<Result<_, _>>()?;
    let expected_failures = reader.expected_failures(&raw)?;
    let ScenarioReader { hosts, modules, machines, outside, .. } = reader;
    Ok(Scenario {
        name: name.to_owned(),
        hosts,
        reuse: raw.reuse,
        chaos,
        machines,
        outside,
        modules,
        steps,
        invariants,
        expected_failures,
    })
}

/// The line in which a span begins. The first line is 1.
fn line_of(text: &str, span: &Range<usize>) -> usize {
    text.bytes().take(span.start).filter(|byte| *byte == b'\n').count() + 1
}

impl ScenarioReader<'_> {
    /// Fails with a mistake in the line in which `span` begins.
    fn mistake_at<T>(&self, span: &Range<usize>, why: impl Into<StepError>) -> Result<T, Mistake> {
        Err(Mistake::new(self.name, Some(line_of(self.text, span)), why))
    }

    /// Checks a probability, which is `usual` if the file gives none.
    fn rate(&self, span: &Range<usize>, name: &str, given: Option<f64>, usual: f64) -> Result<f64, Mistake> {
        match given.unwrap_or(usual) {
            rate if (0.0..=1.0).contains(&rate) => Ok(rate),
            rate => self.mistake_at(span, format!("{name} is a probability from 0 to 1, not {rate}")),
        }
    }

    /// Reads the table `chaos`, and checks its probabilities. Those that the file leaves out get their defaults.
    fn chaos(&self, raw: &Spanned<RawChaos>) -> Result<Chaos, Mistake> {
        let given = raw.get_ref();
        let usual = Chaos::default();
        let rate = |name: &str, given, usual| self.rate(&raw.span(), &format!("chaos.{name}"), given, usual);
        Ok(Chaos {
            kill: rate("kill", given.kill, usual.kill)?,
            lose_power: rate("lose-power", given.lose_power, usual.lose_power)?,
            pause: rate("pause", given.pause, usual.pause)?,
            partition: rate("partition", given.partition, usual.partition)?,
            bad_network: rate("bad-network", given.bad_network, usual.bad_network)?,
            snapshot: rate("snapshot", given.snapshot, usual.snapshot)?,
            transfer_leader: rate("transfer-leader", given.transfer_leader, usual.transfer_leader)?,
            lose_replies: rate("lose-replies", given.lose_replies, usual.lose_replies)?,
            duplicate_replies: rate("duplicate-replies", given.duplicate_replies, usual.duplicate_replies)?,
        })
    }

    /// Reads an invariant. Its SQL is checked in the first seed, when the machine has its tables.
    fn invariant(&self, raw: &Spanned<RawInvariant>) -> Result<Invariant, Mistake> {
        let RawInvariant { sql, machine } = raw.get_ref();
        let machine = self.machine_named(machine.as_deref()).or_else(|why| self.mistake_at(&raw.span(), why))?;
        // As a text of the query, a variable would match no row, and the invariant would always hold.
        let is_in_query =
            |name: &&String| sql.contains(&format!("{{{{{name}}}}}")) || sql.contains(&format!("'${name}'"));
        if let Some(name) = self.variables.iter().find(is_in_query) {
            let why = format!("an invariant cannot use the variable {name}, because it also holds before any step");
            return self.mistake_at(&raw.span(), why);
        }
        Ok(Invariant { line: line_of(self.text, &raw.span()), machine, sql: sql.clone() })
    }

    /// Reads the key `expected_failures`. Files of 0.6.0 may also have `checks = "strict"`, which is always so.
    fn expected_failures(&self, raw: &RawFile) -> Result<Vec<String>, Mistake> {
        if let Some(checks) = raw.checks.as_ref().filter(|checks| checks.get_ref() != "strict") {
            let why =
                "checks are always strict: delete the key checks, and list intended failures in expected_failures";
            return self.mistake_at(&checks.span(), why);
        }
        if let Some(blank) = raw.expected_failures.iter().find(|text| text.get_ref().trim().is_empty()) {
            return self.mistake_at(&blank.span(), "an empty text would expect every failure: write a part of one");
        }
        Ok(raw.expected_failures.iter().map(|text| text.get_ref().clone()).collect())
    }

    /// Reads one step: a single action, or the branches of `parallel`. Afterward, later steps can use the variables
    /// that it saves, except those of branches with several clients or rounds.
    fn step(&mut self, raw: &Spanned<RawStep>) -> Result<Step, Mistake> {
        let step = raw.get_ref();
        let span = raw.span();
        let Some(parallel) = &step.parallel else {
            let action = self.action(raw, &[])?;
            return Ok(Step { branches: vec![Branch { clients: 1, times: 1, after: None, actions: vec![action] }] });
        };
        step.check_keys("a step that is parallel", &["parallel"]).or_else(|message| self.mistake_at(&span, message))?;
        let before = self.variables.clone();
        let mut after = before.clone();
        let mut upgrades = 0;
        let mut branches = Vec::new();
        for raw in parallel {
            // A branch cannot use variables that concurrent branches save.
            self.variables = before.clone();
            let branch = self.branch(raw)?;
            if branch.is_single() {
                after.extend(std::mem::take(&mut self.variables));
            }
            upgrades +=
                branch.actions.iter().filter(|action| matches!(action.kind, ActionKind::Upgrade { .. })).count();
            let repeats_upgrade = upgrades == 1 && !branch.is_single() && has_upgrade(&branch);
            if upgrades > 1 || repeats_upgrade {
                return self
                    .mistake_at(&raw.span(), "only one upgrade can be in progress: move the next one to another step");
            }
            branches.push(branch);
        }
        if branches.is_empty() {
            return self.mistake_at(&span, "parallel is empty: list calls, reads and events");
        }
        self.variables = after;
        Ok(Step { branches })
    }

    /// Reads one element of `parallel`: an action or a list of `steps`, with its clients, repetitions and delay.
    fn branch(&mut self, raw: &Spanned<RawStep>) -> Result<Branch, Mistake> {
        const OWN: [&str; 3] = ["clients", "times", "after"];
        let step = raw.get_ref();
        let span = raw.span();
        let within = |what: &str, number: Option<u64>| match number.unwrap_or(1) {
            number if (1..=COUNT_MAX).contains(&number) => Ok(number),
            number => self.mistake_at(&span, format!("{what} is a number from 1 to {COUNT_MAX}, not {number}")),
        };
        let clients = within("clients", step.clients)?;
        let times = within("times", step.times)?;
        let after = step.after.as_deref().map(parse_duration).transpose().or_else(|why| self.mistake_at(&span, why))?;
        let actions = match &step.steps {
            None => vec![self.action(raw, &OWN)?],
            Some(steps) => {
                step.check_keys("a list of steps", &["steps", "clients", "times", "after"])
                    .or_else(|message| self.mistake_at(&span, message))?;
                steps.iter().map(|raw| self.action(raw, &[])).collect::<Result<_, _>>()?
            }
        };
        Ok(Branch { clients, times, after, actions })
    }

    /// Reads one call, read or event. `more` lists further keys that are allowed.
    fn action(&mut self, raw: &Spanned<RawStep>, more: &[&str]) -> Result<Action, Mistake> {
        let step = raw.get_ref();
        let span = raw.span();
        let line = line_of(self.text, &span);
        self.machine = self.machine_named(step.machine.as_deref()).or_else(|why| self.mistake_at(&span, why))?;
        let of_machine = &[more, &["machine"]].concat();
        let kinds = [
            &step.call,
            &step.read,
            &step.subscribe,
            &step.send,
            &step.receive,
            &step.requests,
            &step.answer,
            &step.event,
        ];
        let what = match kinds {
            [Some(method), None, None, None, None, None, None, None] => {
                self.call_or_read(step, method, /* is_read */ false, of_machine)
            }
            [None, Some(method), None, None, None, None, None, None] => {
                self.call_or_read(step, method, /* is_read */ true, of_machine)
            }
            [None, None, Some(method), None, None, None, None, None] => self.subscribe(step, method, of_machine),
            [None, None, None, Some(stream), None, None, None, None] => self.send(step, stream, more),
            [None, None, None, None, Some(stream), None, None, None] => self.receive(step, stream, more),
            [None, None, None, None, None, Some(url), None, None] => self.requests(step, url, of_machine),
            [None, None, None, None, None, None, Some(to), None] => self.answer(step, to, of_machine),
            [None, None, None, None, None, None, None, Some(event)] => match event.as_str() {
                ADVANCE_TIME => advance_time(step, more),
                SETTLE => plain_event(step, SETTLE, ActionKind::Settle, more),
                HOLD_ALARMS => plain_event(step, HOLD_ALARMS, ActionKind::HoldAlarms, of_machine),
                RELEASE_ALARMS => plain_event(step, RELEASE_ALARMS, ActionKind::ReleaseAlarms, of_machine),
                _ => self.event(step, event, more),
            },
            _ => Err(format!(
                "a step is one of call, read, subscribe, send, receive, requests, answer, event or parallel; this one has {}",
                if step.keys().is_empty() { "nothing".to_owned() } else { step.keys().join(", ") }
            )
            .into()),
        };
        match what {
            Ok(what) => Ok(Action { line, machine: self.machine, kind: what }),
            Err(why) => self.mistake_at(&span, why),
        }
    }

    /// Reads a step `call`, or a step `read` if `is_read`. `more` lists further keys that are allowed.
    fn call_or_read(
        &mut self,
        step: &RawStep,
        name: &str,
        is_read: bool,
        more: &[&str],
    ) -> Result<ActionKind, StepError> {
        if let Some(call_name) = &step.r#as {
            return self.open(step, name, call_name, more);
        }
        let mut allowed = vec!["request", "caller", "expect", "expect_error", "may_fail", "save"];
        allowed.extend(if is_read { &["read", "consistency", "host", "live"][..] } else { &["call"] });
        allowed.extend(more);
        step.check_keys(if is_read { "a read" } else { "a call" }, &allowed)?;
        Ok(ActionKind::Call(Box::new(self.request(step, name)?)))
    }

    /// Reads a step `call` or `read` whose key `as` is `name`. Later steps may send to that name, and receive from it.
    /// `more` lists further keys that are allowed.
    fn open(&mut self, step: &RawStep, method: &str, name: &str, more: &[&str]) -> Result<ActionKind, StepError> {
        step.check_keys("a call with as", &[&["call", "read", "as", "request", "caller"], more].concat())
            .map_err(|why| format!("{why}; a later step receive checks its result"))?;
        let CallAction { method, request, caller, .. } = self.request(step, method)?;
        self.check_known(variables_in(&Value::from(name)))?;
        self.streams.insert(name.to_owned());
        let request = step.request.is_some().then_some(request);
        Ok(ActionKind::Open(Box::new(OpenAction { name: name.to_owned(), method, request, caller })))
    }

    /// Reads a step `subscribe`. Its stream is named by `as`, or else after the method. Unless the step expects an
    /// error, that name is remembered, so that later steps `receive` may use it. `more` lists further keys that are
    /// allowed.
    fn subscribe(&mut self, step: &RawStep, method: &str, more: &[&str]) -> Result<ActionKind, StepError> {
        step.check_keys("subscribe", &[&["subscribe", "as", "request", "caller", "expect_error"], more].concat())?;
        let mut asking = self.request(step, method)?;
        let name = step.r#as.clone().unwrap_or_else(|| method.to_owned());
        self.check_known(variables_in(&Value::from(&*name)))?;
        if step.expect_error.is_none() {
            self.streams.insert(name.clone());
        }
        asking.stream = Some(name);
        Ok(ActionKind::Call(Box::new(asking)))
    }

    /// Refuses the name of a stream that no earlier step has opened.
    fn check_stream(&self, stream: &str) -> Result<(), String> {
        let has_variables = |name: &str| !variables_in(&Value::from(name)).is_empty();
        // A name with variables is known only during the run, so it could match any other.
        if has_variables(stream) || self.streams.iter().any(|known| known == stream || has_variables(known)) {
            return Ok(());
        }
        let known: Vec<&str> = self.streams.iter().map(String::as_str).collect();
        let advice = if known.is_empty() {
            "subscribe first, or name a call with as".to_owned()
        } else {
            format!("there are {}", known.join(", "))
        };
        Err(format!("there is no stream {stream:?} at that point; {advice}"))
    }

    /// Reads a step `send`. `more` lists further keys that are allowed.
    fn send(&self, step: &RawStep, stream: &str, more: &[&str]) -> Result<ActionKind, StepError> {
        step.check_keys("send", &[&["send", "request", "end"], more].concat())?;
        self.check_stream(stream)?;
        let request = json(step.request.as_ref())?;
        let ends = step.end == Some(true);
        if request.is_none() && !ends {
            return Err("send needs a request, end = true, or both".into());
        }
        self.check_known(request.iter().chain([&Value::from(stream)]).flat_map(variables_in))?;
        Ok(ActionKind::Send(Box::new(SendAction { stream: stream.to_owned(), request, ends })))
    }

    /// Reads a step `receive`, whose `stream` an earlier step must have opened. `more` lists further keys that are
    /// allowed.
    fn receive(&mut self, step: &RawStep, stream: &str, more: &[&str]) -> Result<ActionKind, StepError> {
        step.check_keys("receive", &[&["receive", "expect", "expect_error", "end", "save"], more].concat())?;
        self.check_stream(stream)?;
        let messages = json(step.expect.as_ref())?;
        if messages.as_ref().is_some_and(|messages| !messages.is_array()) {
            return Err("receive expects a list of messages: write expect = [{ ... }], or [] for none".into());
        }
        self.check_known(messages.iter().chain([&Value::from(stream)]).flat_map(variables_in))?;
        let expect = self.expect(step, messages)?;
        let save = self.save(step, &expect)?;
        Ok(ActionKind::Receive(Box::new(ReceiveAction { stream: stream.to_owned(), expect, ends: step.end, save })))
    }

    /// Reads what a call, a read or a subscription asks of the method `name`, and what it expects.
    fn request(&mut self, step: &RawStep, name: &str) -> Result<CallAction, StepError> {
        let candidates = [&self.active[self.machine], &self.machines[self.machine].module];
        let Some((module, method)) =
            candidates.into_iter().find_map(|module| Some((module.label(), module.method(name)?.clone())))
        else {
            return Err(format!(
                "no module that is active at that point has exactly one method {name:?}; {}",
                self.active[self.machine].describe_methods()
            )
            .into());
        };
        if method.runs_in_steps() && (step.r#as.is_none() || step.subscribe.is_some()) {
            return Err(
                format!("{} of {module} has a stream, but is no subscription: use call with as", method.name).into()
            );
        }
        if method.streams != step.subscribe.is_some() {
            let instead =
                if method.streams { "has a stream: use subscribe" } else { "has no stream: use call or read" };
            return Err(format!("{} of {module} {instead}", method.name).into());
        }
        if step.read.is_some() && !method.query {
            return Err(format!("{} of {} is a write: use call instead of read", method.name, module).into());
        }
        let request = json(step.request.as_ref())?.unwrap_or_else(|| Value::Object(serde_json::Map::new()));
        let used = variables_in(&request);
        // A request with variables can be encoded only during the run.
        if used.is_empty() {
            method.encode(&request)?;
        }
        let reply = json(step.expect.as_ref())?;
        let caller = step.caller.as_ref().map(toml_to_json);
        caller.as_ref().map(caller::parse_caller).transpose()?;
        self.check_known(used.into_iter().chain(reply.iter().chain(&caller).flat_map(variables_in)))?;
        let expect = self.expect(step, reply)?;
        let save = self.save(step, &expect)?;
        let local = match (step.consistency.as_deref(), &step.host) {
            (None | Some("linearizable"), None) => None,
            (Some("local"), None) => Some(Host::Follower),
            (None | Some("local"), Some(OneOrMore::One(host))) => Some(self.host(host)?),
            (Some("linearizable"), Some(_)) => {
                return Err(
                    "a linearizable read is the same on any host: remove host, or set consistency = \"local\"".into()
                );
            }
            (_, Some(OneOrMore::More(_))) => return Err("a read asks one host".into()),
            (Some(other), _) => {
                return Err(format!("consistency is \"linearizable\" or \"local\", not {other:?}").into());
            }
        };
        let method = method.name.clone();
        Ok(CallAction { method, request, caller, local, is_live: step.live == Some(true), stream: None, expect, save })
    }

    /// Refuses variables that no earlier step has saved.
    fn check_known(&self, used: impl IntoIterator<Item = String>) -> Result<(), String> {
        let Some(name) = used.into_iter().find(|name| !self.variables.contains(name)) else { return Ok(()) };
        let known: Vec<&str> = self.variables.iter().map(String::as_str).collect();
        Err(format!("there is no variable {name:?} at that point; there are {}", known.join(", ")))
    }

    /// Reads the variables that a step saves, which later steps can use.
    fn save(&mut self, step: &RawStep, expect: &Expectation) -> Result<BTreeMap<String, String>, StepError> {
        let save = step.save.clone().unwrap_or_default();
        for name in save.keys() {
            if !is_name(name) || BUILT_IN.contains(&name.as_str()) {
                return Err(format!(
                    "{name:?} cannot be a variable: use letters, digits and _, and none of {}",
                    BUILT_IN.join(", ")
                )
                .into());
            }
        }
        if !save.is_empty() && matches!(expect, Expectation::Rejection { .. }) {
            return Err("a call that must be refused has no reply to save from".into());
        }
        self.variables.extend(save.keys().cloned());
        Ok(save)
    }

    /// Combines a step's expected `reply` with its keys `expect_error` and `may_fail`.
    fn expect(&self, step: &RawStep, reply: Option<Value>) -> Result<Expectation, String> {
        let rejection = step.expect_error.as_ref();
        match (&step.may_fail, rejection) {
            (Some(_), Some(_)) => {
                Err("expect_error says that it must fail, may_fail that it may: remove one of them".to_owned())
            }
            (None, Some(_)) if reply.is_some() => {
                Err("expect is for a reply and expect_error for a refusal: remove one of them".to_owned())
            }
            (None, Some(raw)) => {
                let code = raw.code.as_deref().map(parse_code).transpose()?;
                let details = raw.details.as_ref().map(|details| ExpectedDetails {
                    list: details.iter().map(toml_to_json).collect(),
                    modules: self.active.iter().chain(self.modules.values()).cloned().collect(),
                });
                Ok(Expectation::Rejection { code, message: raw.message.clone(), details })
            }
            (Some(codes), None) => {
                let names = match codes {
                    OneOrMore::One(name) => std::slice::from_ref(name),
                    OneOrMore::More(names) => names,
                };
                Ok(Expectation::ReplyOr(names.iter().map(|name| parse_code(name)).collect::<Result<_, _>>()?, reply))
            }
            (None, None) => Ok(Expectation::Reply(reply)),
        }
    }

    /// Reads a step `event`, other than those of time and alarms. `more` lists further keys that are allowed.
    fn event(&mut self, step: &RawStep, name: &str, more: &[&str]) -> Result<ActionKind, StepError> {
        if name == "wait" {
            let allowed: Vec<&str> = ["event", "lasting"].iter().chain(more).copied().collect();
            step.check_keys("wait", &allowed)?;
            let lasting = step.lasting.as_deref().ok_or("wait needs lasting, for example lasting = \"200ms\"")?;
            return Ok(ActionKind::Wait(parse_duration(lasting)?));
        }
        let Some((_, keys)) = EVENTS.iter().find(|(known, _)| *known == name) else {
            let others = ["wait", ADVANCE_TIME, SETTLE, HOLD_ALARMS, RELEASE_ALARMS];
            let names: Vec<&str> = EVENTS.iter().map(|(name, _)| *name).chain(others).collect();
            return Err(format!("there is no event {name:?}; there are {}", names.join(", ")).into());
        };
        let takes_machine = keys.iter().any(|key| ["host", "to", "module"].contains(key)) || name == "kill-leader";
        let mut allowed = [&["event"][..], keys, more].concat();
        allowed.extend(takes_machine.then_some("machine"));
        step.check_keys(name, &allowed)?;
        let lasting = step.lasting.as_deref().map(parse_duration).transpose()?;
        let lasting_or_default = lasting.unwrap_or(Duration::from_millis(500));
        let percent = match step.percent.unwrap_or(50) {
            percent if percent <= 100 => percent,
            percent => return Err(format!("percent is at most 100, not {percent}").into()),
        };
        let is_for_all = matches!(&step.host, Some(OneOrMore::One(RawHost::Name(name))) if name == "all");
        if is_for_all && !["kill", "restart", "lose-power", "snapshot"].contains(&name) {
            return Err(format!("{name} cannot apply to all hosts").into());
        }
        let hosts = match &step.host {
            None => Vec::new(),
            Some(_) if is_for_all => Vec::new(),
            Some(OneOrMore::One(host)) => vec![self.host(host)?],
            Some(OneOrMore::More(hosts)) => hosts.iter().map(|host| self.host(host)).collect::<Result<_, _>>()?,
        };
        let single_host = match hosts[..] {
            [] => None,
            [host] => Some(host),
            _ if name == "partition" => None,
            _ => return Err(format!("{name} takes one host; write a step for each").into()),
        };
        // For events that can apply to all hosts: `None` stands for all, and the leader is the default.
        let target = if is_for_all { None } else { Some(single_host.unwrap_or(Host::Leader)) };
        Ok(ActionKind::Event(match name {
            "kill-leader" => Event::Kill { host: Some(Host::Leader), lasting: lasting_or_default, power: false },
            "kill" => Event::Kill { host: target, lasting: lasting_or_default, power: false },
            "restart" => Event::Kill { host: target, lasting: RESTART, power: false },
            "lose-power" => Event::Kill { host: target, lasting: lasting_or_default, power: true },
            "pause" => Event::Pause { host: single_host.unwrap_or(Host::Leader), lasting: lasting_or_default },
            "partition" if hosts.is_empty() => Event::Partition { hosts: vec![Host::Leader], lasting },
            "partition" => Event::Partition { hosts, lasting },
            "bad-network" => Event::BadNetwork { percent: step.percent.map_or(20, |_| percent), lasting },
            "heal" => Event::Heal,
            "snapshot" => Event::Snapshot { host: if step.host.is_none() { None } else { target } },
            "transfer-leader" => {
                let to = step.to.as_ref().map(|to| self.host(to)).transpose()?;
                Event::TransferLeader { to: to.unwrap_or(Host::Follower) }
            }
            "lose-replies" => Event::LoseReplies { percent, lasting },
            "duplicate-replies" => Event::DuplicateReplies { percent, lasting },
            _ => return Ok(self.upgrade(step)?),
        }))
    }

    /// Reads an `upgrade`. Unless it must be refused, later steps are checked against the new module.
    fn upgrade(&mut self, step: &RawStep) -> Result<ActionKind, String> {
        let known: Vec<&str> = self.modules.keys().map(String::as_str).collect();
        let alias = step.module.clone().unwrap_or_default();
        let Some(module) = self.modules.get(&alias) else {
            return Err(format!(
                "upgrade needs module, one of those in [modules]{}",
                if known.is_empty() {
                    ", as v2 = \"poll-v2.wasm\"".to_owned()
                } else {
                    format!(": {}", known.join(", "))
                }
            ));
        };
        let no_reply = None;
        let expect = self.expect(step, no_reply)?;
        if matches!(expect, Expectation::Reply(_)) {
            self.active[self.machine] = module.clone();
        }
        Ok(ActionKind::Upgrade { module: alias, expect })
    }

    /// Reads how a step names a host: by its number, which the scenario's cluster must have, or by its role.
    fn host(&self, raw: &RawHost) -> Result<Host, String> {
        match raw {
            RawHost::Number(id) if (1..=self.hosts).contains(id) => Ok(Host::Number(*id)),
            RawHost::Name(name) if name == "leader" => Ok(Host::Leader),
            RawHost::Name(name) if name == "follower" => Ok(Host::Follower),
            RawHost::Number(id) => Err(format!("there is no host {id}: they are numbered 1 to {}", self.hosts)),
            RawHost::Name(name) => Err(format!(
                "{name:?} is not a host: write \"leader\", \"follower\" or a number from 1 to {}",
                self.hosts
            )),
        }
    }
}

fn has_upgrade(branch: &Branch) -> bool {
    branch.actions.iter().any(|action| matches!(action.kind, ActionKind::Upgrade { .. }))
}

/// Reads an event that has no keys of its own. `more` lists further keys that are allowed.
fn plain_event(step: &RawStep, name: &str, kind: ActionKind, more: &[&str]) -> Result<ActionKind, StepError> {
    step.check_keys(name, &[&["event"], more].concat())?;
    Ok(kind)
}

/// Reads the event `advance-time`, whose key `by` says how far the clocks jump. `more` lists further keys that are
/// allowed.
fn advance_time(step: &RawStep, more: &[&str]) -> Result<ActionKind, StepError> {
    step.check_keys(ADVANCE_TIME, &[&["event", "by"], more].concat())?;
    let text = step.by.as_deref().ok_or("advance-time needs by, for example by = \"2h\"")?;
    match humantime::parse_duration(text) {
        Ok(by) if by <= ADVANCE_MAX => Ok(ActionKind::AdvanceTime(by)),
        Ok(_) => Err(format!("the time advances by at most 100 years, not by {text}").into()),
        Err(error) => {
            let error = anyhow::Error::new(ErrorWithAdvice::new(error, "Write \"90s\", \"2h\" or \"30d\""));
            Err(error.context(format!("{text:?} is not a time")).into())
        }
    }
}

/// Parses a span of simulated time, such as that of a wait. It must be more than zero, and at most ten minutes.
fn parse_duration(text: &str) -> Result<Duration, StepError> {
    match humantime::parse_duration(text) {
        Ok(time) if !time.is_zero() && time <= Duration::from_secs(600) => Ok(time),
        Ok(_) => Err(format!("{text:?} is not a valid time for a simulation: use 1us to 10m").into()),
        Err(error) => {
            let error = anyhow::Error::new(ErrorWithAdvice::new(error, "Write \"200ms\" or \"2s\""));
            Err(error.context(format!("{text:?} is not a time")).into())
        }
    }
}
