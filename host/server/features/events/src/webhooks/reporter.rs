//! The controller that records the progress of this host's deliveries in the directory.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use anyhow::Context as _;
use telegraft_directory::command;
use telegraft_proto::internal::{ReportWebhooks, WebhookProgress, directory_command::Body};
use telegraft_server_cluster::machines::DirectoryHandle;
use telegraft_server_controllers::{Controller, Next, Progress, Scope, Spec};

use super::delivery::Deliveries;

/// Time for which progress is collected before a report. Each report is one entry of the directory, for many webhooks.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of positions in one report, which must fit into a forwarded command with their failures.
const REPORTS_MAX: usize = 500;

/// Proposes the queued progress of deliveries to the directory.
pub struct ProgressReporter {
    directory: DirectoryHandle,
    deliveries: Arc<Deliveries>,
    /// Whether the next report has had its time to collect progress.
    is_report_due: AtomicBool,
}

impl ProgressReporter {
    /// Creates the controller.
    pub fn new(directory: DirectoryHandle, deliveries: Arc<Deliveries>) -> Self {
        Self { directory, deliveries, is_report_due: AtomicBool::new(false) }
    }

    /// Has the directory record `reports`, and takes them from the queue.
    async fn submit(&self, reports: &[WebhookProgress]) -> anyhow::Result<()> {
        let writes = &self.directory.replica.writes;
        let body = Body::ReportWebhooks(ReportWebhooks { reports: reports.to_vec() });
        writes.submit(command(body), writes.deadline(None)).await.context("cannot record the progress of webhooks")?;
        // Progress that has changed during the report stays for the next one.
        self.deliveries.unreported.send_modify(|queued| {
            for report in reports {
                if queued.get(&(report.id, report.group)) == Some(report) {
                    queued.remove(&(report.id, report.group));
                }
            }
        });
        Ok(())
    }
}

impl Controller for ProgressReporter {
    type Key = ();

    fn spec(&self) -> Spec {
        // A new leader of a machine repeats all events after the recorded position, so retries stay frequent.
        Spec::new("webhook_progress", Scope::Host)
            .scan_on_change(self.deliveries.unreported.subscribe())
            .retry_pause_max(REPORT_INTERVAL)
    }

    fn keys(&self) -> Vec<()> {
        if self.deliveries.unreported.borrow().is_empty() { Vec::new() } else { vec![()] }
    }

    async fn reconcile(&self, (): &(), progress: &Progress) -> anyhow::Result<Next> {
        if !self.is_report_due.swap(true, Relaxed) {
            return Ok(Next::Postponed(REPORT_INTERVAL));
        }
        let queued: Vec<WebhookProgress> = self.deliveries.unreported.borrow().values().cloned().collect();
        for reports in queued.chunks(REPORTS_MAX) {
            self.submit(reports).await?;
            progress.advance();
        }
        self.is_report_due.store(false, Relaxed);
        Ok(Next::AtNextScan)
    }
}
