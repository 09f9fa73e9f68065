//! The body of a request while it arrives: counts the memory that the decoder needs for it, and ends it if it is too
//! slow.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use axum::body::Body;
use bytes::Bytes;
use http_body::{Frame, SizeHint};
use telegraft_config::settings::format_duration;
use telegraft_server_base::{
    admission::{
        bounds::Bound,
        memory::{COVERED_BYTES, Charge},
    },
    refusal::{Cause, Refusal},
};
use tokio::time::{Instant, Sleep, sleep_until};
use tonic::Status;

use crate::codec::frames::HEAD_BYTES;

/// A request's body.
pub struct CountedRequestBody {
    body: Body,
    charge: Arc<Charge>,
    /// `None` if the body is one message without a head.
    messages: Option<MessageSizes>,
    received: u64,
    /// Bytes that the charge covers.
    counted: u64,
    is_long_lived: bool,
    /// When the host first had to wait for the body, and the timer for the next check.
    waiting: Option<(Instant, Pin<Box<Sleep>>)>,
}

impl CountedRequestBody {
    /// Wraps a body. If it consists of framed messages, `inflated_bytes_max` is the size that a compressed one may
    /// reach. A body that `is_long_lived` has no time limit.
    pub fn new(body: Body, charge: Arc<Charge>, inflated_bytes_max: Option<u64>, is_long_lived: bool) -> Self {
        let messages =
            inflated_bytes_max.map(|inflated_bytes_max| MessageSizes { inflated_bytes_max, ..MessageSizes::default() });
        Self { body, charge, messages, received: 0, counted: COVERED_BYTES, is_long_lived, waiting: None }
    }

    fn count(&mut self, data: &[u8]) -> Result<(), Refusal> {
        self.received += data.len() as u64;
        let needed = self.messages.as_mut().map_or(self.received, |messages| messages.largest_with(data));
        if needed > self.counted {
            self.charge.grow(needed - self.counted)?;
            self.counted = needed;
        }
        Ok(())
    }

    /// Completes with a refusal when the client's time is over. That time grows with the bytes that have arrived.
    fn poll_timeout(&mut self, context: &mut Context<'_>) -> Poll<Refusal> {
        let bounds = self.charge.account().bounds();
        let time = bounds.transfer_time(self.received);
        let (since, timer) = self.waiting.get_or_insert_with(|| {
            let now = Instant::now();
            (now, Box::pin(sleep_until(now + time)))
        });
        if timer.deadline() < *since + time {
            timer.as_mut().reset(*since + time);
        }
        std::task::ready!(timer.as_mut().poll(context));
        let message = format!(
            "the request was not complete after {} and {} bytes (overload.transfer_time)",
            format_duration(time),
            self.received
        );
        Poll::Ready(bounds.refuse(Bound::SlowRequest, Cause::Deadline, message))
    }
}

impl http_body::Body for CountedRequestBody {
    type Data = Bytes;
    type Error = axum::BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let refusal = match Pin::new(&mut self.body).poll_frame(context) {
            Poll::Ready(Some(Ok(frame))) => match frame.data_ref().map_or(Ok(()), |data| self.count(data)) {
                Ok(()) => return Poll::Ready(Some(Ok(frame))),
                Err(refusal) => refusal,
            },
            Poll::Ready(end) => return Poll::Ready(end.map(|failed| failed.map_err(axum::Error::into_inner))),
            Poll::Pending if self.is_long_lived || self.charge.is_stream() => return Poll::Pending,
            Poll::Pending => std::task::ready!(self.poll_timeout(context)),
        };
        Poll::Ready(Some(Err(Status::from(refusal).into())))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Follows the frames in a body without buffering them, to learn the sizes of its messages. The decoder keeps a buffer
/// of the size of the largest one.
#[derive(Default)]
pub struct MessageSizes {
    /// The size with which a compressed message counts.
    inflated_bytes_max: u64,
    head: [u8; HEAD_BYTES],
    head_bytes: usize,
    /// Bytes of the current message that have arrived, and that have not.
    arrived: u64,
    missing: u64,
    largest: u64,
    /// The largest length in a head.
    announced: u64,
}

impl MessageSizes {
    /// Takes the next part of the body, and returns the largest size that the head of a message has announced so far.
    pub fn announced_with(&mut self, data: &[u8]) -> u64 {
        self.largest_with(data);
        self.announced
    }

    /// Takes the next part of the body, and returns the size of the largest message so far. Only the bytes that have
    /// arrived count, not those that a head announces.
    fn largest_with(&mut self, mut data: &[u8]) -> u64 {
        while let Some((first, rest)) = data.split_first() {
            if self.missing > 0 {
                let taken = self.missing.min(data.len() as u64);
                self.arrived += taken;
                self.missing -= taken;
                self.largest = self.largest.max(self.arrived);
                data = &data[taken as usize..];
                continue;
            }
            self.head[self.head_bytes] = *first;
            self.head_bytes = (self.head_bytes + 1) % HEAD_BYTES;
            data = rest;
            if self.head_bytes == 0 {
                let [flags, length @ ..] = self.head;
                self.arrived = 0;
                self.missing = u32::from_be_bytes(length).into();
                self.announced = self.announced.max(self.missing);
                if flags & 1 == 1 {
                    self.largest = self.largest.max(self.inflated_bytes_max);
                }
            }
        }
        self.largest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_message_counts_however_the_body_is_divided() {
        let message = |flags: u8, bytes: u8| [vec![flags, 0, 0, 0, bytes], vec![1; bytes.into()]].concat();
        let plain = [message(0, 9), message(0, 0), message(0, 200), message(0, 30)].concat();
        for (body, largest) in [(plain.clone(), 200), (plain[..50].to_vec(), 26), (message(1, 3), 1_000)] {
            for part_bytes in 1..=body.len() {
                let mut messages = MessageSizes { inflated_bytes_max: 1_000, ..MessageSizes::default() };
                assert_eq!(body.chunks(part_bytes).map(|part| messages.largest_with(part)).max(), Some(largest));
            }
        }
    }
}
