//! The requests that a socket carries, and their responses, in parts (proto/telegraft/v1/socket.proto).

use std::collections::HashMap;

use bytes::Bytes;
use futures::{
    StreamExt as _,
    stream::{self, AbortHandle, BoxStream, SelectAll},
};
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, header};
use http_body::Frame;
use http_body_util::{BodyStream, StreamBody};
use prost::Message as _;
use telegraft_proto::v1::{SocketHeader, SocketRequest, SocketResponse};
use telegraft_server_base::{
    admission::{bounds::Bound, memory::Charge},
    refusal::{Cause, Refusal},
};
use telegraft_server_transport::listen::Remote;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Status, body::Body};

use crate::{front::AnswerFuture, web::failure::Failure};

/// Maximum size of the body in one of the host's messages, in bytes.
const PART_BYTES_MAX: usize = 32 << 10;
/// Bytes with which a part of a request counts in addition to its message.
const PART_BYTES: u64 = 256;

/// The next bytes of a request's body, or why it has failed.
type Part = Result<(Bytes, Charge), Status>;
/// Answers a request.
type RequestHandler = Box<dyn Fn(Request<Body>) -> AnswerFuture + Send>;

/// The requests of a socket that are not answered yet.
pub struct SocketRequests {
    /// Whether new ones are refused, because the host stops.
    pub is_stopping: bool,
    answer: RequestHandler,
    remote: Remote,
    /// The headers that each request gets, in place of its own with these names.
    inherited: HeaderMap,
    /// For each request that is not answered yet: the handle that cancels it, and the sender of its body until that is
    /// complete.
    open: HashMap<u64, (AbortHandle, Option<mpsc::UnboundedSender<Part>>)>,
    responses: SelectAll<BoxStream<'static, SocketResponse>>,
}

impl SocketRequests {
    /// Creates the requests of a new socket.
    pub fn new(answer: RequestHandler, remote: Remote, inherited: HeaderMap) -> Self {
        Self { is_stopping: false, answer, remote, inherited, open: HashMap::new(), responses: SelectAll::new() }
    }

    /// Whether all are answered.
    pub fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// The next part of any response; `None` if there is no request. Dropping the future loses nothing.
    pub async fn next_part(&mut self) -> Option<SocketResponse> {
        let part = self.responses.next().await?;
        if part.end {
            self.open.remove(&part.id);
        }
        Some(part)
    }

    /// Handles a part of a request. Returns `None` if the client has broken the protocol, so that the socket must be
    /// closed.
    pub fn handle_part(&mut self, SocketRequest { id, path, headers, body, end, cancel }: SocketRequest) -> Option<()> {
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
        if let Some(parts) = parts {
            // Sending fails if the request was answered without reading its body.
            let _ = parts.send(part.map_err(Status::from));
        }
        if is_last {
            *parts = None;
        }
        Some(())
    }

    /// Begins a request. Returns `None` if the socket must be closed. A request that is only refused gets a response
    /// instead.
    fn begin(&mut self, id: u64, path: &str, headers: Vec<SocketHeader>) -> Option<()> {
        let account = self.remote.account();
        let max = account.bounds().settings.streams_max;
        // Canceled requests stay among the responses until those are polled, so their number needs a limit of its own.
        // The path must not be a whole URL, which would override `Host`.
        if self.responses.len() as u64 >= 2 * max || self.open.contains_key(&id) || !path.starts_with('/') {
            return None;
        }
        let (parts, arriving) = mpsc::unbounded_channel::<Part>();
        let body = UnboundedReceiverStream::new(arriving).map(|part| part.map(|(bytes, _counted)| Frame::data(bytes)));
        let mut request =
            Request::post(path).extension(self.remote.clone()).body(Body::new(StreamBody::new(body))).ok()?;
        let bytes =
            headers.iter().map(|header| PART_BYTES + header.encoded_len() as u64).sum::<u64>() + path.len() as u64;
        request.headers_mut().clone_from(&self.inherited);
        for SocketHeader { name, value } in headers {
            let name = HeaderName::try_from(name).ok()?;
            let value = HeaderValue::from_bytes(value.as_bytes()).ok()?;
            if !self.inherited.contains_key(&name) {
                request.headers_mut().try_append(name, value).ok()?;
            }
        }
        let admitted = if self.is_stopping {
            Err(Refusal::new(Cause::StartingOrStopping, "this host is stopping: ask another host"))
        } else if (self.open.len() as u64) < max {
            account.charge(bytes)
        } else {
            let message = format!("this socket has {max} requests already (overload.streams_max)");
            Err(account.bounds().refuse(Bound::QueueLength, Cause::Overloaded, message))
        };
        let responses = match admitted.map(|charge| ((self.answer)(request), charge)) {
            Ok((answer, charge)) => stream::once(async move {
                let Ok(response) = answer.await;
                let _counted = charge;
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

/// Splits a response into messages of the socket: its head, the parts of its body, and its end.
fn parts_of(id: u64, response: Response<Body>) -> BoxStream<'static, SocketResponse> {
    let (head, body) = response.into_parts();
    let header = |(name, value): (&HeaderName, &HeaderValue)| {
        // The headers of CORS are left out. Only the browser itself would read them, and they are larger than most
        // replies.
        if name == header::VARY || name.as_str().starts_with("access-control-") {
            return None;
        }
        let value = value.to_str().ok()?;
        Some(SocketHeader { name: name.to_string(), value: value.to_owned() })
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
