//! The leader's end of a stream of forwarded writes. Owns the replies, and how a reply carries a refusal.

use std::{pin::Pin, sync::Arc};

use bytes::Bytes;
use telegraft_proto::internal::{ForwardFailure, ForwardReply, ForwardRequest, forward_reply::Outcome};
use telegraft_raft::{Index, NodeId};
use tokio::sync::mpsc;
use tokio_stream::{Stream, StreamExt, wrappers::ReceiverStream};
use tonic::{Code, Status, Streaming};

use crate::{
    admission::memory::{Account, CALL_BYTES},
    api::request::deadline_in,
    machines::Machines,
    refusal::{Cause, Refusal},
    routing::from_peers::command_of,
    telemetry::context::{Context, Parent, Trace},
};

/// Maximum number of writes in progress for one peer. When it is reached, the peer's stream is not read.
const UNDER_WAY_MAX: usize = 16_384;

/// The stream of replies to a peer.
pub type Replies = Pin<Box<dyn Stream<Item = Result<ForwardReply, Status>> + Send>>;

/// Serves a stream of writes that the host `from` forwards: proposes them concurrently, and sends each reply as soon as
/// it is known. They count for `account` until then.
pub fn serve(
    machines: Arc<Machines>,
    from: NodeId,
    account: Arc<Account>,
    mut stream: Streaming<ForwardRequest>,
) -> Replies {
    let (replies, receiver) = mpsc::channel(256);
    tokio::spawn(async move {
        let room = Arc::new(tokio::sync::Semaphore::new(UNDER_WAY_MAX));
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
            let Ok(permit) = room.clone().acquire_owned().await else { return };
            let ForwardRequest { id, group, timeout_ms, .. } = request;
            let deadline = deadline_in(timeout_ms);
            let context =
                Context { id: None, trace: Parent::of_bytes(&request.parent).map_or(Trace::Off, Trace::Below) };
            let bytes = CALL_BYTES + request.command.len() as u64;
            let command = command_of(&machines.shared().host, from, request);
            let (command, charge) = match command.and_then(|command| Ok((command, account.charge(bytes)?))) {
                Ok(admitted) => admitted,
                Err(refusal) => {
                    let _ = replies.send(Ok(reply(id, Some(Err(refusal))))).await;
                    continue;
                }
            };
            let (machines, replies) = (machines.clone(), replies.clone());
            tokio::spawn(async move {
                // A host on which the group does not run cannot lead it.
                let replica = machines.replica_soon(group).await;
                let under_way = replica.as_ref().map(|replica| replica.group.positions.begin_forwarded());
                let answer = match &replica {
                    Some(replica) => context.around(replica.writes.submit_here(command, deadline)).await,
                    None => None,
                };
                let _ = replies.send(Ok(reply(id, answer))).await;
                drop((permit, under_way, charge));
            });
        }
    });
    Box::pin(ReceiverStream::new(receiver))
}

/// The reply to the request `id`. There is no `answer` if this host does not lead.
fn reply(id: u64, answer: Option<Result<(Index, Bytes), Refusal>>) -> ForwardReply {
    let outcome = match answer {
        Some(Ok((index, payload))) => return ForwardReply { id, index, outcome: Some(Outcome::Payload(payload)) },
        Some(Err(refusal)) => failure(refusal),
        None => ForwardFailure { not_leader: true, ..failure(Refusal::new(Cause::LeaderChanged, "not the leader")) },
    };
    ForwardReply { id, index: 0, outcome: Some(Outcome::Failure(outcome)) }
}

/// Converts a refusal so that the follower can pass it to its client unchanged.
fn failure(refusal: Refusal) -> ForwardFailure {
    let status = Status::from(refusal);
    ForwardFailure {
        code: status.code().into(),
        message: status.message().to_owned(),
        details: Bytes::copy_from_slice(status.details()),
        not_leader: false,
    }
}
