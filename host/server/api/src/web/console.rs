//! The console's files (docs/operating/console.md), which `make console` bundles from `console/`. They are public, and
//! any page may link to them; the console's calls are checked like all others. A content security policy limits what
//! the console itself may load and call.

use bytes::Bytes;
use http::{HeaderValue, Method, Request, Response, header, uri::Authority};
use http_body_util::Full;
use tonic::body::Body;

use super::{browsers::OriginPolicy, failure::response};

macro_rules! bundled {
    ($name:literal) => {
        include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../console/dist/", $name))
    };
}

/// The files by path, with their content types. Every other path below `/ui` is the page.
const FILES: [(&str, &str, &str); 4] = [
    ("/ui/console.js", "text/javascript; charset=utf-8", bundled!("console.js")),
    ("/ui/console.css", "text/css; charset=utf-8", bundled!("console.css")),
    ("/ui/icon.svg", "image/svg+xml", bundled!("icon.svg")),
    ("/ui/licenses.txt", "text/plain; charset=utf-8", bundled!("licenses.txt")),
];
const PAGE: &str = bundled!("index.html");
/// Where the page gets the client addresses of the hosts. It needs them before its own host fails, also for a caller
/// who may not list the hosts.
const HOSTS: &str = "{hosts}";
/// The page loads only its own files, is never shown in a frame, and calls only its own host and the members, which
/// follow.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; base-uri 'none'; \
                      form-action 'none'; frame-ancestors 'none'; connect-src 'self'";

/// Whether a request asks for a file of the console.
pub fn is_console_request<B>(request: &Request<B>) -> bool {
    let is_below = |rest: &str| rest.is_empty() || rest.starts_with('/');
    matches!(*request.method(), Method::GET | Method::HEAD)
        && request.uri().path().strip_prefix("/ui").is_some_and(is_below)
}

/// Answers such a request.
pub fn answer<B>(request: &Request<B>, browsers: &OriginPolicy) -> Response<Body> {
    if let Err(failure) = browsers.check_name(request, None) {
        return failure.into_response();
    }
    let members = browsers.members();
    let (content_type, content) = match FILES.iter().find(|(path, ..)| *path == request.uri().path()) {
        Some((_, content_type, text)) => (*content_type, Bytes::from_static(text.as_bytes())),
        None => {
            let addresses: Vec<&str> = members.iter().map(Authority::as_str).collect();
            ("text/html; charset=utf-8", PAGE.replace(HOSTS, &addresses.join(" ")).into())
        }
    };
    // A content security policy cannot name an IPv6 address, so any host with that port is allowed. A source without a
    // scheme has the page's scheme, so WebSockets are listed separately.
    let source = |member: &Authority| {
        let address = match member.port_u16() {
            Some(port) if member.host().starts_with('[') => format!("*:{port}"),
            _ => member.to_string(),
        };
        format!(" {address} ws://{address} wss://{address}")
    };
    let policy = POLICY.to_owned() + &members.iter().map(source).collect::<String>();
    let mut response = response(content_type, Body::new(Full::new(content)));
    let policy = policy.try_into().unwrap_or(HeaderValue::from_static(POLICY));
    response.headers_mut().insert(header::CONTENT_SECURITY_POLICY, policy);
    response
}
