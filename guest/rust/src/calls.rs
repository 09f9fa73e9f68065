//! Calls of other machines, and how the result of any call reaches its [`Handler`].

use std::{fmt, marker::PhantomData};

use prost::Message;

use crate::{
    Command, Failure, FailureCode, HttpRequest, HttpResponse,
    output::{Callback, Output},
};

/// The method with which the host calls [`Module::apply`](crate::Module::apply) when a call has ended. The command is
/// an encoded `telegraft.v1.CallResult`. Clients cannot call it.
pub const ON_RESULT: &str = "on-result";

/// Calls are effects of the write, like rows: they are sent only if it succeeds. No function waits. With a [`Handler`],
/// a later write gets the result, exactly once, and the `value` that was given with the call.
///
/// A body or a request has at most 1 MiB, and a value at most 64 KiB. Calls count for the bounds of events. The host
/// rejects a write that breaks one of these rules, or that has a method, a URL, a header or a name that is not valid.
impl Command<'_> {
    /// Sends a request at least once, each time with the same header `Idempotency-Key`, and ignores its result.
    pub fn http(&self, request: &HttpRequest) {
        self.output(Output::Http { request, callback: None });
    }

    /// Like [`Command::http`], and `handler` gets the response or the error.
    pub fn http_then<V: Message>(&self, request: &HttpRequest, handler: &Handler<V, HttpResponse>, value: &V) {
        self.send_http(request, handler, value);
    }

    pub(crate) fn send_http<V: Message, R>(&self, request: &HttpRequest, handler: &Handler<V, R>, value: &V) {
        self.output(Output::Http { request, callback: Some(Callback(handler.name, &value.encode_to_vec())) });
    }

    /// Has the machine with this name apply a write exactly once, after this machine's earlier calls of that name, and
    /// ignores its result.
    pub fn call<Request: Question, Reply>(
        &self,
        machine: &str,
        method: &Method<'_, Request, Reply>,
        request: &Request,
    ) {
        self.output(Output::Write { machine, method: method.name, request: &request.encoded(), callback: None });
    }

    /// Like [`Command::call`], and `handler` gets the reply or the error.
    pub fn call_then<Request: Question, Reply, V: Message>(
        &self,
        machine: &str,
        method: &Method<'_, Request, Reply>,
        request: &Request,
        handler: &Handler<V, Reply>,
        value: &V,
    ) {
        let request = &request.encoded();
        let value = value.encode_to_vec();
        self.output(Output::Write {
            machine,
            method: method.name,
            request,
            callback: Some(Callback(handler.name, &value)),
        });
    }

    /// Drops the machine with this name and all its data, after this machine's earlier calls of that name. This machine
    /// needs a grant with the permission `drop`. A machine that gets the name after this write, by the hosts' clocks,
    /// stays.
    pub fn drop_machine(&self, machine: &str) {
        self.call(machine, &DROP_MACHINE, &());
    }

    /// Like [`Command::drop_machine`], and `handler` gets the result.
    pub fn drop_machine_then<V: Message>(&self, machine: &str, handler: &Handler<V, ()>, value: &V) {
        self.call_then(machine, &DROP_MACHINE, &(), handler, value);
    }

    /// Ends all logins of the user with this principal, in the machine's project. The user can sign in again.
    pub fn end_logins(&self, user: &str) {
        self.http(&HttpRequest::post(END_LOGINS_URL).with_body(user));
    }
}

/// The request that the host answers itself, by ending logins.
pub(crate) const END_LOGINS_URL: &str = "https://sign-in.telegraft.invalid/end";

/// The call that the host carries out itself, by dropping the receiver.
pub(crate) const DROP_MACHINE: Method<'static, (), ()> = Method::new("telegraft.v1.Machines/Drop");

/// A write of another machine, with the types of its request and its reply. `telegraft-guest-build` generates a
/// constant for each write of the module's services, and of those in the files that these import: `rpc Vote` of
/// `service Polls` is `PollsService::VOTE`.
pub struct Method<'a, Request, Reply> {
    name: &'a str,
    types: PhantomData<fn(Request) -> Reply>,
}

impl<'a, Request, Reply> Method<'a, Request, Reply> {
    /// The method with this full name: "poll.v1.Polls/Vote". Use [`Encoded`] for a type that the module does not know.
    #[must_use]
    pub const fn new(name: &'a str) -> Self {
        Self { name, types: PhantomData }
    }

    /// The method's full name.
    #[must_use]
    pub const fn name(&self) -> &'a str {
        self.name
    }
}

/// A request or a reply whose type the module does not know, as its bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Encoded(pub Vec<u8>);

/// A request of a call: a message, or [`Encoded`].
pub trait Question {
    #[doc(hidden)]
    fn encoded(&self) -> Vec<u8>;
}

impl<M: Message> Question for M {
    fn encoded(&self) -> Vec<u8> {
        self.encode_to_vec()
    }
}

impl Question for Encoded {
    fn encoded(&self) -> Vec<u8> {
        self.0.clone()
    }
}

/// The function of a [`Handler`]. It runs as a write without a caller. If it fails, it runs again after growing pauses,
/// and the result is then parked.
pub type Handle<V, R> = fn(&Command<'_>, V, Result<R, CallError>) -> Result<(), Failure>;

/// What gets the result of a call. `V` is the message that the call attaches, and `R` is [`HttpResponse`],
/// [`HttpPart`](crate::HttpPart) or the other machine's reply. The field `handlers` of [`module!`](macro@crate::module)
/// defines them, as constants of the module's type.
///
/// Pending calls name their handlers, so a new version of the module must keep the names of these constants.
pub struct Handler<V, R> {
    name: &'static str,
    handle: Handle<V, R>,
}

impl<V: Message + Default, R: Answer> Handler<V, R> {
    #[doc(hidden)]
    pub const fn new(name: &'static str, handle: Handle<V, R>) -> Self {
        Self { name, handle }
    }

    /// Runs the handler's function with the result of a call; `None` if the result names another handler.
    ///
    /// A value or an answer that cannot be decoded as the handler's types is a failure. The result then stays pending,
    /// so that a later version of the module can handle it.
    #[doc(hidden)]
    pub fn take(&self, command: &Command<'_>, result: &mut CallResult) -> Option<Result<(), Failure>> {
        if result.handler != self.name {
            return None;
        }
        Some(self.decode_and_run(command, result))
    }

    fn decode_and_run(&self, command: &Command<'_>, result: &mut CallResult) -> Result<(), Failure> {
        let type_mismatch =
            |what: &str| Failure::internal(format!("{what} does not fit the type of the handler {}", self.name));
        let value = V::decode(result.value.as_slice()).map_err(|_| type_mismatch("the value of the call"))?;
        let outcome = match result.outcome.take() {
            Some(Outcome::Failure(error)) => Err(error.into()),
            outcome => Ok(outcome.and_then(R::of).ok_or_else(|| type_mismatch("the answer to the call"))?),
        };
        (self.handle)(command, value, outcome.map(|answer: R| answer.at_offset(result.offset)))
    }
}

/// What a call that succeeds returns: an [`HttpResponse`], a message, or [`Encoded`].
pub trait Answer: Sized {
    #[doc(hidden)]
    fn of(outcome: Outcome) -> Option<Self>;

    /// The same answer, after the handler has had so many bytes of it in parts.
    #[doc(hidden)]
    #[must_use]
    fn at_offset(self, _offset: u64) -> Self {
        self
    }
}

impl<M: Message + Default> Answer for M {
    fn of(outcome: Outcome) -> Option<Self> {
        let Outcome::Reply(reply) = outcome else { return None };
        M::decode(reply.as_slice()).ok()
    }
}

impl Answer for Encoded {
    fn of(outcome: Outcome) -> Option<Self> {
        let Outcome::Reply(reply) = outcome else { return None };
        Some(Self(reply))
    }
}

impl Answer for HttpResponse {
    fn of(outcome: Outcome) -> Option<Self> {
        let Outcome::Response(WireResponse { status, headers, body }) = outcome else { return None };
        let headers = headers.into_iter().map(|header| (header.name, header.value)).collect();
        Some(Self { status: status.try_into().ok()?, headers, body })
    }
}

/// Why a call has no response or reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CallError {
    /// The code of the other machine's rejection, or the host's.
    pub code: Code,
    /// What has happened, for people.
    pub message: String,
    /// Whether the request may have arrived, or the write may have been applied. If not, it never will, and the module
    /// can undo its own part.
    pub may_have_arrived: bool,
}

impl CallError {
    /// The error of a call that has not arrived.
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), may_have_arrived: false }
    }
}

impl fmt::Display for CallError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.code.name(), self.message)
    }
}

impl std::error::Error for CallError {}

/// Defines [`Code`] from the variants, their numbers and their names.
macro_rules! codes {
    ($($variant:ident = $number:literal $name:literal,)+) => {
        /// A gRPC status code other than OK.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Code {
            $(#[doc = concat!("`", $name, "`.")] $variant = $number,)+
        }

        impl Code {
            /// The code's name in gRPC: `NOT_FOUND`.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)+
                }
            }

            pub(crate) fn from_number(number: u32) -> Self {
                match number {
                    $($number => Self::$variant,)+
                    _ => Self::Unknown,
                }
            }
        }
    };
}

codes! {
    Cancelled = 1 "CANCELLED",
    Unknown = 2 "UNKNOWN",
    InvalidArgument = 3 "INVALID_ARGUMENT",
    DeadlineExceeded = 4 "DEADLINE_EXCEEDED",
    NotFound = 5 "NOT_FOUND",
    AlreadyExists = 6 "ALREADY_EXISTS",
    PermissionDenied = 7 "PERMISSION_DENIED",
    ResourceExhausted = 8 "RESOURCE_EXHAUSTED",
    FailedPrecondition = 9 "FAILED_PRECONDITION",
    Aborted = 10 "ABORTED",
    OutOfRange = 11 "OUT_OF_RANGE",
    Unimplemented = 12 "UNIMPLEMENTED",
    Internal = 13 "INTERNAL",
    Unavailable = 14 "UNAVAILABLE",
    DataLoss = 15 "DATA_LOSS",
    Unauthenticated = 16 "UNAUTHENTICATED",
}

impl From<FailureCode> for Code {
    fn from(code: FailureCode) -> Self {
        match code {
            FailureCode::InvalidArgument => Self::InvalidArgument,
            FailureCode::NotFound => Self::NotFound,
            FailureCode::AlreadyExists => Self::AlreadyExists,
            FailureCode::PermissionDenied => Self::PermissionDenied,
            FailureCode::FailedPrecondition => Self::FailedPrecondition,
            FailureCode::OutOfRange => Self::OutOfRange,
            FailureCode::ResourceExhausted => Self::ResourceExhausted,
            FailureCode::Unimplemented => Self::Unimplemented,
            FailureCode::Unauthenticated => Self::Unauthenticated,
            FailureCode::Aborted => Self::Aborted,
            FailureCode::Internal => Self::Internal,
        }
    }
}

/// `telegraft.v1.CallResult`, without the fields that no handler gets.
#[doc(hidden)]
#[derive(Clone, PartialEq, Message)]
pub struct CallResult {
    #[prost(string, tag = "2")]
    pub handler: String,
    #[prost(bytes = "vec", tag = "3")]
    pub value: Vec<u8>,
    #[prost(oneof = "Outcome", tags = "5, 6, 7, 8")]
    pub outcome: Option<Outcome>,
    #[prost(uint64, tag = "9")]
    pub offset: u64,
}

impl CallResult {
    /// The failure for a result whose handler the module does not have.
    pub fn unhandled(&self, module: &str) -> Failure {
        let handler = &self.handler;
        Failure::unimplemented(format!("module {module} has no handler {handler:?} for the result of a call"))
    }
}

#[doc(hidden)]
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Outcome {
    #[prost(message, tag = "5")]
    Response(WireResponse),
    #[prost(bytes, tag = "6")]
    Reply(Vec<u8>),
    #[prost(message, tag = "7")]
    Failure(WireError),
    #[prost(bytes, tag = "8")]
    Part(Vec<u8>),
}

/// `telegraft.v1.HttpResponse`.
#[derive(Clone, PartialEq, Message)]
pub struct WireResponse {
    #[prost(uint32, tag = "1")]
    status: u32,
    #[prost(message, repeated, tag = "2")]
    headers: Vec<WireHeader>,
    #[prost(bytes = "vec", tag = "3")]
    body: Vec<u8>,
}

/// `telegraft.v1.HttpHeader`.
#[derive(Clone, PartialEq, Message)]
struct WireHeader {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    value: String,
}

/// `telegraft.v1.CallError`.
#[derive(Clone, PartialEq, Message)]
pub struct WireError {
    #[prost(uint32, tag = "1")]
    code: u32,
    #[prost(string, tag = "2")]
    message: String,
    #[prost(bool, tag = "3")]
    may_have_arrived: bool,
}

impl From<WireError> for CallError {
    fn from(WireError { code, message, may_have_arrived }: WireError) -> Self {
        Self { code: Code::from_number(code), message, may_have_arrived }
    }
}

impl From<CallError> for Outcome {
    fn from(CallError { code, message, may_have_arrived }: CallError) -> Self {
        Self::Failure(WireError { code: code as u32, message, may_have_arrived })
    }
}

impl From<HttpResponse> for Outcome {
    fn from(HttpResponse { status, headers, body }: HttpResponse) -> Self {
        let headers = headers.into_iter().map(|(name, value)| WireHeader { name, value }).collect();
        Self::Response(WireResponse { status: status.into(), headers, body })
    }
}
