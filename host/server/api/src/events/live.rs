//! Live reads as a gRPC stream. Its response has the form of a subscription's, so that `delivery` treats it like one.

use std::time::Instant;

use bytes::Bytes;
use futures::stream;
use http_body::Frame;
use prost::Message as _;
use telegraft_machine::LiveUpdate;
use telegraft_proto::v1::{LiveResult, LiveResults, live_result::Outcome};
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_events::subscriptions::live::{LiveResultStream, LiveStream};
use tonic::Response;

use super::subscriptions::{POSITION_METADATA, SubscriptionBody, trailers};
use crate::{
    codec::frames::{PLAIN, framed},
    request::call_failure,
};

/// The response with a stream's results. `index` is the `min_index` of the request, and `deadline` the client's.
pub fn respond(stream: LiveStream, index: u64, deadline: Option<Instant>) -> Response<()> {
    let next = move |state: Option<(LiveStream, Option<LiveResultStream>)>| async move {
        // Results count for `events.memory_max` until the transport has taken their frame.
        let (mut stream, sent) = state?;
        // Only the first message has the origin.
        let origin = if sent.is_none() { stream.origin().to_owned() } else { String::new() };
        drop(sent);
        Some(match next_before(&mut stream, deadline).await {
            Ok(mut results) => (Frame::data(message(&mut results.update, origin)), Some((stream, Some(results)))),
            Err(refusal) => (trailers(refusal), None),
        })
    };
    let mut response = Response::new(());
    response.metadata_mut().insert(POSITION_METADATA, index.into());
    response.extensions_mut().insert(SubscriptionBody::new(stream::unfold(Some((stream, None)), next)));
    response
}

async fn next_before(stream: &mut LiveStream, deadline: Option<Instant>) -> Result<LiveResultStream, Refusal> {
    let Some(deadline) = deadline else { return stream.next().await };
    let late = |_| Refusal::new(Cause::Deadline, "the live reads have reached the deadline of their call: call again");
    Box::pin(tokio::time::timeout_at(deadline.into(), stream.next())).await.map_err(late)?
}

/// The framed message with an update, whose results it takes.
fn message(update: &mut LiveUpdate, origin: String) -> Bytes {
    let results = std::mem::take(&mut update.results).into_iter().map(|(place, digest, outcome)| LiveResult {
        read: place as u32,
        digest: Bytes::copy_from_slice(&digest),
        outcome: Some(
            outcome.map_or_else(|why| Outcome::Failure(call_failure(&Refusal::rejected(why).into())), Outcome::Payload),
        ),
    });
    framed(PLAIN, &LiveResults { index: update.index, results: results.collect(), origin }.encode_to_vec())
}
