//! Converts refusals to gRPC statuses; no other file creates one. A status has the refusal's code and message, and a
//! `google.rpc.ErrorInfo` with the reason, the leader, and whether a write was applied. That of an overload also
//! says when to try again. Every status is short enough for all clients, and is cut further for proxies if it leaves in
//! headers.

use std::{collections::HashMap, time::Duration};

use axum::response::{IntoResponse, Response};
use http::HeaderMap;
use prost::Message as _;
use telegraft_ports::truncate_text;
use tonic::Status;
use tonic_types::{ErrorDetails, StatusExt as _};

use crate::refusal::{APPLIED_KEY, AppliedStatus, Cause, DOMAIN, LEADER_KEY, Refusal};

/// Maximum size of a status' headers, in bytes. Many clients accept 8 KiB of headers in all, and report
/// RESOURCE_EXHAUSTED instead of a longer status; the rest is for the transport's own headers.
const HEADER_BYTES_MAX: usize = 7 << 10;

/// Maximum size of a status' headers on the way to a client, in bytes. nginx has 4 KiB for all headers of a response,
/// and answers 502 if they need more; the rest is for the others, such as those of CORS.
const PROXIED_BYTES_MAX: usize = 3_328;

/// Size of a message and details together that fits both limits however they are encoded, in bytes.
const SHORT_BYTES_MAX: usize = 768;

/// Number of bytes that HTTP/2 counts for a header in addition to its name and value (RFC 9113, section 6.5.2).
pub const HEADER_BYTES_EACH: usize = 32;

/// Shortest pause that a client is asked to make after an overload, in milliseconds.
const RETRY_MS_MIN: u32 = 100;

/// Metadata with that pause, for the retries that are built into gRPC's libraries (gRFC A6, "Pushback").
const PUSHBACK_KEY: &str = "grpc-retry-pushback-ms";

impl From<Refusal> for Status {
    fn from(refusal: Refusal) -> Self {
        let message = refusal.full_message();
        let Refusal { cause, applied, retry_ms, leader, metadata, source, details: further, .. } = refusal;
        let further = further.unwrap_or_default().0;
        let retry_ms = (cause == Cause::Overloaded).then_some(retry_ms.max(RETRY_MS_MIN));
        let details = cause.reason().map(|reason| {
            let mut metadata: HashMap<_, _> = metadata.into_iter().collect();
            metadata.insert(APPLIED_KEY.to_owned(), applied.name().to_owned());
            metadata.insert(LEADER_KEY.to_owned(), leader);
            let mut details = ErrorDetails::with_error_info(reason, DOMAIN, metadata);
            if let Some(ms) = retry_ms {
                details.set_retry_info(Some(Duration::from_millis(ms.into())));
            }
            details
        });
        let mut status = status_that_fits(&message, HEADER_BYTES_MAX, |message| match &details {
            Some(details) => {
                with_further_details(Self::with_error_details(cause.code(), message, details.clone()), &further)
            }
            None => Self::new(cause.code(), message),
        });
        // The pushback makes gRPC's libraries retry by themselves. They do not know whether a write may be repeated, so
        // they get it only for a call that certainly had no effect.
        if applied == AppliedStatus::No
            && let Some(ms) = retry_ms
        {
            status.metadata_mut().insert(PUSHBACK_KEY, ms.into());
        }
        if let Some(source) = source {
            status.set_source(source);
        }
        status
    }
}

/// Appends details to the host's own, which stay first: some clients look only at the first `ErrorInfo`.
fn with_further_details(status: Status, further: &[prost_types::Any]) -> Status {
    if further.is_empty() {
        return status;
    }
    let mut all = tonic_types::pb::Status::decode(status.details()).unwrap_or_default();
    all.details.extend_from_slice(further);
    Status::with_details(status.code(), status.message(), all.encode_to_vec().into())
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        Status::from(self).into_http()
    }
}

/// Shortens the message of the status in the headers or trailers of a response, so that they pass through a proxy.
pub fn fit_for_proxies(headers: &mut HeaderMap) {
    let bytes = |name| headers.get(name).map_or(0, |value: &http::HeaderValue| value.len());
    if bytes(Status::GRPC_MESSAGE) + bytes(Status::GRPC_STATUS_DETAILS) <= SHORT_BYTES_MAX {
        return;
    }
    let Some(long) = Status::from_header_map(headers) else { return };
    // Empty bytes would decode as an empty message, and a status without details must not gain any.
    let details = if long.details().is_empty() { None } else { tonic_types::pb::Status::decode(long.details()).ok() };
    let short = status_that_fits(long.message(), PROXIED_BYTES_MAX, |message| {
        let details = details.clone().map(|details| tonic_types::pb::Status { message: message.clone(), ..details });
        Status::with_details(long.code(), message, details.map(|all| all.encode_to_vec()).unwrap_or_default().into())
    });
    // Only metadata could fail, and this status has none.
    let _ = short.add_header(headers);
}

/// Creates a status with the message, shortened if the headers would exceed `bytes_max`. The headers contain
/// the message twice, percent-encoded and in the details, and clients expect both to be equal, so one character takes
/// up to 13 bytes.
fn status_that_fits(message: &str, bytes_max: usize, make_status: impl Fn(String) -> Status) -> Status {
    let fits = |status: &Status| header_bytes(status) <= bytes_max;
    if message.len() <= bytes_max {
        let whole = make_status(message.to_owned());
        let is_short = message.len() + whole.details().len() <= SHORT_BYTES_MAX;
        if is_short || fits(&whole) {
            return whole;
        }
    }
    // A binary search for the longest beginning of the message that fits.
    let truncated_to = |bytes: usize| make_status(format!("{}…", truncate_text(message, bytes)));
    let mut fitting_length = 0;
    let mut excessive_length = message.len().min(bytes_max);
    while excessive_length - fitting_length > 1 {
        let middle = fitting_length.midpoint(excessive_length);
        if fits(&truncated_to(middle)) {
            fitting_length = middle;
        } else {
            excessive_length = middle;
        }
    }
    truncated_to(fitting_length)
}

/// The size of a status' headers, in bytes: at least what HTTP/2 counts, and what it sends.
fn header_bytes(status: &Status) -> usize {
    let mut headers = HeaderMap::new();
    match status.add_header(&mut headers) {
        Ok(()) => headers
            .iter()
            .map(|(name, value)| name.as_str().len() + sent_bytes(value.as_bytes()) + HEADER_BYTES_EACH)
            .sum(),
        Err(_) => usize::MAX,
    }
}

/// An upper bound of a value's size in HTTP/2. Its Huffman code (RFC 7541, appendix B) makes rare characters longer.
fn sent_bytes(value: &[u8]) -> usize {
    let bits = |byte: &u8| match byte {
        b'\\' => 19,
        _ if byte.is_ascii_alphanumeric() || b" %&*,-./:;=_".contains(byte) => 8,
        _ => 15,
    };
    value.iter().map(bits).sum::<usize>().div_ceil(8)
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[test]
    fn a_status_says_why_who_leads_and_whether_it_was_applied() {
        let refusal =
            Refusal::new(Cause::LeaderChanged, "it left").with_applied(AppliedStatus::Unknown).with_leader("a:1");
        let status = Status::from(refusal);
        assert_eq!((status.code(), status.message()), (Code::Unavailable, "it left"));
        let info = status.get_details_error_info().unwrap();
        assert_eq!((info.domain.as_str(), info.reason.as_str()), ("telegraft", "LEADER_CHANGED"));
        assert_eq!((info.metadata["applied"].as_str(), info.metadata["leader"].as_str()), ("unknown", "a:1"));
    }

    #[test]
    fn a_defect_has_no_details() {
        let status = Status::from(Refusal::defect("it panicked"));
        assert_eq!((status.code(), status.details()), (Code::Internal, &[][..]));
    }

    #[test]
    fn a_long_message_is_cut_to_what_every_client_takes() {
        let rejected = || Cause::Rejected(Code::NotFound);
        for (letter, whole) in [("a", true), ("no ", true), ("ж", false), ("語", false), ("🦀", false), ("%", false)]
        {
            for cause in [rejected(), Cause::Defect] {
                for times in [1, 500, 2048 / letter.len(), 1 << 20] {
                    let message = letter.repeat(times);
                    let status = Status::from(Refusal::new(cause.clone(), message.clone()).with_leader("host-1:7400"));
                    assert!(header_bytes(&status) <= HEADER_BYTES_MAX, "{letter} {times}: {}", header_bytes(&status));
                    assert_eq!(status.code(), cause.code());
                    let said = status.message();
                    assert!(said == message || message.starts_with(said.strip_suffix('…').unwrap()), "{said}");
                    assert!(said.len() > 500 || said == message, "{letter} {times}: only {} bytes", said.len());
                    assert!(said == message || !whole || message.len() > 2048, "{letter} {times}");
                    // Some clients compare the two messages, others show the one in the details.
                    if cause != Cause::Defect {
                        let details = tonic_types::pb::Status::decode(status.details()).unwrap();
                        assert_eq!(details.message, said);
                        assert!(status.get_details_error_info().is_some());
                    }
                }
            }
        }
    }
}
