//! The metrics of the bounds against overload (docs/operating/overload.md).

use telegraft_server_base::{
    admission::bounds::Bounds,
    telemetry::page::{Page, labels},
};

/// Adds the metrics to a page.
pub fn render(bounds: &Bounds, page: &mut Page) {
    page.add_metric("telegraft_waiting_bytes", "Size of the requests and replies that wait.", bounds.waiting_bytes());
    page.add_metric("telegraft_waiting_bytes_max", "Size that they may have together.", bounds.settings.memory_max);
    page.add_metric(
        "telegraft_uploads",
        "Modules and backups that this host is receiving.",
        bounds.uploads_in_progress() as u64,
    );
    let help = "Calls that took the last stream of their connection; further ones had to wait or were refused.";
    page.add_metric("telegraft_streams_full_total", help, bounds.streams_full());
    let refusals = bounds.refusal_counts().map(|(bound, count)| (labels(&[("bound", bound)]), count));
    page.add_labeled_metric(
        "telegraft_refused_total",
        "Calls, connections and messages of peers that a bound has refused.",
        refusals,
    );
}
