//! The controller that sends this host's spans to the collector of traces.

use std::time::Duration;

use anyhow::Context as _;
use telegraft_server_base::telemetry::traces::{BATCH_MAX, Exporter};
use telegraft_server_controllers::{Controller, Next, Progress, Scope, Spec};

/// Pause after a batch that was not full, in which the next one's spans gather.
const EXPORT_PAUSE: Duration = Duration::from_millis(250);
/// The longest pause after a failed export. Spans are dropped when their queue is full.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(1);

/// Exports one batch of spans in each step. It has no exporter if the host has no collector.
pub(crate) struct TraceExport(pub(crate) Option<Exporter>);

impl Controller for TraceExport {
    type Key = ();

    fn spec(&self) -> Spec {
        let spec = Spec::new("trace_export", Scope::Host).retry_pause_max(RETRY_PAUSE_MAX).tolerated_failures(0);
        match &self.0 {
            Some(exporter) => spec.scan_on_change(exporter.watch_arrivals()),
            None => spec,
        }
    }

    fn keys(&self) -> Vec<()> {
        if self.0.is_some() { vec![()] } else { Vec::new() }
    }

    async fn reconcile(&self, (): &(), _: &Progress) -> anyhow::Result<Next> {
        let Some(exporter) = &self.0 else { return Ok(Next::AtNextScan) };
        let count = exporter.export_batch().await.context("spans are dropped (check telemetry.trace_endpoint)")?;
        Ok(match count {
            0 => Next::AtNextScan,
            BATCH_MAX => Next::After(Duration::ZERO),
            _ => Next::After(EXPORT_PAUSE),
        })
    }
}
