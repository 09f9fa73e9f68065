//! Checks a module's calls of HTTP servers and of other machines, and fills in their defaults. These checks decide
//! results, so they use no other crate's parser.

use telegraft_ports::{cause::BadOutgoing, truncate_text};
use telegraft_proto::v1::{OutgoingCall, OutgoingHeader, OutgoingRequest, OutgoingWrite, outgoing_call::Target};

pub use crate::bindings::telegraft::machine::calls::{Callback, Header, HttpRequest, Retry};

/// Maximum sizes, in bytes. Servers commonly accept no longer URLs and headers.
const BODY_BYTES_MAX: usize = 1 << 20;
const VALUE_BYTES_MAX: usize = 64 << 10;
const URL_BYTES_MAX: usize = 8 << 10;
const HEADERS_BYTES_MAX: usize = 32 << 10;
/// What a header counts in addition to its texts, which also bounds their number.
const HEADER_BYTES: usize = 32;
/// Maximum size of the name of a handler or a method, and of that of a machine or a secret.
const LONG_NAME_BYTES_MAX: usize = 256;
const NAME_BYTES_MAX: usize = 128;
/// Maximum size of an HTTP method.
const METHOD_BYTES_MAX: usize = 32;
/// Maximum size of a module's text in a rejection.
const SHOWN_BYTES_MAX: usize = 64;
/// The same for a URL in the log.
const URL_SHOWN_BYTES_MAX: usize = 24;

const DEFAULT_TIMEOUT_MS: u32 = 30_000;
const TIMEOUT_MS_MAX: u32 = 300_000;
const DEFAULT_FIRST_PAUSE_MS: u32 = 1_000;
const DEFAULT_PAUSE_MAX_MS: u32 = 300_000;
const DEFAULT_GIVE_UP_AFTER_MS: u64 = 24 * 3_600_000;

/// The headers that only the host may set, because they control the connection or say where a request ends.
const RESERVED_HEADERS: [&str; 11] = [
    "connection",
    "content-length",
    "expect",
    "host",
    "keep-alive",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

/// Checks an HTTP call, and replaces each setting that is 0 by its default. The fields that come from the entry, such
/// as the idempotency key, stay empty.
pub fn request(request: HttpRequest, callback: Option<Callback>) -> Result<OutgoingCall, BadOutgoing> {
    let HttpRequest { method, url, headers, body, timeout_ms, retry } = request;
    let is_word = (1..=METHOD_BYTES_MAX).contains(&method.len())
        && method.bytes().all(|byte| byte.is_ascii_uppercase() || byte == b'-');
    // A response to TRACE repeats the request, with its secrets.
    if !is_word || matches!(&*method, "CONNECT" | "TRACE") {
        return Err(BadOutgoing::Method { method: excerpt(&method) });
    }
    check_size("URL", url.len(), URL_BYTES_MAX)?;
    if !is_url(&url) {
        return Err(BadOutgoing::Url);
    }
    if timeout_ms > TIMEOUT_MS_MAX {
        return Err(BadOutgoing::Timeout { ms: timeout_ms, max: TIMEOUT_MS_MAX });
    }
    let header_bytes = |entry: &Header| {
        HEADER_BYTES + entry.name.len() + entry.value.len() + entry.secret.as_ref().map_or(0, String::len)
    };
    check_size("list of headers", headers.iter().map(header_bytes).sum(), HEADERS_BYTES_MAX)?;
    let mut statuses: Vec<u32> =
        retry.statuses.into_iter().map(u32::from).filter(|status| (100..1_000).contains(status)).collect();
    statuses.sort_unstable();
    statuses.dedup();
    let or_default = |requested: u32, default: u32| if requested == 0 { default } else { requested };
    let first_pause_ms = or_default(retry.first_pause_ms, DEFAULT_FIRST_PAUSE_MS);
    let request = OutgoingRequest {
        method,
        url,
        headers: headers.into_iter().map(checked_header).collect::<Result<_, _>>()?,
        idempotency_key: String::new(),
        timeout_ms: or_default(timeout_ms, DEFAULT_TIMEOUT_MS),
        attempts: retry.attempts,
        first_pause_ms,
        pause_max_ms: or_default(retry.pause_max_ms, DEFAULT_PAUSE_MAX_MS.max(first_pause_ms)),
        give_up_after_ms: if retry.give_up_after_ms == 0 { DEFAULT_GIVE_UP_AFTER_MS } else { retry.give_up_after_ms },
        statuses,
    };
    with_body_and_callback(Target::Request(request), body, callback)
}

/// Checks a call of another machine. The fields that come from the entry stay empty.
pub fn write(
    machine: String,
    method: String,
    request: Vec<u8>,
    callback: Option<Callback>,
) -> Result<OutgoingCall, BadOutgoing> {
    let is_plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let is_name = machine.len() <= NAME_BYTES_MAX
        && machine.bytes().next().is_some_and(is_plain)
        && machine.bytes().all(|byte| is_plain(byte) || b"-_./".contains(&byte));
    if !is_name {
        return Err(BadOutgoing::Machine { name: excerpt(&machine) });
    }
    let is_part = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'/');
    let is_method = method.split_once('/').is_some_and(|(service, name)| is_part(service) && is_part(name));
    if !is_method || method.len() > LONG_NAME_BYTES_MAX {
        return Err(BadOutgoing::MachineMethod { method: excerpt(&method) });
    }
    with_body_and_callback(Target::Write(OutgoingWrite { machine, method, stream: 0 }), request, callback)
}

/// Completes a call of `target` with its body and its callback, and checks their sizes and the handler's name. Without
/// a callback, the call's `handler` stays empty.
fn with_body_and_callback(
    target: Target,
    body: Vec<u8>,
    callback: Option<Callback>,
) -> Result<OutgoingCall, BadOutgoing> {
    check_size("request", body.len(), BODY_BYTES_MAX)?;
    let call = OutgoingCall {
        body_bytes: body.len() as u64,
        body: body.into(),
        target: Some(target),
        ..OutgoingCall::default()
    };
    let Some(Callback { handler, value }) = callback else { return Ok(call) };
    if !(1..=LONG_NAME_BYTES_MAX).contains(&handler.len()) || handler.contains(char::is_control) {
        return Err(BadOutgoing::Handler);
    }
    check_size("value", value.len(), VALUE_BYTES_MAX)?;
    Ok(OutgoingCall { handler, value: value.into(), ..call })
}

/// Checks a header of a module's HTTP request, and puts its name in lowercase. The result's `secret` is empty if the
/// header names no secret.
fn checked_header(Header { name, value, secret }: Header) -> Result<OutgoingHeader, BadOutgoing> {
    // RFC 9110, section 5.6.2.
    let is_token = |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte);
    let is_secret =
        |name: &str| (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_graphic());
    if name.is_empty() || !name.bytes().all(is_token) {
        return Err(BadOutgoing::HeaderName { name: excerpt(&name) });
    }
    let name = name.to_ascii_lowercase();
    if RESERVED_HEADERS.contains(&&*name) {
        Err(BadOutgoing::HostsHeader { name })
    } else if value.bytes().any(|byte| byte.is_ascii_control() && byte != b'\t') {
        Err(BadOutgoing::HeaderValue { name: excerpt(&name) })
    } else if secret.as_deref().is_some_and(|secret| !is_secret(secret)) {
        Err(BadOutgoing::Secret { name: excerpt(&name) })
    } else {
        Ok(OutgoingHeader { name, value, secret: secret.unwrap_or_default() })
    }
}

/// Whether a text has the form of a URL. The sending host may find more flaws, which become the call's result.
fn is_url(url: &str) -> bool {
    let Some(rest) = url.strip_prefix("https://").or_else(|| url.strip_prefix("http://")) else { return false };
    let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
    // The colons of an IPv6 address such as `[::1]` do not begin a port.
    let host_and_port = if authority.ends_with(']') { None } else { authority.rsplit_once(':') };
    let (host, port) = host_and_port.unwrap_or((authority, "80"));
    url.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'\\')
        && !host.is_empty()
        && !host.contains('@')
        && port.bytes().all(|byte| byte.is_ascii_digit())
        && port.parse::<u16>().is_ok()
}

/// The part of an invalid URL that is safe to log: its beginning, without what may be a user, a password or a query.
/// Returns `None` for a valid URL.
pub(crate) fn invalid_url_prefix(url: &str) -> Option<&str> {
    let end = if url.contains('@') {
        ["http://", "https://"].into_iter().find(|scheme| url.starts_with(scheme)).map_or(0, str::len)
    } else {
        url.find(['?', '#']).unwrap_or(url.len())
    };
    (!is_url(url)).then(|| truncate_text(url, end.min(URL_SHOWN_BYTES_MAX)))
}

fn check_size(part: &str, bytes: usize, max: usize) -> Result<(), BadOutgoing> {
    if bytes <= max {
        Ok(())
    } else {
        Err(BadOutgoing::TooLarge { part: part.to_owned(), bytes: bytes as u64, max: max as u64 })
    }
}

fn excerpt(text: &str) -> String {
    truncate_text(text, SHOWN_BYTES_MAX).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_has_a_scheme_and_a_host_and_no_user() {
        for url in ["http://a", "https://a.example:8443/x?to=b@c#d", "http://[::1]", "http://[::1]:80/", "http://a?b"] {
            assert!(is_url(url), "{url}");
        }
        let bad = [
            "",
            "a.example",
            "ftp://a",
            "http://",
            "http:///a",
            "http://:80",
            "http://u@a",
            "http://u:p@a",
            "http://a:",
        ];
        for url in bad.into_iter().chain([
            "http://a:65536",
            "http://a:+1",
            "http://a/b c",
            "http://a\\b",
            "http://é",
            "http://a/\n",
        ]) {
            assert!(!is_url(url), "{url}");
        }
    }

    #[test]
    fn a_header_cannot_change_where_a_request_goes_or_ends() {
        let checked = |name: &str, value: &str| {
            checked_header(Header { name: name.to_owned(), value: value.to_owned(), secret: None })
        };
        assert_eq!(checked("X-Order", "é\t1").unwrap().name, "x-order");
        assert!(matches!(checked("Content-Length", "1"), Err(BadOutgoing::HostsHeader { .. })));
        assert!(matches!(checked("a", "1\r\nHost: b"), Err(BadOutgoing::HeaderValue { .. })));
        for name in ["", "a b", "a:", ":path"] {
            assert!(matches!(checked(name, ""), Err(BadOutgoing::HeaderName { .. })), "{name}");
        }
    }

    #[test]
    fn a_machine_is_called_only_by_a_full_method_name() {
        let checked = |machine: &str, method: &str| write(machine.to_owned(), method.to_owned(), Vec::new(), None);
        assert!(checked("venue/7", "a.B/C").is_ok());
        for method in ["on-result", "on-alarm", "/a.B/C", "a.B/", "a/b/c", "a.B/C D"] {
            assert!(matches!(checked("bank", method), Err(BadOutgoing::MachineMethod { .. })), "{method}");
        }
        for machine in ["", "Bank", "-a", "venue/*"] {
            assert!(matches!(checked(machine, "a.B/C"), Err(BadOutgoing::Machine { .. })), "{machine}");
        }
    }
}
