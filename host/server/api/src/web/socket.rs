//! The WebSocket that carries all requests of a browser's tab (docs/clients/http.md). Without TLS, a browser opens only six other
//! connections to a host, for all its tabs together. Each request in the socket is answered like one that has come alone, and
//! counts for the socket's connection.

use std::{collections::HashMap, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use futures::{
    SinkExt as _, StreamExt as _,
    stream::{self, AbortHandle, BoxStream, SelectAll},
};
use http::{HeaderName, HeaderValue, Method, Request, Response, StatusCode, Version, header};
use http_body::Frame;
use http_body_util::{BodyStream, StreamBody};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use prost::Message as _;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use telegraft_proto::v1::{SocketHeader, SocketRequest, SocketResponse};
use telegraft_server_base::{
    admission::{bounds::Bound, memory::Charge},
    refusal::{Cause, Refusal},
};
use telegraft_server_transport::listen::Remote;
use tokio::{sync::mpsc, time::Instant};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{
        Message,
        protocol::{Role, WebSocketConfig},
    },
};
use tonic::{Status, body::Body};

use super::failure::Failure;
use crate::front::Answer;

/// The path of the socket.
pub const PATH: &str = "/socket";
/// What follows the client's key in the proof that the server knows WebSocket (RFC 6455, section 4.2.2).
const KEY_SUFFIX: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
/// Maximum size of a client's message, and of the body in one of the host's, in bytes. The socket keeps buffers of these sizes.
const MESSAGE_BYTES_MAX: usize = 128 << 10;
const PART_BYTES_MAX: usize = 32 << 10;
/// Size of the socket's buffers at first, in bytes.
const BUFFER_BYTES: usize = 4 << 10;
/// Bytes with which a part of a request counts in addition to its message.
const PART_BYTES: u64 = 256;
/// Interval of pings. A socket is closed if nothing has come for two of them.
const PING_INTERVAL: Duration = Duration::from_secs(20);

/// The next bytes of a request's body, or why it has failed.
type Part = Result<(Bytes, Charge), Status>;

/// Accepts a request to open the socket. `answer` gets the requests that come through it.
///
/// # Errors
///
/// Fails if it is not WebSocket's handshake.
pub fn open(
    mut request: Request<Body>,
    answer: impl Fn(Request<Body>) -> Answer + Send + 'static,
) -> Result<Response<Body>, Failure> {
    let has = |name, value: &str| {
        request.headers().get(name).is_some_and(|given| given.as_bytes().eq_ignore_ascii_case(value.as_bytes()))
    };
    let is_handshake = (request.method(), request.version()) == (&Method::GET, Version::HTTP_11)
        && has(header::UPGRADE, "websocket")
        && has(header::SEC_WEBSOCKET_VERSION, "13");
    let (key, remote) =
        (request.headers().get(header::SEC_WEBSOCKET_KEY), request.extensions().get::<Remote>().cloned());
    let Some((key, remote)) = key.zip(remote).filter(|_| is_handshake) else {
        let message = "this is a WebSocket. A proxy must use HTTP/1.1, and pass on the headers Upgrade and Connection";
        return Err(Failure::of_http(StatusCode::BAD_REQUEST, message));
    };
    let proof = STANDARD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, &[key.as_bytes(), KEY_SUFFIX].concat()));
    let upgrade = hyper::upgrade::on(&mut request);
    tokio::spawn(async move {
        if let Ok(upgraded) = upgrade.await {
            serve(upgraded, Requests { answer, remote, open: HashMap::new(), responses: SelectAll::new() }).await;
        }
    });
    let head = Response::builder().status(StatusCode::SWITCHING_PROTOCOLS).header(header::SEC_WEBSOCKET_ACCEPT, proof);
    let response = head.header(header::UPGRADE, "websocket").header(header::CONNECTION, "upgrade").body(Body::empty());
    Ok(response.map_err(|error| Refusal::defect("a WebSocket cannot be accepted").caused_by(error))?)
}

/// Serves a socket until it is closed, broken or silent, or its client sends something else than requests.
async fn serve(upgraded: Upgraded, mut requests: Requests<impl Fn(Request<Body>) -> Answer>) -> Option<()> {
    let config = WebSocketConfig::default().read_buffer_size(BUFFER_BYTES).write_buffer_size(BUFFER_BYTES);
    let config = config.max_message_size(Some(MESSAGE_BYTES_MAX)).max_frame_size(Some(MESSAGE_BYTES_MAX));
    let (mut sink, mut messages) =
        WebSocketStream::from_raw_socket(TokioIo::new(upgraded), Role::Server, Some(config)).await.split();
    let ((outbox, mut waiting), mut heard) = (mpsc::channel(1), Instant::now());
    let writing = async {
        while let Some(message) = waiting.recv().await {
            sink.send(message).await.ok()?;
        }
        Some(())
    };
    let mut pings = tokio::time::interval_at(heard + PING_INTERVAL, PING_INTERVAL);
    // A response is polled only when its next part can be sent, so a slow client gets fewer results of live reads.
    let answering = async move {
        let mut place = None;
        loop {
            tokio::select! {
                free = outbox.reserve(), if place.is_none() => place = Some(free.ok()?),
                Some(part) = requests.responses.next(), if place.is_some() => {
                    if part.end {
                        requests.open.remove(&part.id);
                    }
                    place.take()?.send(Message::Binary(part.encode_to_vec().into()));
                }
                message = messages.next() => {
                    heard = Instant::now();
                    match message?.ok()? {
                        // A copy, since a part of the socket's buffer would keep all of it in memory.
                        Message::Binary(message) => requests.take(SocketRequest::decode(&message[..]).ok()?)?,
                        Message::Text(_) => return None,
                        _ => {}
                    }
                }
                _ = pings.tick() => {
                    (heard.elapsed() < 2 * PING_INTERVAL).then_some(())?;
                    place.take().into_iter().for_each(|place| place.send(Message::Ping(Bytes::new())));
                }
            }
        }
    };
    tokio::select! {
        ended = writing => ended,
        ended = answering => ended,
    }
}

/// The requests of a socket that are not answered yet.
struct Requests<F> {
    answer: F,
    remote: Remote,
    /// What ends each request, and what takes its body until that is complete.
    open: HashMap<u64, (AbortHandle, Option<mpsc::UnboundedSender<Part>>)>,
    responses: SelectAll<BoxStream<'static, SocketResponse>>,
}

impl<F: Fn(Request<Body>) -> Answer> Requests<F> {
    /// Takes a part of a request. `None` if the socket must be closed.
    fn take(&mut self, SocketRequest { id, path, headers, body, end, cancel }: SocketRequest) -> Option<()> {
        if cancel {
            self.open.remove(&id).into_iter().for_each(|(abort, _)| abort.abort());
            return Some(());
        }
        if !path.is_empty() {
            self.begin(id, &path, headers)?;
        }
        let Some((_, parts)) = self.open.get_mut(&id) else { return Some(()) };
        let part = self.remote.account().charge(PART_BYTES + body.len() as u64).map(|charge| (body, charge));
        let is_last = end || part.is_err();
        // A request may be answered without its body.
        let _ = parts.as_ref().map(|parts| parts.send(part.map_err(Status::from)));
        parts.take_if(|_| is_last);
        Some(())
    }

    fn begin(&mut self, id: u64, path: &str, headers: Vec<SocketHeader>) -> Option<()> {
        let account = self.remote.account();
        let max = account.bounds().settings.streams_max;
        // Canceled requests stay among the responses until those are polled.
        if self.responses.len() as u64 >= 2 * max || self.open.contains_key(&id) {
            return None;
        }
        let (parts, arriving) = mpsc::unbounded_channel::<Part>();
        let body = UnboundedReceiverStream::new(arriving).map(|part| part.map(|(bytes, _counted)| Frame::data(bytes)));
        let mut request =
            Request::post(path).extension(self.remote.clone()).body(Body::new(StreamBody::new(body))).ok()?;
        let bytes =
            headers.iter().map(|header| PART_BYTES + header.encoded_len() as u64).sum::<u64>() + path.len() as u64;
        for SocketHeader { name, value } in headers {
            request
                .headers_mut()
                .try_append(HeaderName::try_from(name).ok()?, HeaderValue::try_from(value).ok()?)
                .ok()?;
        }
        let admitted = if (self.open.len() as u64) < max {
            account.charge(bytes)
        } else {
            let message = format!("this socket has {max} requests already (overload.streams_max)");
            Err(account.bounds().refuse(Bound::QueueLength, Cause::Overloaded, message))
        };
        let responses = match admitted.map(|charge| ((self.answer)(request), charge)) {
            Ok((answer, charge)) => stream::once(async move {
                let (Ok(response), _counted) = (answer.await, charge);
                response
            })
            .boxed(),
            Err(refusal) => stream::iter([Failure::from(refusal).into_response()]).boxed(),
        };
        let (responses, abort) = stream::abortable(responses.flat_map(move |response| parts_of(id, response)));
        self.open.insert(id, (abort, Some(parts)));
        self.responses.push(responses.boxed());
        Some(())
    }
}

fn parts_of(id: u64, response: Response<Body>) -> BoxStream<'static, SocketResponse> {
    let (head, body) = response.into_parts();
    let header = |(name, value): (&HeaderName, &HeaderValue)| {
        Some(SocketHeader { name: name.to_string(), value: value.to_str().ok()?.to_owned() })
    };
    let part = move || SocketResponse { id, ..SocketResponse::default() };
    let first = SocketResponse {
        status: head.status.as_u16().into(),
        headers: head.headers.iter().filter_map(header).collect(),
        ..part()
    };
    let cut = move |mut data: Bytes| {
        let next = move || {
            (!data.is_empty()).then(|| SocketResponse { body: data.split_to(data.len().min(PART_BYTES_MAX)), ..part() })
        };
        stream::iter(std::iter::from_fn(next))
    };
    // Connect and gRPC-Web have their status in the body, so a client notices if that is cut short.
    let frames = BodyStream::new(body).scan((), |(), frame| std::future::ready(frame.ok()));
    let rest = frames.flat_map(move |frame| cut(frame.into_data().unwrap_or_default()));
    stream::iter([first]).chain(rest).chain(stream::iter([SocketResponse { end: true, ..part() }])).boxed()
}
