//! [`TestNetwork`], which delivers the calls of test machines to each other and to a function that plays HTTP servers.

use std::{any::Any, collections::BTreeMap, time::Duration};

use crate::{
    CallError, Callee, Caller, Code, Context, HttpRequest, HttpResponse, Module, Random, TestMachine,
    calls::Outcome,
    http::REPEATED,
    random::mix,
    testing::{NetworkMachine, START_US, micros},
};

/// The time that a request or an answer takes, and with a seed at most, in microseconds.
const DELAY_US: u64 = 1_000;
const DELAY_MAX_US: u64 = 3_000_000;

/// With a seed, one of this many requests is lost, and as many answers. As many requests are sent again after their
/// answer.
const FAULT_ONE_IN: u64 = 6;

/// Maximum number of steps in one run. It ends a test whose machines call each other without an end.
const STEPS_MAX: usize = 1_000_000;

/// As on a host: the statuses that are retried, and the defaults of a request.
const RETRIED_STATUSES: [u16; 6] = [408, 429, 500, 502, 503, 504];
/// How long a repeated request is retried while the server answers it with the status 409.
const CONFLICT_RETRY_WINDOW: Duration = Duration::from_secs(600);
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(300);
const GIVE_UP_AFTER: Duration = Duration::from_secs(86_400);

const IDEMPOTENCY_KEY_HEADER: &str = "idempotency-key";

type Server = Box<dyn FnMut(&HttpRequest) -> Option<HttpResponse>>;

/// Test machines with names and one clock. Their calls are delivered in [`TestNetwork::settle`] and
/// [`TestNetwork::advance`].
///
/// With a seed it loses, repeats and delays them, as far as a cluster may: an HTTP request can arrive several times
/// with one `Idempotency-Key`, and results come in any order, but the calls of one machine to another are applied once
/// and in their order. Equal seeds give equal runs. Every call is permitted.
#[derive(Default)]
pub struct TestNetwork {
    members: BTreeMap<String, Member>,
    /// The roles of a sender on a receiver, by their names.
    roles: BTreeMap<(String, String), Vec<String>>,
    server: Option<Server>,
    faults: Option<Random>,
    now_us: u64,
    /// The calls on their way, by the time of their next step, and a number that keeps the order at equal times.
    flights: BTreeMap<(u64, u64), InFlightCall>,
    last_flight: u64,
}

struct Member {
    machine: Box<dyn NetworkMachine>,
    /// The number of the newest call that the network has seen.
    last_seen_call: u64,
    /// For each receiver, the time at which this machine's newest call arrives there. A later call must not arrive
    /// earlier.
    arrivals: BTreeMap<String, u64>,
}

/// A call on its way.
struct InFlightCall {
    sender: String,
    id: u64,
    attempts: u32,
    /// Whether any attempt has reached the server.
    has_arrived: bool,
    /// When a repetition first got the status 409.
    conflict_us: Option<u64>,
    /// Set when the result is on its way back.
    outcome: Option<Outcome>,
}

impl TestNetwork {
    /// A network in which each request and each answer takes a millisecond.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// A network that loses, repeats and delays calls. Run a test with many seeds.
    #[must_use]
    pub fn with_seed(seed: u64) -> Self {
        let context = Context { index: 0, time_us: START_US, entropy: (seed, 0), caller: None };
        Self { faults: Some(Random::new(&context, 0)), ..Self::default() }
    }

    /// Adds a machine. From now on its ids and random numbers differ from those of the others.
    ///
    /// # Panics
    ///
    /// If another machine has this name.
    #[track_caller]
    pub fn add<M: Module + 'static>(&mut self, name: &str, mut machine: TestMachine<M>) -> &mut TestMachine<M> {
        assert!(!self.members.contains_key(name), "the network has a machine {name:?} already");
        machine.salt = name.bytes().fold(0, |salt, byte| mix(salt ^ u64::from(byte)));
        let member = Member { machine: Box::new(machine), last_seen_call: 0, arrivals: BTreeMap::new() };
        self.members.insert(name.to_owned(), member);
        self.machine(name)
    }

    /// The machine with this name: `network.machine::<Shop>("shop")`.
    ///
    /// # Panics
    ///
    /// If there is none, or if it runs another module.
    #[track_caller]
    pub fn machine<M: Module + 'static>(&mut self, name: &str) -> &mut TestMachine<M> {
        let Some(Member { machine, .. }) = self.members.get_mut(name) else {
            panic!("the network has no machine {name:?}")
        };
        machine.wait_until(self.now_us);
        match (&mut **machine as &mut dyn Any).downcast_mut() {
            Some(machine) => machine,
            None => panic!("the machine {name:?} does not run this version of the module {}", M::NAME),
        }
    }

    /// Gives `sender` a role in its calls of `receiver`.
    pub fn grant(&mut self, sender: &str, receiver: &str, role: &str) {
        self.roles.entry((sender.to_owned(), receiver.to_owned())).or_default().push(role.to_owned());
    }

    /// Sets the function that gets all HTTP requests, each with its `Idempotency-Key`. It returns an [`HttpResponse`],
    /// or an `Option` of one, with `None` for a server that does not answer. Requests are retried as their
    /// [`Retry`](crate::Retry) says. Without such a function they stay pending, for [`TestMachine::respond`].
    pub fn serve<R: Into<Option<HttpResponse>>>(&mut self, mut server: impl FnMut(&HttpRequest) -> R + 'static) {
        self.server = Some(Box::new(move |request| server(request).into()));
        // Find the requests again that had no server.
        self.members.values_mut().for_each(|member| member.last_seen_call = 0);
    }

    /// Advances the time until no call is on its way. Alarms that become due meanwhile fire.
    ///
    /// # Panics
    ///
    /// If there are still calls after a million steps.
    #[track_caller]
    pub fn settle(&mut self) {
        self.run(None);
    }

    /// Advances the time of all machines. Calls are delivered, alarms fire, and handlers that have failed run again.
    ///
    /// # Panics
    ///
    /// If that takes more than a million steps.
    #[track_caller]
    pub fn advance(&mut self, time: Duration) {
        self.run(Some(time));
    }

    /// The event loop: fires alarms and moves calls in the order of their times. It runs for `time`, or with `None`
    /// until no call is in flight. At equal times, alarms come first.
    #[track_caller]
    fn run(&mut self, time: Option<Duration>) {
        self.now_us = self.members.values().map(|member| member.machine.now_us()).fold(self.now_us, u64::max);
        let until_us = time.map(|time| self.now_us.saturating_add(micros(time)));
        for _ in 0..STEPS_MAX {
            self.send_new_calls();
            let flight_us = self.flights.first_key_value().map(|((due_us, _), _)| *due_us);
            let Some(next_event_us) = flight_us.into_iter().chain(until_us).min() else { return };
            let due = self.members.values_mut().filter_map(|it| Some((it.machine.next_due_us()?, &mut it.machine)));
            if let Some((due_us, machine)) =
                due.min_by_key(|(due_us, _)| *due_us).filter(|(due_us, _)| *due_us <= next_event_us)
            {
                self.now_us = self.now_us.max(due_us);
                machine.fire_next();
                continue;
            }
            self.now_us = self.now_us.max(next_event_us);
            match self.flights.first_entry().filter(|first| first.key().0 == next_event_us) {
                Some(first) => {
                    let flight = first.remove();
                    self.deliver(flight);
                }
                None => return,
            }
        }
        panic!("the machines keep calling each other, or their alarms keep firing");
    }

    /// Schedules the arrival of each call that the machines have made since the last look.
    fn send_new_calls(&mut self) {
        let mut new_flights = Vec::new();
        for (name, member) in &mut self.members {
            let is_rescan = member.last_seen_call == 0;
            // After `serve` has reset the number, all pending calls are listed again, also those that are in flight.
            for call in member.machine.calls_after(member.last_seen_call) {
                member.last_seen_call = call.id;
                let due_us = self.now_us.saturating_add(delay_us(&mut self.faults));
                let is_in_flight = is_rescan && self.flights.values().any(|it| it.sender == *name && it.id == call.id);
                let due_us = match call.callee {
                    _ if is_in_flight || call.failed.is_some() => continue,
                    Callee::Http(_) if self.server.is_none() => continue,
                    Callee::Http(_) => due_us,
                    Callee::Machine { name, .. } => {
                        *member.arrivals.entry(name).and_modify(|last| *last = due_us.max(*last)).or_insert(due_us)
                    }
                };
                new_flights.push((
                    due_us,
                    InFlightCall {
                        sender: name.clone(),
                        id: call.id,
                        attempts: 0,
                        has_arrived: false,
                        conflict_us: None,
                        outcome: None,
                    },
                ));
            }
        }
        new_flights.into_iter().for_each(|(due_us, flight)| self.schedule(due_us, flight));
    }

    fn schedule(&mut self, due_us: u64, flight: InFlightCall) {
        self.last_flight += 1;
        self.flights.insert((due_us, self.last_flight), flight);
    }

    /// Lets a request or a result arrive, unless the test has answered the call itself.
    fn deliver(&mut self, mut flight: InFlightCall) {
        let Some(Member { machine, .. }) = self.members.get_mut(&flight.sender) else { return };
        let Some(call) = machine.unanswered(flight.id) else { return };
        if let Some(outcome) = flight.outcome {
            machine.wait_until(self.now_us);
            // The machine keeps the failure of a handler.
            let _ = machine.end(flight.id, outcome);
            return;
        }
        let wait_us = match call.callee {
            Callee::Http(request) if request.url == crate::calls::END_LOGINS_URL => {
                flight.outcome = Some(HttpResponse::new(204).into());
                0
            }
            Callee::Http(request) => self.attempt_http_request(&mut flight, request, call.time_us),
            Callee::Machine { name, method, request } => {
                flight.outcome = Some(self.apply_machine_call(&flight.sender, name, &method, &request));
                0
            }
        };
        let due_us = self.now_us.saturating_add(wait_us).saturating_add(delay_us(&mut self.faults));
        self.schedule(due_us, flight);
    }

    /// Applies one machine's call on the receiving machine, with the roles that the sender was granted there.
    fn apply_machine_call(&mut self, sender: &str, receiver: String, method: &str, request: &[u8]) -> Outcome {
        if method == crate::calls::DROP_MACHINE.name() && self.members.remove(&receiver).is_some() {
            self.flights.retain(|_, flight| flight.sender != receiver);
            return Outcome::Reply(Vec::new());
        }
        let Some(Member { machine, .. }) = self.members.get_mut(&receiver) else {
            return CallError::new(Code::NotFound, format!("there is no machine {receiver:?}")).into();
        };
        let roles = self.roles.get(&(sender.to_owned(), receiver)).into_iter().flatten();
        machine.wait_until(self.now_us);
        match machine.apply_as(roles.fold(Caller::of_machine(sender), Caller::with_role), method, request) {
            Ok(reply) => Outcome::Reply(reply),
            Err(status) => CallError::new(status.code, status.message).into(),
        }
    }

    /// Makes one attempt of an HTTP request that a write has made at `made_us`.
    ///
    /// If the attempt is the last one, this sets the flight's outcome and returns how long the attempt took. Otherwise
    /// it returns the time until the next attempt. Both are in microseconds.
    fn attempt_http_request(&mut self, flight: &mut InFlightCall, mut request: HttpRequest, made_us: u64) -> u64 {
        if request.header(IDEMPOTENCY_KEY_HEADER).is_none() {
            request = request.with_header(IDEMPOTENCY_KEY_HEADER, format!("{}-{}", flight.sender, flight.id));
        }
        let mut draw_fault = || self.faults.as_mut().is_some_and(|random| random.below(FAULT_ONE_IN) == 0);
        let is_lost = draw_fault();
        let is_answer_lost = draw_fault();
        let is_repeated = draw_fault();

        // The server handles a request that arrives, even if its answer is then lost.
        let served = match &mut self.server {
            Some(server) if !is_lost => server(&request),
            _ => None,
        };
        let response = if is_answer_lost { None } else { served };
        let response = response.map(|it| if flight.has_arrived { it.with_header(REPEATED, "true") } else { it });
        flight.has_arrived |= !is_lost;
        if is_repeated {
            // This plays a change of the leader. The new leader knows nothing of this attempt, and sends at once.
            return 0;
        }
        flight.attempts += 1;

        // A server may answer a repetition with 409 while it still works on the first request. Such a conflict is
        // retried for a while, even if no attempts are left.
        let is_conflict = response.as_ref().is_some_and(|it| it.status == 409 && it.is_repeated())
            && self.now_us - *flight.conflict_us.get_or_insert(self.now_us) < micros(CONFLICT_RETRY_WINDOW);

        let retry = &request.retry;
        let micros_or = |time: Duration, default| micros(if time.is_zero() { default } else { time });
        // A connection fails at once, but a missing answer takes the whole timeout.
        let taken_us = if is_lost || response.is_some() { 0 } else { micros_or(request.timeout, DEFAULT_TIMEOUT) };
        let backoff_us = micros_or(retry.first_pause, FIRST_PAUSE).saturating_mul(1 << (flight.attempts - 1).min(32));
        let retry_after_seconds = response.as_ref().and_then(|response| response.header("retry-after")?.parse().ok());
        let pause_us = backoff_us
            .min(micros_or(retry.pause_max, PAUSE_MAX.max(retry.first_pause)))
            .max(micros(Duration::from_secs(retry_after_seconds.unwrap_or(0))));
        let wait_us = taken_us.saturating_add(pause_us);

        let is_retried = |status| RETRIED_STATUSES.contains(status) || retry.statuses.contains(status);
        let is_retryable = response.as_ref().is_none_or(|response| is_retried(&response.status));
        let has_attempts_left = retry.attempts == 0 || flight.attempts < retry.attempts;
        let deadline_us = made_us.saturating_add(micros_or(retry.give_up_after, GIVE_UP_AFTER));
        let is_before_deadline = self.now_us.saturating_add(wait_us) < deadline_us;
        if (is_conflict || (is_retryable && has_attempts_left)) && is_before_deadline {
            return wait_us;
        }
        let (code, message) = if is_lost {
            (Code::Unavailable, "the server cannot be reached")
        } else {
            (Code::DeadlineExceeded, "the server has not answered in time")
        };
        let error = CallError { may_have_arrived: flight.has_arrived, ..CallError::new(code, message) };
        flight.outcome = Some(response.map_or_else(|| error.into(), Outcome::from));
        taken_us
    }
}

/// The time that a request or an answer takes. With faults, one of four is late.
fn delay_us(faults: &mut Option<Random>) -> u64 {
    let Some(random) = faults else { return DELAY_US };
    let max_us = if random.below(4) == 0 { DELAY_MAX_US } else { 10 * DELAY_US };
    DELAY_US + random.below(max_us)
}
