//! Receives the replies to relayed calls, on the host that their client is connected to. A client that does not read
//! its replies must use up only its own memory, and not the flow control window of the connection between the hosts,
//! which all clients share.
//!
//! A single reply is read at once, whatever its client does. A stream is read only as fast as its client reads, so up
//! to a window of it waits in the transport. That window counts for the client's connection, and all such windows
//! together are smaller than that of the connection between the hosts. `events::delivery` does the same for
//! subscriptions.

use std::{convert::Infallible, sync::Arc};

use axum::{body::Body, response::Response};
use bytes::Bytes;
use futures::stream;
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use telegraft_server_base::{
    admission::memory::{Account, COVERED_BYTES},
    refusal::{AppliedStatus, Cause, Refusal},
};
use telegraft_server_member::calling::identity::RELAY_WINDOW_BYTES;

use crate::events::subscriptions::POSITION_METADATA;

/// Waits for the response to a relayed call, and counts its memory for `account`. `streams` is whether the method
/// streams its replies. The responses of subscriptions and of calls that have failed at once are returned unchanged.
///
/// # Errors
///
/// Fails if the connection has no room, or if the rest of a single reply does not come.
pub async fn receive(
    response: impl Future<Output = Response>,
    streams: bool,
    account: &Arc<Account>,
) -> Result<Response, Refusal> {
    let window = streams.then(|| account.charge(RELAY_WINDOW_BYTES.into())).transpose()?;
    let response = response.await;
    if [POSITION_METADATA, "grpc-status"].iter().any(|name| response.headers().contains_key(*name)) {
        return Ok(response);
    }
    let (head, body) = response.into_parts();
    let body = match window {
        None => read_whole_body(body, account).await?,
        Some(window) => Body::new(body.map_frame(move |frame| {
            let _counted = &window;
            frame
        })),
    };
    Ok(Response::from_parts(head, body))
}

/// Reads a body to its end. Returns it in one part, which counts as a whole as soon as the transport has it.
async fn read_whole_body(mut body: Body, account: &Arc<Account>) -> Result<Body, Refusal> {
    let charge = account.empty_charge();
    let mut parts = Vec::new();
    let mut bytes = 0;
    let mut trailers = None;
    while let Some(frame) = body.frame().await {
        match frame.map_err(broken_reply)?.into_data() {
            Ok(part) => {
                bytes += part.len() as u64;
                if bytes > COVERED_BYTES {
                    charge.grow(bytes - charge.bytes()).map_err(Refusal::reply_dropped)?;
                }
                parts.push(part);
            }
            Err(last) => trailers = Some(last),
        }
    }
    let data = if parts.len() == 1 { parts.pop() } else { Some(Bytes::from(parts.concat())) };
    let frames = data.filter(|data| !data.is_empty()).map(Frame::data).into_iter().chain(trailers);
    Ok(Body::new(StreamBody::new(stream::iter(frames.map(Ok::<_, Infallible>)))))
}

fn broken_reply(error: axum::Error) -> Refusal {
    let message =
        "the host that has this machine became unreachable during its reply, so a write may have been applied";
    Refusal::new(Cause::LeaderChanged, message).with_applied(AppliedStatus::Unknown).caused_by(error.into_inner())
}
