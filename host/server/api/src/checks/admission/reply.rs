//! Counts the memory of a reply: each part counts for its connection until the transport has sent it. The transport
//! keeps a part for as long as the client opens no flow control window, and drops it only with the stream or the
//! connection.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use axum::body::Body;
use bytes::Bytes;
use http::HeaderMap;
use http_body::{Frame, SizeHint};
use telegraft_server_base::{
    admission::{
        bounds::Bound,
        memory::{COVERED_BYTES, Charge},
    },
    process::tasks::spawn_request_task,
    refusal::Refusal,
};
use tokio::task::AbortHandle;
use tonic::Status;

/// Size from which a part has a time limit, in bytes. Smaller ones are not worth a timer.
const WATCHED_BYTES_MIN: u64 = 8 << 10;

/// A reply's body.
pub struct CountedReplyBody {
    body: Body,
    call: Arc<Charge>,
    /// Whether a part for which there is no room is replaced by a refusal. Not if the part has the replies to many
    /// calls, or the translation of a reply, because those replies have been admitted already.
    may_refuse: bool,
    sent: u64,
}

/// A part of a reply that the transport holds. Dropping it releases its memory, and cancels its time limit.
struct Part {
    data: Bytes,
    _charge: Charge,
    timeout_task: Option<AbortHandle>,
}

impl AsRef<[u8]> for Part {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl Drop for Part {
    fn drop(&mut self) {
        self.timeout_task.iter().for_each(AbortHandle::abort);
    }
}

impl CountedReplyBody {
    /// Wraps the body of the reply to `call`.
    pub fn new(body: Body, call: Arc<Charge>, may_refuse: bool) -> Self {
        Self { body, call, may_refuse, sent: 0 }
    }

    /// Counts a part until the transport drops it. If the client does not read a large part in time, its connection is
    /// closed.
    fn count(&mut self, data: Bytes) -> Result<Bytes, Refusal> {
        let account = self.call.account();
        let bytes = data.len() as u64;
        self.sent += bytes;
        if self.sent <= COVERED_BYTES {
            return Ok(data);
        }
        let charge = account.empty_charge();
        if self.may_refuse {
            charge.grow(bytes)?
        } else {
            charge.force_grow(bytes)
        }
        let timeout_task = (bytes >= WATCHED_BYTES_MIN && !account.is_peer()).then(|| {
            let account = account.clone();
            let timeout_task = spawn_request_task(async move {
                tokio::time::sleep(account.bounds().transfer_time(bytes)).await;
                let why = "a connection was closed: its client did not read a reply in time (overload.transfer_time)";
                account.close(Bound::UnreadReply, why);
            });
            timeout_task.abort_handle()
        });
        Ok(Bytes::from_owner(Part { data, _charge: charge, timeout_task }))
    }

    /// Ends the body with a refusal in place of the rest.
    fn refuse(&mut self, refusal: Refusal) -> Result<Frame<Bytes>, axum::Error> {
        self.body = Body::empty();
        let status = Status::from(Refusal::reply_dropped(refusal));
        let mut trailers = HeaderMap::new();
        status.add_header(&mut trailers).map_err(axum::Error::new)?;
        Ok(Frame::trailers(trailers))
    }
}

impl http_body::Body for CountedReplyBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let next = std::task::ready!(Pin::new(&mut self.body).poll_frame(context));
        Poll::Ready(next.map(|frame| match frame?.into_data() {
            Ok(data) => self.count(data).map(Frame::data).or_else(|refusal| self.refuse(refusal)),
            Err(trailers) => Ok(trailers),
        }))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
