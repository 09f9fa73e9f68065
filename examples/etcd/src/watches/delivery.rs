//! Decides how far each watch gets in one poll.
//!
//! A poll is a call with limits, so it stops after a bounded amount of work. It has then moved the cursor, and the host
//! polls again. A response always has whole revisions, because a client resumes after the last revision that it saw.

use telegraft_guest::{Failure, Query};

use super::events::{self, RevisionSpan};
use crate::{
    proto::{OpenWatch, WatchResponse},
    revisions::{Revisions, header_at},
};

/// The size of a poll's events after which it takes no further revision.
const POLL_BYTES_MAX: u64 = 1024 * 1024;

/// Maximum size of one watch's events of one revision. It is below the default limit of a reply, which is 4 MiB.
const REVISION_BYTES_MAX: u64 = 3_584 * 1024;

/// The number of changes, summed over the watches, after which a poll takes no further watch. It keeps a poll within
/// the default limit on SQL steps.
const SCANNED_CHANGES_MAX: u64 = 20_000;

/// The least time between a response and a notice of progress, for a watch that has asked for such notices.
const NOTICE_INTERVAL_US: u64 = 5_000_000;

/// One poll, and the work that it has done.
struct Delivery<'a> {
    query: &'a Query<'a>,
    revisions: Revisions,
    /// The span of the previous watch. Watches that have caught up all need the same one.
    span: Option<RevisionSpan>,
    sent_bytes: u64,
    scanned_changes: u64,
    responses: Vec<WatchResponse>,
}

/// Moves the watches forward, removes those that cannot continue, and returns the responses for both.
pub(super) fn advance(
    query: &Query<'_>,
    revisions: Revisions,
    watches: &mut Vec<OpenWatch>,
) -> Result<Vec<WatchResponse>, Failure> {
    let mut delivery =
        Delivery { query, revisions, span: None, sent_bytes: 0, scanned_changes: 0, responses: Vec::new() };
    // The watch that is furthest behind goes first, so that none is passed over in every poll.
    watches.sort_by_key(|watch| watch.next_revision);
    for watch in watches.iter_mut() {
        if watch.next_revision > revisions.newest || delivery.is_full() {
            break;
        }
        delivery.serve(watch)?;
    }
    for cancellation in delivery.responses.iter().filter(|response| response.canceled) {
        watches.retain(|watch| watch.id != cancellation.watch_id);
    }
    Ok(delivery.responses)
}

/// Ends a watch that cannot get some of its events. Clients then read their keys again, and start a new watch.
pub(super) fn cancellation(revisions: Revisions, watch_id: i64, compact_revision: i64) -> WatchResponse {
    WatchResponse { header: revisions.header(), watch_id, canceled: true, compact_revision, ..WatchResponse::default() }
}

impl Delivery<'_> {
    fn is_full(&self) -> bool {
        self.sent_bytes >= POLL_BYTES_MAX || self.scanned_changes >= SCANNED_CHANGES_MAX
    }

    fn serve(&mut self, watch: &mut OpenWatch) -> Result<(), Failure> {
        if watch.next_revision < self.revisions.pruned {
            self.responses.push(cancellation(self.revisions, watch.id, self.revisions.compacted));
            return Ok(());
        }
        let span = self.span_from(watch.next_revision)?;
        self.scanned_changes += span.changes;

        let mut last_revision = span.last_revision;
        let mut has_events = false;
        for size in events::sizes(self.query, watch, span.last_revision)? {
            if size.bytes > REVISION_BYTES_MAX && !has_events {
                let cancel_reason = format!("the events of revision {} do not fit into a response", size.revision);
                let response = cancellation(self.revisions, watch.id, size.revision + 1);
                self.responses.push(WatchResponse { cancel_reason, ..response });
                return Ok(());
            }
            if self.sent_bytes > 0 && self.sent_bytes + size.bytes > POLL_BYTES_MAX {
                last_revision = size.revision - 1;
                break;
            }
            self.sent_bytes += size.bytes;
            has_events = true;
        }

        if has_events || self.is_notice_due(watch) {
            let events = if has_events { events::load(self.query, watch, last_revision)? } else { Vec::new() };
            // Some clients resume after the header's revision, so it must not promise more than the watch has had.
            let header = header_at(last_revision);
            self.responses.push(WatchResponse { header, watch_id: watch.id, events, ..WatchResponse::default() });
            watch.answered_us = watch.answered_us.and(Some(self.query.now_us()));
        }
        watch.next_revision = last_revision + 1;
        Ok(())
    }

    fn span_from(&mut self, first_revision: i64) -> Result<RevisionSpan, Failure> {
        let span = match self.span {
            Some(span) if span.first_revision == first_revision => span,
            _ => RevisionSpan::load(self.query, first_revision, self.revisions.newest)?,
        };
        self.span = Some(span);
        Ok(span)
    }

    fn is_notice_due(&self, watch: &OpenWatch) -> bool {
        watch.answered_us.is_some_and(|answered_us| answered_us + NOTICE_INTERVAL_US <= self.query.now_us())
    }
}
