//! Subscriptions as gRPC streams: of `Events/Watch`, and of the streaming methods of modules. Owns the form of their
//! messages.
//!
//! The transport's encoder would keep a buffer for each stream, and copy each event into it. So a service returns a
//! response without messages, which carries the real body to `delivery`. The position is the last field of every
//! message.

use std::{convert::Infallible, sync::Arc, time::Instant};

use axum::body::Body;
use bytes::{Bytes, BytesMut};
use futures::{Stream, StreamExt as _, stream};
use http::HeaderMap;
use http_body::Frame;
use http_body_util::StreamBody;
use parking_lot::Mutex;
use prost::{Message as _, encoding};
use telegraft_machine::Position;
use telegraft_proto::{ORIGIN_METADATA, v1};
use telegraft_server_base::refusal::{Cause, POSITION_KEY, Refusal};
use telegraft_server_events::subscriptions::{Event, Subscriber};
use tonic::{Response, Status};

use crate::codec::frames::{PLAIN, put_frame};
pub use crate::codec::metadata::POSITION_METADATA;

/// The field `position` of `telegraft.v1.Event`.
const EVENT_POSITION: u32 = 1;
/// Size up to which messages are joined to one frame, in bytes. Larger ones are sent without a copy.
const JOINED_BYTES_MAX: usize = 16 << 10;

/// The messages of a stream.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum MessageForm {
    /// `telegraft.v1.Event`, with reports of progress.
    Events,
    /// The payloads, with the position as the field with this number.
    Payloads(u32),
}

/// The body of a subscription, in the extensions of its response.
#[derive(Clone)]
pub struct SubscriptionBody(Arc<Mutex<Option<Body>>>);

impl SubscriptionBody {
    /// The body with these frames, each of which has whole messages.
    pub fn new(frames: impl Stream<Item = Frame<Bytes>> + Send + 'static) -> Self {
        Self(Arc::new(Mutex::new(Some(Body::new(StreamBody::new(frames.map(Ok::<_, Infallible>)))))))
    }

    /// Takes the body out of a response's extensions.
    pub fn take(extensions: &mut http::Extensions) -> Option<Body> {
        extensions.remove::<Self>()?.0.lock().take()
    }
}

/// The response to a subscription, with the real body in its extensions. `deadline` is the client's.
pub fn respond<T: Default>(subscriber: Subscriber, form: MessageForm, deadline: Option<Instant>) -> Response<T> {
    let mut response = Response::new(T::default());
    let position = subscriber.position();
    let first = v1::Event { origin: subscriber.origin(), ..v1::Event::default() };
    for (key, value) in [(POSITION_METADATA, &position.to_string()), (ORIGIN_METADATA, &first.origin)] {
        if let Ok(value) = value.parse() {
            response.metadata_mut().insert(key, value);
        }
    }
    let first =
        (form == MessageForm::Events).then(|| Frame::data(message(&first.encode_to_vec(), EVENT_POSITION, position)));
    let next = move |state: Option<(Subscriber, Vec<Event>)>| async move {
        // Events count for `events.memory_max` until the transport has taken their frames.
        let (mut subscriber, sent) = state?;
        drop(sent);
        let events = match deadline {
            None => subscriber.next().await,
            Some(deadline) => Box::pin(next_before(&mut subscriber, deadline)).await,
        };
        Some(match events {
            Ok(events) => {
                subscriber.count_sent(events.len());
                (frames(&events, form, subscriber.position()), Some((subscriber, events)))
            }
            Err(refusal) => (vec![trailers(refusal)], None),
        })
    };
    let frames = stream::iter(first).chain(stream::unfold(Some((subscriber, Vec::new())), next).flat_map(stream::iter));
    response.extensions_mut().insert(SubscriptionBody::new(frames));
    response
}

async fn next_before(subscriber: &mut Subscriber, deadline: Instant) -> Result<Vec<Event>, Refusal> {
    if Instant::now() < deadline
        && let Ok(events) = tokio::time::timeout_at(deadline.into(), subscriber.next()).await
    {
        return events;
    }
    let message = "the subscription has reached the deadline of its call: resume it after its last position";
    Err(Refusal::new(Cause::Deadline, message).with_metadata(POSITION_KEY, subscriber.position()))
}

/// The frame that ends a stream with a refusal.
pub fn trailers(refusal: Refusal) -> Frame<Bytes> {
    let mut trailers = HeaderMap::new();
    // Only metadata that a refusal does not have could fail.
    let _ = Status::from(refusal).add_header(&mut trailers);
    Frame::trailers(trailers)
}

/// The frames for some events, each with whole messages. Without events, the report of progress up to `position`.
fn frames(events: &[Event], form: MessageForm, position: Position) -> Vec<Frame<Bytes>> {
    if events.is_empty() && form == MessageForm::Events {
        return vec![Frame::data(message(&[], EVENT_POSITION, position))];
    }
    let mut frames = Vec::new();
    let mut joined = BytesMut::new();
    for event in events {
        let message = match form {
            MessageForm::Payloads(field) => {
                event.encoded(field, |event| message(event.payload(), field, event.position()))
            }
            // An event caches its encodings by the number of the position's field. No field has the number 0, so that
            // is free.
            MessageForm::Events => event.encoded(0, |event| {
                let topic = event.topic().to_owned();
                let payload = event.payload().clone();
                let time_us = event.time_us();
                let rest = v1::Event { topic, payload, time_us, ..v1::Event::default() };
                message(&rest.encode_to_vec(), EVENT_POSITION, event.position())
            }),
        };
        if joined.len() + message.len() > JOINED_BYTES_MAX && !joined.is_empty() {
            frames.push(Frame::data(std::mem::take(&mut joined).freeze()));
        }
        if events.len() == 1 || message.len() > JOINED_BYTES_MAX {
            frames.push(Frame::data(message));
        } else {
            joined.extend_from_slice(&message);
        }
    }
    frames.extend((!joined.is_empty()).then(|| Frame::data(joined.freeze())));
    frames
}

/// A framed message: `rest`, and then the position as the field with this number. Of a field that occurs twice, the
/// last counts.
fn message(rest: &[u8], field: u32, position: Position) -> Bytes {
    let mut last = Vec::new();
    let mut frame = BytesMut::new();
    encoding::string::encode(field, &position.to_string(), &mut last);
    put_frame(&mut frame, PLAIN, &[rest, &last]);
    frame.freeze()
}

/// The position at the end of a stream's message, found without decoding the message. The position is the last field,
/// and consists of digits and points. The byte before it is its length, which is too small to be one of those
/// characters.
pub fn position_in(message: &[u8]) -> Option<Position> {
    let text = message.rsplit(|byte| !byte.is_ascii_digit() && *byte != b'.').next()?;
    str::from_utf8(text).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use telegraft_server_cluster::modules::fields::text_field;

    #[test]
    fn the_position_replaces_that_of_the_payload_and_is_found_again() {
        let forged = v1::Event { position: "1".into(), topic: "2.3".into(), ..v1::Event::default() }.encode_to_vec();
        for position in [Position::end_of(0), Position { index: u64::MAX, number: u32::MAX - 1 }] {
            let message = message(&forged, EVENT_POSITION, position).slice(5..);
            assert_eq!(text_field(message.clone(), EVENT_POSITION).unwrap(), position.to_string());
            assert_eq!(position_in(&message), Some(position));
            assert!(text_field(message.slice(..message.len() - 1), 7).is_err());
        }
    }
}
