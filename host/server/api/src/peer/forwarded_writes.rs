//! The leader's end of a stream of forwarded writes. Owns the replies, and how a reply carries a refusal.

use std::pin::Pin;

use bytes::Bytes;
use telegraft_proto::internal::{ForwardFailure, ForwardReply, ForwardRequest, forward_reply::Outcome};
use telegraft_server_base::{
    process::tasks::spawn_request_task,
    refusal::{Cause, Refusal},
};
use telegraft_server_cluster::from_peers::{ForwardAnswer, PeerWriteStream};
use tokio::sync::mpsc;
use tokio_stream::{Stream, StreamExt, wrappers::ReceiverStream};
use tonic::{Code, Status, Streaming};

use crate::front::relayed_writes;

/// The stream of replies to a peer.
pub type Replies = Pin<Box<dyn Stream<Item = Result<ForwardReply, Status>> + Send>>;

/// Serves a stream of writes that a host forwards, and sends each reply as soon as it is known.
pub fn serve(peer: PeerWriteStream, mut stream: Streaming<ForwardRequest>) -> Replies {
    let (replies, receiver) = mpsc::channel(256);
    spawn_request_task(async move {
        while let Some(request) = stream.next().await {
            let request = match request {
                Ok(request) => request,
                // A message was too large.
                Err(status) if status.code() == Code::InvalidArgument => {
                    let _ = replies.send(Err(status)).await;
                    return;
                }
                Err(_) => return,
            };
            let id = request.id;
            let replies = replies.clone();
            let send = move |answer| async move {
                let _ = replies.send(Ok(reply(id, answer))).await;
            };
            if request.relayed.is_some() {
                relayed_writes::submit(&peer, request, send).await;
            } else {
                peer.submit(request, send).await;
            }
        }
    });
    Box::pin(ReceiverStream::new(receiver))
}

/// The reply to the request `id`.
fn reply(id: u64, answer: ForwardAnswer) -> ForwardReply {
    let outcome = match answer {
        Some(Ok((index, payload))) => return ForwardReply { id, index, outcome: Some(Outcome::Payload(payload)) },
        Some(Err(refusal)) => failure(refusal),
        None => ForwardFailure { not_leader: true, ..failure(Refusal::new(Cause::LeaderChanged, "not the leader")) },
    };
    ForwardReply { id, index: 0, outcome: Some(Outcome::Failure(outcome)) }
}

/// Converts a refusal so that the sender can pass it to its client unchanged.
fn failure(refusal: Refusal) -> ForwardFailure {
    let status = Status::from(refusal);
    ForwardFailure {
        code: status.code().into(),
        message: status.message().to_owned(),
        details: Bytes::copy_from_slice(status.details()),
        not_leader: false,
    }
}
