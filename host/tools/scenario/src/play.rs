//! Plays one seed of a scenario: its steps in order, in a cluster of their own, and then the checks that hold for every
//! module. Owns the state of each branch, its variables, and the name of the step in a failure.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use serde_json::Value;
use telegraft_ports::Rejection;
use telegraft_proto::internal::{Caller, command::Body};
use telegraft_sim::{judge::Violation, panics::catch_panic, settings::Micros, trace::Digest};

use crate::{
    caller,
    client::{Answer, ClientRequest},
    cluster::{Cluster, Setup, decode_answer},
    failure::Failure,
    invariants::{StepStart, check_invariants},
    machine::FIRST,
    matching::{difference_at, find},
    pending::CallWait,
    scenario::{
        Action, ActionKind, Branch, CallAction, CallSelection, Expectation, ManualAnswer, Mismatch, OpenAction,
        ReceiveAction, Scenario, SendAction, Step,
    },
    service::{Method, Module},
    step_failure::StepFailure,
    streams::{MessageWait, POLL_INTERVAL},
    tally::Tally,
    template::{Variables, fill},
    time::TimeAdvance,
    unnoticed::{ModuleFailure, is_crash},
};

/// How long a local read is retried until the reply is as expected, in simulated microseconds.
const LOCAL_READ_TIMEOUT_US: Micros = 20_000_000;
/// Pause between two attempts of a local read.
const LOCAL_READ_RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The result of one seed.
#[derive(Clone, Debug)]
pub struct SeedResult {
    /// The seed's number.
    pub seed: u64,
    /// The failure, if there was one.
    pub wrong: Option<StepFailure>,
    /// Counters of the events.
    pub tally: Tally,
    /// A digest of all events. Two runs with the same events have the same digest.
    pub digest: Digest,
    /// The events as lines, if a story was requested.
    pub story: Vec<String>,
}

/// The state of one client in a branch.
struct Task<'a> {
    branch: &'a Branch,
    /// The client's number in the cluster.
    client: usize,
    variables: Variables,
    round: u64,
    /// Index of the client's next action in the branch.
    next: usize,
    state: TaskState<'a>,
}

/// What a client of a branch is doing.
enum TaskState<'a> {
    /// The client can continue.
    Ready,
    /// The client waits for a timer.
    Sleeping,
    /// The client waits for the reply to a call.
    AwaitingReply {
        asking: &'a CallAction,
        method: Method,
        ask: Box<ClientRequest>,
        since: Micros,
    },
    /// The client waits until the operator's writes are answered.
    Upgrading {
        module: &'a Module,
        expect: &'a Expectation,
        rest: VecDeque<(String, Body)>,
    },
    /// The client waits, since this time, until the module has handled what it has sent in the open call with this
    /// name.
    Delivering(String, Micros),
    /// The client waits for the messages of a stream.
    Receiving(&'a ReceiveAction, MessageWait),
    /// The client waits until the time has advanced.
    AdvancingTime(TimeAdvance),
    /// The client waits for requests, or with an answer for a pending call.
    AwaitingCalls(&'a CallSelection, Option<&'a ManualAnswer>, CallWait),
    /// The client waits until its answer to a call is applied.
    Answering(&'a ManualAnswer),
    Done,
}

impl Scenario {
    /// Plays one seed. `story` says whether the events are recorded as lines, which does not change them.
    pub fn play(&self, seed: u64, story: bool) -> SeedResult {
        let setup = Setup { hosts: self.hosts, reuse: self.reuse, chaos: self.chaos, story };
        let no_line = None;
        let setup_failure = |failure: &Failure| StepFailure::from_failure(no_line, "installing the module", failure);
        let mut wrong = None;
        let mut cluster = None;
        let ended = catch_panic(|| {
            match Cluster::with_machines(seed, &self.machines, self.outside.clone(), setup) {
                Err(failure) => wrong = Some(setup_failure(&failure)),
                Ok(new_cluster) => wrong = self.play_steps(seed, cluster.insert(new_cluster)).err(),
            };
        });
        if let Err(what) = ended {
            let broken = Failure::Broken(Violation { checker: 'P', what: format!("panic: {what}") });
            let no_line = None;
            wrong = Some(StepFailure::from_failure(no_line, "the simulated cluster", &broken));
        }
        let Some(mut cluster) = cluster else {
            return SeedResult { seed, wrong, tally: Tally::default(), digest: Digest(0), story: Vec::new() };
        };
        if let Some(wrong) = &wrong {
            cluster.add_to_story(|| format!("WRONG in {}: {}", wrong.step, wrong.what));
        }
        let tally = cluster.tally();
        let digest = cluster.digest();
        let story = cluster.story().to_vec();
        SeedResult { seed, wrong, tally, digest, story }
    }

    fn play_steps(&self, seed: u64, cluster: &mut Cluster) -> Result<(), StepFailure> {
        let mut variables = Variables::from([("seed".to_owned(), Value::from(seed))]);
        // Open calls get the clients after those of the branches.
        let count_clients = |step: &Step| step.branches.iter().map(|branch| branch.clients as usize).sum::<usize>();
        cluster.create_clients(self.steps.iter().map(count_clients).max().unwrap_or_default());
        let mut starts = Vec::new();
        let played = self.steps.iter().try_for_each(|step| {
            starts.push(StepStart { line: step.first().map(|action| action.line), committed: cluster.committed() });
            self.play_step(cluster, step, &mut variables)
        });
        let checked = played.and_then(|()| {
            let no_line = None;
            let checked = cluster.check();
            checked.map_err(|failure| StepFailure::from_failure(no_line, "the check after the last step", &failure))
        });
        // A violated invariant comes first, because it is often why a later step has failed.
        check_invariants(&self.invariants, cluster, &starts)?;
        checked?;
        cluster.failure_log.check(&self.expected_failures)
    }

    /// Runs all clients of a step's branches until each is done. A task's timers have its index in `tasks` as their
    /// token, and its client has that index plus 1, because client 0 is the operator.
    fn play_step(&self, cluster: &mut Cluster, step: &Step, variables: &mut Variables) -> Result<(), StepFailure> {
        let mut tasks = Vec::new();
        for branch in &step.branches {
            for number in 1..=branch.clients {
                let mut variables = variables.clone();
                variables.insert("client".to_owned(), Value::from(number));
                let state = if let Some(after) = branch.after {
                    cluster.timer(after, tasks.len() as u64);
                    TaskState::Sleeping
                } else {
                    TaskState::Ready
                };
                tasks.push(Task { branch, client: tasks.len() + 1, variables, round: 1, next: 0, state });
            }
        }
        loop {
            for (number, task) in tasks.iter_mut().enumerate() {
                while matches!(task.state, TaskState::Ready) {
                    self.start_next(cluster, task, number)?;
                }
            }
            if tasks.iter().all(|task| matches!(task.state, TaskState::Done)) {
                break;
            }
            // A failure while several branches run cannot be attributed to one of them.
            let blamed_action = if let [task] = &tasks[..] { task.action() } else { step.first() };
            cluster.step().map_err(|failure| step_failure(blamed_action, &failure))?;
            while let Some((client, answer)) = cluster.answers.pop_front() {
                let is_recipient = |task: &&mut Task<'_>| match &task.state {
                    TaskState::Upgrading { .. } => client == 0,
                    _ => task.client == client,
                };
                if let Some(task) = tasks.iter_mut().find(is_recipient) {
                    self.handle_answer(cluster, task, answer)?;
                }
            }
            for token in cluster.take_timers() {
                let Some(task) = usize::try_from(token).ok().and_then(|token| tasks.get_mut(token)) else { continue };
                // Either a read must be retried, or a pause has ended.
                match std::mem::replace(&mut task.state, TaskState::Ready) {
                    TaskState::AwaitingReply { asking, method, ask, since } => {
                        cluster
                            .begin_request(task.client, task.machine(), ClientRequest::clone(&ask))
                            .map_err(|failure| step_failure(task.action(), &failure))?;
                        task.state = TaskState::AwaitingReply { asking, method, ask, since };
                    }
                    TaskState::Sleeping | TaskState::Ready => {}
                    other => task.poll(cluster, other)?,
                }
            }
        }
        for task in tasks.into_iter().filter(|task| task.branch.is_single()) {
            variables.extend(task.variables);
        }
        Ok(())
    }

    /// Starts the next action of the task with the index `number`, or its next round, or marks it as done.
    fn start_next<'a>(&'a self, cluster: &mut Cluster, task: &mut Task<'a>, number: usize) -> Result<(), StepFailure> {
        let Some(action) = task.branch.actions.get(task.next) else {
            task.round += 1;
            task.next = 0;
            if task.round > task.branch.times {
                task.state = TaskState::Done;
            }
            return Ok(());
        };
        task.next += 1;
        let failed = |failure: &Failure| step_failure(Some(action), failure);
        let machine = action.machine;
        task.variables.insert("round".to_owned(), Value::from(task.round));
        match &action.kind {
            ActionKind::Call(asking) => {
                let request =
                    fill(&asking.request, &task.variables).map_err(|what| failed(&Failure::bad_call(what)))?;
                let caller = task.caller(asking.caller.as_ref()).map_err(|failure| failed(&failure))?;
                let prepared =
                    cluster.machines[machine].prepare_request(&asking.method, &request, caller, asking.local);
                let (method, ask) = prepared.map_err(|failure| failed(&failure))?;
                if asking.is_live {
                    cluster.machines[machine].keep_live(&ask);
                }
                cluster.begin_request(task.client, machine, ask.clone()).map_err(|failure| failed(&failure))?;
                task.state = TaskState::AwaitingReply { asking, method, ask: Box::new(ask), since: cluster.now() };
            }
            ActionKind::Open(open) => {
                let name = task.open_call(cluster, open).map_err(|failure| failed(&failure))?;
                let since = cluster.now();
                task.poll(cluster, TaskState::Delivering(name, since))?;
            }
            ActionKind::Send(send) => {
                let name = task.send_message(cluster, send).map_err(|failure| failed(&failure))?;
                let since = cluster.now();
                task.poll(cluster, TaskState::Delivering(name, since))?;
            }
            ActionKind::Event(event) => {
                cluster.inject_for(machine, event).map_err(|failure| failed(&failure))?;
            }
            ActionKind::Wait(time) => {
                cluster.timer(*time, number as u64);
                task.state = TaskState::Sleeping;
            }
            ActionKind::AdvanceTime(by) => {
                let advance = cluster.begin_advance(*by);
                task.poll(cluster, TaskState::AdvancingTime(advance))?;
            }
            ActionKind::HoldAlarms => cluster.hold_alarms(machine),
            ActionKind::ReleaseAlarms => {
                let advance = cluster.release_alarms(machine);
                task.poll(cluster, TaskState::AdvancingTime(advance))?;
            }
            ActionKind::Settle => {
                let advance = cluster.begin_settling();
                task.poll(cluster, TaskState::AdvancingTime(advance))?;
            }
            ActionKind::Requests(looking) => {
                task.poll(cluster, TaskState::AwaitingCalls(looking, None, cluster.begin_waiting()))?
            }
            ActionKind::Answer(looking, by_hand) => {
                task.poll(cluster, TaskState::AwaitingCalls(looking, Some(by_hand), cluster.begin_waiting()))?;
            }
            ActionKind::Receive(receive) => {
                let count =
                    if let Expectation::Reply(Some(Value::Array(all))) = &receive.expect { all.len() } else { 0 };
                let receiving = cluster.begin_receiving(count);
                task.poll(cluster, TaskState::Receiving(receive, receiving))?;
            }
            ActionKind::Upgrade { module, expect } => {
                let Some(module) = self.modules.get(module) else { return Ok(()) };
                let mut rest = cluster.machines[machine].installation(module);
                *cluster.tally.events.entry("upgrade").or_default() += 1;
                if let Some((description, body)) = rest.pop_front() {
                    cluster
                        .begin_request(
                            /* client */ 0,
                            machine,
                            ClientRequest::Write(description, body, /* no caller */ None),
                        )
                        .map_err(|failure| failed(&failure))?;
                    task.state = TaskState::Upgrading { module, expect, rest };
                }
            }
        }
        Ok(())
    }

    /// Handles the reply to the current action of a task.
    fn handle_answer<'a>(
        &'a self,
        cluster: &mut Cluster,
        task: &mut Task<'a>,
        answer: Answer,
    ) -> Result<(), StepFailure> {
        let action = task.action();
        let machine = task.machine();
        match std::mem::replace(&mut task.state, TaskState::Ready) {
            TaskState::AwaitingReply { asking, method, ask, since } => {
                let answer = task.separate_rejection(match &asking.stream {
                    None => decode_answer(&method, answer),
                    Some(name) => task.stream_name(name).and_then(|name| {
                        let stream =
                            cluster.open_stream(machine, method.clone(), ClientRequest::clone(&ask), answer)?;
                        cluster.cancel_call(&name);
                        cluster.streams.insert(name, stream);
                        Ok(Value::from("a stream"))
                    }),
                })?;
                let expect = asking.expect.with_variables(&task.variables);
                let expect = expect.map_err(|what| step_failure(action, &Failure::bad_call(what)))?;
                if let Err(mismatch) = expect.check(&answer) {
                    // A local read may lag, so it only has to be as expected eventually.
                    if asking.local.is_some() && cluster.now() - since < LOCAL_READ_TIMEOUT_US {
                        cluster.timer(LOCAL_READ_RETRY_PAUSE, (task.client - 1) as u64);
                        task.state = TaskState::AwaitingReply { asking, method, ask, since };
                        return Ok(());
                    }
                    return Err(not_as_expected(action, mismatch));
                }
                record_rejection(cluster, &expect, &answer, &asking.method);
                task.save(&asking.save, &answer)?;
            }
            TaskState::Upgrading { module, expect, mut rest } => {
                if let (Ok(_), Some((description, body))) = (&answer.outcome, rest.pop_front()) {
                    cluster
                        .begin_request(
                            /* client */ 0,
                            machine,
                            ClientRequest::Write(description, body, /* no caller */ None),
                        )
                        .map_err(|failure| step_failure(action, &failure))?;
                    task.state = TaskState::Upgrading { module, expect, rest };
                    return Ok(());
                }
                let answer: Result<Value, Rejection> = answer.outcome.map(|_| Value::from("activated"));
                expect.check(&answer).map_err(|mismatch| not_as_expected(action, mismatch))?;
                if answer.is_ok() {
                    cluster.machines[machine].record_activation(module);
                }
            }
            TaskState::Answering(by_hand) => {
                let handled = answer.outcome.map(|_| Value::from("the handler has taken the result"));
                let of_handler = |mismatch: Mismatch| Mismatch {
                    what: format!("the handler's write: {}", mismatch.what),
                    ..mismatch
                };
                by_hand.handler.check(&handled).map_err(|mismatch| not_as_expected(action, of_handler(mismatch)))?;
                record_rejection(cluster, &by_hand.handler, &handled, "of a result's handler");
            }
            other => task.state = other,
        }
        Ok(())
    }
}

impl<'a> Task<'a> {
    /// The current action of the task.
    fn action(&self) -> Option<&'a Action> {
        self.branch.actions.get(self.next.saturating_sub(1))
    }

    /// The machine of the current action.
    fn machine(&self) -> usize {
        self.action().map_or(FIRST, |action| action.machine)
    }

    /// The caller that a step names, with this task's variables.
    fn caller(&self, who: Option<&Value>) -> Result<Option<Caller>, Failure> {
        let Some(who) = self.fill_in(who)? else { return Ok(None) };
        caller::parse_caller(&who).map_err(Failure::bad_call)
    }

    /// Replaces the variables in a value, if there is one.
    fn fill_in(&self, value: Option<&Value>) -> Result<Option<Value>, Failure> {
        value.map(|value| fill(value, &self.variables)).transpose().map_err(Failure::bad_call)
    }

    /// Opens a call, and returns its name.
    fn open_call(&self, cluster: &mut Cluster, open: &OpenAction) -> Result<String, Failure> {
        let name = self.stream_name(&open.name)?;
        let request = self.fill_in(open.request.as_ref())?;
        let caller = self.caller(open.caller.as_ref())?;
        cluster.open_call(&name, self.machine(), &open.method, request, caller)?;
        Ok(name)
    }

    /// Sends in a stream, and returns its name.
    fn send_message(&self, cluster: &mut Cluster, send: &SendAction) -> Result<String, Failure> {
        let name = self.stream_name(&send.stream)?;
        cluster.send_in_stream(&name, self.fill_in(send.request.as_ref())?, send.ends)?;
        Ok(name)
    }

    /// Checks whether the wait that `state` describes is over: the messages or the calls have come, or the time has
    /// advanced. If not, the task stays in that state, and a timer calls this again.
    fn poll(&mut self, cluster: &mut Cluster, mut state: TaskState<'a>) -> Result<(), StepFailure> {
        let is_over = match &mut state {
            TaskState::AdvancingTime(advance) => {
                cluster.continue_advance(advance).map_err(|it| step_failure(self.action(), &it))?
            }
            TaskState::Delivering(name, since) => {
                cluster.has_delivered(name, *since).map_err(|it| step_failure(self.action(), &it))?
            }
            TaskState::Receiving(receive, receiving) => self.check_messages(cluster, receive, receiving)?,
            TaskState::AwaitingCalls(looking, None, waiting) => self.check_requests(cluster, looking, waiting)?,
            TaskState::AwaitingCalls(looking, Some(by_hand), waiting) => {
                self.try_answer_call(cluster, looking, by_hand, waiting)?
            }
            _ => {
                self.state = state;
                return Ok(());
            }
        };
        if !is_over {
            cluster.timer(POLL_INTERVAL, (self.client - 1) as u64);
            self.state = state;
        }
        Ok(())
    }

    /// Compares a stream's messages with the expected ones, if they have come. Returns whether they have.
    fn check_messages(
        &mut self,
        cluster: &mut Cluster,
        receive: &ReceiveAction,
        receiving: &MessageWait,
    ) -> Result<bool, StepFailure> {
        let action = self.action();
        let name = self.stream_name(&receive.stream).map_err(|failure| step_failure(action, &failure))?;
        let messages = if let Some(mut stream) = cluster.streams.remove(&name) {
            let messages = cluster.take_messages(&mut stream, receiving);
            cluster.streams.insert(name.clone(), stream);
            messages
        } else {
            let awaits_end = receive.ends == Some(true) || matches!(receive.expect, Expectation::Rejection { .. });
            cluster.take_replies(&name, receiving, awaits_end)
        };
        let Some(messages) = messages.transpose() else { return Ok(false) };
        let answer = self.separate_rejection(messages.map(Value::from))?;
        let expect = receive
            .expect
            .with_variables(&self.variables)
            .map_err(|what| step_failure(action, &Failure::bad_call(what)))?;
        expect.check(&answer).map_err(|why| not_as_expected(action, why))?;
        record_rejection(cluster, &expect, &answer, &name);
        let has_ended = answer.is_err() || cluster.has_call_ended(&name);
        if receive.ends == Some(!has_ended) {
            let what = if has_ended { "it has ended" } else { "it is still open" }.to_owned();
            let mismatch =
                Mismatch { what, expected: format!("end = {}", !has_ended), actual: format!("end = {has_ended}") };
            return Err(not_as_expected(action, mismatch));
        }
        self.save(&receive.save, &answer).map(|()| true)
    }

    /// Compares the requests at the servers with the expected ones, if they have come. Returns whether they have.
    fn check_requests(
        &mut self,
        cluster: &mut Cluster,
        looking: &CallSelection,
        waiting: &CallWait,
    ) -> Result<bool, StepFailure> {
        let count = looking.expect.as_ref().and_then(Value::as_array).map_or(0, Vec::len);
        let filter = looking.filter.with_variables(&self.variables).map_err(Failure::bad_call);
        let requests = filter.and_then(|filter| cluster.take_requests(&filter, count, waiting));
        let Some(requests) = requests.map_err(|failure| step_failure(self.action(), &failure))? else {
            return Ok(false);
        };
        self.compare("requests", looking, requests.into()).map(|()| true)
    }

    /// Begins to answer a pending call, if there is one. Returns whether there is.
    fn try_answer_call(
        &mut self,
        cluster: &mut Cluster,
        looking: &CallSelection,
        by_hand: &'a ManualAnswer,
        waiting: &CallWait,
    ) -> Result<bool, StepFailure> {
        let action = self.action();
        let filter = looking.filter.with_variables(&self.variables).map_err(Failure::bad_call);
        let found = filter.and_then(|filter| cluster.take_call(&filter, by_hand, waiting));
        let Some(call) = found.map_err(|failure| step_failure(action, &failure))? else { return Ok(false) };
        self.compare("call", looking, call.shown.clone())?;
        let write = call.answer_request(&by_hand.result, &self.variables);
        write
            .and_then(|write| cluster.begin_request(self.client, call.machine, write))
            .map_err(|it| step_failure(action, &it))?;
        self.state = TaskState::Answering(by_hand);
        Ok(true)
    }

    /// Compares what a step has found, which has this name, with what it expects, and saves its variables.
    fn compare(&mut self, name: &str, looking: &CallSelection, found: Value) -> Result<(), StepFailure> {
        if let Some(expected) = &looking.expect {
            let expected =
                fill(expected, &self.variables).map_err(|it| step_failure(self.action(), &Failure::bad_call(it)))?;
            if let Some(what) = difference_at(name, &expected, &found) {
                let mismatch = Mismatch { what, expected: expected.to_string(), actual: found.to_string() };
                return Err(not_as_expected(self.action(), mismatch));
            }
        }
        self.save(&looking.save, &Ok(found))
    }

    fn stream_name(&self, name: &str) -> Result<String, Failure> {
        let name = fill(&Value::from(name), &self.variables).map_err(Failure::bad_call)?;
        Ok(name.as_str().map_or_else(|| name.to_string(), str::to_owned))
    }

    /// Separates the module's rejection, which may be expected, from other failures.
    fn separate_rejection(&self, answer: Result<Value, Failure>) -> Result<Result<Value, Rejection>, StepFailure> {
        match answer {
            Ok(reply) => Ok(Ok(reply)),
            Err(Failure::Rejected(rejection)) => Ok(Err(rejection)),
            Err(failure) => Err(step_failure(self.action(), &failure)),
        }
    }

    /// Saves parts of a reply as variables.
    fn save(&mut self, paths: &BTreeMap<String, String>, answer: &Result<Value, Rejection>) -> Result<(), StepFailure> {
        let Ok(reply) = answer else { return Ok(()) };
        for (name, path) in paths {
            let Some(value) = find(path, reply) else {
                let what = format!("{path}, to be saved as {name}, is not in the reply");
                let mismatch = Mismatch { what, expected: path.clone(), actual: reply.to_string() };
                return Err(not_as_expected(self.action(), mismatch));
            };
            self.variables.insert(name.clone(), value.clone());
        }
        Ok(())
    }
}

impl Step {
    fn first(&self) -> Option<&Action> {
        self.branches.first().and_then(|branch| branch.actions.first())
    }
}

impl Expectation {
    fn with_variables(&self, variables: &Variables) -> Result<Expectation, String> {
        let filled = |value: &Option<Value>| value.as_ref().map(|value| fill(value, variables)).transpose();
        Ok(match self {
            Expectation::Reply(value) => Expectation::Reply(filled(value)?),
            Expectation::ReplyOr(codes, value) => Expectation::ReplyOr(codes.clone(), filled(value)?),
            rejection @ Expectation::Rejection { .. } => rejection.clone(),
        })
    }
}

impl Action {
    /// Describes the action, for a failure's message.
    fn describe(&self) -> String {
        match &self.kind {
            ActionKind::Call(asking) if asking.local.is_some() => format!("read {} (local)", asking.method),
            ActionKind::Call(asking) if asking.stream.is_some() => format!("subscribe {}", asking.method),
            ActionKind::Open(open) => format!("call {} as {}", open.method, open.name),
            ActionKind::Send(send) => format!("send {}", send.stream),
            ActionKind::Receive(receive) => format!("receive {}", receive.stream),
            ActionKind::AdvanceTime(_) => "event advance-time".to_owned(),
            ActionKind::Call(asking) => format!("call {}", asking.method),
            ActionKind::Event(event) => format!("event {}", event.name()),
            ActionKind::Upgrade { module, .. } => format!("event upgrade to {module}"),
            ActionKind::Wait(_) => "event wait".to_owned(),
            ActionKind::HoldAlarms => "event hold-alarms".to_owned(),
            ActionKind::ReleaseAlarms => "event release-alarms".to_owned(),
            ActionKind::Settle => "event settle".to_owned(),
            ActionKind::Requests(looking) => format!("requests {}", looking.filter.to),
            ActionKind::Answer(looking, _) => format!("answer {}", looking.filter.to),
        }
    }
}

/// Records the rejection of the call `name`, which a step has accepted. `expect_error` asks for that very failure. But
/// `may_fail` is meant for the module's own refusals, and a crash only happens to have the same code.
fn record_rejection(cluster: &mut Cluster, expect: &Expectation, answer: &Result<Value, Rejection>, name: &str) {
    let Err(rejection) = answer else { return };
    let log = &mut cluster.failure_log;
    if matches!(expect, Expectation::Rejection { .. }) {
        log.expected_rejections.push(rejection.clone());
    } else if is_crash(rejection) {
        log.failures.push(ModuleFailure { subject: format!("the call {name}"), rejection: rejection.clone() });
    }
}

fn step_failure(action: Option<&Action>, failure: &Failure) -> StepFailure {
    let words = action.map_or_else(|| "a step".to_owned(), Action::describe);
    StepFailure::from_failure(action.map(|action| action.line), &words, failure)
}

/// The failure of an action whose result is not the expected one.
fn not_as_expected(action: Option<&Action>, mismatch: Mismatch) -> StepFailure {
    let Mismatch { what, expected, actual } = mismatch;
    StepFailure {
        line: action.map(|action| action.line),
        step: action.map_or_else(|| "a step".to_owned(), Action::describe),
        what,
        expected: Some(expected),
        actual: Some(actual),
        mistake: false,
    }
}
