//! The metrics of the bounds against overload (docs/overload.md).

use super::page::{Page, labels};
use crate::server::state::bounds::Bounds;

/// Adds the metrics to a page.
pub fn render(bounds: &Bounds, text: &mut String) {
    let mut page = Page(text);
    page.one("telegraft_waiting_bytes", "Size of the requests and replies that wait.", bounds.waiting_bytes());
    page.one("telegraft_waiting_bytes_max", "Size that they may have together.", bounds.settings.memory_max);
    page.one("telegraft_uploads", "Modules and backups that this host is receiving.", bounds.uploads());
    let refusals = bounds.refusals().map(|(bound, count)| (labels(&[("bound", bound)]), count));
    page.many(
        "telegraft_refused_total",
        "Calls, connections and messages of peers that a bound has refused.",
        refusals,
    );
}
