//! The leader's end of a stream of forwarded writes. Owns the replies, and how a reply carries a refusal.

use std::{
    pin::Pin,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use bytes::Bytes;
use prost::Message as _;
use telegraft_proto::internal::{Command, ForwardFailure, ForwardReply, ForwardRequest, forward_reply::Outcome};
use tokio::sync::mpsc;
use tokio_stream::{Stream, StreamExt, wrappers::ReceiverStream};
use tonic::{Status, Streaming};

use crate::server::{
    calls::writes::Writes,
    machines::Machines,
    state::{
        group::GroupState,
        refusal::{Cause, Refusal},
        telemetry::context::{Context, Parent, Trace},
    },
};

/// Maximum number of writes in progress for one peer. When it is reached, the peer's stream is not read.
const UNDER_WAY_MAX: usize = 16_384;

/// The stream of replies to a peer.
pub type Replies = Pin<Box<dyn Stream<Item = Result<ForwardReply, Status>> + Send>>;

/// Serves a stream of writes that a follower forwards: proposes them concurrently, and sends each reply as soon as it
/// is known.
pub fn serve(machines: Arc<Machines>, mut stream: Streaming<ForwardRequest>) -> Replies {
    let (replies, receiver) = mpsc::channel(256);
    tokio::spawn(async move {
        let room = Arc::new(tokio::sync::Semaphore::new(UNDER_WAY_MAX));
        while let Some(Ok(request)) = stream.next().await {
            let Ok(permit) = room.clone().acquire_owned().await else { return };
            let (machines, replies, received) = (machines.clone(), replies.clone(), Instant::now());
            tokio::spawn(async move {
                let replica = machines.replica_soon(request.group).await;
                let under_way = replica.as_ref().map(|replica| UnderWay::begin(replica.group.clone()));
                let reply = answer(replica.as_ref().map(|replica| &replica.writes), request, received).await;
                let _ = replies.send(Ok(reply)).await;
                drop((permit, under_way));
            });
        }
    });
    Box::pin(ReceiverStream::new(receiver))
}

/// Counts a forwarded write until it is answered, so that a host that is stopping can wait for it.
struct UnderWay(Arc<GroupState>);

impl UnderWay {
    fn begin(group: Arc<GroupState>) -> Self {
        group.positions.forwarded.fetch_add(1, Relaxed);
        Self(group)
    }
}

impl Drop for UnderWay {
    fn drop(&mut self) {
        self.0.positions.forwarded.fetch_sub(1, Relaxed);
    }
}

/// Proposes one forwarded write. `writes` belongs to the write's group; it is `None` if the group does not run on this
/// host, which then cannot lead it. The write's timeout begins when it was `received`.
async fn answer(writes: Option<&Writes>, request: ForwardRequest, received: Instant) -> ForwardReply {
    let id = request.id;
    let deadline = received + Duration::from_millis(request.timeout_ms.min(u64::from(u32::MAX)));
    let context = Context { id: None, trace: Parent::of_bytes(&request.parent).map_or(Trace::Off, Trace::Below) };
    let answer = match Command::decode(request.command) {
        Ok(command) => match writes {
            Some(writes) => context.around(writes.submit_here(command, deadline)).await,
            None => None,
        },
        Err(e) => Some(Err(Refusal::bad_call("the forwarded write cannot be decoded").caused_by(e))),
    };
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
