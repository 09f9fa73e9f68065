//! Why a call failed, whether a write was applied, and whether a retry may succeed.

use std::{collections::HashMap, error::Error as _, fmt, sync::Arc, time::Duration};

use prost::Message;
use prost_types::Any;
use telegraft_proto::v1::CallFailure;
use tonic::{Code, ConnectError, Status};
use tonic_types::{ErrorDetails, StatusExt as _, pb};

/// The domain of the reasons that hosts give.
const DOMAIN: &str = "telegraft";

/// Whether a failed write has taken effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Applied {
    /// It has not, and it will not. Reads always have this value.
    No,
    /// It may have, or it still may, at most once. Calling the method again is a new write.
    Unknown,
    /// It has. Its reply is lost, or the read with which it answers has failed.
    Yes,
}

/// A call that has failed, after all retries.
#[derive(Clone, Debug)]
pub struct Error {
    /// The gRPC code; the module's own if it has rejected the call.
    pub code: Code,
    /// What happened, for people.
    pub message: String,
    /// The host's reason, such as `REJECTED` or `NO_LEADER`. Empty if the error is not a host's answer.
    pub reason: String,
    /// Whether any attempt of the write has taken effect.
    pub applied: Applied,
    /// What else the host said, such as `cause` and `limit`.
    pub metadata: HashMap<String, String>,
    /// The details that the module has added to its failure. [`Error::detail`] decodes one.
    pub details: Vec<Any>,
    /// How long the host asks the client to wait.
    pub(crate) retry_delay: Option<Duration>,
    pub(crate) source: Option<Arc<dyn std::error::Error + Send + Sync>>,
}

impl Error {
    pub(crate) fn new(code: Code, message: impl Into<String>, applied: Applied) -> Self {
        let message = message.into();
        Self {
            code,
            message,
            reason: String::new(),
            applied,
            metadata: HashMap::new(),
            details: Vec::new(),
            retry_delay: None,
            source: None,
        }
    }

    pub(crate) fn caused_by(self, source: impl std::error::Error + Send + Sync + 'static) -> Self {
        Self { source: Some(Arc::new(source)), ..self }
    }

    pub(crate) fn from_call_failure(CallFailure { code, message, details }: CallFailure) -> Self {
        Self::from_status(&Status::with_details(code.into(), message, details))
    }

    /// Converts a gRPC status. A host's refusal has its reason and `applied` in the details. For any other status the
    /// write may have been applied, unless no connection could be opened.
    pub(crate) fn from_status(status: &Status) -> Self {
        let retry_delay = status.get_details_retry_info().and_then(|info| info.retry_delay);
        if let Some(info) = status.get_details_error_info().filter(|info| info.domain == DOMAIN) {
            let applied = match info.metadata.get("applied").map(String::as_str) {
                Some("no") => Applied::No,
                Some("yes") => Applied::Yes,
                _ => Applied::Unknown,
            };
            let error = Self::new(status.code(), status.message(), applied);
            let error = Self { reason: info.reason, metadata: info.metadata, ..error };
            if error.is_rejection() {
                // All details after the host's `ErrorInfo` are the module's, even a `RetryInfo`.
                let all_details = pb::Status::decode(status.details()).unwrap_or_default().details;
                return Self { details: all_details.into_iter().skip(1).collect(), ..error };
            }
            return Self { retry_delay, ..error };
        }
        let causes = || std::iter::successors(status.source(), |&cause| cause.source());
        let applied = if causes().any(|cause| cause.is::<ConnectError>()) { Applied::No } else { Applied::Unknown };
        let message = causes().last().map_or_else(|| status.message().to_owned(), ToString::to_string);
        let error = Self { retry_delay, ..Self::new(status.code(), message, applied) };
        if status.source().is_some() { error.caused_by(status.clone()) } else { error }
    }

    /// Decodes the module's first detail of a type, such as `queue.v1.QueueFull`. `None` if there is no such detail,
    /// or if it is malformed.
    pub fn detail<M: Message + Default>(&self, type_name: &str) -> Option<M> {
        let detail = self.details.iter().find(|detail| detail.type_url.rsplit('/').next() == Some(type_name))?;
        M::decode(detail.value.as_slice()).ok()
    }

    /// Whether the machine has refused the call. The code may then be the module's choice, and says nothing about the
    /// host.
    fn is_rejection(&self) -> bool {
        matches!(self.reason.as_str(), "REJECTED" | "CHECK_FAILED")
    }

    /// Whether the attempt has failed because no connection could be opened.
    pub(crate) fn is_connect_error(&self) -> bool {
        std::iter::successors(self.source(), |&cause| cause.source()).any(|cause| cause.is::<ConnectError>())
    }

    /// Whether the address has answered. A proxy's report that it reaches no host does not count.
    pub(crate) fn is_answer(&self) -> bool {
        !self.reason.is_empty() || !self.is_transient()
    }

    /// Whether another attempt may have another result. The client has already made such attempts until its time limit.
    pub fn is_transient(&self) -> bool {
        use Code::{Aborted, Cancelled, DeadlineExceeded, Internal, Unavailable, Unknown};
        match self.reason.as_str() {
            _ if self.is_rejection() => false,
            "DEADLINE" | "OVERLOADED" | "READ_FAILED" | "STOPPING" | "SUBSCRIBER_TOO_SLOW" => true,
            "WRITE_EXPIRED" => self.applied == Applied::No,
            _ if self.retry_delay.is_some() => true,
            "" => matches!(self.code, Aborted | Cancelled | DeadlineExceeded | Internal | Unavailable | Unknown),
            _ => self.code == Unavailable,
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let applied = match self.applied {
            Applied::No => "",
            Applied::Unknown => " (the write may have been applied)",
            Applied::Yes => " (the write was applied)",
        };
        write!(f, "{:?}: {}{applied}", self.code, self.message)
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.source.as_deref().map(|source| source as _)
    }
}

/// For a gRPC service that passes a failure on. Its `applied` speaks of all attempts.
impl From<Error> for Status {
    fn from(Error { code, message, reason, applied, mut metadata, details, retry_delay, source }: Error) -> Self {
        let mut status = if reason.is_empty() {
            Self::new(code, message)
        } else {
            let applied = match applied {
                Applied::No => "no",
                Applied::Unknown => "unknown",
                Applied::Yes => "yes",
            };
            metadata.insert("applied".to_owned(), applied.to_owned());
            let mut host_details = ErrorDetails::with_error_info(reason, DOMAIN, metadata);
            if retry_delay.is_some() {
                host_details.set_retry_info(retry_delay);
            }
            with_further_details(&Self::with_error_details(code, message, host_details), details)
        };
        if let Some(source) = source {
            status.set_source(source);
        }
        status
    }
}

/// A copy of `status` that has `details` after its own.
fn with_further_details(status: &Status, details: Vec<Any>) -> Status {
    let mut encoded = pb::Status::decode(status.details()).unwrap_or_default();
    encoded.details.extend(details);
    Status::with_details(status.code(), status.message(), encoded.encode_to_vec().into())
}

/// Why no client can be created.
#[derive(Debug, thiserror::Error)]
pub enum OptionsError {
    /// The list of hosts is empty.
    #[error("a client needs the address of at least one host")]
    NoHosts,
    /// An address is malformed.
    #[error("{0:?} is not an address: write HOST:PORT, for example 127.0.0.1:7400")]
    Address(String),
    /// The token cannot be sent as metadata.
    #[error("the token must be ASCII text without a line break")]
    Token,
    /// A token would be sent to this address, which is not on this computer, without TLS.
    #[error(
        "anyone on the network could read a token that is sent to {0} without TLS: set `tls`, or else `allow_plaintext_token`"
    )]
    PlaintextToken(String),
    /// A certificate or a key cannot be read.
    #[error("the TLS settings cannot be used")]
    Tls(#[source] tonic::transport::Error),
}

#[cfg(test)]
mod tests {
    use super::*;

    fn detail(type_name: &str, message: &impl Message) -> Any {
        Any { type_url: format!("type.googleapis.com/{type_name}"), value: message.encode_to_vec() }
    }

    #[test]
    fn a_failure_of_a_module_is_final_and_keeps_its_details_whatever_they_claim() {
        let imitation =
            pb::ErrorInfo { reason: "NO_LEADER".to_owned(), domain: DOMAIN.to_owned(), ..Default::default() };
        let retry_info = pb::RetryInfo { retry_delay: Some(prost_types::Duration { seconds: 1, nanos: 0 }) };
        let details = vec![detail("google.rpc.ErrorInfo", &imitation), detail("google.rpc.RetryInfo", &retry_info)];
        for reason in ["REJECTED", "CHECK_FAILED"] {
            for code in [Code::Unavailable, Code::DeadlineExceeded, Code::Cancelled, Code::DataLoss] {
                let info = ErrorDetails::with_error_info(reason, DOMAIN, [("applied".to_owned(), "no".to_owned())]);
                let status = with_further_details(&Status::with_error_details(code, "full", info), details.clone());
                let error = Error::from_status(&status);
                assert_eq!((error.code, error.reason.as_str(), error.applied), (code, reason, Applied::No));
                assert!(!error.is_transient() && error.retry_delay.is_none(), "{error:?}");
                assert_eq!(error.detail::<pb::RetryInfo>("google.rpc.RetryInfo").as_ref(), Some(&retry_info));
                assert_eq!(Error::from_status(&error.into()).details, details);
            }
        }
    }
}
