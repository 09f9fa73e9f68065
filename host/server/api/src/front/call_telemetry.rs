//! Gives each call on the client port a request id and a span, and records it in the metrics `grpc_server_*` and in the
//! log.
//!
//! A reply that is not a stream has its error in its head, so such a call ends with the head, and its body is left
//! alone.

use std::{future::poll_fn, pin::Pin, sync::Arc, time::Instant};

use axum::{body::Body, extract::Request, response::Response};
use http::HeaderMap;
use http_body_util::BodyExt as _;
use opentelemetry::trace::SpanKind;
use telegraft_proto::MACHINE_METADATA;
use telegraft_server_base::{
    refusal::Refusal,
    telemetry::{
        context::{Context, RequestId, Trace},
        histogram::millis,
        methods::{CODES, METHODS, Method, Streams},
        traces::{self, Span},
    },
};
use telegraft_server_cluster::{machines::Machines, modules::descriptors};
use tonic::{Code, Status};

use crate::events::subscriptions::POSITION_METADATA;

/// The target of the log's line for each call.
const TARGET: &str = "telegraft::calls";

/// Registers the metrics of the host's own methods in advance, so that the methods of modules cannot take their place.
pub fn add_own_methods() {
    for (name, method) in descriptors::methods() {
        let streams = Streams { client: method.is_client_streaming(), server: method.is_server_streaming() };
        METHODS.get(&name, || Some(streams));
    }
}

/// A call under way. It is recorded when this is dropped.
pub struct ObservedCall {
    method: Arc<Method>,
    started_at: Instant,
    context: Context,
    span: Span,
    /// Adds the request id to all lines that are logged during the call.
    log_span: tracing::Span,
    code: Code,
}

impl ObservedCall {
    /// Begins to record the call of a request.
    pub fn begin(machines: &Machines, request: &Request) -> Self {
        let name = request.uri().path().trim_start_matches('/');
        let headers = request.headers();
        let machine = headers.get(MACHINE_METADATA).and_then(|name| name.to_str().ok()).unwrap_or_default();
        Self::begin_method(machines, machine, name, RequestId::from_headers_or_random(headers), || {
            Trace::from_headers(headers)
        })
    }

    /// Begins to record a call of the method `name`. `trace` returns whether the client wants the call traced.
    pub fn begin_method(
        machines: &Machines,
        machine: &str,
        name: &str,
        id: RequestId,
        trace: impl FnOnce() -> Trace,
    ) -> Self {
        let method = METHODS.get(name, || {
            let active = machines.running.by_name(machine)?.reader.active()?;
            let method = active.service.method(name)?;
            Some(Streams { client: method.streams_requests, server: method.streams_replies })
        });
        method.started.add(1);
        let (span, trace) = if !traces::is_enabled() {
            (Span::default(), Trace::Off)
        } else if method.streams == (Streams { client: true, server: true }) {
            // A stream in both directions may last for days, so it gets no span. In a stream of calls, each call
            // decides for itself.
            (Span::default(), Trace::Undecided)
        } else {
            let mut span = Span::begin(trace(), SpanKind::Server, || method.name.clone().into());
            span.set("rpc.system", || "grpc");
            span.set("telegraft.request_id", || id.to_string());
            let trace = span.trace();
            (span, trace)
        };
        // A log span allocates, so only operators' calls get one. The lines about writes and reads have the id as a
        // field.
        let is_operation = name.starts_with("telegraft.v1.") && !name.starts_with("telegraft.v1.Telegraft/");
        let in_log = if is_operation { tracing::info_span!("call", request_id = %id) } else { tracing::Span::none() };
        let context = Context { id: Some(id), trace };
        Self { method, started_at: Instant::now(), context, span, log_span: in_log, code: Code::Cancelled }
    }

    /// Runs `answer` with the call's request id and span.
    pub async fn around(self, mut answer: Pin<&mut impl Future<Output = Response>>) -> Response {
        let Self { context, log_span: in_log, .. } = &self;
        let response = poll_fn(|task| in_log.in_scope(|| context.sync_scope(|| answer.as_mut().poll(task)))).await;
        self.finish(response)
    }

    /// Like [`Self::around`], for a call that has no HTTP response.
    pub async fn around_result<T>(mut self, answer: impl Future<Output = Result<T, Refusal>>) -> Result<T, Refusal> {
        let result = self.context.scope(answer).await;
        self.code = result.as_ref().map_or_else(|refusal| refusal.cause.code(), |_| Code::Ok);
        result
    }

    /// Adds the request id to a response, and records its status: at once, or for a stream when its trailers pass.
    fn finish(mut self, mut response: Response) -> Response {
        let code = code_in(response.headers());
        // A successful call gets back only an id that its client has given. Returning a generated one would cost each
        // call an allocation, and tell the client little.
        if let Some(id) = self.context.id.filter(|id| code.is_some() || matches!(id, RequestId::Given(_))) {
            id.add_to(response.headers_mut());
        }
        // A module's stream sends its head at once, even if it has only one reply. The head also tells of a stream
        // whose method this host does not know.
        let is_stream = self.method.streams.server || response.headers().contains_key(POSITION_METADATA);
        if code.is_some() || !is_stream {
            self.code = code.unwrap_or(if response.status().is_success() { Code::Ok } else { Code::Unknown });
            return response;
        }
        response.map(|body| {
            Body::new(body.map_frame(move |frame| {
                self.record_trailers(frame.trailers_ref());
                frame
            }))
        })
    }

    fn record_trailers(&mut self, trailers: Option<&HeaderMap>) {
        self.code = trailers.and_then(code_in).unwrap_or(self.code);
    }
}

fn code_in(headers: &HeaderMap) -> Option<Code> {
    headers.get(Status::GRPC_STATUS).map(|code| Code::from_bytes(code.as_bytes()))
}

impl Drop for ObservedCall {
    fn drop(&mut self) {
        let time = self.started_at.elapsed();
        let number = self.code as usize;
        let (Some(handled), Some(&code)) = (self.method.handled.get(number), CODES.get(number)) else { return };
        handled.add(1);
        self.method.time.record(time);
        self.span.set_number("rpc.grpc.status_code", number as u64);
        // The codes that OpenTelemetry's conventions for gRPC count as errors of the server.
        use Code::{DataLoss, DeadlineExceeded, Internal, Unavailable, Unimplemented, Unknown};
        if matches!(self.code, Unknown | DeadlineExceeded | Unimplemented | Internal | Unavailable | DataLoss) {
            self.span.fail(code);
        }
        tracing::debug!(
            target: TARGET,
            request_id = self.context.id.map(display),
            trace_id = self.context.trace_id().map(display),
            method = self.method.name,
            code,
            milliseconds = millis(time),
            "call"
        );
    }
}
