//! Code that all services use to read requests: caller, deadline, compression, the size of pages, and the reply to a
//! request that is too large.

use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use telegraft_proto::v1::CallFailure;
use telegraft_server_access::who::Who;
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_member::host::live_settings::LiveSettings;
use tonic::{Code, Request, Status};

const GRPC_TIMEOUT: &str = "grpc-timeout";

/// Makes a service, or the server of one call, accept the compressions that clients may use. The transport does not
/// compress replies. The size limit applies to the decompressed message.
macro_rules! taking_compressed {
    ($server:expr) => {
        $server
            .accept_compressed(tonic::codec::CompressionEncoding::Gzip)
            .accept_compressed(tonic::codec::CompressionEncoding::Deflate)
            .accept_compressed(tonic::codec::CompressionEncoding::Zstd)
    };
}
pub(super) use taking_compressed;

/// Maximum size of a client's message, in bytes. It is larger than the limit of a payload, which is checked later and
/// has a message that explains it.
pub fn message_bytes_max(live: &LiveSettings) -> usize {
    let payload_max = usize::try_from(live.current().requests.payload_bytes_max).unwrap_or(usize::MAX);
    payload_max.saturating_mul(2).saturating_add(64 << 10)
}

/// Replaces the transport's error for an oversized message. The transport reports OUT_OF_RANGE, or RESOURCE_EXHAUSTED
/// for a compressed message; neither has the reason that tells clients not to retry. Also explains its error for an
/// unknown method, which has no message.
pub fn explain_oversize(response: axum::response::Response) -> axum::response::Response {
    // The host's own refusals have details, and need not be decoded.
    if response.headers().contains_key(Status::GRPC_STATUS_DETAILS) {
        return response;
    }
    let Some(status) = Status::from_header_map(response.headers()) else { return response };
    if status.code() == Code::Unimplemented && status.message().is_empty() {
        let message = concat!("this service has no such method in Telegraft ", env!("CARGO_PKG_VERSION"));
        return Status::from(Refusal::new(Cause::NotServed, message)).into_http();
    }
    oversize(&status).map_or(response, Status::into_http)
}

/// The status for the client, if `status` is the transport's error for an oversized message.
pub fn oversize(status: &Status) -> Option<Status> {
    // A module may refuse a call with the same code. Its refusal has details, the transport's error has none.
    let is_unread = matches!(status.code(), Code::OutOfRange | Code::ResourceExhausted) && status.details().is_empty();
    let message = "the message is far larger than this host accepts (requests.payload_bytes_max), and was not read";
    is_unread.then(|| Refusal::new(Cause::MessageTooLarge, message).into())
}

/// The caller of a request, its time limit, and its message.
pub fn parts<T>(request: Request<T>) -> (Who, Option<Duration>, T) {
    (Who::from_extensions(request.extensions()), timeout(request.metadata().as_ref()), request.into_inner())
}

/// Replaces the time limit of a call.
pub fn set_timeout(headers: &mut HeaderMap, time_left: Duration) {
    /// The largest number in `grpc-timeout`.
    const MAX: u128 = 99_999_999;
    let text = match time_left.as_millis() {
        millis @ ..=MAX => format!("{millis}m"),
        millis => format!("{}S", (millis / 1000).min(MAX)),
    };
    if let Ok(value) = text.parse() {
        headers.insert(GRPC_TIMEOUT, value);
    }
}

/// The number of items on a page whose request has this `limit`, which is 0 for the default.
pub fn page_size(limit: u32, default: usize, max: usize) -> Result<usize, Refusal> {
    match limit as usize {
        0 => Ok(default),
        limit if limit <= max => Ok(limit),
        _ => Err(Refusal::bad_call(format!("`limit` is {limit}, at most {max} are allowed"))),
    }
}

/// Refuses a call whose time limit is malformed, or over already.
pub fn check_timeout(headers: &HeaderMap) -> Result<(), Refusal> {
    let Some(text) = headers.get(GRPC_TIMEOUT) else { return Ok(()) };
    match timeout(headers) {
        None => Err(Refusal::bad_call(format!(
            "`{GRPC_TIMEOUT}` must have 1 to 8 digits and one of the units H, M, S, m, u and n, but is {text:?}"
        ))),
        Some(Duration::ZERO) => Err(Refusal::new(Cause::Deadline, "the deadline had passed before the call began")),
        Some(_) => Ok(()),
    }
}

/// The client's `grpc-timeout` (gRPC over HTTP/2, "Timeout"): up to eight digits and a unit. `None` if it is absent or
/// malformed, which [`check_timeout`] refuses.
pub fn timeout(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get(GRPC_TIMEOUT)?.to_str().ok()?;
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.is_empty() || digits.len() > 8 || !digits.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    let count: u64 = digits.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(count * 3_600),
        "M" => Duration::from_secs(count * 60),
        "S" => Duration::from_secs(count),
        "m" => Duration::from_millis(count),
        "u" => Duration::from_micros(count),
        "n" => Duration::from_nanos(count),
        _ => return None,
    })
}

/// A status, as a message of a stream has it.
pub fn call_failure(status: &Status) -> CallFailure {
    let details = Bytes::copy_from_slice(status.details());
    CallFailure { code: status.code().into(), message: status.message().to_owned(), details }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Option<Duration> {
        timeout(&HeaderMap::from_iter([("grpc-timeout".parse().unwrap(), text.parse().unwrap())]))
    }

    #[test]
    fn timeouts_are_read_as_the_specification_writes_them() {
        assert_eq!(parse("100m"), Some(Duration::from_millis(100)));
        assert_eq!(parse("99999999H"), Some(Duration::from_secs(99_999_999 * 3_600)));
        assert_eq!(parse("7S"), Some(Duration::from_secs(7)));
        assert_eq!(parse("250000u"), Some(Duration::from_millis(250)));
    }

    #[test]
    fn malformed_timeouts_are_none() {
        for text in ["", "m", "100", "100x", "123456789m", "-1S", "1.5S", "+1S"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
