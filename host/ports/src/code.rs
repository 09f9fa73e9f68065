//! The gRPC codes of outcomes.

use serde::{Deserialize, Serialize};

/// The gRPC status codes that an outcome may have, with gRPC's numbers. New ones go to the end ([`crate::cause`]).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[repr(i32)]
pub enum Code {
    /// The request is invalid, whatever the state.
    InvalidArgument = 3,
    /// The requested object does not exist.
    NotFound = 5,
    /// The object exists already.
    AlreadyExists = 6,
    /// The caller may not do this.
    PermissionDenied = 7,
    /// A limit was reached.
    ResourceExhausted = 8,
    /// The state does not allow this: no module is active, or its schema is too old.
    FailedPrecondition = 9,
    /// The guest trapped or exceeded its fuel.
    Aborted = 10,
    /// The position is past the end.
    OutOfRange = 11,
    /// The method does not exist.
    Unimplemented = 12,
    /// The guest reports a defect of its own.
    Internal = 13,
    /// An earlier request of the same session was applied, but its reply was too long to be kept.
    DataLoss = 15,
    /// The caller is not authenticated.
    Unauthenticated = 16,
    /// The module says that the call was canceled. The host's own causes have neither this code nor the next ones.
    Cancelled = 1,
    /// The module gives no reason.
    Unknown = 2,
    /// The module says that the call took too long.
    DeadlineExceeded = 4,
    /// The module cannot serve the call now.
    Unavailable = 14,
}

impl Code {
    /// The code with this number; `None` if outcomes may not have it.
    #[must_use]
    pub fn from_number(number: i32) -> Option<Self> {
        const CODES: [Code; 16] = [
            Code::InvalidArgument,
            Code::NotFound,
            Code::AlreadyExists,
            Code::PermissionDenied,
            Code::ResourceExhausted,
            Code::FailedPrecondition,
            Code::Aborted,
            Code::OutOfRange,
            Code::Unimplemented,
            Code::Internal,
            Code::DataLoss,
            Code::Unauthenticated,
            Code::Cancelled,
            Code::Unknown,
            Code::DeadlineExceeded,
            Code::Unavailable,
        ];
        CODES.into_iter().find(|code| *code as i32 == number)
    }
}
