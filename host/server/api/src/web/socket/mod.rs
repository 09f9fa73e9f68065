//! The WebSocket that carries all requests of a browser's tab (docs/clients/http.md). Without TLS, a browser opens only
//! six other connections to a host, for all its tabs together. Each request in the socket is answered like one that has
//! come alone, and counts for the socket's connection.
//!
//! This file has the handshake, `requests` what the socket carries, and `link` its pings and its end.

mod link;
mod requests;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Version, header};
use hyper_util::rt::TokioIo;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use telegraft_server_base::{process::tasks::spawn_request_task, refusal::Refusal};
use telegraft_server_transport::listen::{Remote, ShutdownReceiver};
use tonic::body::Body;

use self::requests::SocketRequests;
use super::failure::Failure;
use crate::front::AnswerFuture;

/// The path of the socket.
pub const PATH: &str = "/socket";
/// What follows the client's key in the proof that the server knows WebSocket (RFC 6455, section 4.2.2).
const KEY_SUFFIX: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
/// The headers of the handshake that its requests do not get, and the beginnings of further ones. They describe the
/// handshake itself, or what the browser and not the page can decode, or they are the browser's credentials for a
/// proxy.
const NOT_INHERITED: [&str; 6] = ["connection", "upgrade", "cache-control", "pragma", "cookie", "authorization"];
const NOT_INHERITED_PREFIXES: [&str; 3] = ["sec-", "accept", "content-"];

/// Accepts a request to open the socket. `answer` gets the requests that come through it.
///
/// # Errors
///
/// Fails if it is not WebSocket's handshake, or if it has a token.
pub fn open(
    mut request: Request<Body>,
    answer: impl Fn(Request<Body>) -> AnswerFuture + Send + 'static,
) -> Result<Response<Body>, Failure> {
    let has = |name, value: &str| {
        request.headers().get(name).is_some_and(|given| given.as_bytes().eq_ignore_ascii_case(value.as_bytes()))
    };
    let is_handshake = (request.method(), request.version()) == (&Method::GET, Version::HTTP_11)
        && has(header::UPGRADE, "websocket")
        && has(header::SEC_WEBSOCKET_VERSION, "13");
    let connection =
        request.extensions().get::<Remote>().cloned().zip(request.extensions().get::<ShutdownReceiver>().cloned());
    let key = if is_handshake { request.headers().get(header::SEC_WEBSOCKET_KEY) } else { None };
    let Some((key, (remote, closing))) = key.zip(connection) else {
        let message = "this is a WebSocket. A proxy must use HTTP/1.1, and pass on the headers Upgrade and Connection";
        return Err(Failure::with_http_status(StatusCode::BAD_REQUEST, message));
    };
    let proof = STANDARD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, &[key.as_bytes(), KEY_SUFFIX].concat()));
    let requests = SocketRequests::new(Box::new(answer), remote, inherited_headers(request.headers())?);
    let upgrade = hyper::upgrade::on(&mut request);
    spawn_request_task(async move {
        if let Ok(upgraded) = upgrade.await {
            link::serve(TokioIo::new(upgraded), requests, closing).await;
        }
    });
    let head = Response::builder().status(StatusCode::SWITCHING_PROTOCOLS).header(header::SEC_WEBSOCKET_ACCEPT, proof);
    let response = head.header(header::UPGRADE, "websocket").header(header::CONNECTION, "upgrade").body(Body::empty());
    Ok(response.map_err(|error| Refusal::defect("a WebSocket cannot be accepted").caused_by(error))?)
}

/// The headers of a handshake that count for each of its requests. A page cannot set any, so they are its browser's or
/// its proxy's.
fn inherited_headers(handshake: &HeaderMap) -> Result<HeaderMap, Failure> {
    // A proxy may derive a bearer token from a login, which the socket would outlast. After this refusal, the client
    // libraries fall back on plain requests.
    let is_token =
        |value: &HeaderValue| value.as_bytes().get(..7).is_some_and(|scheme| scheme.eq_ignore_ascii_case(b"bearer "));
    if handshake.get_all(header::AUTHORIZATION).iter().any(is_token) {
        let message = "a WebSocket would outlast the token in its handshake: use plain requests, or send the token with each request";
        return Err(Failure::with_http_status(StatusCode::BAD_REQUEST, message));
    }
    let copy = |(name, value): (&HeaderName, &HeaderValue)| {
        let text = name.as_str();
        if NOT_INHERITED.contains(&text) || NOT_INHERITED_PREFIXES.iter().any(|prefix| text.starts_with(prefix)) {
            return None;
        }
        // A clone would keep the connection's whole buffer in memory.
        Some((name.clone(), HeaderValue::from_bytes(value.as_bytes()).ok()?))
    };
    Ok(handshake.iter().filter_map(copy).collect())
}
