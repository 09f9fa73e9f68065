//! The bounds of the size of other hosts' messages.

use std::sync::Arc;

use axum::{
    body::Body,
    extract::{Request, State},
};
use futures::StreamExt as _;
use telegraft_config::settings::format_size;
use telegraft_server_base::{
    admission::bounds::{Bound, Bounds},
    refusal::Cause,
};
use tonic::Status;

use crate::checks::admission::request::MessageSizes;

/// Maximum size of a message to a method of the peers' service, in bytes. Some may be larger than gRPC's usual 4 MiB:
/// they have room for the largest appends, and for the largest payload that any host's settings allow.
fn bytes_max(path: &str) -> u64 {
    match path {
        "/telegraft.internal.v1.Peer/Raft" => 256 << 20,
        "/telegraft.internal.v1.Peer/Forward" | "/telegraft.internal.v1.Peer/Read" => 65 << 20,
        _ => 4 << 20,
    }
}

/// Makes the body of a peer's request fail at the head of a message that is too large, before any memory is reserved
/// for it.
pub async fn limit(State(bounds): State<Arc<Bounds>>, request: Request) -> Request {
    let max = bytes_max(request.uri().path());
    let mut messages = MessageSizes::default();
    let check = move |part: Result<bytes::Bytes, axum::Error>| -> Result<_, axum::BoxError> {
        let part = part.map_err(axum::Error::into_inner)?;
        let bytes = messages.announced_with(&part);
        if bytes <= max {
            return Ok(part);
        }
        let message =
            format!("a message of a peer has {bytes} bytes, and no host sends more than {}", format_size(max));
        Err(Status::from(bounds.refuse(Bound::PeerMessage, Cause::BadCall, message)).into())
    };
    request.map(|body| Body::from_stream(body.into_data_stream().map(check)))
}
