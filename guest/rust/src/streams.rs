//! Streams that are not subscriptions. The host calls the module once for each *step*: a message of the client, the end
//! of the client's messages, or a poll. proto/telegraft/v1/streams.proto has the contract.
//!
//! The cursor that the host stores for a stream:
//!
//! | bytes | |
//! |---|---|
//! | 1 | 1 if the stream polls, otherwise 0 |
//! | the rest | the module's own cursor, an encoded message |

use std::marker::PhantomData;

use prost::Message;

use crate::Failure;

/// The method with which the host calls a module for a step of a stream. Clients cannot call it.
pub const ON_STREAM: &str = "on-stream";

/// What one step of a stream does: it sends messages, keeps a cursor for the next step, and turns polling on or off.
/// If the step fails, none of that happens, and the stream ends with the failure.
pub struct Responder<Reply> {
    messages: Vec<Vec<u8>>,
    cursor: Vec<u8>,
    is_polling: bool,
    is_finished: bool,
    reply: PhantomData<fn(Reply)>,
}

impl<Reply: Message> Responder<Reply> {
    /// Sends a message to the client. If the method does not stream its replies, its one message ends the stream.
    pub fn send(&mut self, message: &Reply) {
        self.messages.push(message.encode_to_vec());
    }

    /// The cursor that was last set in this stream. At first it is the default message.
    ///
    /// # Errors
    ///
    /// INTERNAL if the cursor is another message. A stream outlives an upgrade, so an older version may have set it.
    pub fn cursor<Cursor: Message + Default>(&self) -> Result<Cursor, Failure> {
        Cursor::decode(self.cursor.as_slice())
            .map_err(|error| Failure::internal(format!("the cursor of the stream is another message: {error}")))
    }

    /// Keeps a message of less than 64 KiB for the later steps. It is all that a stream remembers.
    pub fn set_cursor(&mut self, cursor: &impl Message) {
        self.cursor = cursor.encode_to_vec();
    }

    /// Has the host call the method's `poll_` function: after this step, and again whenever the cursor or the data that
    /// it reads changes. Polling stays on until [`Responder::stop_polling`].
    pub fn poll(&mut self) {
        self.is_polling = true;
    }

    /// Turns polling off. The stream then ends as soon as the client has no further message.
    pub fn stop_polling(&mut self) {
        self.is_polling = false;
    }

    /// Ends the stream after the messages of this step.
    pub fn finish(&mut self) {
        self.is_finished = true;
    }
}

/// A method that runs in steps, for native tests. `telegraft-guest-build` generates a constant for each:
/// `QueueService::KEEP_ALIVE`.
pub struct StreamingMethod<Request, Reply> {
    /// The full gRPC name.
    pub name: &'static str,
    /// Whether the client sends any number of messages, instead of one.
    pub streams_requests: bool,
    /// Whether the module sends any number of messages, instead of one.
    pub streams_replies: bool,
    /// Whether the method has `idempotency_level = NO_SIDE_EFFECTS`.
    pub is_read: bool,
    #[doc(hidden)]
    pub types: PhantomData<fn(Request) -> Reply>,
}

/// `telegraft.v1.StreamStep`, for generated code.
#[doc(hidden)]
#[derive(Clone, PartialEq, Eq, Message)]
pub struct StreamStep {
    #[prost(string, tag = "1")]
    pub method: String,
    #[prost(int32, tag = "2")]
    pub kind: i32,
    #[prost(bytes = "vec", tag = "3")]
    pub message: Vec<u8>,
    #[prost(bytes = "vec", tag = "4")]
    pub cursor: Vec<u8>,
}

/// `telegraft.v1.StreamStepResult`.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct StreamStepResult {
    #[prost(bytes = "vec", repeated, tag = "1")]
    pub messages: Vec<Vec<u8>>,
    #[prost(bytes = "vec", tag = "2")]
    pub cursor: Vec<u8>,
    #[prost(bool, tag = "3")]
    pub polls: bool,
    #[prost(bool, tag = "4")]
    pub finishes: bool,
}

impl StreamStep {
    pub const MESSAGE: i32 = 0;
    pub const END: i32 = 1;
    pub const POLL: i32 = 2;

    /// Decodes the request of [`ON_STREAM`], and calls `run`, which returns `None` for a step of another service.
    pub fn dispatch(
        request: &[u8],
        run: impl FnOnce(&Self) -> Option<Result<Vec<u8>, Failure>>,
    ) -> Option<Result<Vec<u8>, Failure>> {
        match Self::decode(request) {
            Ok(step) => run(&step),
            Err(error) => Some(Err(Failure::internal(format!("the step of a stream is malformed: {error}")))),
        }
    }

    /// Calls the handler of a client's message, and returns the encoded result of the step.
    pub fn run_with_message<Request: Message + Default, Reply>(
        &self,
        handler: impl FnOnce(&mut Responder<Reply>, Request) -> Result<(), Failure>,
    ) -> Result<Vec<u8>, Failure> {
        let request = Request::decode(self.message.as_slice())
            .map_err(|error| Failure::invalid_argument(format!("the request is malformed: {error}")))?;
        self.run(|responder| handler(responder, request))
    }

    /// Calls a handler, and returns the encoded result of the step.
    pub fn run<Reply>(
        &self,
        handler: impl FnOnce(&mut Responder<Reply>) -> Result<(), Failure>,
    ) -> Result<Vec<u8>, Failure> {
        let mut responder = Responder {
            messages: Vec::new(),
            cursor: self.cursor.get(1..).unwrap_or_default().to_vec(),
            is_polling: self.cursor.first() == Some(&1),
            is_finished: false,
            reply: PhantomData,
        };
        handler(&mut responder)?;
        responder.cursor.insert(0, u8::from(responder.is_polling));
        let result = StreamStepResult {
            messages: responder.messages,
            cursor: responder.cursor,
            polls: responder.is_polling,
            finishes: responder.is_finished,
        };
        Ok(result.encode_to_vec())
    }
}
