//! Answers that are neither a plain reply nor a plain failure: a read that waits, a write that a read answers, and a
//! failure with any gRPC code and with details.
//!
//! In a component these are not functions of `Store`, so that only a module that uses them imports `replies`.

use std::marker::PhantomData;

use prost::Message;
use prost_types::Any;

#[cfg(target_family = "wasm")]
use crate::bindings::telegraft::machine::replies;
#[cfg(not(target_family = "wasm"))]
use crate::store::{Wish, WishedStatus};
use crate::{Code, Command, Failure, FailureCode, Query};

/// A unary read of this module, for [`Command::answer_with`]. `telegraft-guest-build` generates a constant for each:
/// `QueueService::GRANTED`.
pub struct Read<Request, Reply> {
    name: &'static str,
    types: PhantomData<fn(Request) -> Reply>,
}

impl<Request, Reply> Read<Request, Reply> {
    /// The read with this full gRPC name: "queue.v1.Queue/Granted".
    #[must_use]
    pub const fn new(name: &'static str) -> Self {
        Self { name, types: PhantomData }
    }

    /// The full gRPC name.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        self.name
    }
}

// A derive would demand that the messages are `Copy` too.
impl<Request, Reply> Copy for Read<Request, Reply> {}

impl<Request, Reply> Clone for Read<Request, Reply> {
    fn clone(&self) -> Self {
        *self
    }
}

/// A failure as a client gets it: any gRPC code, a message, and details. [`Query::failure`] fails a call with it.
#[derive(Clone, Debug, PartialEq)]
pub struct Status {
    /// The gRPC code.
    pub code: Code,
    /// The text for people.
    pub message: String,
    /// The messages for programs, as in `google.rpc.Status`.
    pub details: Vec<Any>,
}

impl Status {
    /// A status without details.
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), details: Vec::new() }
    }

    /// Adds a detail. `type_url` is "type.googleapis.com/" and the full name of the message.
    ///
    /// A status has at most 16 details, with 2 KiB in all. None may be a `google.rpc.ErrorInfo` of the domain
    /// "telegraft". The host rejects a call that breaks one of these rules.
    #[must_use]
    pub fn with_detail(mut self, type_url: impl Into<String>, detail: &impl Message) -> Self {
        self.details.push(Any { type_url: type_url.into(), value: detail.encode_to_vec() });
        self
    }

    /// The first detail with this type URL; `None` if there is none, or if it is not a `Detail`.
    #[must_use]
    pub fn detail<Detail: Message + Default>(&self, type_url: &str) -> Option<Detail> {
        let detail = self.details.iter().find(|detail| detail.type_url == type_url)?;
        Detail::decode(detail.value.as_slice()).ok()
    }
}

impl From<Failure> for Status {
    fn from(failure: Failure) -> Self {
        Self::new(failure.code.into(), failure.message)
    }
}

impl Query<'_> {
    /// Says that this read has no answer yet: `return query.wait();`. The client keeps waiting, and the read runs again
    /// when its data changes.
    ///
    /// Only a unary read may wait. The host rejects a write or a step of a stream that calls this.
    ///
    /// # Errors
    ///
    /// None: the result is a reply that the host ignores, so that a method can return it.
    pub fn wait<Reply: Default>(&self) -> Result<Reply, Failure> {
        #[cfg(target_family = "wasm")]
        replies::wait();
        #[cfg(not(target_family = "wasm"))]
        self.store.record_wish(Wish::Wait);
        Ok(Reply::default())
    }

    /// A failure with any gRPC code, and with details: `return Err(query.failure(status));`.
    ///
    /// The code and the details apply to whichever failure ends the call. So call this only to return its result: in
    /// `ok_or_else`, and not in `ok_or`.
    #[must_use]
    pub fn failure(&self, status: Status) -> Failure {
        #[cfg(target_family = "wasm")]
        {
            let details = status.details.iter().map(|it| replies::Detail { type_url: &it.type_url, value: &it.value });
            replies::set_status(status.code as u8, &details.collect::<Vec<_>>());
        }
        #[cfg(not(target_family = "wasm"))]
        self.store.record_wish(Wish::SetStatus(WishedStatus { code: status.code as u32, details: status.details }));
        Failure::new(failure_code(status.code), status.message)
    }
}

impl Command<'_> {
    /// Lets a read answer this write: `command.answer_with(QueueService::GRANTED, &ticket)`. The write is committed,
    /// and then its caller gets the answer of the read, which may [wait](Query::wait).
    ///
    /// The encoded request has at most 2 KiB. Only a client's unary write may call this: the host rejects an alarm, a
    /// handler, a route, a step of a stream, and a call from another machine.
    ///
    /// # Errors
    ///
    /// None: the result is a reply that the host ignores, so that a method can return it.
    pub fn answer_with<Request: Message, Reply: Default>(
        &self,
        read: Read<Request, Reply>,
        request: &Request,
    ) -> Result<Reply, Failure> {
        #[cfg(target_family = "wasm")]
        replies::answer_with(read.name, &request.encode_to_vec());
        #[cfg(not(target_family = "wasm"))]
        self.store.record_wish(Wish::AnswerWith { method: read.name, request: request.encode_to_vec() });
        Ok(Reply::default())
    }
}

/// The code of the [`Failure`] that carries a status. It is INTERNAL for the codes that a failure cannot have.
fn failure_code(code: Code) -> FailureCode {
    match code {
        Code::InvalidArgument => FailureCode::InvalidArgument,
        Code::NotFound => FailureCode::NotFound,
        Code::AlreadyExists => FailureCode::AlreadyExists,
        Code::PermissionDenied => FailureCode::PermissionDenied,
        Code::ResourceExhausted => FailureCode::ResourceExhausted,
        Code::FailedPrecondition => FailureCode::FailedPrecondition,
        Code::Aborted => FailureCode::Aborted,
        Code::OutOfRange => FailureCode::OutOfRange,
        Code::Unimplemented => FailureCode::Unimplemented,
        Code::Unauthenticated => FailureCode::Unauthenticated,
        Code::Cancelled
        | Code::Unknown
        | Code::DeadlineExceeded
        | Code::Internal
        | Code::Unavailable
        | Code::DataLoss => FailureCode::Internal,
    }
}
