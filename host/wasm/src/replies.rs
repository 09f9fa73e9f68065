//! The WIT import `replies`. Its functions only record wishes, and this file decides what these make of the call's
//! answer when the guest has returned. It also checks the results of a stream's steps.

use bytes::Bytes;
use prost::Message as _;
use telegraft_ports::{
    Cause, Code, Outcome, Rejection,
    cause::{BadReply, StatusDetail},
};
use telegraft_proto::v1::StreamStepResult;

use crate::bindings::telegraft::machine::replies::Detail;

/// Maximum size of the request of an awaited read, in bytes. It travels between hosts in a status.
const REQUEST_BYTES_MAX: usize = 2 << 10;
/// Maximum length of a method's name, in bytes.
const METHOD_BYTES_MAX: usize = 256;
/// Maximum number of a failure's details.
const DETAILS_MAX: usize = 16;
/// Maximum size of a failure's details together, in bytes. They travel in headers, which proxies limit.
const DETAIL_BYTES_MAX: usize = 2 << 10;
/// Maximum size of a stream's cursor, in bytes.
const CURSOR_BYTES_MAX: usize = 64 << 10;

/// The detail by which clients recognize the host's own failures.
const ERROR_INFO: &str = "google.rpc.ErrorInfo";
const HOST_DOMAIN: &str = "telegraft";

/// The part of `google.rpc.ErrorInfo` that names its sender.
#[derive(prost::Message)]
struct ErrorInfo {
    #[prost(string, tag = "2")]
    domain: String,
}

/// How a call may put off its answer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Deferral {
    /// Not at all, because no client waits for its reply.
    #[default]
    Forbidden,
    /// It is a unary read, which may wait.
    ByWaiting,
    /// It is a unary write, which may name a read.
    ByRead,
    /// It is a step of a stream, whose result says whether to poll.
    ByPolling,
}

/// The read whose answer the caller of a write gets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AwaitedRead {
    /// The full name of the method.
    pub method: String,
    /// The encoded request message.
    pub request: Vec<u8>,
}

/// What a call has asked for.
#[derive(Default)]
pub(crate) struct ReplyWishes {
    deferral: Deferral,
    waits: bool,
    awaited_read: Option<AwaitedRead>,
    code: Option<Code>,
    details: Vec<StatusDetail>,
}

impl ReplyWishes {
    /// The wishes of a call that has made none yet.
    pub(crate) fn new(deferral: Deferral) -> Self {
        Self { deferral, ..Self::default() }
    }

    /// The WIT function `wait`.
    pub(crate) fn wait(&mut self) -> Result<(), BadReply> {
        if self.deferral != Deferral::ByWaiting {
            return Err(BadReply::WaitOutsideRead);
        }
        self.waits = true;
        Ok(())
    }

    /// The WIT function `answer-with`.
    pub(crate) fn answer_with(&mut self, read: AwaitedRead) -> Result<(), BadReply> {
        if self.deferral != Deferral::ByRead {
            return Err(BadReply::AnswerOutsideWrite);
        }
        if read.method.len() > METHOD_BYTES_MAX || !read.method.contains('/') {
            return Err(BadReply::NotARead);
        }
        if read.request.len() > REQUEST_BYTES_MAX {
            return Err(BadReply::LongRequest { bytes: read.request.len() as u64, max: REQUEST_BYTES_MAX as u64 });
        }
        self.awaited_read = Some(read);
        Ok(())
    }

    /// The WIT function `set-status`.
    pub(crate) fn set_status(&mut self, code: u8, details: Vec<Detail>) -> Result<(), BadReply> {
        let code = Code::from_number(code.into()).ok_or(BadReply::UnknownCode { code })?;
        let bytes: usize = details.iter().map(|detail| detail.type_url.len() + detail.value.len()).sum();
        if details.len() > DETAILS_MAX || bytes > DETAIL_BYTES_MAX {
            return Err(BadReply::TooManyDetails { count: DETAILS_MAX as u64, bytes: DETAIL_BYTES_MAX as u64 });
        }
        if details.iter().any(imitates_host) {
            return Err(BadReply::HostsDetail);
        }
        self.code = Some(code);
        self.details = details.into_iter().map(|Detail { type_url, value }| StatusDetail { type_url, value }).collect();
        Ok(())
    }

    /// The outcome of a call that has returned this reply.
    pub(crate) fn success(&self, reply: Bytes) -> Outcome {
        if self.deferral == Deferral::ByPolling {
            check_step_result(reply.clone()).map_err(Cause::BadReply)?;
        }
        if self.waits { Err(Cause::NotYet.into()) } else { Ok(reply) }
    }

    /// The rejection of a call that has returned this failure.
    pub(crate) fn failure(&mut self, rejection: Rejection) -> Rejection {
        let Some(code) = self.code else { return rejection };
        Cause::ModuleStatus { code, message: rejection.message(), details: std::mem::take(&mut self.details) }.into()
    }

    /// Takes the read that a write has named.
    pub(crate) fn take_awaited_read(&mut self) -> Option<AwaitedRead> {
        self.awaited_read.take()
    }
}

/// Refuses a result that the stream's host could not use, while the step can still be undone.
fn check_step_result(encoded: Bytes) -> Result<(), BadReply> {
    let result = StreamStepResult::decode(encoded).map_err(|_| BadReply::MalformedStep)?;
    if result.cursor.len() > CURSOR_BYTES_MAX {
        return Err(BadReply::LongCursor { bytes: result.cursor.len() as u64, max: CURSOR_BYTES_MAX as u64 });
    }
    Ok(())
}

/// Whether a client could take this detail for the host's. One that cannot be decoded counts too, because a client's
/// decoder may be more lenient.
fn imitates_host(detail: &Detail) -> bool {
    detail.type_url.ends_with(ERROR_INFO)
        && ErrorInfo::decode(detail.value.as_slice()).map_or(true, |info| info.domain == HOST_DOMAIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error_info(domain: &str) -> Detail {
        let value = ErrorInfo { domain: domain.to_owned() }.encode_to_vec();
        Detail { type_url: format!("type.googleapis.com/{ERROR_INFO}"), value }
    }

    #[test]
    fn a_module_may_send_an_error_info_only_of_its_own_domain() {
        let mut wishes = ReplyWishes::default();
        assert_eq!(wishes.set_status(14, vec![error_info("shop.example")]), Ok(()));
        assert_eq!(wishes.set_status(14, vec![error_info("telegraft")]), Err(BadReply::HostsDetail));
    }

    #[test]
    fn a_status_counts_only_if_the_call_fails() {
        let mut wishes = ReplyWishes::default();
        wishes.set_status(14, Vec::new()).unwrap();
        assert_eq!(wishes.success(Bytes::from_static(b"fine")), Ok(Bytes::from_static(b"fine")));
        let rejection = wishes.failure(Rejection::module(Code::Internal, "busy"));
        assert_eq!((rejection.code(), rejection.message()), (Code::Unavailable, "busy".to_owned()));
    }
}
