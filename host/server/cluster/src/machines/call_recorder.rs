//! What is recorded of a client's write or read, whichever service it came by: its meters, its span, and a line in the
//! log if it was slow.

use std::{sync::Arc, time::Instant};

use opentelemetry::trace::SpanKind;
use telegraft_raft::Index;
use telegraft_server_base::{
    refusal::{Cause, Refusal},
    telemetry::{
        context::{Context, InlineStr},
        histogram::millis,
        meters::{CallOutcome, METERS},
        methods::{MODULE_METHODS, Method, Streams},
        slow::{self, LogRateLimit},
        traces::Span,
    },
};
use telegraft_server_member::host::state::HostState;
use tonic::Code;

use super::machine::Machine;

/// Bytes of a method's name that are logged.
const METHOD_BYTES: usize = 95;

static SLOW_LINES: LogRateLimit = LogRateLimit::unused();

/// Whether a call is a write or a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallKind {
    /// A write.
    Write,
    /// A read.
    Read,
}

impl CallKind {
    /// The kind's name in metrics, logs and traces.
    pub fn name(self) -> &'static str {
        if self == Self::Write { "write" } else { "read" }
    }
}

/// A call under way. It is recorded when this is dropped, also if its caller is gone.
pub struct CallRecorder<'a> {
    host: &'a HostState,
    group: u64,
    kind: CallKind,
    method: InlineStr<METHOD_BYTES>,
    meters: Arc<Method>,
    started_at: Instant,
    context: Context,
    outcome: CallOutcome,
    index: Option<Index>,
    /// The call's span.
    pub span: Span,
}

impl<'a> CallRecorder<'a> {
    /// Begins to record a call of a machine.
    pub fn begin(machine: &'a Machine, kind: CallKind, method: &str) -> Self {
        let host = &*machine.host;
        let group = machine.group.id;
        let meters =
            MODULE_METHODS.get(method, || machine.reader.active()?.service.method(method).map(|_| Streams::default()));
        let context = Context::current();
        let method = InlineStr::truncated(method);
        let mut span = Span::begin(context.trace, SpanKind::Internal, || kind.name().into());
        span.set("telegraft.machine", || host.machine_name(group));
        span.set("telegraft.method", || method.as_str().to_owned());
        let context = Context { trace: span.trace(), ..context };
        Self {
            host,
            group,
            kind,
            method,
            meters,
            started_at: Instant::now(),
            context,
            outcome: CallOutcome::Canceled,
            index: None,
            span,
        }
    }

    /// Ends the call with its answer, and returns that.
    pub fn end<T>(mut self, answer: Result<(Index, T), Refusal>) -> Result<(Index, T), Refusal> {
        self.index = answer.as_ref().ok().map(|(index, _)| *index);
        let is_deferred =
            answer.as_ref().is_err_and(|refusal| refusal.is_not_yet() || refusal.awaited_read().is_some());
        self.outcome = match answer.as_ref().map_err(|refusal| &refusal.cause) {
            Ok(_) => CallOutcome::Ok,
            Err(_) if is_deferred => CallOutcome::Ok,
            Err(Cause::Rejected(_) | Cause::BadCall) => CallOutcome::Rejected,
            Err(cause) => {
                self.span.fail(cause.reason().unwrap_or_default());
                CallOutcome::Failed
            }
        };
        answer
    }
}

impl Drop for CallRecorder<'_> {
    fn drop(&mut self) {
        let time = self.started_at.elapsed();
        let meters = if self.kind == CallKind::Write { &METERS.writes } else { &METERS.reads };
        meters.count_of(self.outcome).add(1);
        meters.time.record(time);
        self.meters.time.record(time);
        let code = if self.outcome == CallOutcome::Ok { Code::Ok } else { Code::Unknown };
        self.meters.handled[code as usize].add(1);
        self.span.set("telegraft.outcome", || self.outcome.name());
        if time < slow::threshold() {
            return;
        }
        METERS.slow_calls.add(1);
        if SLOW_LINES.try_acquire() {
            tracing::warn!(
                target: slow::TARGET,
                request_id = self.context.id.map(display),
                trace_id = self.context.trace_id().map(display),
                machine = self.host.machine_name(self.group),
                kind = self.kind.name(),
                method = self.method.as_str(),
                index = self.index,
                outcome = self.outcome.name(),
                milliseconds = millis(time),
                "slow call"
            );
        }
    }
}
