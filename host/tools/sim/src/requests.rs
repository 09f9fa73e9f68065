//! The traffic between clients and nodes: requests that arrive, replies that are sent back, and the clients' next
//! steps.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message as _;
use telegraft_node::{Input, ReadOutcome, Write, WriteOutcome};
use telegraft_ports::chain;
use telegraft_proto::internal::Caller;
use telegraft_raft::NodeId;

use crate::{
    clients::{ClientAction, Consistency, ModuleRead, Reply, Request, get_call},
    external::{ExternalClients, NODE_ITSELF},
    judge::{Violation, violation},
    process::{Response, RunningProcess, Ticket, data_hash},
    settings::MachineKind,
    world::{Event, OPERATIONS_AFTER_HEAL, World},
};

impl World {
    /// Delivers the responses of a node's process.
    pub(crate) fn send_responses(&mut self, node: NodeId) -> Result<(), Violation> {
        let Some(process) = self.processes.get(&node) else { return Ok(()) };
        let responses: Vec<(Ticket, Response)> = process.answers.borrow_mut().drain(..).collect();
        for (ticket, response) in responses {
            let reply = match response {
                Response::Write(WriteOutcome::Applied { index, outcome }) => {
                    Reply::Applied { index, outcome, data: ticket.data }
                }
                Response::Write(WriteOutcome::NotLeader { leader }) => Reply::Elsewhere(leader),
                Response::Write(
                    WriteOutcome::Replaced
                    | WriteOutcome::Overloaded
                    | WriteOutcome::ChangeRefused(_)
                    | WriteOutcome::TransferFirst,
                ) => Reply::NotApplied,
                Response::Write(WriteOutcome::Unknown) => Reply::Unknown,
                Response::Read(ReadOutcome::At { index }) => match self.run_confirmed_read(node, ticket, index)? {
                    Some(reply) => reply,
                    None => continue,
                },
                Response::Read(ReadOutcome::NoLeader | ReadOutcome::Overloaded) => Reply::Elsewhere(0),
            };
            self.send_reply(ticket.client, ticket.attempt, reply);
        }
        Ok(())
    }

    /// Runs a linearizable read that the node has confirmed for the index `with_term_at_least`. Returns `None` if the
    /// client has given up this attempt, or if the machine cannot be read.
    pub(crate) fn run_confirmed_read(
        &mut self,
        node: NodeId,
        ticket: Ticket,
        at_least: u64,
    ) -> Result<Option<Reply>, Violation> {
        let reply = match &self.external {
            Some(external) => match external.read_for(ticket) {
                Some(ModuleRead { method, payload, caller }) => self.query(node, &method, &payload, caller.as_ref())?,
                None => return Ok(None),
            },
            None => {
                let Some(Some(key)) = self.clients.get(ticket.client).map(|client| client.key_read_by(ticket.attempt))
                else {
                    return Ok(None);
                };
                let (method, payload) = get_call(key);
                let no_caller = None;
                self.query(node, method, &payload, no_caller)?
            }
        };
        if let Some(Reply::Read { index, .. }) = &reply
            && *index < at_least
        {
            return violation('X', format!("node {node} served a read of index {at_least} at {index}"));
        }
        Ok(reply)
    }

    /// Runs a read on a node's machine. Returns `None` if the node is down, or its machine is halted.
    pub(crate) fn query(
        &mut self,
        node: NodeId,
        method: &str,
        payload: &[u8],
        caller: Option<&Caller>,
    ) -> Result<Option<Reply>, Violation> {
        let running = self.processes.get_mut(&node).and_then(|process| process.running.as_mut());
        let Some(running) = running.filter(|running| !running.is_halted()) else { return Ok(None) };
        match running.machine.query(method, payload, caller) {
            Ok((index, outcome)) => Ok(Some(Reply::Read { index, outcome })),
            Err(fault) => violation('P', format!("node {node}: {}", chain(&fault))),
        }
    }

    /// Sends a node's reply to a client over the simulated network, which may delay or lose it. With external clients,
    /// the number of copies is drawn. A reply to the node's own write is handed over at once.
    pub(crate) fn send_reply(&mut self, client: usize, attempt: u64, reply: Reply) {
        if client == NODE_ITSELF {
            return self.notify_reply(client, attempt, reply);
        }
        for _ in 0..self.external.as_mut().map_or(1, ExternalClients::draw_reply_copies) {
            if let Some(delay) = self.network.send_client() {
                self.schedule_after(delay, Event::ToClient(client, attempt, Box::new(reply.clone())));
            }
        }
    }

    /// Handles a client's request that arrives at a node.
    pub(crate) fn handle_request(
        &mut self,
        node: NodeId,
        client: usize,
        attempt: u64,
        request: Request,
    ) -> Result<(), Violation> {
        let Some(process) = self.processes.get(&node) else { return Ok(()) };
        if process.running.as_ref().is_none_or(RunningProcess::is_halted) {
            // The connection is refused if the node is down, and the call if its machine is halted.
            self.send_reply(client, attempt, Reply::Elsewhere(0));
            return Ok(());
        }
        let ticket = Ticket { client, attempt, data: 0 };
        match request {
            Request::Write(mut command) => {
                self.stamp(node, &mut command);
                let data = Bytes::from(command.encode_to_vec());
                let ticket = Ticket { data: data_hash(&data), ..ticket };
                let responder = self.processes[&node].waiter(Some(ticket));
                self.send_input(node, Input::Write(Write { data, responder }));
            }
            Request::Read(Consistency::Linearizable, _) => {
                let responder = process.waiter(Some(ticket));
                self.send_input(node, Input::Read(responder));
            }
            Request::Read(consistency, key) if process.paused_until <= self.now => {
                let (method, payload) = get_call(key);
                let no_caller = None;
                self.read_locally(node, ticket, consistency, method, &payload, no_caller)?;
            }
            Request::Query(Consistency::Linearizable, _) => {
                let responder = process.waiter(Some(ticket));
                self.send_input(node, Input::Read(responder));
            }
            Request::Query(consistency, call) if process.paused_until <= self.now => {
                self.read_locally(node, ticket, consistency, &call.method, &call.payload, call.caller.as_ref())?;
            }
            // A paused process does not answer.
            Request::Read(..) | Request::Query(..) => {}
        }
        Ok(())
    }

    /// Answers a read that is not linearizable from this node's current state. If that is older than `consistency`
    /// demands, the client is told to ask elsewhere.
    fn read_locally(
        &mut self,
        node: NodeId,
        ticket: Ticket,
        consistency: Consistency,
        method: &str,
        payload: &[u8],
        caller: Option<&Caller>,
    ) -> Result<(), Violation> {
        let Some(reply) = self.query(node, method, payload, caller)? else { return Ok(()) };
        let is_too_old =
            matches!((&reply, consistency), (Reply::Read { index, .. }, Consistency::AtLeast(least)) if *index < least);
        self.send_reply(ticket.client, ticket.attempt, if is_too_old { Reply::Elsewhere(0) } else { reply });
        Ok(())
    }

    /// Handles the timer that a client has set during `attempt`. It is ignored if the client has moved on since.
    pub(crate) fn wake_client(&mut self, number: usize, attempt: u64) {
        self.start_subscribers();
        let nodes = self.nodes_known_to_clients();
        let is_module_ready = self.settings.machine == MachineKind::Plain
            || (self.observations.operator_steps_done > 0 && !self.is_bootstrapping());
        let should_rest = !is_module_ready || (self.healed && self.done_since_heal[number] >= OPERATIONS_AFTER_HEAL);
        let Some(client) = self.clients.get_mut(number).filter(|client| client.attempt == attempt) else { return };
        let step = client.wake(self.now, &nodes, should_rest, &mut self.observations);
        match step {
            // Until a module is active, there is nothing to request.
            ClientAction::Done if number > 0 && !is_module_ready => {
                self.perform_client_action(number, ClientAction::Pause(50_000))
            }
            step => self.perform_client_action(number, step),
        }
    }

    /// Whether the operator is still installing the first module.
    pub(crate) fn is_bootstrapping(&self) -> bool {
        self.observations.operator_steps_done < self.bootstrap_steps()
    }

    /// Number of the operator's steps that install the first module: one for each chunk, and the activation.
    pub(crate) fn bootstrap_steps(&self) -> usize {
        self.modules.store.len().div_ceil(64 << 10) + 1
    }

    /// Handles a reply that arrives at a client. A reply to an earlier attempt is ignored.
    pub(crate) fn deliver_reply(&mut self, number: usize, attempt: u64, reply: Reply) {
        if self.external.is_some() {
            return self.notify_reply(number, attempt, reply);
        }
        let nodes = self.nodes_known_to_clients();
        let served_before = self.observations.served;
        let Some(client) = self.clients.get_mut(number).filter(|client| client.attempt == attempt) else { return };
        self.trace.event(&[11, self.now, number as u64, attempt, reply.digest_number()]);
        self.trace.line(self.now, || format!("client {number} receives {reply:?}"));
        if let Some(step) = client.handle_reply(self.now, &nodes, reply, &mut self.observations) {
            if self.healed {
                self.done_since_heal[number] += self.observations.served - served_before;
            }
            self.perform_client_action(number, step);
        }
    }

    /// Carries out a client's next action: sends its request, and sets its timer.
    pub(crate) fn perform_client_action(&mut self, number: usize, step: ClientAction) {
        let attempt = self.clients[number].attempt;
        match step {
            ClientAction::Send(node, request, timeout) => {
                self.trace.event(&[12, self.now, number as u64, attempt, node]);
                self.trace.line(self.now, || format!("client {number} asks n{node}: {}", describe_request(&request)));
                if let Some(delay) = self.network.send_client() {
                    self.schedule_after(delay, Event::ToNode(node, number, attempt, Box::new(request)));
                }
                self.schedule_after(timeout, Event::ClientWakes(number, attempt));
            }
            ClientAction::Pause(pause) => self.schedule_after(pause, Event::ClientWakes(number, attempt)),
            ClientAction::Done => {}
        }
    }

    /// The nodes that clients know: the current members, and the first voters even if they have been removed.
    pub(crate) fn nodes_known_to_clients(&self) -> Vec<NodeId> {
        let mut nodes: BTreeSet<NodeId> = self.judge.newest_members().all();
        nodes.extend(1..=self.settings.voters);
        nodes.into_iter().collect()
    }
}

/// A few words about a client's request, for the trace. A write without a client id has no session, and so no number.
pub(crate) fn describe_request(request: &Request) -> String {
    match request {
        Request::Write(command) => {
            let session =
                if command.client_id.is_empty() { String::new() } else { format!(" (request {})", command.request_id) };
            match &command.body {
                Some(telegraft_proto::internal::command::Body::Call(call)) => format!("{}{session}", call.method),
                Some(telegraft_proto::internal::command::Body::ModuleChunk(chunk)) => {
                    format!("module bytes from {}", chunk.offset)
                }
                Some(telegraft_proto::internal::command::Body::SetEvents(_)) => "set the events".to_owned(),
                Some(telegraft_proto::internal::command::Body::Rollback(_)) => "roll back".to_owned(),
                _ => "activate".to_owned(),
            }
        }
        Request::Read(consistency, key) => format!("read k{key} {consistency:?}"),
        Request::Query(consistency, call) => format!("{} {consistency:?}", call.method),
    }
}
