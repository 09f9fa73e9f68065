//! The request of a method that takes exactly one message. gRPC prescribes UNIMPLEMENTED for any other number
//! (<https://grpc.io/docs/guides/status-codes/>), whereas tonic answers INTERNAL, which clients retry.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use axum::body::Body;
use bytes::Bytes;
use http_body::Frame;
use telegraft_server_base::refusal::{Cause, Refusal};
use tonic::Status;

use super::frames::HEAD_BYTES;

/// Wraps a body, which then fails if it has no message, or anything after the first one.
pub fn single_message(body: Body) -> Body {
    Body::new(SingleMessageBody { body, head: [0; HEAD_BYTES], received_bytes: 0 })
}

struct SingleMessageBody {
    body: Body,
    /// What has arrived of the message's head.
    head: [u8; HEAD_BYTES],
    received_bytes: usize,
}

impl SingleMessageBody {
    /// Takes the next part of the body, and returns whether the body now extends beyond its first message.
    fn exceeds_message_with(&mut self, data: &[u8]) -> bool {
        for (slot, byte) in self.head.iter_mut().skip(self.received_bytes).zip(data) {
            *slot = *byte;
        }
        self.received_bytes += data.len();
        let [_, length @ ..] = self.head;
        self.received_bytes > HEAD_BYTES + u32::from_be_bytes(length) as usize
    }
}

impl http_body::Body for SingleMessageBody {
    type Data = Bytes;
    type Error = axum::BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let count = match ready!(Pin::new(&mut self.body).poll_frame(context)) {
            None if self.received_bytes == 0 => "no message",
            Some(Ok(frame)) if frame.data_ref().is_some_and(|data| self.exceeds_message_with(data)) => {
                "several messages"
            }
            // tonic looks for a status in the error itself.
            next => return Poll::Ready(next.map(|frame| frame.map_err(axum::Error::into_inner))),
        };
        let refusal =
            Refusal::new(Cause::MessageCount, format!("the call has {count}, but its method takes exactly one"));
        Poll::Ready(Some(Err(Status::from(refusal).into())))
    }
}
