//! A call that stays open while a scenario continues: one that may wait, or a stream that runs in steps. Owns what a
//! host keeps for such a stream, and the order of its steps (proto/telegraft/v1/streams.proto).

use std::collections::VecDeque;

use bytes::Bytes;
use prost::Message as _;
use telegraft_ports::{Code, Rejection};
use telegraft_proto::{
    ON_STREAM,
    internal::{Call, Caller, command::Body},
    v1::{StreamStep, StreamStepResult, stream_step::Kind},
};
use telegraft_raft::Index;
use telegraft_sim::clients::ModuleRead;

use crate::{
    client::{Answer, ClientRequest},
    failure::Failure,
    service::Method,
};

/// An open call. The reply of a unary one is its only message.
pub(crate) struct OpenCall {
    /// The number of its machine.
    pub machine: usize,
    /// The number of the client that makes its requests, and no others.
    pub client: usize,
    pub method: Method,
    /// The module's messages that no step of the scenario has taken.
    pub messages: Vec<Bytes>,
    /// How the call has ended; `None` while it is open.
    pub end: Option<Result<(), Rejection>>,
    caller: Option<Caller>,
    /// The steps for what the client has sent, without their method and cursor.
    inputs: VecDeque<StreamStep>,
    has_sent_all: bool,
    /// The kind of the step that has no answer yet.
    running_step: Option<Kind>,
    cursor: Bytes,
    polls: bool,
    /// Whether a poll must run before the client's next message.
    owes_poll: bool,
    /// The index of the last poll that has kept the cursor; 0 if another step has run since.
    polled_index: Index,
    /// The result of the last poll with this cursor.
    poll_result: Option<StreamStepResult>,
}

impl OpenCall {
    pub fn new(machine: usize, client: usize, method: Method, caller: Option<Caller>) -> Self {
        OpenCall {
            machine,
            client,
            method,
            messages: Vec::new(),
            end: None,
            caller,
            inputs: VecDeque::new(),
            has_sent_all: false,
            running_step: None,
            cursor: Bytes::new(),
            polls: false,
            owes_poll: false,
            polled_index: 0,
            poll_result: None,
        }
    }

    /// Whether the client may send a further message.
    pub fn takes_messages(&self) -> bool {
        self.method.streams_requests && !self.has_sent_all
    }

    /// Queues a message of the client.
    pub fn send(&mut self, message: Bytes) {
        self.inputs.push_back(StreamStep { kind: Kind::Message.into(), message, ..StreamStep::default() });
        self.has_sent_all = !self.method.streams_requests;
    }

    /// Queues the end of the client's messages.
    pub fn end_sending(&mut self) {
        self.inputs.push_back(StreamStep { kind: Kind::End.into(), ..StreamStep::default() });
        self.has_sent_all = true;
    }

    /// Whether the module has yet to handle something that the client of a stream has sent.
    pub fn has_unhandled_input(&self) -> bool {
        !self.inputs.is_empty() || self.running_step.is_some_and(|kind| kind != Kind::Poll)
    }

    /// Whether a stream has yet to poll the state at this index.
    pub fn must_poll(&self, index: Index) -> bool {
        self.polls && self.polled_index < index
    }

    /// Begins the next step of a stream, if one is due, and returns its kind and its request. `committed` is the
    /// machine's newest committed entry.
    pub fn begin_step(&mut self, committed: Index) -> Option<(Kind, ClientRequest)> {
        if self.end.is_some() || self.running_step.is_some() {
            return None;
        }
        let is_turn_of_poll = self.owes_poll || self.inputs.is_empty();
        let mut step = if is_turn_of_poll && self.must_poll(committed) {
            StreamStep { kind: Kind::Poll.into(), ..StreamStep::default() }
        } else {
            self.inputs.pop_front()?
        };
        step.method.clone_from(&self.method.name);
        step.cursor = self.cursor.clone();
        let kind = step.kind();
        self.running_step = Some(kind);

        let method = ON_STREAM.to_owned();
        let payload = Bytes::from(step.encode_to_vec());
        let caller = self.caller.clone();
        let request = if kind == Kind::Poll || self.method.query {
            ClientRequest::Linearizable(Box::new(ModuleRead { method, payload, caller }))
        } else {
            let description = format!("a step of {}", self.method.name);
            ClientRequest::Write(description, Body::Call(Call { method, payload }), caller.map(Box::new))
        };
        Some((kind, request))
    }

    /// Handles the answer to a unary call, or to the running step of a stream.
    ///
    /// # Errors
    /// Fails if the reply to a step cannot be decoded.
    pub fn handle_answer(&mut self, answer: Answer) -> Result<(), Failure> {
        match (answer.outcome, self.running_step.take()) {
            (Err(rejection), _) => self.end = Some(Err(rejection)),
            (Ok(reply), None) => {
                self.messages.push(reply);
                self.end = Some(Ok(()));
            }
            (Ok(reply), Some(kind)) => {
                let result = StreamStepResult::decode(reply).map_err(|error| {
                    let what = format!("a step of {} has no telegraft.v1.StreamStepResult", self.method.name);
                    Failure::bad_reply(anyhow::Error::new(error).context(what))
                })?;
                self.handle_step_result(kind, answer.index, result);
            }
        }
        Ok(())
    }

    fn handle_step_result(&mut self, kind: Kind, index: Index, result: StreamStepResult) {
        let is_poll = kind == Kind::Poll;
        let keeps_cursor = result.cursor == self.cursor;
        self.owes_poll = !is_poll;
        self.polled_index = if is_poll && keeps_cursor { index } else { 0 };
        if is_poll && self.poll_result.as_ref() == Some(&result) {
            return;
        }
        if !keeps_cursor {
            self.poll_result = None;
        } else if is_poll {
            self.poll_result = Some(result.clone());
        }
        self.cursor = result.cursor;
        self.polls = result.polls;

        let is_last_step = result.finishes || (!self.polls && self.has_sent_all && self.inputs.is_empty());
        let must_reply_once = !self.method.streams_replies && (is_last_step || !result.messages.is_empty());
        if must_reply_once && result.messages.len() != 1 {
            let text = format!("{} must send exactly one message, not {}", self.method.name, result.messages.len());
            self.end = Some(Err(Rejection::module(Code::Internal, text)));
            return;
        }
        self.messages.extend(result.messages);
        if is_last_step || must_reply_once {
            self.end = Some(Ok(()));
        }
    }
}
