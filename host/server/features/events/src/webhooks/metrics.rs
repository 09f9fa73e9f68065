//! Metrics of webhooks. They come from the directory, so every host has them, whichever one delivers.

use telegraft_directory::lag_us;
use telegraft_proto::internal::WebhookProgress;
use telegraft_server_base::telemetry::{
    histogram::seconds,
    page::{Page, labels},
};
use telegraft_server_member::host::state::HostState;

/// Renders the metrics of all webhooks of the cluster.
pub fn render(host: &HostState, page: &mut Page) {
    let directory = host.directory.current();
    let now_us = host.clock.now_us();
    // That of a prefix has the highest value of its machines.
    let samples = |value: &dyn Fn(&WebhookProgress) -> u64| {
        let highest = |webhook| directory.webhook_progress(webhook).map(|(_, progress)| value(progress)).max();
        let per_webhook =
            directory.webhooks.values().map(|one| (labels(&[("webhook", &one.name)]), highest(one).unwrap_or(0)));
        per_webhook.collect::<Vec<_>>().into_iter()
    };
    page.add_labeled_metric(
        "telegraft_webhook_failing",
        "1 if a webhook's newest attempt has failed; `telegraft webhook list` says why.",
        samples(&|progress| u64::from(!progress.failure.is_empty())),
    );
    page.add_labeled_metric(
        "telegraft_webhook_stopped",
        "1 if a webhook sends nothing more, because of a gap or the status 410; `telegraft webhook list` says what to do.",
        samples(&|progress| u64::from(progress.stopped)),
    );
    page.add_labeled_metric(
        "telegraft_webhook_lag_seconds",
        "Age of the oldest event that waits for a webhook's endpoint; 0 if none does.",
        samples(&|progress| lag_us(progress, now_us)).map(|(labels, lag_us)| (labels, seconds(lag_us))),
    );
}
