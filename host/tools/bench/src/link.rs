//! A connection of the load to one host: separate gRPC calls, or calls in a `ClientStream`.
//!
//! Separate calls use HTTP/2 directly, with messages that are already encoded. The load often shares its cores with the
//! hosts, so what a general gRPC client spends on each call would be missing from the results.

use std::{
    collections::HashMap,
    fmt::Display,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::{BufMut as _, Bytes, BytesMut};
use clap::ValueEnum;
use h2::client::SendRequest;
use http::{HeaderMap, HeaderName, HeaderValue, Uri, header, uri::PathAndQuery};
use prost::Message;
use telegraft_cli_base::{
    connect::endpoint,
    failure::Failure,
    secure::{open_channel, open_stream},
    token,
};
use telegraft_proto::{
    MACHINE_METADATA,
    v1::{
        CallReply, Consistency, ReadCall, StreamCall, WriteCall, stream_call, stream_reply::Outcome,
        telegraft_client::TelegraftClient,
    },
};
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio_stream::{StreamExt as _, wrappers::ReceiverStream};
use tonic::{Code, Status, transport::Endpoint};
use tonic_types::StatusExt as _;

/// Length of the head of a gRPC message: whether it is compressed, and its length.
const HEAD_BYTES: usize = 5;
/// Flow-control window of a connection, and maximum size of a reply, in bytes.
const WINDOW_BYTES: u32 = 16 << 20;
/// Maximum number of calls that wait to be written to a stream.
const QUEUE_MAX: usize = 1_024;
/// Pause after a failure: a client whose calls fail immediately would otherwise spin.
pub const PAUSE_AFTER_FAILURE: Duration = Duration::from_millis(10);
/// How long a call that must succeed is retried.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// The consistency of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Level {
    Local,
    AtLeast,
    Linearizable,
}

/// One call, which can be sent several times.
#[derive(Clone, Debug, Default)]
pub struct Call {
    /// The full name of the method, after a slash.
    pub path: &'static str,
    pub payload: Bytes,
    /// The consistency and the index for `at-least`; `None` for a write.
    pub read: Option<(Level, u64)>,
    /// Client id and request id.
    pub session: Option<(Arc<str>, u64)>,
    /// Empty for `main`.
    pub machine: String,
}

impl Call {
    /// A write to the machine `main`, without a session.
    pub fn new(path: &'static str, message: &impl Message) -> Self {
        Self { path, payload: message.encode_to_vec().into(), ..Self::default() }
    }

    /// Adds the headers for the call's consistency level, session and machine. A local read and an empty machine name
    /// need none, because they are the defaults.
    fn add_metadata(&self, headers: &mut HeaderMap) -> Result<(), http::Error> {
        let mut add = |name, value| headers.insert(HeaderName::from_static(name), value);
        match self.read {
            None | Some((Level::Local, _)) => None,
            Some((Level::AtLeast, index)) => add("telegraft-consistency", format!("at-least:{index}").try_into()?),
            Some((Level::Linearizable, _)) => add("telegraft-consistency", HeaderValue::from_static("linearizable")),
        };
        if let Some((client_id, request_id)) = &self.session {
            add("telegraft-client-id", client_id.parse()?);
            add("telegraft-request-id", (*request_id).into());
        }
        if !self.machine.is_empty() {
            add(MACHINE_METADATA, self.machine.parse()?);
        }
        Ok(())
    }

    /// The call as a message for a stream of calls, in which fields take the place of a single call's headers.
    fn for_stream(&self) -> stream_call::Call {
        let Self { path, payload, read, session, machine } = self.clone();
        let method = path.trim_start_matches('/').to_owned();
        let Some((level, min_index)) = read else {
            let (client_id, request_id) = session.map(|(name, id)| (name.to_string(), id)).unwrap_or_default();
            return stream_call::Call::Write(WriteCall {
                machine,
                method,
                payload,
                client_id,
                request_id,
                ..WriteCall::default()
            });
        };
        let consistency = match level {
            Level::Local => Consistency::Local,
            Level::AtLeast => Consistency::AtLeast,
            Level::Linearizable => Consistency::Linearizable,
        };
        stream_call::Call::Read(ReadCall {
            machine,
            method,
            payload,
            consistency: consistency.into(),
            min_index,
            ..ReadCall::default()
        })
    }
}

/// A call for a stream, and where its answer goes.
type QueuedCall = (stream_call::Call, oneshot::Sender<Option<Outcome>>);

enum Transport {
    Separate(Mutex<Option<SendRequest<Bytes>>>),
    Stream(Mutex<Option<mpsc::Sender<QueuedCall>>>),
}

/// A connection that many clients share. It connects on first use, and again after a failure.
pub struct Link {
    endpoint: Endpoint,
    timeout_ms: u32,
    timeout_header: HeaderValue,
    transport: Transport,
}

impl Link {
    /// Creates a link whose calls have this time limit.
    pub fn new(address: &str, streams: bool, timeout: Duration) -> Result<Self, Failure> {
        // gRPC allows eight digits.
        let timeout_ms = timeout.as_millis().clamp(1, 99_999_999) as u32;
        Ok(Self {
            endpoint: endpoint(address).map_err(Failure::usage)?,
            timeout_ms,
            timeout_header: format!("{timeout_ms}m").parse().map_err(anyhow::Error::from)?,
            transport: if streams {
                Transport::Stream(Mutex::default())
            } else {
                Transport::Separate(Mutex::default())
            },
        })
    }

    /// Creates a link to each of the hosts.
    pub fn to_each(addresses: &[String], streams: bool, timeout: Duration) -> Result<Vec<Self>, Failure> {
        addresses.iter().map(|address| Self::new(address, streams, timeout)).collect()
    }

    /// Sends a call once.
    pub async fn call(&self, call: &Call) -> Result<CallReply, Status> {
        let answer = async {
            match &self.transport {
                Transport::Separate(connection) => self.call_unary(connection, call).await,
                Transport::Stream(queue) => self.call_in_stream(queue, call).await,
            }
        };
        let answer = tokio::time::timeout(Duration::from_millis(self.timeout_ms.into()), answer).await;
        answer.unwrap_or_else(|_| Err(Status::deadline_exceeded("no reply before the deadline")))
    }

    /// Sends a call again and again while the host starts, is overloaded or knows no leader.
    pub async fn call_with_retries(&self, call: &Call) -> Result<CallReply, Failure> {
        let started_at = Instant::now();
        loop {
            match self.call(call).await {
                Ok(reply) => return Ok(reply),
                Err(status) if is_transient(&status) && started_at.elapsed() < RETRY_TIMEOUT => {
                    tokio::time::sleep(PAUSE_AFTER_FAILURE).await;
                }
                Err(status) => {
                    return Err(Failure::from_status(&format!("calling {}{}", self.address(), call.path), &status));
                }
            }
        }
    }

    fn address(&self) -> &str {
        self.endpoint.uri().authority().map_or("", |authority| authority.as_str())
    }

    /// A handle for sending on the link's HTTP/2 connection. Connects if there is no connection, or if it has failed.
    async fn ready_sender(&self, connection: &Mutex<Option<SendRequest<Bytes>>>) -> Result<SendRequest<Bytes>, Status> {
        let mut connection = connection.lock().await;
        if let Some(sender) = connection.clone()
            && let Ok(sender) = sender.ready().await
        {
            return Ok(sender);
        }
        let socket = Box::pin(open_stream(self.address().to_owned())).await.map_err(connection_failure)?;
        let mut builder = h2::client::Builder::new();
        builder.initial_window_size(WINDOW_BYTES).initial_connection_window_size(WINDOW_BYTES);
        let (sender, driver) = Box::pin(builder.handshake(socket)).await.map_err(connection_failure)?;
        tokio::spawn(driver);
        Ok(connection.insert(sender).clone())
    }

    /// The head of the HTTP/2 request that makes `call` over gRPC, with the timeout, the token and the call's metadata.
    fn request_head(&self, call: &Call) -> Result<http::Request<()>, http::Error> {
        let mut uri = self.endpoint.uri().clone().into_parts();
        uri.path_and_query = Some(PathAndQuery::from_static(call.path));
        let mut request = http::Request::post(Uri::from_parts(uri)?)
            .header(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"))
            .header(header::TE, HeaderValue::from_static("trailers"))
            .header(HeaderName::from_static("grpc-timeout"), self.timeout_header.clone())
            .body(())?;
        request.headers_mut().extend(token::request(()).into_parts().0.into_headers());
        call.add_metadata(request.headers_mut())?;
        Ok(request)
    }

    /// Sends a call as a unary gRPC request of its own.
    async fn call_unary(
        &self,
        connection: &Mutex<Option<SendRequest<Bytes>>>,
        call: &Call,
    ) -> Result<CallReply, Status> {
        let head = self.request_head(call).map_err(|error| Status::invalid_argument(error.to_string()))?;
        let mut message = BytesMut::with_capacity(HEAD_BYTES + call.payload.len());
        message.put_u8(0);
        message.put_u32(call.payload.len() as u32);
        message.put_slice(&call.payload);
        let (response, mut body) =
            self.ready_sender(connection).await?.send_request(head, false).map_err(connection_failure)?;
        body.send_data(message.freeze(), true).map_err(connection_failure)?;
        let (head, mut body) = response.await.map_err(connection_failure)?.into_parts();
        let mut reply = Vec::new();
        // The stream's window limits the reply. The connection's is released when the body is dropped.
        while let Some(part) = body.data().await {
            reply.extend_from_slice(&part.map_err(connection_failure)?);
        }
        let trailers = body.trailers().await.map_err(connection_failure)?;
        // A failure may consist of headers only.
        let end = trailers.as_ref().unwrap_or(&head.headers);
        if end.get(Status::GRPC_STATUS).is_none_or(|code| code != "0") {
            return Err(
                Status::from_header_map(end).unwrap_or_else(|| connection_failure("the reply has no gRPC status"))
            );
        }
        if reply.len() < HEAD_BYTES {
            return Err(Status::internal("the reply has no message"));
        }
        let index = head.headers.get("telegraft-index").and_then(|index| index.to_str().ok()?.parse().ok());
        Ok(CallReply {
            payload: Bytes::from(reply).slice(HEAD_BYTES..),
            index: index.unwrap_or(0),
            ..CallReply::default()
        })
    }

    /// Sends a call in the link's stream, which it opens if there is none or it has ended.
    async fn call_in_stream(
        &self,
        queue: &Mutex<Option<mpsc::Sender<QueuedCall>>>,
        call: &Call,
    ) -> Result<CallReply, Status> {
        let queue = match &mut *queue.lock().await {
            Some(open) if !open.is_closed() => open.clone(),
            closed => closed.insert(Box::pin(self.open_stream()).await?).clone(),
        };
        let (answer, answered) = oneshot::channel();
        queue.send((call.for_stream(), answer)).await.map_err(connection_failure)?;
        match answered.await.map_err(connection_failure)? {
            Some(Outcome::Reply(reply)) => Ok(reply),
            Some(Outcome::Failure(failed)) => {
                Err(Status::with_details(failed.code.into(), failed.message, failed.details))
            }
            None => Err(Status::internal("the reply has no outcome")),
        }
    }

    /// Opens a stream, and starts the task that hands out its replies.
    async fn open_stream(&self) -> Result<mpsc::Sender<QueuedCall>, Status> {
        let (queue, queued) = mpsc::channel::<QueuedCall>(QUEUE_MAX);
        // Passes each call's id and reply channel to the task below. It needs no bound of its own, because the host's
        // flow control limits the calls that are sent.
        let (sent, mut newly_sent) = mpsc::unbounded_channel();
        let mut id = 0;
        let timeout_ms = self.timeout_ms;
        let calls = ReceiverStream::new(queued).map_while(move |(call, answer)| {
            id += 1;
            sent.send((id, answer)).ok().map(|()| StreamCall { id, timeout_ms, call: Some(call) })
        });
        let channel = open_channel(self.endpoint.clone(), RETRY_TIMEOUT).await.map_err(connection_failure)?;
        let mut replies = TelegraftClient::new(channel).client_stream(token::request(calls)).await?.into_inner();
        tokio::spawn(async move {
            let mut waiting = HashMap::new();
            while let Ok(Some(reply)) = replies.message().await {
                waiting.extend(std::iter::from_fn(|| newly_sent.try_recv().ok()));
                if let Some(answer) = waiting.remove(&reply.id) {
                    // The caller may be gone.
                    let _ = answer.send(reply.outcome);
                }
            }
        });
        Ok(queue)
    }
}

fn connection_failure(error: impl Display) -> Status {
    Status::unavailable(format!("the connection failed: {error}"))
}

/// Whether a retry can succeed.
pub fn is_transient(status: &Status) -> bool {
    use Code::{Aborted, Cancelled, DeadlineExceeded, ResourceExhausted, Unavailable, Unknown};
    // A message that is too large has the code of an overload.
    if status.get_details_error_info().is_some_and(|info| info.reason == "BAD_CALL") {
        return false;
    }
    matches!(status.code(), Unavailable | DeadlineExceeded | Cancelled | ResourceExhausted | Unknown | Aborted)
}
