//! Connect's requests and responses, unary and streaming, as those of a gRPC call.
//!
//! A request's body is read and converted only when a service asks for it, so a call that is refused for its headers
//! costs no more than over gRPC. If that fails, the service sees a broken body, and the client gets the reason.

use std::sync::{Arc, OnceLock};

use bytes::{Bytes, BytesMut};
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, Version};
use http_body::Frame;
use http_body_util::{BodyExt as _, Full, StreamBody};
use prost_reflect::{MethodDescriptor, prost_types::method_options::IdempotencyLevel};
use serde_json::json;
use telegraft_server_base::{
    admission::memory::Account,
    refusal::{AppliedStatus, Cause, Refusal},
    telemetry::methods::Streams,
};
use telegraft_server_cluster::{machines::calls::module_changed, modules::json};
use tokio::time::Instant;
use tonic::{Code, Status, body::Body};

use super::{
    bridge::{GrpcBridge, with_deadline},
    failure::{Failure, response, unbuffered},
    head::{ConnectForm, ConnectHead},
    methods::{MethodLookup, Methods, ModuleSource, is_own},
    request_streams,
};
use crate::{
    checks::admission::account_of,
    codec::{
        frames::{COMPRESSED, END_OF_STREAM, FrameReader, PLAIN, framed, too_long},
        offload,
    },
    events::subscriptions::POSITION_METADATA,
};

/// Answers a request that is neither gRPC nor gRPC-Web.
pub async fn answer(inside: GrpcBridge, methods: Arc<Methods>, request: Request<Body>) -> Response<Body> {
    let (mut request, body) = request.into_parts();
    let parsed = ConnectHead::read(&request).and_then(|head| Ok((head, account_of(&request.extensions)?.clone())));
    let (head, account) = match parsed {
        Ok(parsed) => parsed,
        Err(failure) => return bad_head_response(failure, ConnectForm::of_streaming_request(&request)),
    };
    for of_grpc in ["grpc-encoding", "grpc-accept-encoding", "grpc-timeout"] {
        request.headers.remove(of_grpc);
    }
    let inside = GrpcBridge { timeout: head.timeout, ..inside };
    let lookup = methods.find(&head, &request, &inside).await;
    let bytes_max = methods.bytes_max(&head.method);
    let local_streams = methods.local_streams(&request.headers, &head.method);
    let call = Arc::new(ConnectCall {
        head,
        account,
        bytes_max,
        local_streams,
        method: OnceLock::new(),
        failure: OnceLock::new(),
    });
    let deadline = inside.deadline();
    let is_stream = call.head.form.is_stream;
    let grpc_response = match lookup {
        Err(refusal) => Status::from(refusal).into_http(),
        Ok(lookup) => {
            let module = match call.accept_lookup(lookup) {
                Ok(module) => module,
                Err(failure) => return call.wrong_form_response(failure),
            };
            // A stream over HTTP/2 may be idle for long, because HTTP/2's pings notice a client that is gone.
            let body =
                if is_stream && request.version == Version::HTTP_2 { body } else { inside.with_body_timeout(body) };
            let body = if is_stream { call.streaming_body(body, module) } else { call.unary_body(body, module) };
            inside.call(request, body).await
        }
    };
    let (grpc_response, body) = grpc_response.into_parts();
    // Whether a module's method streams may be known only now: from the response of a stream, or from the failure
    // with which the request's body was broken off.
    let wrong_form = if grpc_response.headers.contains_key(POSITION_METADATA) {
        match local_streams {
            Some(streams) if streams.client => call.check_streams(streams).err(),
            _ => call.check_form(true).err().map(Failure::after_call_began),
        }
    } else {
        call.failure.get().filter(|failure| failure.is_wrong_content_type()).cloned()
    };
    if let Some(failure) = wrong_form {
        return call.wrong_form_response(failure);
    }
    let mut replies = Replies { call, frames: FrameReader::new(body, usize::MAX), deadline };
    // A call that fails at once has its status among the headers.
    if grpc_response.headers.contains_key(Status::GRPC_STATUS) {
        replies.frames.trailers.clone_from(&grpc_response.headers);
    }
    let mut response = if is_stream { replies.into_stream_response() } else { replies.into_unary_response().await };
    pass_metadata(&grpc_response.headers, response.headers_mut());
    response
}

/// The response to a request whose head is wrong. If that is a `stream`, its client looks for the error in the last
/// message.
fn bad_head_response(failure: Failure, stream: Option<ConnectForm>) -> Response<Body> {
    let Some(form) = stream else { return failure.for_connect().into_response() };
    let end = framed(END_OF_STREAM, json!({"error": failure.to_json()}).to_string().as_bytes());
    let mut response = response(form.content_type, Body::new(Full::new(end)));
    response.headers_mut().insert(form.accept_header(), HeaderValue::from_static("zstd, gzip"));
    response
}

fn pass_metadata(from: &HeaderMap, to: &mut HeaderMap) {
    for (name, value) in from {
        if !["grpc-", "content-"].iter().any(|prefix| name.as_str().starts_with(prefix)) {
            to.append(name, value.clone());
        }
    }
}

/// What the two directions of a call share.
struct ConnectCall {
    head: ConnectHead,
    /// What the connection holds.
    account: Arc<Account>,
    /// Maximum size of a request's message, in bytes.
    bytes_max: usize,
    /// Which sides of the method stream, if its module runs on this host.
    local_streams: Option<Streams>,
    /// Known before the first message is converted.
    method: OnceLock<MethodDescriptor>,
    /// Why the request's body was broken off.
    failure: OnceLock<Failure>,
}

impl ConnectCall {
    /// Stores the method if it is known already, and checks the request's form. Returns the method's module, if
    /// converting the messages needs it.
    fn accept_lookup(&self, lookup: MethodLookup) -> Result<Option<ModuleSource>, Failure> {
        match (lookup.method, &lookup.module) {
            (Some(method), _) => self.set_method(method)?,
            (None, None) => self.check_form(false)?,
            (None, Some(_)) => {}
        }
        Ok(lookup.module)
    }

    /// Finds the method in its module, unless it is known. A request that needs no descriptor only has its form
    /// checked, so that it cannot begin a stream that writes.
    async fn find_method(&self, module: Option<&ModuleSource>) -> Result<(), Failure> {
        if self.method.get().is_some() {
            return Ok(());
        }
        match module {
            Some(module) => self.set_method(module.method(&self.head.method).await?),
            None => self.local_streams.map_or(Ok(()), |streams| self.check_streams(streams)),
        }
    }

    /// Records the called method, once the form of the request is found to suit it: GET may only call a read, and the
    /// request must stream if and only if the method does. A method that was recorded earlier stays.
    fn set_method(&self, method: MethodDescriptor) -> Result<(), Failure> {
        let options = method.method_descriptor_proto().options.as_ref();
        let is_read = options.is_some_and(|options| options.idempotency_level() == IdempotencyLevel::NoSideEffects);
        if self.head.url_message.is_some() && !is_read {
            let message =
                format!("`{}` is not marked NO_SIDE_EFFECTS, so GET cannot call it: use POST", self.head.method);
            return Err(Failure::with_http_status(StatusCode::METHOD_NOT_ALLOWED, message));
        }
        self.check_streams(Streams { client: method.is_client_streaming(), server: method.is_server_streaming() })?;
        let _ = self.method.set(method);
        Ok(())
    }

    /// Checks that Connect serves a method with these streams, and that the request's content type suits them.
    fn check_streams(&self, streams: Streams) -> Result<(), Failure> {
        if streams.client && !is_own(&self.head.method) {
            return Err(request_streams::refusal(&self.head.method).into());
        }
        self.check_form(streams.client || streams.server)
    }

    /// The response to a request whose form does not suit its method. A client that rightly expects a stream looks for
    /// the error in its last message.
    fn wrong_form_response(&self, failure: Failure) -> Response<Body> {
        let form = self.head.form;
        let expects_stream = form.is_stream && !failure.is_wrong_content_type();
        bad_head_response(failure, expects_stream.then_some(form))
    }

    /// Checks that the request's content type is one for streams if and only if its method `streams`.
    fn check_form(&self, streams: bool) -> Result<(), Failure> {
        let advice = match (streams, self.head.form.is_stream) {
            (true, false) => "streams: use application/connect+json or application/connect+proto",
            (false, true) => "does not stream: use application/json or application/proto",
            _ => return Ok(()),
        };
        Err(Failure::with_http_status(StatusCode::UNSUPPORTED_MEDIA_TYPE, format!("`{}` {advice}", self.head.method)))
    }

    /// Whether this host has found the method.
    fn is_method_known(&self) -> bool {
        self.method.get().is_some() || self.local_streams.is_some()
    }

    /// The descriptor with which messages are converted; `None` if they are binary.
    fn json_descriptor(&self) -> Option<&MethodDescriptor> {
        if self.head.form.is_json { self.method.get() } else { None }
    }

    /// The gRPC body for a unary request.
    fn unary_body(self: &Arc<Self>, mut body: Body, module: Option<ModuleSource>) -> Body {
        let call = self.clone();
        self.body(stream::once(async move {
            let message = match &call.head.url_message {
                Some(message) => message.clone(),
                None => read_whole(&mut body, call.bytes_max).await?,
            };
            call.find_method(module.as_ref()).await?;
            call.convert_request(message, call.head.compression.is_some(), module.as_ref()).await
        }))
    }

    /// The gRPC body for a stream of requests.
    fn streaming_body(self: &Arc<Self>, body: Body, module: Option<ModuleSource>) -> Body {
        let next = |(call, mut frames, module): (Arc<Self>, FrameReader, Option<ModuleSource>)| async move {
            call.find_method(module.as_ref()).await?;
            let Some((flags, message)) = frames.next().await? else { return Ok(None) };
            if flags != PLAIN && (flags != COMPRESSED || call.head.compression.is_none()) {
                let message = format!("a message has the flags {flags}: use 0, or 1 with `connect-content-encoding`");
                return Err(Failure::from(Refusal::new(Cause::BadFrame, message)));
            }
            let message = call.convert_request(message, flags == COMPRESSED, module.as_ref()).await?;
            Ok(Some((message, (call, frames, module))))
        };
        self.body(stream::try_unfold((self.clone(), FrameReader::new(body, self.bytes_max), module), next))
    }

    /// Makes a gRPC body of framed messages. The first failure is stored, so that the client gets it instead of the
    /// service's complaint about a broken body.
    fn body(self: &Arc<Self>, messages: impl Stream<Item = Result<Bytes, Failure>> + Send + 'static) -> Body {
        let call = self.clone();
        let noted = move |failure: Failure| call.failure.get_or_init(|| failure).status.clone();
        Body::new(StreamBody::new(messages.map_ok(Frame::data).map_err(noted)))
    }

    /// Converts a request's message to a gRPC frame. Decompression and conversion are one piece of work, so that only
    /// the bytes that the client has sent wait for a thread, and not the inflated message.
    async fn convert_request(
        &self,
        mut message: Bytes,
        is_compressed: bool,
        module: Option<&ModuleSource>,
    ) -> Result<Bytes, Failure> {
        let compression = if is_compressed { self.head.compression } else { None };
        let bytes_max = self.bytes_max;
        let input = self.json_descriptor().map(MethodDescriptor::input);
        let bytes = match (compression, &input) {
            (None, None) => return Ok(framed(PLAIN, &message)),
            (None, Some(_)) => message.len(),
            (Some(_), _) => bytes_max,
        };
        let convert = move || {
            if let Some(compression) = compression {
                message = compression.decompress(message, bytes_max)?;
            }
            let binary = match input {
                Some(input) => json::to_binary(input, message),
                None => Ok(message),
            };
            Ok(binary.map(|message| framed(PLAIN, &message)))
        };
        let converted = offload::run(bytes, convert).await?;
        // The JSON may fit a newer module that the replica has not activated yet. The client is then told that the
        // module has changed, instead of that its JSON is wrong.
        if let (Err(_), Some(module)) = (&converted, module)
            && self.method.get() != Some(&module.method_in_newest(&self.head.method).await?)
        {
            return Err(module_changed().into());
        }
        Ok(converted?)
    }

    /// A reply as the client wants it, with the flags of its frame.
    async fn convert_reply(&self, mut reply: Bytes) -> Result<(u8, Bytes), Failure> {
        let compression = self.head.reply_compression;
        let output = self.json_descriptor().map(MethodDescriptor::output);
        if compression.is_none() && output.is_none() {
            return Ok((PLAIN, reply));
        }
        let bytes = reply.len();
        let convert = move || {
            if let Some(output) = output {
                reply = json::to_json(output, reply).map_err(|refusal| refusal.with_applied(AppliedStatus::Yes))?;
            }
            Ok(match compression {
                Some(compression) => compression.compress_if_smaller(reply),
                None => (PLAIN, reply),
            })
        };
        Ok(offload::run_for_reply(&self.account, bytes, convert).await?)
    }
}

/// Collects a request's body in memory, ignoring trailers. Fails as soon as it exceeds `bytes_max`.
async fn read_whole(body: &mut Body, bytes_max: usize) -> Result<Bytes, Status> {
    let mut whole = BytesMut::new();
    while let Some(frame) = body.frame().await {
        let data = frame?.into_data().unwrap_or_default();
        if whole.len() + data.len() > bytes_max {
            return Err(too_long(bytes_max).into());
        }
        whole.extend_from_slice(&data);
    }
    Ok(whole.freeze())
}

/// The response of the gRPC call.
struct Replies {
    call: Arc<ConnectCall>,
    frames: FrameReader,
    deadline: Option<Instant>,
}

impl Replies {
    /// The next reply, for the client; `None` if the call has succeeded.
    async fn next(&mut self) -> Result<Option<(u8, Bytes)>, Failure> {
        let status = match with_deadline(self.deadline, self.frames.next()).await? {
            Ok(Some((_, reply))) => return self.call.convert_reply(reply).await.map(Some),
            Ok(None) => Status::from_header_map(&self.frames.trailers),
            Err(_) => None,
        };
        match (self.call.failure.get(), status) {
            (Some(failure), _) => Err(failure.clone()),
            (None, Some(status)) if status.code() == Code::Ok => Ok(None),
            (None, Some(status)) => {
                let module_types = self.call.json_descriptor().map(|method| method.parent_pool().clone());
                Err(Failure::from(status).with_module_types(module_types))
            }
            (None, None) => Err(broken_off()),
        }
    }

    /// The response to a unary request.
    async fn into_unary_response(mut self) -> Response<Body> {
        let reply = match self.next().await {
            // The status after the reply decides whether the call has succeeded.
            Ok(Some(reply)) => self.next().await.map(|_| reply),
            Ok(None) => Err(broken_off()),
            Err(failure) => Err(failure),
        };
        let ((flags, reply), head) = match reply {
            Ok(reply) => (reply, &self.call.head),
            Err(failure) if self.call.is_method_known() => return failure.for_connect().into_response(),
            Err(failure) => return failure.of_unknown_method().for_connect().into_response(),
        };
        let mut response = response(head.form.content_type, Body::new(Full::new(reply)));
        if flags == COMPRESSED
            && let Some(used) = head.reply_compression
        {
            response.headers_mut().insert(head.form.encoding_header(), HeaderValue::from_static(used.name()));
        }
        response
    }

    /// The response to a streaming request. Its last message has the call's status.
    fn into_stream_response(self) -> Response<Body> {
        let form = self.call.head.form;
        let accepted = self.call.head.reply_compression;
        let next = |replies: Option<Self>| async move {
            let mut replies = replies?;
            let end = match replies.next().await {
                Ok(Some((flags, reply))) => return Some((framed(flags, &reply), Some(replies))),
                Ok(None) => json!({}),
                Err(failure) => json!({"error": failure.to_json()}),
            };
            Some((framed(END_OF_STREAM, end.to_string().as_bytes()), None))
        };
        let frames = stream::unfold(Some(self), next).fuse().map(|frame| Ok::<_, Status>(Frame::data(frame)));
        let mut response = unbuffered(response(form.content_type, Body::new(StreamBody::new(frames))));
        if let Some(accepted) = accepted {
            response.headers_mut().insert(form.encoding_header(), HeaderValue::from_static(accepted.name()));
        }
        response
    }
}

/// The failure of a call whose response has ended without a status. That happens only to a response from another host.
fn broken_off() -> Failure {
    let message = "the host that has this machine became unreachable during the call, so a write may have been applied";
    Refusal::new(Cause::LeaderChanged, message).with_applied(AppliedStatus::Unknown).into()
}
