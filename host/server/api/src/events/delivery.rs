//! Delivers the stream of a subscription on the host that its client is connected to, whether the events come from this
//! host or from another one. The stream ends when the caller's credentials do. A client that does not read must not
//! stall the other clients whose streams come over the same connection between hosts (see `relay::replies`).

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
    process::tasks::spawn_in,
    refusal::{AppliedStatus, Cause, POSITION_KEY, Refusal, subscription_ended},
};
use telegraft_server_events::subscriptions::Subscriptions;
use telegraft_server_member::{calling::identity::RELAY_WINDOW_BYTES, host::state::HostState};
use telegraft_server_transport::listen::ShutdownReceiver;
use tokio::{sync::mpsc, task::JoinSet, time::timeout};
use tonic::Status;

use super::subscriptions::{POSITION_METADATA, SubscriptionBody, position_in, trailers};
use crate::codec::{
    frames::{FrameReader, put_frame},
    metadata::STREAM_WRITES,
};

/// Size at which a frame from another host takes no further messages, in bytes.
const FRAME_BYTES: usize = 64 << 10;
/// How long a stream from another host may stay unread because its client is behind. Then the subscription is ended.
const UNREAD_MAX: Duration = Duration::from_secs(2);
/// How long a client may be behind before the stream's window counts for its connection. Every client is behind for
/// moments.
const UNCOUNTED_MAX: Duration = Duration::from_millis(100);

/// Gives the response to a subscription its body. Other responses are returned unchanged.
///
/// `revoked` returns a future that completes when the caller's credentials end, and a permit that is checked before
/// each frame. It returns `None` if another host has authenticated the caller, or if the call has no credentials.
pub fn attach_stream<F: Future<Output = Refusal> + Send + 'static>(
    mut response: Response,
    host: &Arc<HostState>,
    subscriptions: &Subscriptions,
    revoked: impl FnOnce() -> Option<(F, Option<Permit>)>,
    stopped: &ShutdownReceiver,
) -> Response {
    let Some(start_position) = response.headers().get(POSITION_METADATA) else { return response };
    let start_position = position_in(start_position.as_bytes()).unwrap_or(Position::end_of(0));
    let writes = response.headers().contains_key(STREAM_WRITES);
    let applied = if writes { AppliedStatus::Unknown } else { AppliedStatus::No };
    let mut response = match SubscriptionBody::take(response.extensions_mut()) {
        Some(body) => response.map(|_| body),
        // A response without a body in its extensions comes from another host.
        None => match subscriptions.subscribers.admit(&host.ports.bounds) {
            Ok(seat) => {
                let account = response.extensions_mut().remove::<Arc<Account>>();
                response.map(|body| {
                    relay_stream(
                        body,
                        host.clone(),
                        account,
                        seat,
                        StreamStart { position: start_position, applied },
                        stopped.clone(),
                    )
                })
            }
            Err(refusal) => return Status::from(refusal.with_applied(applied)).into_http(),
        },
    };
    if let Some((revoked, permit)) = revoked() {
        response = response.map(|body| end_on_refusal(body, revoked, permit, applied));
    }
    response
}

/// A body that ends with a refusal as soon as there is one, or when its permit fails. Its frames must have whole
/// messages.
fn end_on_refusal(
    body: Body,
    refusal: impl Future<Output = Refusal> + Send + 'static,
    permit: Option<Permit>,
    applied: AppliedStatus,
) -> Body {
    let next = move |state: Option<(Body, BoxFuture<'static, Refusal>, Option<Permit>)>| async move {
        let (mut body, mut refusal, mut permit) = state?;
        let frame = tokio::select! {
            biased;
            refusal = &mut refusal => return Some((Ok(trailers(refusal.with_applied(applied))), None)),
            frame = body.frame() => frame?,
        };
        if frame.as_ref().is_ok_and(Frame::is_data)
            && let Some(permit) = &mut permit
            && let Err(refusal) = permit.check().await
        {
            return Some((Ok(trailers(refusal.with_applied(applied))), None));
        }
        Some((frame, Some((body, refusal, permit))))
    };
    Body::new(StreamBody::new(stream::unfold(Some((body, refusal.boxed(), permit)), next).fuse()))
}

/// What the head of another host's stream says.
struct StreamStart {
    position: Position,
    /// What the client may assume about the stream's effects if it breaks.
    applied: AppliedStatus,
}

/// Passes on the stream of another host. A separate task reads it, because the transport does not poll a body while its
/// client does not read. `seat` counts the subscriber until the stream ends.
fn relay_stream(
    body: Body,
    host: Arc<HostState>,
    account: Option<Arc<Account>>,
    seat: impl Send + 'static,
    StreamStart { mut position, applied }: StreamStart,
    mut stopped: ShutdownReceiver,
) -> Body {
    let (sender, mut receiver) = mpsc::channel(1);
    let mut task = JoinSet::new();
    spawn_in(&mut task, async move {
        let frames = FrameReader::new(tonic::body::Body::new(body), usize::MAX);
        let end = tokio::select! {
            end = forward_messages(frames, &sender, &mut position, &host, account.as_ref()) => end,
            _ = stopped.changed() => Err(subscription_ended(Cause::StartingOrStopping, "this host is stopping")),
        };
        drop(seat);
        // The client may be gone.
        let _ = sender
            .send(end.unwrap_or_else(|why| trailers(why.with_metadata(POSITION_KEY, position).with_applied(applied))))
            .await;
    });
    Body::new(StreamBody::new(stream::poll_fn(move |context| {
        let _owned = &task;
        receiver.poll_recv(context).map(|frame| frame.map(Ok::<_, Infallible>))
    })))
}

/// Gives a client messages. Returns `false` if it is too far behind, or its connection has no room for what waits
/// meanwhile.
async fn send_to_client(messages: Bytes, client: &mpsc::Sender<Frame<Bytes>>, account: Option<&Arc<Account>>) -> bool {
    let mut sent = std::pin::pin!(client.send(Frame::data(messages)));
    if timeout(UNCOUNTED_MAX, &mut sent).await.is_ok() {
        return true;
    }
    let Ok(_window) = account.map(|account| account.charge(RELAY_WINDOW_BYTES.into())).transpose() else {
        return false;
    };
    timeout(UNREAD_MAX - UNCOUNTED_MAX, sent).await.is_ok()
}

/// Passes messages on to the client until the stream ends, and returns the other host's trailers. Keeps `position` at
/// the last message that was passed on, so that the client can resume there after a failure.
async fn forward_messages(
    mut frames: FrameReader,
    client: &mpsc::Sender<Frame<Bytes>>,
    position: &mut Position,
    host: &HostState,
    account: Option<&Arc<Account>>,
) -> Result<Frame<Bytes>, Refusal> {
    loop {
        let mut next = Some(frames.next().await);
        let mut joined = BytesMut::new();
        let mut last = *position;
        // The messages that have arrived already are joined to one frame.
        while let Some(Ok(Some((flags, message)))) = &next {
            put_frame(&mut joined, *flags, &[message]);
            last = position_in(message).unwrap_or(last);
            next = if joined.len() < FRAME_BYTES { frames.next().now_or_never() } else { None };
        }
        if !joined.is_empty() {
            if !send_to_client(joined.freeze(), client, account).await {
                let why = "its subscriber does not keep up with the events that another host sends";
                host.ports.bounds.count_refusal(Bound::SlowSubscriber, &format!("a subscription was ended: {why}"));
                return Err(subscription_ended(Cause::SubscriberTooSlow, why));
            }
            *position = last;
        }
        match next {
            None => {}
            Some(Ok(_)) if frames.trailers.contains_key(Status::GRPC_STATUS) => {
                return Ok(Frame::trailers(frames.trailers));
            }
            Some(_) => {
                return Err(subscription_ended(
                    Cause::LeaderChanged,
                    "the host that has the machine became unreachable",
                ));
            }
        }
    }
}
