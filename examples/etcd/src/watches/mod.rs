//! Watch: the requests of a stream, and its poll.
//!
//! The stream's cursor lists its watches, each with the next revision that it needs. A request changes that list. A
//! poll sends the events after those revisions, and moves them forward. Old and new events take the same path, so none
//! can be lost or repeated between a replay and the present.

mod delivery;
mod events;

use telegraft_guest::{Failure, Query, Responder, prost::Message as _};

use crate::{
    key_range::KeyRange,
    proto::{
        OpenWatch, WatchCreateRequest, WatchCursor, WatchRequest, WatchResponse, watch_create_request::Filter,
        watch_request::Request,
    },
    revisions::Revisions,
};

/// The `watch_id` of a response that belongs to no single watch.
const NO_WATCH_ID: i64 = -1;

/// Maximum size of a cursor when a watch is added. The host allows 64 KiB, and the rest is for revisions that grow.
const CURSOR_BYTES_MAX: usize = 56 * 1024;

/// Maximum number of watches of a stream. It bounds the work of a poll, and how much the cursor can grow.
const WATCHES_MAX: usize = 1_000;

/// One step of a stream.
struct Step<'a> {
    stream: &'a mut Responder<WatchResponse>,
    cursor: WatchCursor,
    revisions: Revisions,
}

pub(crate) fn handle_request(
    query: &Query<'_>,
    stream: &mut Responder<WatchResponse>,
    request: WatchRequest,
) -> Result<(), Failure> {
    let mut step = Step::begin(query, stream)?;
    match request.request {
        Some(Request::CreateRequest(request)) => step.create(request, query.now_us()),
        Some(Request::CancelRequest(request)) => step.cancel(request.watch_id),
        Some(Request::ProgressRequest(_)) => step.cursor.owes_progress = true,
        // A newer client may know further kinds of requests.
        None => {}
    }
    step.end();
    Ok(())
}

pub(crate) fn poll(query: &Query<'_>, stream: &mut Responder<WatchResponse>) -> Result<(), Failure> {
    let mut step = Step::begin(query, stream)?;
    for response in delivery::advance(query, step.revisions, &mut step.cursor.watches)? {
        step.stream.send(&response);
    }
    step.end();
    Ok(())
}

impl<'a> Step<'a> {
    fn begin(query: &Query<'_>, stream: &'a mut Responder<WatchResponse>) -> Result<Self, Failure> {
        Ok(Self { cursor: stream.cursor()?, stream, revisions: Revisions::load(query)? })
    }

    fn response(&self, watch_id: i64) -> WatchResponse {
        WatchResponse { header: self.revisions.header(), watch_id, ..WatchResponse::default() }
    }

    fn create(&mut self, request: WatchCreateRequest, now_us: u64) {
        let mut watch = OpenWatch {
            id: request.watch_id,
            next_revision: if request.start_revision == 0 { self.revisions.newest + 1 } else { request.start_revision },
            wants_puts: !request.filters.contains(&Filter::Noput.into()),
            wants_deletions: !request.filters.contains(&Filter::Nodelete.into()),
            wants_previous: request.prev_kv,
            answered_us: request.progress_notify.then_some(now_us),
            // An empty key stands for the smallest one.
            key: if request.key.is_empty() { vec![0] } else { request.key },
            range_end: request.range_end,
        };
        if let Some(reason) = self.reason_to_refuse(&watch) {
            let cancel_reason = reason.to_owned();
            let refusal = WatchResponse { created: true, canceled: true, cancel_reason, ..self.response(NO_WATCH_ID) };
            self.stream.send(&refusal);
            return;
        }
        if watch.id == 0 {
            watch.id = self.take_unused_id();
        }
        self.stream.send(&WatchResponse { created: true, ..self.response(watch.id) });
        // Clients expect a compacted start as a second response, after the watch has been created.
        let oldest_revision = self.revisions.compacted.max(1);
        if watch.next_revision < oldest_revision {
            let cancellation = delivery::cancellation(self.revisions, watch.id, oldest_revision);
            self.stream.send(&cancellation);
        } else {
            self.cursor.watches.push(watch);
        }
    }

    /// The first two texts are etcd's.
    fn reason_to_refuse(&self, watch: &OpenWatch) -> Option<&'static str> {
        if KeyRange::new(&watch.key, &watch.range_end).is_empty() {
            Some("mvcc: watcher range is empty")
        } else if watch.id != 0 && self.has_watch(watch.id) {
            Some("mvcc: duplicate watch ID provided on the WatchStream")
        } else if self.cursor.watches.len() >= WATCHES_MAX
            || self.cursor.encoded_len() + watch.encoded_len() > CURSOR_BYTES_MAX
        {
            Some("this stream has no room for another watch")
        } else {
            None
        }
    }

    fn has_watch(&self, id: i64) -> bool {
        self.cursor.watches.iter().any(|watch| watch.id == id)
    }

    fn take_unused_id(&mut self) -> i64 {
        let mut id = self.cursor.next_id;
        while self.has_watch(id) {
            id += 1;
        }
        self.cursor.next_id = id + 1;
        id
    }

    /// As in etcd, an unknown id gets no response.
    fn cancel(&mut self, id: i64) {
        if self.has_watch(id) {
            self.cursor.watches.retain(|watch| watch.id != id);
            self.stream.send(&WatchResponse { canceled: true, ..self.response(id) });
        }
    }

    /// Answers a progress request once every watch is exactly at the newest revision.
    ///
    /// A client resumes all its watches after the revision of that answer. So a watch that is behind would lose events.
    /// One that is ahead, because it has come from a faster host, would repeat some.
    fn report_progress(&mut self) {
        let next_revision = self.revisions.newest + 1;
        if self.cursor.owes_progress && self.cursor.watches.iter().all(|watch| watch.next_revision == next_revision) {
            self.cursor.owes_progress = false;
            self.stream.send(&self.response(NO_WATCH_ID));
        }
    }

    fn end(mut self) {
        self.report_progress();
        self.stream.set_cursor(&self.cursor);
        if self.cursor.watches.is_empty() {
            self.stream.stop_polling();
        } else {
            self.stream.poll();
        }
    }
}
