//! The stream of a subscription on the host that its client is connected to, whether the events come from this host or from
//! another one. Owns that it ends with the caller's credentials, and that a client that does not read stalls no other one
//! (see `relay::replies`).

use std::{convert::Infallible, sync::Arc, time::Duration};

use axum::{body::Body, response::Response};
use bytes::{Bytes, BytesMut};
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use telegraft_machine::Position;
use telegraft_server_access::guard::Permit;
use telegraft_server_base::{
    admission::{bounds::Bound, memory::Account},
    refusal::{Cause, POSITION_KEY, Refusal, ended},
};
use telegraft_server_events::subscriptions::Subscriptions;
use telegraft_server_member::{calling::identity::RELAY_WINDOW_BYTES, host::state::HostState};
use telegraft_server_transport::listen::Stopped;
use tokio::{sync::mpsc, task::JoinSet, time::timeout};
use tonic::Status;

use super::subscriptions::{POSITION_METADATA, Streamed, position_in, trailers};
use crate::codec::frames::{Frames, put_frame};

/// Size at which a frame from another host takes no further messages, in bytes.
const FRAME_BYTES: usize = 64 << 10;
/// How long a stream from another host stays unread because its client is behind.
const UNREAD_MAX: Duration = Duration::from_secs(2);
/// The time of that after which the stream's window counts for the client's connection. Every client is behind for moments.
const UNCOUNTED_MAX: Duration = Duration::from_millis(100);

/// Gives the response to a subscription its body. Other responses are unchanged. `revoked` waits for the end of the caller's
/// credentials, unless another host has forwarded the call, or this one needs none.
pub fn complete<F: Future<Output = Refusal> + Send + 'static>(
    mut response: Response,
    (host, subscriptions): (&Arc<HostState>, &Subscriptions),
    revoked: impl FnOnce() -> Option<(F, Option<Permit>)>,
    stopped: &Stopped,
) -> Response {
    let Some(begins) = response.headers().get(POSITION_METADATA) else { return response };
    let begins = position_in(begins.as_bytes()).unwrap_or(Position::end_of(0));
    let mut response = match Streamed::take(response.extensions_mut()) {
        Some(body) => response.map(|_| body),
        None => match subscriptions.subscribers.seat(&host.ports.bounds) {
            Ok(seat) => {
                let account = response.extensions_mut().remove::<Arc<Account>>();
                response.map(|body| relayed(body, (host.clone(), account), seat, begins, stopped.clone()))
            }
            Err(refusal) => return Status::from(refusal).into_http(),
        },
    };
    if let Some((revoked, permit)) = revoked() {
        response = response.map(|body| until(body, revoked, permit));
    }
    response
}

/// A body that ends with a refusal as soon as there is one, or when its permit fails. Its frames must have whole messages.
fn until(body: Body, refusal: impl Future<Output = Refusal> + Send + 'static, permit: Option<Permit>) -> Body {
    let next = |state: Option<(Body, BoxFuture<'static, Refusal>, Option<Permit>)>| async move {
        let (mut body, mut refusal, mut permit) = state?;
        let frame = tokio::select! {
            biased;
            refusal = &mut refusal => return Some((Ok(trailers(refusal)), None)),
            frame = body.frame() => frame?,
        };
        if let Some(permit) = permit.as_mut().filter(|_| frame.as_ref().is_ok_and(Frame::is_data))
            && let Err(refusal) = permit.check().await
        {
            return Some((Ok(trailers(refusal)), None));
        }
        Some((frame, Some((body, refusal, permit))))
    };
    Body::new(StreamBody::new(stream::unfold(Some((body, refusal.boxed(), permit)), next).fuse()))
}

/// Passes on the stream of another host. A task reads it, since the transport does not poll while its client does not read.
fn relayed(
    body: Body,
    (host, account): (Arc<HostState>, Option<Arc<Account>>),
    seat: impl Send + 'static,
    mut position: Position,
    mut stopped: Stopped,
) -> Body {
    let (sender, mut receiver) = mpsc::channel(1);
    let mut task = JoinSet::new();
    task.spawn(async move {
        let frames = Frames::new(tonic::body::Body::new(body), usize::MAX);
        let end = tokio::select! {
            end = pass_on(frames, &sender, &mut position, &host, account.as_ref()) => end,
            _ = stopped.changed() => Err(ended(Cause::Stopping, "this host is stopping")),
        };
        drop(seat);
        // The client may be gone.
        let _ = sender.send(end.unwrap_or_else(|why| trailers(why.with_metadata(POSITION_KEY, position)))).await;
    });
    Body::new(StreamBody::new(stream::poll_fn(move |context| {
        let _owned = &task;
        receiver.poll_recv(context).map(|frame| frame.map(Ok::<_, Infallible>))
    })))
}

/// Gives a client messages. Returns `false` if it is too far behind, or its connection has no room for what waits meanwhile.
async fn hand_over(messages: Bytes, client: &mpsc::Sender<Frame<Bytes>>, account: Option<&Arc<Account>>) -> bool {
    let mut sent = std::pin::pin!(client.send(Frame::data(messages)));
    if timeout(UNCOUNTED_MAX, &mut sent).await.is_ok() {
        return true;
    }
    let Ok(_window) = account.map(|account| account.charge(RELAY_WINDOW_BYTES.into())).transpose() else {
        return false;
    };
    timeout(UNREAD_MAX - UNCOUNTED_MAX, sent).await.is_ok()
}

/// Returns the other host's trailers. `position` is that of the last message that was passed on.
async fn pass_on(
    mut frames: Frames,
    client: &mpsc::Sender<Frame<Bytes>>,
    position: &mut Position,
    host: &HostState,
    account: Option<&Arc<Account>>,
) -> Result<Frame<Bytes>, Refusal> {
    loop {
        let mut next = Some(frames.next().await);
        let mut joined = BytesMut::new();
        let mut last = *position;
        while let Some(Ok(Some((flags, message)))) = &next {
            put_frame(&mut joined, *flags, &[message]);
            last = position_in(message).unwrap_or(last);
            next = if joined.len() < FRAME_BYTES { frames.next().now_or_never() } else { None };
        }
        if !joined.is_empty() {
            if !hand_over(joined.freeze(), client, account).await {
                let why = "its subscriber does not keep up with the events that another host sends";
                host.ports.bounds.count(Bound::SlowSubscriber, &format!("a subscription was ended: {why}"));
                return Err(ended(Cause::SubscriberTooSlow, why));
            }
            *position = last;
        }
        match next {
            None => {}
            Some(Ok(_)) if frames.trailers.contains_key(Status::GRPC_STATUS) => {
                return Ok(Frame::trailers(frames.trailers));
            }
            Some(_) => return Err(ended(Cause::LeaderChanged, "the host that has the machine became unreachable")),
        }
    }
}
