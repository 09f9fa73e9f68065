//! Plays one seed of a scenario: its steps in order, in a cluster of their own, and then the checks that hold for every
//! module. Owns the state of each branch, its variables, and the name of the step in a failure.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use serde_json::Value;
use telegraft_ports::Rejection;
use telegraft_proto::internal::command::Body;
use telegraft_sim::{judge::Violation, panics::caught, settings::Micros, trace::Digest};

use crate::{
    caller,
    client::{Answer, Ask},
    cluster::{Cluster, Setup, reply_of},
    failure::Failure,
    machine::FIRST,
    matching::{at, find},
    pending::Waiting,
    scenario::{Action, Asking, Branch, ByHand, Expect, Looking, Mismatch, Receive, Scenario, Step, What, Wrong},
    service::{Method, Module},
    streams::{LOOK_EVERY, Receiving},
    tally::Tally,
    template::{Variables, fill},
    time::Advance,
};

/// How long a local read is retried until the reply is as expected, in simulated microseconds.
const EVENTUALLY: Micros = 20_000_000;
/// Pause between two attempts of a local read.
const EVENTUALLY_EVERY: Duration = Duration::from_millis(50);

/// The result of one seed.
#[derive(Clone, Debug)]
pub struct Played {
    /// The seed's number.
    pub seed: u64,
    /// The failure, if there was one.
    pub wrong: Option<Wrong>,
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
    now: Now<'a>,
}

/// What a client of a branch is doing.
enum Now<'a> {
    /// The client can continue.
    Ready,
    /// The client waits for a timer.
    Waits,
    /// The client waits for the reply to a call.
    Asks {
        asking: &'a Asking,
        method: Method,
        ask: Box<Ask>,
        since: Micros,
    },
    /// The client waits until the operator's writes are answered.
    Upgrades {
        module: &'a Module,
        expect: &'a Expect,
        rest: VecDeque<(String, Body)>,
    },
    /// The client waits for the messages of a stream.
    Receives(&'a Receive, Receiving),
    /// The client waits until the time has advanced.
    Advances(Advance),
    /// The client waits for requests, or with an answer for a pending call.
    Looks(&'a Looking, Option<&'a ByHand>, Waiting),
    /// The client waits until its answer to a call is applied.
    Answers(&'a ByHand),
    Done,
}

impl Scenario {
    /// Plays one seed. `story` says whether the events are recorded as lines, which does not change them.
    pub fn play(&self, seed: u64, story: bool) -> Played {
        let setup = Setup { hosts: self.hosts, reuse: self.reuse, chaos: self.chaos, story };
        let setup_failure = |failure: &Failure| Wrong::of(None, "installing the module", failure);
        let mut wrong = None;
        let mut cluster = None;
        let ended = caught(|| {
            match Cluster::of(seed, &self.machines, self.outside.clone(), setup) {
                Err(failure) => wrong = Some(setup_failure(&failure)),
                Ok(new_cluster) => wrong = self.steps(seed, cluster.insert(new_cluster)).err(),
            };
        });
        if let Err(what) = ended {
            let broken = Failure::Broken(Violation { checker: 'P', what: format!("panic: {what}") });
            wrong = Some(Wrong::of(None, "the simulated cluster", &broken));
        }
        let Some(mut cluster) = cluster else {
            return Played { seed, wrong, tally: Tally::default(), digest: Digest(0), story: Vec::new() };
        };
        if let Some(wrong) = &wrong {
            cluster.tell(|| format!("WRONG in {}: {}", wrong.step, wrong.what));
        }
        let tally = cluster.tally();
        let digest = cluster.digest();
        let story = cluster.story().to_vec();
        Played { seed, wrong, tally, digest, story }
    }

    fn steps(&self, seed: u64, cluster: &mut Cluster) -> Result<(), Wrong> {
        let mut variables = Variables::from([("seed".to_owned(), Value::from(seed))]);
        for step in &self.steps {
            self.step(cluster, step, &mut variables)?;
        }
        cluster.check().map_err(|failure| Wrong::of(None, "the check after the last step", &failure))
    }

    /// Runs all clients of a step's branches until each is done. A task's timers have its index in `tasks` as their
    /// token, and its client has that index plus 1, because client 0 is the operator.
    fn step(&self, cluster: &mut Cluster, step: &Step, variables: &mut Variables) -> Result<(), Wrong> {
        let mut tasks = Vec::new();
        for branch in &step.branches {
            for number in 1..=branch.clients {
                let mut variables = variables.clone();
                variables.insert("client".to_owned(), Value::from(number));
                let state = if let Some(after) = branch.after {
                    cluster.timer(after, tasks.len() as u64);
                    Now::Waits
                } else {
                    Now::Ready
                };
                tasks.push(Task { branch, client: tasks.len() + 1, variables, round: 1, next: 0, now: state });
            }
        }
        loop {
            for (number, task) in tasks.iter_mut().enumerate() {
                while matches!(task.now, Now::Ready) {
                    self.start_next(cluster, task, number)?;
                }
            }
            if tasks.iter().all(|task| matches!(task.now, Now::Done)) {
                break;
            }
            // A failure while several branches run cannot be attributed to one of them.
            let blamed_action = if let [task] = &tasks[..] { task.action() } else { step.first() };
            cluster.step().map_err(|failure| wrong(blamed_action, &failure))?;
            while let Some((client, answer)) = cluster.done.pop_front() {
                let is_recipient = |task: &&mut Task<'_>| match &task.now {
                    Now::Upgrades { .. } => client == 0,
                    _ => task.client == client,
                };
                if let Some(task) = tasks.iter_mut().find(is_recipient) {
                    self.answered(cluster, task, answer)?;
                }
            }
            for token in cluster.take_timers() {
                let Some(task) = usize::try_from(token).ok().and_then(|token| tasks.get_mut(token)) else { continue };
                // Either a read must be retried, or a pause has ended.
                match std::mem::replace(&mut task.now, Now::Ready) {
                    Now::Asks { asking, method, ask, since } => {
                        cluster
                            .begin(task.client, task.machine(), Ask::clone(&ask))
                            .map_err(|failure| wrong(task.action(), &failure))?;
                        task.now = Now::Asks { asking, method, ask, since };
                    }
                    Now::Waits | Now::Ready => {}
                    other => task.look_again(cluster, other)?,
                }
            }
        }
        for task in tasks.into_iter().filter(|task| task.branch.is_single()) {
            variables.extend(task.variables);
        }
        Ok(())
    }

    /// Starts the next action of the task with the index `number`, or its next round, or marks it as done.
    fn start_next<'a>(&'a self, cluster: &mut Cluster, task: &mut Task<'a>, number: usize) -> Result<(), Wrong> {
        let Some(action) = task.branch.actions.get(task.next) else {
            task.round += 1;
            task.next = 0;
            if task.round > task.branch.times {
                task.now = Now::Done;
            }
            return Ok(());
        };
        task.next += 1;
        let failed = |failure: &Failure| wrong(Some(action), failure);
        let machine = action.machine;
        task.variables.insert("round".to_owned(), Value::from(task.round));
        match &action.what {
            What::Call(asking) => {
                let request =
                    fill(&asking.request, &task.variables).map_err(|what| failed(&Failure::bad_call(what)))?;
                let caller = asking.caller.as_ref().map(|who| caller::described(&fill(who, &task.variables)?));
                let caller = caller.transpose().map_err(|what| failed(&Failure::bad_call(what)))?.flatten();
                let prepared = cluster.machines[machine].ask_for(&asking.method, &request, caller, asking.local);
                let (method, ask) = prepared.map_err(|failure| failed(&failure))?;
                if asking.is_live {
                    cluster.machines[machine].keep_live(&ask);
                }
                cluster.begin(task.client, machine, ask.clone()).map_err(|failure| failed(&failure))?;
                task.now = Now::Asks { asking, method, ask: Box::new(ask), since: cluster.now() };
            }
            What::Event(event) => {
                cluster.inject_for(machine, event).map_err(|failure| failed(&failure))?;
            }
            What::Wait(time) => {
                cluster.timer(*time, number as u64);
                task.now = Now::Waits;
            }
            What::AdvanceTime(by) => {
                let advance = cluster.begin_advance(*by);
                task.look_again(cluster, Now::Advances(advance))?;
            }
            What::Settle => {
                let advance = cluster.begin_settling();
                task.look_again(cluster, Now::Advances(advance))?;
            }
            What::Requests(looking) => task.look_again(cluster, Now::Looks(looking, None, cluster.begin_waiting()))?,
            What::Answer(looking, by_hand) => {
                task.look_again(cluster, Now::Looks(looking, Some(by_hand), cluster.begin_waiting()))?;
            }
            What::Receive(receive) => {
                let count = if let Expect::Reply(Some(Value::Array(all))) = &receive.expect { all.len() } else { 0 };
                let receiving = cluster.begin_receiving(count);
                task.look_again(cluster, Now::Receives(receive, receiving))?;
            }
            What::Upgrade { module, expect } => {
                let Some(module) = self.modules.get(module) else { return Ok(()) };
                let mut rest = cluster.machines[machine].installation(module);
                *cluster.tally.events.entry("upgrade").or_default() += 1;
                if let Some((description, body)) = rest.pop_front() {
                    cluster
                        .begin(0, machine, Ask::Write(description, body, None))
                        .map_err(|failure| failed(&failure))?;
                    task.now = Now::Upgrades { module, expect, rest };
                }
            }
        }
        Ok(())
    }

    /// Handles the reply to the current action of a task.
    fn answered<'a>(&'a self, cluster: &mut Cluster, task: &mut Task<'a>, answer: Answer) -> Result<(), Wrong> {
        let action = task.action();
        let machine = task.machine();
        match std::mem::replace(&mut task.now, Now::Ready) {
            Now::Asks { asking, method, ask, since } => {
                let answer = task.result(match &asking.stream {
                    None => reply_of(&method, answer),
                    Some(name) => task.stream_name(name).and_then(|name| {
                        let stream = cluster.open_stream(machine, method.clone(), Ask::clone(&ask), answer)?;
                        cluster.streams.insert(name, stream);
                        Ok(Value::from("a stream"))
                    }),
                })?;
                let expect = asking.expect.filled(&task.variables);
                let expect = expect.map_err(|what| wrong(action, &Failure::bad_call(what)))?;
                if let Err(mismatch) = expect.judge(&answer) {
                    // A local read may lag, so it only has to be as expected eventually.
                    if asking.local.is_some() && cluster.now() - since < EVENTUALLY {
                        cluster.timer(EVENTUALLY_EVERY, (task.client - 1) as u64);
                        task.now = Now::Asks { asking, method, ask, since };
                        return Ok(());
                    }
                    return Err(not_as_expected(action, mismatch));
                }
                task.save(&asking.save, &answer)?;
            }
            Now::Upgrades { module, expect, mut rest } => {
                if let (Ok(_), Some((description, body))) = (&answer.outcome, rest.pop_front()) {
                    cluster
                        .begin(0, machine, Ask::Write(description, body, None))
                        .map_err(|failure| wrong(action, &failure))?;
                    task.now = Now::Upgrades { module, expect, rest };
                    return Ok(());
                }
                let answer: Result<Value, Rejection> = answer.outcome.map(|_| Value::from("activated"));
                expect.judge(&answer).map_err(|mismatch| not_as_expected(action, mismatch))?;
                if answer.is_ok() {
                    cluster.machines[machine].installed(module);
                }
            }
            Now::Answers(by_hand) => {
                let handled = answer.outcome.map(|_| Value::from("the handler has taken the result"));
                let of_handler = |mismatch: Mismatch| Mismatch {
                    what: format!("the handler's write: {}", mismatch.what),
                    ..mismatch
                };
                by_hand.handler.judge(&handled).map_err(|mismatch| not_as_expected(action, of_handler(mismatch)))?;
            }
            other => task.now = other,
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

    /// Checks whether the wait that `state` describes is over: the messages or the calls have come, or the time has
    /// advanced. If not, the task stays in that state, and a timer calls this again.
    fn look_again(&mut self, cluster: &mut Cluster, mut state: Now<'a>) -> Result<(), Wrong> {
        let is_over = match &mut state {
            Now::Advances(advance) => cluster.continue_advance(advance).map_err(|it| wrong(self.action(), &it))?,
            Now::Receives(receive, receiving) => self.receive(cluster, receive, receiving)?,
            Now::Looks(looking, None, waiting) => self.requests(cluster, looking, waiting)?,
            Now::Looks(looking, Some(by_hand), waiting) => self.answer(cluster, looking, by_hand, waiting)?,
            _ => {
                self.now = state;
                return Ok(());
            }
        };
        if !is_over {
            cluster.timer(LOOK_EVERY, (self.client - 1) as u64);
            self.now = state;
        }
        Ok(())
    }

    /// Compares a stream's messages with the expected ones, if they have come. Returns whether they have.
    fn receive(&mut self, cluster: &mut Cluster, receive: &Receive, receiving: &Receiving) -> Result<bool, Wrong> {
        let messages = self.stream_name(&receive.stream).and_then(|name| {
            let unknown = || Failure::bad_call(format!("there is no stream {name:?} at that point"));
            let mut stream = cluster.streams.remove(&name).ok_or_else(unknown)?;
            let messages = cluster.received(&mut stream, receiving);
            cluster.streams.insert(name, stream);
            messages
        });
        let Some(messages) = messages.transpose() else { return Ok(false) };
        let action = self.action();
        let answer = self.result(messages.map(Value::from))?;
        let expect = receive.expect.filled(&self.variables).map_err(|what| wrong(action, &Failure::bad_call(what)))?;
        expect.judge(&answer).map_err(|why| not_as_expected(action, why))?;
        self.save(&receive.save, &answer).map(|()| true)
    }

    /// Compares the requests at the servers with the expected ones, if they have come. Returns whether they have.
    fn requests(&mut self, cluster: &mut Cluster, looking: &Looking, waiting: &Waiting) -> Result<bool, Wrong> {
        let count = looking.expect.as_ref().and_then(Value::as_array).map_or(0, Vec::len);
        let filter = looking.filter.filled(&self.variables).map_err(Failure::bad_call);
        let requests = filter.and_then(|filter| cluster.take_requests(&filter, count, waiting));
        let Some(requests) = requests.map_err(|failure| wrong(self.action(), &failure))? else { return Ok(false) };
        self.compare("requests", looking, requests.into()).map(|()| true)
    }

    /// Begins to answer a pending call, if there is one. Returns whether there is.
    fn answer(
        &mut self,
        cluster: &mut Cluster,
        looking: &Looking,
        by_hand: &'a ByHand,
        waiting: &Waiting,
    ) -> Result<bool, Wrong> {
        let action = self.action();
        let filter = looking.filter.filled(&self.variables).map_err(Failure::bad_call);
        let found = filter.and_then(|filter| cluster.take_call(&filter, by_hand, waiting));
        let Some(call) = found.map_err(|failure| wrong(action, &failure))? else { return Ok(false) };
        self.compare("call", looking, call.shown.clone())?;
        let write = call.answered(&by_hand.result, &self.variables);
        write.and_then(|write| cluster.begin(self.client, call.machine, write)).map_err(|it| wrong(action, &it))?;
        self.now = Now::Answers(by_hand);
        Ok(true)
    }

    /// Compares what a step has found, which has this name, with what it expects, and saves its variables.
    fn compare(&mut self, name: &str, looking: &Looking, found: Value) -> Result<(), Wrong> {
        if let Some(expected) = &looking.expect {
            let expected =
                fill(expected, &self.variables).map_err(|it| wrong(self.action(), &Failure::bad_call(it)))?;
            if let Some(what) = at(name, &expected, &found) {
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
    fn result(&self, answer: Result<Value, Failure>) -> Result<Result<Value, Rejection>, Wrong> {
        match answer {
            Ok(reply) => Ok(Ok(reply)),
            Err(Failure::Rejected(rejection)) => Ok(Err(rejection)),
            Err(failure) => Err(wrong(self.action(), &failure)),
        }
    }

    /// Saves parts of a reply as variables.
    fn save(&mut self, paths: &BTreeMap<String, String>, answer: &Result<Value, Rejection>) -> Result<(), Wrong> {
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

impl Expect {
    fn filled(&self, variables: &Variables) -> Result<Expect, String> {
        let filled = |value: &Option<Value>| value.as_ref().map(|value| fill(value, variables)).transpose();
        Ok(match self {
            Expect::Reply(value) => Expect::Reply(filled(value)?),
            Expect::ReplyOr(codes, value) => Expect::ReplyOr(codes.clone(), filled(value)?),
            rejection @ Expect::Rejection { .. } => rejection.clone(),
        })
    }
}

impl Action {
    /// Describes the action, for a failure's message.
    fn describe(&self) -> String {
        match &self.what {
            What::Call(asking) if asking.local.is_some() => format!("read {} (local)", asking.method),
            What::Call(asking) if asking.stream.is_some() => format!("subscribe {}", asking.method),
            What::Receive(receive) => format!("receive {}", receive.stream),
            What::AdvanceTime(_) => "event advance-time".to_owned(),
            What::Call(asking) => format!("call {}", asking.method),
            What::Event(event) => format!("event {}", event.name()),
            What::Upgrade { module, .. } => format!("event upgrade to {module}"),
            What::Wait(_) => "event wait".to_owned(),
            What::Settle => "event settle".to_owned(),
            What::Requests(looking) => format!("requests {}", looking.filter.to),
            What::Answer(looking, _) => format!("answer {}", looking.filter.to),
        }
    }
}

fn wrong(action: Option<&Action>, failure: &Failure) -> Wrong {
    let words = action.map_or_else(|| "a step".to_owned(), Action::describe);
    Wrong::of(action.map(|action| action.line), &words, failure)
}

/// The failure of an action whose result is not the expected one.
fn not_as_expected(action: Option<&Action>, mismatch: Mismatch) -> Wrong {
    let Mismatch { what, expected, actual } = mismatch;
    Wrong {
        line: action.map(|action| action.line),
        step: action.map_or_else(|| "a step".to_owned(), Action::describe),
        what,
        expected: Some(expected),
        actual: Some(actual),
        mistake: false,
    }
}
