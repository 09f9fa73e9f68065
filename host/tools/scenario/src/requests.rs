//! The requests of a simulated cluster's clients: which host they ask, when they retry, and when they have their reply.
//! Every write has a session, so that it can be sent as often as necessary. A call that the module lets wait is read
//! again after each new entry.

use bytes::Bytes;
use telegraft_ports::{Cause, Outcome};
use telegraft_proto::internal::Command;
use telegraft_raft::Index;
use telegraft_sim::{
    clients::{Consistency, ModuleRead, Reply, Request, outcome_hash},
    settings::Micros,
};

use crate::{
    client::{ANSWER_TIMEOUT_US, AcknowledgedWrite, ActiveRequest, Answer, CLIENT_TIMERS, Client, ClientRequest},
    cluster::Cluster,
    failure::{Failure, code_name},
};

/// Number of bits in a timer's token that hold the attempt.
const ATTEMPT_BITS: u32 = 40;
/// Interval at which a call that waits looks for new entries, in simulated microseconds.
const WAIT_INTERVAL_US: Micros = 10_000;

impl Cluster {
    /// Starts a request of a client, which must be idle, to the machine with this number.
    pub(crate) fn begin_request(&mut self, number: usize, machine: usize, ask: ClientRequest) -> Result<(), Failure> {
        self.assign_request(number, machine, ask);
        self.tally.calls += u64::from(number > 0);
        if number > 0 {
            self.schedule_random_events(machine);
        }
        self.send_attempt(number)
    }

    /// Starts a stream's poll. It meets no random events of its own: they would cause entries, and so further polls.
    pub(crate) fn begin_poll(&mut self, number: usize, machine: usize, ask: ClientRequest) -> Result<(), Failure> {
        self.assign_request(number, machine, ask);
        self.send_attempt(number)
    }

    /// Creates the clients up to this number that do not exist yet.
    pub(crate) fn create_clients(&mut self, last_number: usize) {
        while self.clients.len() <= last_number {
            self.clients.push(Client::new(self.clients.len()));
        }
    }

    /// Makes a request the current one of a client.
    fn assign_request(&mut self, number: usize, machine: usize, ask: ClientRequest) {
        self.create_clients(number);
        let begun = self.now();
        let client = &mut self.clients[number];
        let command = if let ClientRequest::Write(_, body, caller) = &ask {
            client.requests += 1;
            let client_id = client.name.clone();
            let request_id = client.requests;
            let body = Some(body.clone());
            let caller = caller.as_deref().cloned();
            Some(Box::new(Command { body, client_id, request_id, caller, ..Command::default() }))
        } else {
            None
        };
        let line = || format!("{}: {}{}", self.clients[number].name, self.machines[machine].prefix, ask.describe());
        self.story.add_line(begun, line);
        self.clients[number].current = Some(ActiveRequest {
            machine,
            request: ask,
            command,
            started_at: begun,
            tries: 0,
            pausing: false,
            told_to_wait: false,
            waits_at: None,
        });
    }

    /// Sends the next attempt of a client's request, and sets the timer for a retry. Fails once the request is too old.
    fn send_attempt(&mut self, number: usize) -> Result<(), Failure> {
        let now = self.now();
        let client = &mut self.clients[number];
        let Some(current) = &mut client.current else { return Ok(()) };
        if !client.has_open_call && now - current.started_at > ANSWER_TIMEOUT_US {
            let what = format!("{} of {}", current.request.describe(), client.name);
            let within = std::time::Duration::from_micros(ANSWER_TIMEOUT_US);
            return Err(Failure::NoAnswer { what, within });
        }
        client.attempt += 1;
        current.tries += 1;
        current.pausing = false;
        self.tally.retries += u64::from(current.tries > 1);
        let attempt = client.attempt;
        let machine = current.machine;
        let known_leader = client.leader;
        let (request, local_host) = match (&current.request, &current.command) {
            (ClientRequest::Local(host, call), _) => (Request::Query(Consistency::Local, call.clone()), Some(*host)),
            (ClientRequest::Linearizable(call), _) => (Request::Query(Consistency::Linearizable, call.clone()), None),
            (ClientRequest::Write(..), Some(command)) => (Request::Write(command.clone()), None),
            (ClientRequest::Write(..), None) => return Ok(()),
        };
        // One write in four goes to a random host although the leader is known.
        let to_leader = known_leader != 0 && matches!(request, Request::Write(_)) && self.rng.u8(..4) > 0;
        let node = match local_host {
            Some(host) => self.resolve_host(machine, host),
            None if to_leader => known_leader,
            None => self.rng.u64(1..=self.hosts),
        };
        let retry_delay_us = self.rng.u64(250_000..1_200_000);
        self.machines[machine].world.send_request(number, attempt, node, request);
        self.set_client_timer(number, attempt, retry_delay_us);
        Ok(())
    }

    fn set_client_timer(&mut self, number: usize, attempt: u64, delay: Micros) {
        self.set_timer(delay, CLIENT_TIMERS, ((number as u64) << ATTEMPT_BITS) | attempt);
    }

    /// Handles a client's timer: no reply arrived in time, or a pause has ended.
    pub(crate) fn handle_client_timer(&mut self, token: u64) -> Result<(), Failure> {
        let number = usize::try_from(token >> ATTEMPT_BITS).unwrap_or(usize::MAX);
        let now = self.now();
        let Some(client) = self.clients.get_mut(number) else { return Ok(()) };
        let Some(current) = &client.current else { return Ok(()) };
        let timer_attempt = token & ((1 << ATTEMPT_BITS) - 1);
        if client.attempt != timer_attempt {
            return Ok(());
        }
        let committed = self.machines[current.machine].world.judge().commit_index();
        if current.pausing && current.waits_at.is_some_and(|index| index >= committed) {
            if !client.has_open_call && now - current.started_at > ANSWER_TIMEOUT_US {
                return Err(Failure::Unsettled(format!(
                    "{} still waits after {} simulated seconds\n  what to do: name the call with `as`, and `receive` \
                     its answer after the step that causes it",
                    current.request.describe(),
                    ANSWER_TIMEOUT_US / 1_000_000
                )));
            }
            self.set_client_timer(number, timer_attempt, WAIT_INTERVAL_US);
            return Ok(());
        }
        if !current.pausing {
            client.leader = 0;
            self.story.add_line(now, || format!("{} received no reply and asks again", client.name));
        }
        self.send_attempt(number)
    }

    /// Handles a reply to a client's attempt. Replies to old attempts, and duplicate ones, are ignored.
    pub(crate) fn handle_client_reply(&mut self, number: usize, attempt: u64, reply: Reply) {
        let now = self.now();
        let Some(client) = self.clients.get_mut(number).filter(|client| client.attempt == attempt) else { return };
        let Some(current) = &mut client.current else { return };
        if current.pausing {
            return;
        }
        let pause_us = match reply {
            Reply::Applied { index, outcome, data } => {
                let acknowledged = AcknowledgedWrite {
                    client: client.name.clone(),
                    request: client.requests,
                    index,
                    data,
                    outcome: outcome_hash(&outcome),
                };
                self.machines[current.machine].acknowledged.push(acknowledged);
                return self.complete_request(number, index, outcome);
            }
            Reply::Read { index, outcome } => return self.complete_request(number, index, outcome),
            Reply::Elsewhere(leader) => {
                client.leader = leader;
                // If there is no leader at the moment, wait a little longer.
                if leader == 0 { 60_000 } else { 3_000 }
            }
            // The write has a session, so it can be sent again even if it was applied.
            Reply::NotApplied | Reply::Unknown => 10_000,
        };
        current.pausing = true;
        let attempt = client.attempt;
        if pause_us > 3_000 && !current.told_to_wait {
            current.told_to_wait = true;
            self.story.add_line(now, || format!("{} must try again later", client.name));
        }
        self.set_client_timer(number, attempt, pause_us);
    }

    /// Lets a client's unary call wait, if the outcome says so. A write continues as the read that it names. Returns
    /// whether the call waits.
    fn let_wait(&mut self, number: usize, index: Index, outcome: &Outcome) -> bool {
        let now = self.now();
        let Err(rejection) = outcome else { return false };
        let client = &mut self.clients[number];
        let Some(current) = &mut client.current else { return false };
        if !self.machines[current.machine].has_unary_method(current.request.describe()) {
            return false;
        }
        let seen_index = match (&rejection.cause, &current.request) {
            (Cause::AnsweredByRead { method, request }, ClientRequest::Write(_, _, caller)) => {
                let method = method.clone();
                let payload = Bytes::copy_from_slice(request);
                let caller = caller.as_deref().cloned();
                current.request = ClientRequest::Linearizable(Box::new(ModuleRead { method, payload, caller }));
                current.command = None;
                0
            }
            (Cause::NotYet, ClientRequest::Local(..) | ClientRequest::Linearizable(_)) => index,
            _ => return false,
        };
        current.waits_at = Some(seen_index);
        current.pausing = true;
        current.tries = 0;
        self.story
            .add_line(now, || format!("{}: waits for {} at index {index}", client.name, current.request.describe()));
        // The timer of the answered attempt must not fire beside the new one.
        client.attempt += 1;
        let attempt = client.attempt;
        self.set_client_timer(number, attempt, WAIT_INTERVAL_US);
        true
    }

    /// Ends a client's request, and queues its reply for the test, unless the module lets the call wait.
    fn complete_request(&mut self, number: usize, index: Index, outcome: Outcome) {
        if self.let_wait(number, index, &outcome) {
            return;
        }
        let now = self.now();
        let client = &mut self.clients[number];
        let Some(current) = client.current.take() else { return };
        let summary = match &outcome {
            Ok(reply) => format!("{} bytes", reply.len()),
            Err(rejection) => format!("{}: {}", code_name(rejection.code()), rejection.message()),
        };
        self.story.add_line(now, || {
            let tries = if current.tries > 1 { format!(", asked {} times", current.tries) } else { String::new() };
            format!("{}: {} answered at index {index}{tries}: {summary}", client.name, current.request.describe())
        });
        let answer = Answer { index, outcome };
        if client.has_open_call {
            client.held_answer = Some(answer);
        } else {
            self.answers.push_back((number, answer));
        }
    }
}
