//! The requests of a simulated cluster's clients: which host they ask, when they retry, and when they have their reply.
//! Every write has a session, so that it can be sent as often as necessary.

use telegraft_ports::Outcome;
use telegraft_proto::internal::Command;
use telegraft_raft::Index;
use telegraft_sim::{
    clients::{Consistency, Reply, Request, outcome_hash},
    settings::Micros,
};

use crate::{
    client::{ANSWER_TIMEOUT_US, AcknowledgedWrite, ActiveRequest, Answer, CLIENT_TIMERS, Client, ClientRequest},
    cluster::Cluster,
    failure::{Failure, code_name},
};

/// Number of bits in a timer's token that hold the attempt.
const ATTEMPT_BITS: u32 = 40;

impl Cluster {
    /// Starts a request of a client, which must be idle, to the machine with this number.
    pub(crate) fn begin_request(&mut self, number: usize, machine: usize, ask: ClientRequest) -> Result<(), Failure> {
        while self.clients.len() <= number {
            self.clients.push(Client::new(self.clients.len()));
        }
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
        });
        self.tally.calls += u64::from(number > 0);
        if number > 0 {
            self.schedule_random_events(machine);
        }
        self.send_attempt(number)
    }

    /// Sends the next attempt of a client's request, and sets the timer for a retry. Fails once the request is too old.
    fn send_attempt(&mut self, number: usize) -> Result<(), Failure> {
        let now = self.now();
        let client = &mut self.clients[number];
        let Some(current) = &mut client.current else { return Ok(()) };
        if now - current.started_at > ANSWER_TIMEOUT_US {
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

    /// Ends a client's request, and queues its reply for the test.
    fn complete_request(&mut self, number: usize, index: Index, outcome: Outcome) {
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
        self.answers.push_back((number, Answer { index, outcome }));
    }
}
