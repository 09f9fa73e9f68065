//! The streams of a [`TestMachine`], whose steps it runs as a host does.

use std::marker::PhantomData;

use prost::Message;

use super::machine::{TestMachine, decode};
use crate::{
    Caller, Code, Module, ON_STREAM, Status, StreamStep, StreamingMethod, sqlite::wishes::CallKind,
    streams::StreamStepResult,
};

/// As on a host: the size of a cursor.
const CURSOR_BYTES_MAX: usize = 64 << 10;
/// Maximum number of polls in one call of `replies`. It ends a test whose poll changes the cursor every time.
const POLLS_MAX: usize = 100_000;

/// A client's call of a method that runs in steps. [`TestMachine::open_stream`] creates it.
#[derive(Debug)]
pub struct TestStream<Request, Reply> {
    method: &'static str,
    streams_requests: bool,
    streams_replies: bool,
    is_read: bool,
    caller: Option<Caller>,
    has_sent_last_request: bool,
    cursor: Vec<u8>,
    is_polling: bool,
    /// The result of the last poll with the present cursor. An equal result does not count.
    last_poll: Option<StreamStepResult>,
    /// The messages that the test has not taken yet.
    replies: Vec<Vec<u8>>,
    outcome: Option<Result<(), Status>>,
    types: PhantomData<fn(Request) -> Reply>,
}

impl<Request, Reply> TestStream<Request, Reply> {
    /// How the stream has ended; `None` while it is open.
    #[must_use]
    pub fn outcome(&self) -> Option<Result<(), Status>> {
        self.outcome.clone()
    }

    fn encode_step(&self, kind: i32, message: Vec<u8>) -> Vec<u8> {
        StreamStep { method: self.method.to_owned(), kind, message, cursor: self.cursor.clone() }.encode_to_vec()
    }

    /// Continues with the result of a step, or ends the stream.
    fn accept(&mut self, result: Result<StreamStepResult, Status>) {
        match result.and_then(|result| self.take_over(result)) {
            Ok(true) => self.outcome = Some(Ok(())),
            Ok(false) => {}
            Err(status) => self.outcome = Some(Err(status)),
        }
    }

    /// Keeps the messages and the cursor of a step. Returns whether the stream ends with it.
    fn take_over(&mut self, result: StreamStepResult) -> Result<bool, Status> {
        if result.cursor.len() > CURSOR_BYTES_MAX {
            return Err(Status::new(Code::Internal, "the cursor of the stream has more than 64 KiB"));
        }
        let has_only_reply = !self.streams_replies && !result.messages.is_empty();
        let is_last = has_only_reply || result.finishes || (self.has_sent_last_request && !result.polls);
        if is_last && !self.streams_replies && result.messages.len() != 1 {
            return Err(Status::new(Code::Internal, format!("{} must send exactly one message", self.method)));
        }
        if result.cursor != self.cursor {
            self.last_poll = None;
        }
        self.replies.extend(result.messages);
        self.cursor = result.cursor;
        self.is_polling = result.polls;
        Ok(is_last)
    }
}

impl<M: Module> TestMachine<M> {
    /// Calls a streaming method that is not a subscription: `machine.open_stream(&QueueService::KEEP_ALIVE)`. The
    /// stream keeps the present caller. No step runs before [`TestMachine::send`] or [`TestMachine::end_requests`].
    #[must_use]
    pub fn open_stream<Request, Reply>(&self, method: &StreamingMethod<Request, Reply>) -> TestStream<Request, Reply> {
        TestStream {
            method: method.name,
            streams_requests: method.streams_requests,
            streams_replies: method.streams_replies,
            is_read: method.is_read,
            caller: self.context.caller.clone(),
            has_sent_last_request: false,
            cursor: Vec::new(),
            is_polling: false,
            last_poll: None,
            replies: Vec::new(),
            outcome: None,
            types: PhantomData,
        }
    }

    /// Sends a message of the client. Nothing happens if the stream has ended.
    ///
    /// # Panics
    ///
    /// After the client's last message. A method that does not stream its requests has only one.
    #[track_caller]
    pub fn send<Request: Message, Reply>(&mut self, stream: &mut TestStream<Request, Reply>, request: &Request) {
        assert!(!stream.has_sent_last_request, "the client of {} has sent its last message", stream.method);
        stream.has_sent_last_request = !stream.streams_requests;
        self.run_client_step(stream, StreamStep::MESSAGE, request.encode_to_vec());
    }

    /// Says that the client has sent its last message.
    ///
    /// # Panics
    ///
    /// If the method does not stream its requests, or if they have ended already.
    #[track_caller]
    pub fn end_requests<Request, Reply>(&mut self, stream: &mut TestStream<Request, Reply>) {
        assert!(stream.streams_requests, "{} does not stream its requests", stream.method);
        assert!(!stream.has_sent_last_request, "the client of {} has sent its last message", stream.method);
        stream.has_sent_last_request = true;
        self.run_client_step(stream, StreamStep::END, Vec::new());
    }

    /// Polls until the stream has nothing new, and returns the messages that the test has not had yet.
    ///
    /// # Panics
    ///
    /// If the polls never come to rest, or if the module has sent another message than `Reply`.
    #[track_caller]
    pub fn replies<Request, Reply: Message + Default>(&self, stream: &mut TestStream<Request, Reply>) -> Vec<Reply> {
        let mut polls = 0;
        while self.poll(stream) {
            polls += 1;
            assert!(polls <= POLLS_MAX, "each poll of {} has a new result", stream.method);
        }
        let method = stream.method;
        match stream.replies.drain(..).map(|reply| decode(method, &reply)).collect() {
            Ok(replies) => replies,
            Err(failure) => panic!("{}", failure.message),
        }
    }

    /// Runs the step for a message or for the end of the messages, and then one poll.
    fn run_client_step<Request, Reply>(
        &mut self,
        stream: &mut TestStream<Request, Reply>,
        kind: i32,
        message: Vec<u8>,
    ) {
        if stream.outcome.is_some() {
            return;
        }
        let step = stream.encode_step(kind, message);
        let result = if stream.is_read { self.read_step(stream, &step) } else { self.write_step(stream, &step) };
        stream.accept(result);
        self.poll(stream);
    }

    /// Runs one poll, if the stream polls. Returns whether its result counts.
    fn poll<Request, Reply>(&self, stream: &mut TestStream<Request, Reply>) -> bool {
        if stream.outcome.is_some() || !stream.is_polling {
            return false;
        }
        let result = self.read_step(stream, &stream.encode_step(StreamStep::POLL, Vec::new()));
        if let Ok(result) = &result {
            if stream.last_poll.as_ref() == Some(result) {
                return false;
            }
            stream.last_poll = Some(result.clone());
        }
        stream.accept(result);
        true
    }

    fn read_step<Request, Reply>(
        &self,
        stream: &TestStream<Request, Reply>,
        step: &[u8],
    ) -> Result<StreamStepResult, Status> {
        let caller = stream.caller.clone();
        let result = self.run_read(CallKind::Other, caller, |store, context| M::query(store, context, ON_STREAM, step));
        Ok(decode(ON_STREAM, &result.map_err(|failure| self.status_of(failure))?)?)
    }

    fn write_step<Request, Reply>(
        &mut self,
        stream: &TestStream<Request, Reply>,
        step: &[u8],
    ) -> Result<StreamStepResult, Status> {
        let result = self.apply_by(stream.caller.clone(), |store, context| M::apply(store, context, ON_STREAM, step));
        Ok(decode(ON_STREAM, &result.map_err(|failure| self.status_of(failure))?)?)
    }
}
