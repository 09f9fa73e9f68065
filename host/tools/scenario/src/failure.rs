//! The failures that a test can find, with messages that say what to do.

use std::{error::Error, sync::Arc, time::Duration};

use telegraft_ports::{Code, MachineFault, Rejection};
use telegraft_sim::judge::Violation;

/// Why a call, an event or a check failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Failure {
    /// The module refused the call, or the machine did (because of a trap or a limit). This is a result, the same on
    /// every host.
    #[error("{}: {}", code_name(.0.code()), .0.cause)]
    Rejected(Rejection),
    /// The request is wrong: the module has no such method, or the JSON does not match its message.
    #[error(transparent)]
    BadCall(Arc<dyn Error + Send + Sync>),
    /// The module's reply does not match its own service definition.
    #[error(transparent)]
    BadReply(Arc<dyn Error + Send + Sync>),
    /// No host answered despite all retries.
    #[error(
        "no host answered {what} within {} simulated seconds\n  what to do: make sure that a majority of the hosts runs and is connected; \
         `heal` ends every partition and starts all hosts", .within.as_secs()
    )]
    NoAnswer {
        /// The request that was not answered.
        what: String,
        /// How long the request was retried, in simulated time.
        within: Duration,
    },
    /// The modules' calls, or a call that waits, do not come to an end.
    #[error("{0}")]
    Unsettled(String),
    /// A rule was violated that must hold for every module, whatever happens to the cluster.
    #[error("{}", describe(.0))]
    Broken(Violation),
    /// The simulated cluster cannot run on this computer.
    #[error(transparent)]
    Unable(Arc<dyn Error + Send + Sync>),
}

impl From<Violation> for Failure {
    fn from(violation: Violation) -> Self {
        Failure::Broken(violation)
    }
}

impl From<MachineFault> for Failure {
    fn from(fault: MachineFault) -> Self {
        Failure::unable(fault)
    }
}

impl Failure {
    pub(crate) fn bad_call(why: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Failure::BadCall(Arc::from(why.into()))
    }

    pub(crate) fn bad_reply(why: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Failure::BadReply(Arc::from(why.into()))
    }

    pub(crate) fn unable(why: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Failure::Unable(Arc::from(why.into()))
    }
}

/// Words a violation that one of the simulator's checkers has found for a module's author, with advice where the module
/// can be the cause. Each checker is known by a letter.
fn describe(violation: &Violation) -> String {
    let Violation { checker, what } = violation;
    match checker {
        'S' => format!(
            "the replicas are not equal: {what}\n  what to do: compute only from the store, the command and the context; a module that is \
             activated with `reuse` must keep nothing in memory between two calls"
        ),
        'R' => format!(
            "the module keeps state in memory between calls, which `reuse` forbids: {what}\n  what to do: keep everything in the store, or \
             leave `reuse` out"
        ),
        'O' => format!("a write was not applied exactly once: {what}"),
        'K' => format!("a call was sent with two keys: {what}"),
        'V' => format!("the cluster does not recover: {what}"),
        'P' => format!("a host cannot continue: {what}"),
        _ => format!("the hosts violated rule {checker} of replication, which no module can cause: {what}"),
    }
}

/// All codes with which a module or a machine can refuse a call, with their gRPC names.
const CODES: [(Code, &str); 16] = [
    (Code::InvalidArgument, "INVALID_ARGUMENT"),
    (Code::NotFound, "NOT_FOUND"),
    (Code::AlreadyExists, "ALREADY_EXISTS"),
    (Code::PermissionDenied, "PERMISSION_DENIED"),
    (Code::ResourceExhausted, "RESOURCE_EXHAUSTED"),
    (Code::FailedPrecondition, "FAILED_PRECONDITION"),
    (Code::Aborted, "ABORTED"),
    (Code::OutOfRange, "OUT_OF_RANGE"),
    (Code::Unimplemented, "UNIMPLEMENTED"),
    (Code::Internal, "INTERNAL"),
    (Code::DataLoss, "DATA_LOSS"),
    (Code::Unauthenticated, "UNAUTHENTICATED"),
    (Code::Cancelled, "CANCELLED"),
    (Code::Unknown, "UNKNOWN"),
    (Code::DeadlineExceeded, "DEADLINE_EXCEEDED"),
    (Code::Unavailable, "UNAVAILABLE"),
];

/// The number of the code with this name, for the failure of a module's call. The error lists all names.
pub(crate) fn call_error_code(name: &str) -> Result<u32, String> {
    parse_code(name).map(|code| code as u32)
}

/// The name of a code as gRPC spells it.
pub fn code_name(code: Code) -> &'static str {
    CODES.iter().find(|(known, _)| *known == code).map_or("UNKNOWN", |(_, name)| name)
}

/// The code with this name.
///
/// # Errors
/// Returns a message that lists all names.
pub(crate) fn parse_code(name: &str) -> Result<Code, String> {
    CODES.iter().find(|(_, known)| *known == name).map(|(code, _)| *code).ok_or_else(|| {
        let names: Vec<&str> = CODES.iter().map(|(_, name)| *name).collect();
        format!("{name:?} is not a code; the codes are {}", names.join(", "))
    })
}
