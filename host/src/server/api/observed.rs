//! The layer around all calls on the client port that gives each a request id and a span, and records it in the metrics
//! `grpc_server_*` and in the log.
//!
//! A reply that is not a stream has its error in its head, so such a call ends with the head, and its body is left alone.

use std::{
    pin::Pin,
    sync::{Arc, atomic::Ordering::Relaxed},
    task::{self, Poll, ready},
    time::Instant,
};

use axum::{body::Body, response::Response};
use http::{HeaderMap, Request};
use http_body_util::BodyExt as _;
use opentelemetry::trace::SpanKind;
use telegraft_proto::MACHINE_METADATA;
use tonic::{Code, Status};
use tower::{Layer, Service};

use super::own;
use crate::server::{
    machines::Machines,
    state::telemetry::{
        context::{Context, RequestId, Trace},
        histogram::millis,
        methods::{CODES, METHODS, Method, Streams},
        traces::{self, Span},
    },
};

/// The target of the log's line for each call.
const TARGET: &str = "telegraft::calls";

/// The layer.
#[derive(Clone)]
pub struct Observe(Arc<Machines>);

impl Observe {
    /// Creates the layer. The host's own methods get their meters now, so that those of modules cannot take their place.
    pub fn new(machines: Arc<Machines>) -> Self {
        for (name, method) in own::methods() {
            METHODS
                .get(&name, || Some(Streams { client: method.client_streaming(), server: method.server_streaming() }));
        }
        Self(machines)
    }
}

impl<S> Layer<S> for Observe {
    type Service = Observed<S>;

    fn layer(&self, inner: S) -> Observed<S> {
        Observed { inner, machines: self.0.clone() }
    }
}

/// A service whose calls are recorded.
#[derive(Clone)]
pub struct Observed<S> {
    inner: S,
    machines: Arc<Machines>,
}

impl<S, B> Service<Request<B>> for Observed<S>
where
    S: Service<Request<B>, Response = Response, Future: Unpin>,
{
    type Response = Response;
    type Error = S::Error;
    type Future = Answering<S::Future>;

    fn poll_ready(&mut self, task: &mut task::Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(task)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let call = Call::begin(&self.machines, request.uri().path().trim_start_matches('/'), request.headers());
        Answering { call: Some(call), inner: self.inner.call(request) }
    }
}

/// The future of a recorded call.
pub struct Answering<F> {
    inner: F,
    /// `None` once the head of the reply is there.
    call: Option<Call>,
}

impl<F: Future<Output = Result<Response, E>> + Unpin, E> Future for Answering<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, task: &mut task::Context<'_>) -> Poll<F::Output> {
        let Self { inner, call } = &mut *self;
        let Some(Call { context, in_log, .. }) = call else { return Pin::new(inner).poll(task) };
        let response = ready!(in_log.in_scope(|| context.during(|| Pin::new(inner).poll(task))))?;
        Poll::Ready(Ok(match call.take() {
            Some(call) => call.answered(response),
            None => response,
        }))
    }
}

/// A call under way. It is recorded when this is dropped.
struct Call {
    method: Arc<Method>,
    begun: Instant,
    context: Context,
    span: Span,
    /// Adds the request id to all lines that are logged during the call.
    in_log: tracing::Span,
    code: Code,
}

impl Call {
    fn begin(machines: &Machines, name: &str, headers: &HeaderMap) -> Self {
        let method = METHODS.get(name, || {
            let machine = headers.get(MACHINE_METADATA).and_then(|name| name.to_str().ok()).unwrap_or_default();
            let active = machines.running_as(machine)?.reader.active()?;
            active.service.method(name).map(|method| Streams { client: false, server: method.stream.is_some() })
        });
        method.started.fetch_add(1, Relaxed);
        let id = RequestId::of(headers);
        let (span, trace) = match traces::are_on() {
            false => (Span::default(), Trace::Off),
            // A stream may last for days. Each of its calls decides for itself.
            true if method.streams == (Streams { client: true, server: true }) => (Span::default(), Trace::Undecided),
            true => {
                let mut span = Span::begin(Trace::of(headers), SpanKind::Server, || method.name.clone().into());
                span.set("rpc.system", || "grpc");
                span.set("telegraft.request_id", || id.to_string());
                let trace = span.trace();
                (span, trace)
            }
        };
        // Such a span allocates, so only operators' calls get one. The lines about writes and reads have the id as a field.
        let is_operation = name.starts_with("telegraft.v1.") && !name.starts_with("telegraft.v1.Telegraft/");
        let in_log = if is_operation { tracing::info_span!("call", request_id = %id) } else { tracing::Span::none() };
        let context = Context { id: Some(id), trace };
        Self { method, begun: Instant::now(), context, span, in_log, code: Code::Cancelled }
    }

    fn answered(mut self, mut response: Response) -> Response {
        let code = code_in(response.headers());
        // A drawn id would cost each successful call an allocation, and tell its client little.
        if let Some(id) = self.context.id.filter(|id| code.is_some() || matches!(id, RequestId::Given(_))) {
            id.add_to(response.headers_mut());
        }
        if code.is_some() || !self.method.streams.server {
            self.code = code.unwrap_or(if response.status().is_success() { Code::Ok } else { Code::Unknown });
            return response;
        }
        response.map(|body| {
            Body::new(body.map_frame(move |frame| {
                self.saw(frame.trailers_ref());
                frame
            }))
        })
    }

    fn saw(&mut self, trailers: Option<&HeaderMap>) {
        self.code = trailers.and_then(code_in).unwrap_or(self.code);
    }
}

fn code_in(headers: &HeaderMap) -> Option<Code> {
    headers.get(Status::GRPC_STATUS).map(|code| Code::from_bytes(code.as_bytes()))
}

impl Drop for Call {
    fn drop(&mut self) {
        let (time, number) = (self.begun.elapsed(), self.code as usize);
        let (Some(handled), Some(&code)) = (self.method.handled.get(number), CODES.get(number)) else { return };
        handled.fetch_add(1, Relaxed);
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
