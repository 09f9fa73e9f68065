//! OpenTelemetry spans, and their export to a collector (OTLP over gRPC). Owns which calls are traced. Without a
//! collector, a span is an empty value, and beginning one is a look at a static.

use std::{
    borrow::Cow,
    sync::{
        OnceLock,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::{Duration, SystemTime},
};

use anyhow::Context as _;
use futures::future::Either;
use opentelemetry::{
    InstrumentationScope, KeyValue, Value,
    trace::{SpanContext, SpanId, SpanKind, Status, TraceFlags, TraceId, TraceState},
};
use opentelemetry_otlp::{SpanExporter, WithExportConfig as _};
use opentelemetry_sdk::{
    Resource,
    trace::{SpanData, SpanEvents, SpanExporter as _, SpanLinks},
};
use parking_lot::Mutex;
use telegraft_config::settings::TelemetrySettings;
use tokio::sync::{mpsc, watch};

use super::{
    context::{Context, ParentSpan, Trace},
    meters::METERS,
};

/// Maximum number of spans that wait for their export. Further ones are dropped.
const QUEUE_MAX: usize = 8_192;
/// Maximum number of spans in one request to the collector.
pub const BATCH_MAX: usize = 1_024;
/// Time limit of a request to the collector.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(5);

static TRACER: OnceLock<Tracer> = OnceLock::new();

struct Tracer {
    spans: mpsc::Sender<Box<SpanData>>,
    one_in: u64,
    scope: InstrumentationScope,
    /// Changes when the first span after the beginning of an export is queued.
    arrivals: watch::Sender<()>,
    has_announced_arrival: AtomicBool,
}

/// Whether this host exports traces.
pub fn is_enabled() -> bool {
    TRACER.get().is_some()
}

/// Turns traces on, if the settings name a collector. Returns their exporter.
///
/// # Errors
///
/// Fails if the exporter does not accept its settings.
pub fn start(settings: &TelemetrySettings, cluster: &str, host_id: u64) -> anyhow::Result<Option<Exporter>> {
    if settings.trace_endpoint.is_empty() {
        return Ok(None);
    }
    let exporter = SpanExporter::builder().with_tonic().with_endpoint(&settings.trace_endpoint);
    let mut exporter = exporter.with_timeout(EXPORT_TIMEOUT).build().context("traces cannot be exported")?;
    let attributes = [
        KeyValue::new("service.version", env!("CARGO_PKG_VERSION")),
        KeyValue::new("service.namespace", cluster.to_owned()),
        KeyValue::new("service.instance.id", host_id.to_string()),
    ];
    exporter.set_resource(&Resource::builder().with_service_name("telegraft").with_attributes(attributes).build());
    let (spans, queue) = mpsc::channel(QUEUE_MAX);
    let scope = InstrumentationScope::builder("telegraft").build();
    let tracer = TRACER.get_or_init(|| Tracer {
        spans,
        one_in: settings.trace_one_in,
        scope,
        arrivals: watch::Sender::new(()),
        has_announced_arrival: AtomicBool::new(false),
    });
    Ok(Some(Exporter { tracer, collector: exporter, queue: Mutex::new(queue), has_failed: AtomicBool::new(false) }))
}

/// Sends the queued spans to the collector.
pub struct Exporter {
    tracer: &'static Tracer,
    collector: SpanExporter,
    queue: Mutex<mpsc::Receiver<Box<SpanData>>>,
    /// Whether the last request to the collector has failed.
    has_failed: AtomicBool,
}

impl Exporter {
    /// Reports when a span is queued that the last call of [`Self::export_batch`] may not have seen.
    pub fn watch_arrivals(&self) -> watch::Receiver<()> {
        self.tracer.arrivals.subscribe()
    }

    /// Sends up to [`BATCH_MAX`] spans, and returns their number. After a failure it sends even an empty batch, which
    /// shows whether the collector is back.
    ///
    /// # Errors
    ///
    /// Fails if the collector does not take the spans. They are dropped then.
    pub async fn export_batch(&self) -> anyhow::Result<usize> {
        self.tracer.has_announced_arrival.store(false, SeqCst);
        let queued = std::iter::from_fn(|| self.queue.lock().try_recv().ok());
        let batch: Vec<SpanData> = queued.take(BATCH_MAX).map(|span| *span).collect();
        let count = batch.len();
        if count == 0 && !self.has_failed.load(SeqCst) {
            return Ok(0);
        }
        let exported = self.collector.export(batch).await;
        self.has_failed.store(exported.is_err(), SeqCst);
        let meter = if exported.is_err() { &METERS.spans_dropped } else { &METERS.spans_exported };
        meter.add(count as u64);
        exported?;
        Ok(count)
    }
}

/// A span, which ends when it is dropped. Empty if its call is not traced.
#[derive(Default)]
pub struct Span(Option<Box<SpanData>>);

impl Span {
    /// Begins a span. If nobody has decided yet whether its call is traced, decides that.
    pub fn begin(trace: Trace, span_kind: SpanKind, name: impl FnOnce() -> Cow<'static, str>) -> Self {
        let Some(tracer) = TRACER.get() else { return Self(None) };
        let parent = match trace {
            Trace::Below(parent) => parent,
            Trace::Undecided if tracer.one_in > 0 && rand::random_range(0..tracer.one_in) == 0 => {
                ParentSpan { trace: rand::random(), span: SpanId::INVALID.to_bytes() }
            }
            Trace::Undecided | Trace::Off => return Self(None),
        };
        let trace = TraceId::from_bytes(parent.trace);
        let own = SpanId::from_bytes(rand::random());
        let now = SystemTime::now();
        Self(Some(Box::new(SpanData {
            span_context: SpanContext::new(trace, own, TraceFlags::SAMPLED, false, TraceState::default()),
            parent_span_id: SpanId::from_bytes(parent.span),
            parent_span_is_remote: span_kind == SpanKind::Server && parent.span != SpanId::INVALID.to_bytes(),
            span_kind,
            name: name(),
            start_time: now,
            end_time: now,
            attributes: Vec::new(),
            dropped_attributes_count: 0,
            events: SpanEvents::default(),
            links: SpanLinks::default(),
            status: Status::Unset,
            instrumentation_scope: tracer.scope.clone(),
        })))
    }

    /// Begins a span below that of the running task.
    pub fn child_of_current(name: &'static str) -> Self {
        if is_enabled() {
            Self::begin(Context::current().trace, SpanKind::Internal, || name.into())
        } else {
            Self(None)
        }
    }

    /// Moves the span's beginning back.
    pub fn backdate(&mut self, time: Duration) {
        if let Some(data) = &mut self.0 {
            data.start_time = data.start_time.checked_sub(time).unwrap_or(data.start_time);
        }
    }

    /// Adds an attribute.
    pub fn set<V: Into<Value>>(&mut self, key: &'static str, value: impl FnOnce() -> V) {
        if let Some(data) = &mut self.0 {
            data.attributes.push(KeyValue::new(key, value()));
        }
    }

    /// Adds an attribute that is a number.
    pub fn set_number(&mut self, key: &'static str, value: u64) {
        self.set(key, || i64::try_from(value).unwrap_or(i64::MAX));
    }

    /// Marks the span as failed.
    pub fn fail(&mut self, why: &str) {
        if let Some(data) = &mut self.0 {
            data.status = Status::error(why.to_owned());
        }
    }

    /// The span as the parent of others; `None` if it is empty.
    pub fn as_parent(&self) -> Option<ParentSpan> {
        let own = &self.0.as_ref()?.span_context;
        Some(ParentSpan { trace: own.trace_id().to_bytes(), span: own.span_id().to_bytes() })
    }

    /// The trace of what happens within this span.
    pub fn trace(&self) -> Trace {
        self.as_parent().map_or(Trace::Off, Trace::Below)
    }

    /// Makes this span the parent of those that a future begins.
    pub fn scope<F: Future>(&self, future: F) -> impl Future<Output = F::Output> + use<F> {
        // An empty span sets `Trace::Off`, so that the future's own spans do not draw the sampling decision again.
        if is_enabled() {
            Either::Left(Context { trace: self.trace(), ..Context::current() }.scope(future))
        } else {
            Either::Right(future)
        }
    }
}

impl Drop for Span {
    fn drop(&mut self) {
        let (Some(mut data), Some(tracer)) = (self.0.take(), TRACER.get()) else { return };
        data.end_time = SystemTime::now();
        if tracer.spans.try_send(data).is_err() {
            METERS.spans_dropped.add(1);
        } else if !tracer.has_announced_arrival.swap(true, SeqCst) {
            tracer.arrivals.send_replace(());
        }
    }
}
