//! Runs a scenario's open calls beside its steps, and tells the steps how far these calls have come. Each open call has
//! a client of its own, which retries at any host. So no fault breaks an open call.

use std::time::Duration;

use serde_json::Value;
use telegraft_proto::{internal::Caller, v1::stream_step::Kind};
use telegraft_raft::Index;
use telegraft_sim::settings::Micros;

use crate::{
    client::{ANSWER_TIMEOUT_US, Client},
    cluster::Cluster,
    failure::Failure,
    open_call::OpenCall,
    streams::{EXPECTATION_TIMEOUT_US, MessageWait},
};

impl Cluster {
    /// Opens a call with a name, and cancels an earlier one with that name. Without a `request`, a method that streams
    /// its requests gets no message yet, and any other method gets an empty one.
    pub(crate) fn open_call(
        &mut self,
        name: &str,
        machine: usize,
        method: &str,
        request: Option<Value>,
        caller: Option<Caller>,
    ) -> Result<(), Failure> {
        self.cancel_call(name);
        self.streams.remove(name);
        let method = self.machines[machine].find_method(method)?.clone();
        let client = self.clients.len();
        self.clients.push(Client { has_open_call: true, ..Client::new(client) });
        self.add_to_story(|| format!("client-{client} opens {} as {name:?}", method.name));

        let has_first_message = request.is_some() || !method.streams_requests;
        let request = request.unwrap_or_else(|| Value::Object(serde_json::Map::new()));
        let mut call = OpenCall::new(machine, client, method, caller.clone());
        if !call.method.runs_in_steps() {
            let not_local = None;
            let (_, ask) = self.machines[machine].prepare_request(&call.method.name, &request, caller, not_local)?;
            self.begin_request(client, machine, ask)?;
        } else if has_first_message {
            let message = call.method.encode(&request)?;
            call.send(message);
        }
        self.open_calls.insert(name.to_owned(), call);
        Ok(())
    }

    /// Forgets the open call with this name, if there is one. A write that it has sent may still be applied.
    pub(crate) fn cancel_call(&mut self, name: &str) {
        if let Some(call) = self.open_calls.remove(name) {
            self.clients[call.client].current = None;
        }
    }

    /// Cancels all open calls.
    pub(crate) fn cancel_calls(&mut self) {
        for call in std::mem::take(&mut self.open_calls).into_values() {
            self.clients[call.client].current = None;
        }
    }

    /// Sends a message in a stream, and then, if `ends`, the end of the client's messages.
    pub(crate) fn send_in_stream(&mut self, name: &str, request: Option<Value>, ends: bool) -> Result<(), Failure> {
        let Some(call) = self.open_calls.get_mut(name).filter(|call| call.takes_messages()) else {
            return Err(Failure::bad_call(format!(
                "{name:?} takes no messages: its method must stream its requests, and no earlier send may have end"
            )));
        };
        if let Some(request) = request {
            let message = call.method.encode(&request)?;
            call.send(message);
        }
        if ends {
            call.end_sending();
        }
        Ok(())
    }

    /// Passes answers to the open calls, and begins the steps of streams that are due.
    pub(crate) fn run_open_calls(&mut self) -> Result<(), Failure> {
        if self.open_calls.is_empty() {
            return Ok(());
        }
        let mut calls = std::mem::take(&mut self.open_calls);
        let result = calls.values_mut().try_for_each(|call| self.run_open_call(call));
        self.open_calls = calls;
        result
    }

    fn run_open_call(&mut self, call: &mut OpenCall) -> Result<(), Failure> {
        if let Some(answer) = self.clients[call.client].held_answer.take() {
            call.handle_answer(answer)?;
        }
        let committed = self.machines[call.machine].world.judge().commit_index();
        match call.begin_step(committed) {
            Some((Kind::Poll, request)) => self.begin_poll(call.client, call.machine, request),
            Some((_, request)) => self.begin_request(call.client, call.machine, request),
            None => Ok(()),
        }
    }

    /// Whether the module has handled all that the client of an open call has sent.
    ///
    /// # Errors
    /// Fails if that takes too long after the simulated time `since`.
    pub(crate) fn has_delivered(&self, name: &str, since: Micros) -> Result<bool, Failure> {
        // Any state will do, but the read that answers a write must have run, and so must a stream's poll.
        let first_index = 1;
        match self.open_calls.get(name).filter(|call| self.is_call_behind(call, first_index)) {
            Some(call) => self.check_patience(call, since).map(|()| false),
            None => Ok(true),
        }
    }

    /// Whether a call that waits or a stream has yet to see the entries up to these indexes, one for each machine.
    pub(crate) fn has_call_behind(&self, indexes: &[Index]) -> bool {
        let mut requests = self.clients.iter().filter_map(|client| client.current.as_ref());
        requests.any(|request| request.waits_at.is_some_and(|index| index < indexes[request.machine]))
            || self.open_calls.values().any(|call| self.is_call_behind(call, indexes[call.machine]))
    }

    /// Whether the open call with this name has ended.
    pub(crate) fn has_call_ended(&self, name: &str) -> bool {
        self.open_calls.get(name).is_some_and(|call| call.end.is_some())
    }

    /// Takes the new messages of an open call, or returns `None` if more are to come. With `awaits_end`, the call's end
    /// is to come too.
    ///
    /// # Errors
    /// Returns [`Failure::Rejected`] if the call has failed. Without `awaits_end`, its earlier messages come first.
    pub(crate) fn take_replies(
        &mut self,
        name: &str,
        wait: &MessageWait,
        awaits_end: bool,
    ) -> Result<Option<Vec<Value>>, Failure> {
        let unknown = || Failure::bad_call(format!("there is no stream {name:?} at that point"));
        let call = self.open_calls.get(name).ok_or_else(unknown)?;
        if self.is_call_behind(call, wait.through[call.machine]) {
            return self.check_patience(call, wait.since).map(|()| None);
        }
        let expects_more = awaits_end || call.messages.len() < wait.count;
        match &call.end {
            None if expects_more && self.now() - wait.since < EXPECTATION_TIMEOUT_US => return Ok(None),
            Some(Err(rejection)) if awaits_end || call.messages.is_empty() => {
                return Err(Failure::Rejected(rejection.clone()));
            }
            _ => {}
        }
        let call = self.open_calls.get_mut(name).ok_or_else(unknown)?;
        let messages = std::mem::take(&mut call.messages);
        let decoded: Result<Vec<Value>, Failure> =
            messages.into_iter().map(|message| call.method.decode(message)).collect();
        decoded.map(Some)
    }

    /// Whether an open call has yet to reach the module, or to see the state at this index.
    fn is_call_behind(&self, call: &OpenCall, index: Index) -> bool {
        if call.end.is_some() {
            return false;
        }
        if call.method.runs_in_steps() {
            return call.has_unhandled_input() || call.must_poll(index);
        }
        let waits_at = self.clients[call.client].current.as_ref().and_then(|request| request.waits_at);
        waits_at.is_none_or(|seen_index| seen_index < index)
    }

    /// Fails if a step has waited too long for an open call that is behind.
    fn check_patience(&self, call: &OpenCall, since: Micros) -> Result<(), Failure> {
        if self.now() - since <= ANSWER_TIMEOUT_US {
            return Ok(());
        }
        Err(Failure::NoAnswer { what: call.method.name.clone(), within: Duration::from_micros(ANSWER_TIMEOUT_US) })
    }
}
