//! The calls of the import `replies` in a native test, with a host's rules for them.

use prost::Message;
use prost_types::Any;

use crate::{
    Failure,
    store::{Wish, WishedStatus},
};

/// As on a host: the bounds of the request for a read that answers a write, and those of a status.
const REQUEST_BYTES_MAX: usize = 2 << 10;
const DETAILS_MAX: usize = 16;
const DETAILS_BYTES_MAX: usize = 2 << 10;

/// The kind of the running call, which decides what it may wish.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum CallKind {
    /// A client's unary read, which may wait.
    UnaryRead,
    /// A client's unary write, which a read may answer.
    UnaryWrite,
    /// A migration, an alarm, a result, a step of a stream, or a call from another machine.
    #[default]
    Other,
}

/// A call of the read that answers a waiting client.
#[derive(Clone, Debug)]
pub(crate) struct ReadCall {
    pub method: String,
    pub request: Vec<u8>,
}

/// What one call has wished.
#[derive(Debug, Default)]
pub(crate) struct Wishes {
    pub kind: CallKind,
    pub is_waiting: bool,
    pub answering_read: Option<ReadCall>,
    pub status: Option<WishedStatus>,
}

/// The field of `google.rpc.ErrorInfo` that says whose failure it is.
#[derive(Message)]
struct ErrorInfo {
    #[prost(string, tag = "2")]
    domain: String,
}

impl Wishes {
    /// Records a wish. The error is the failure with which a host would end the call.
    pub(super) fn record(&mut self, wish: Wish) -> Result<(), Failure> {
        match wish {
            Wish::Wait => {
                require(self.kind == CallKind::UnaryRead, "only a unary read can wait; a stream polls instead")?;
                self.is_waiting = true;
            }
            Wish::AnswerWith { method, request } => {
                require(self.kind == CallKind::UnaryWrite, "only a client's unary write can be answered by a read")?;
                require(request.len() <= REQUEST_BYTES_MAX, "the request for the answering read has more than 2 KiB")?;
                self.answering_read = Some(ReadCall { method: method.to_owned(), request });
            }
            Wish::SetStatus(status) => {
                let details = &status.details;
                let bytes: usize = details.iter().map(|detail| detail.type_url.len() + detail.value.len()).sum();
                require(details.len() <= DETAILS_MAX, "a status has more than 16 details")?;
                require(bytes <= DETAILS_BYTES_MAX, "the details of a status have more than 2 KiB")?;
                require(!details.iter().any(is_hosts_detail), "only a host can send an ErrorInfo of its domain")?;
                self.status = Some(status);
            }
        }
        Ok(())
    }
}

fn require(is_allowed: bool, rule: &str) -> Result<(), Failure> {
    if is_allowed { Ok(()) } else { Err(Failure::aborted(rule)) }
}

/// Whether a client could take this detail for the host's. As on a host, one that cannot be decoded counts too.
fn is_hosts_detail(detail: &Any) -> bool {
    detail.type_url.ends_with("google.rpc.ErrorInfo")
        && ErrorInfo::decode(detail.value.as_slice()).map_or(true, |info| info.domain == "telegraft")
}
