//! The metrics of the bounds against overload (docs/operating/overload.md).

use std::sync::atomic::Ordering::Relaxed;

use super::page::{Page, labels};
use crate::{admission::bounds::Bounds, events::bounds::Subscribers};

/// Adds the metrics of subscribers (docs/clients/events.md) to a page.
pub fn render_subscribers(all: &Subscribers, page: &mut Page) {
    let bytes = all.queued_bytes.load(Relaxed) + all.selected_bytes.load(Relaxed);
    for (name, help, value) in [
        ("subscribers", "Subscribers of events on this host.", all.count.load(Relaxed)),
        ("subscribers_max", "The setting events.subscribers_max.", all.settings.subscribers_max),
        ("subscriber_bytes", "Size of the queues and topics of all subscribers.", bytes),
        ("events_sent_total", "Events that this host has sent to subscribers.", all.sent.load(Relaxed)),
        ("event_reads_total", "Reads of earlier events from databases, for subscribers.", all.reads.load(Relaxed)),
    ] {
        page.one(&format!("telegraft_{name}"), help, value);
    }
}

/// Adds the metrics to a page.
pub fn render(bounds: &Bounds, page: &mut Page) {
    page.one("telegraft_waiting_bytes", "Size of the requests and replies that wait.", bounds.waiting_bytes());
    page.one("telegraft_waiting_bytes_max", "Size that they may have together.", bounds.settings.memory_max);
    page.one("telegraft_uploads", "Modules and backups that this host is receiving.", bounds.uploads() as u64);
    let help = "Calls that took the last stream of their connection; further ones had to wait or were refused.";
    page.one("telegraft_streams_full_total", help, bounds.streams_full());
    let refusals = bounds.refusals().map(|(bound, count)| (labels(&[("bound", bound)]), count));
    page.many(
        "telegraft_refused_total",
        "Calls, connections and messages of peers that a bound has refused.",
        refusals,
    );
}
