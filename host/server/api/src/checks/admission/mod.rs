//! The first thing that a client's call meets: the bounds of metadata, memory and transfer times
//! (docs/operating/overload.md). A call counts for its connection from its headers until the transport has sent its
//! reply.

mod reply;
pub mod request;

use std::sync::Arc;

use axum::{body::Body, extract::Request, response::Response};
use bytes::Bytes;
use futures::{FutureExt as _, TryFutureExt as _, future::BoxFuture};
use http::{HeaderMap, header::CONTENT_TYPE};
use telegraft_server_base::{
    admission::{
        bounds::Bound,
        memory::{Account, CALL_BYTES, Charge, ConnectionClass},
    },
    refusal::{Cause, Refusal},
    status::HEADER_BYTES_EACH,
};
use telegraft_server_cluster::modules::descriptors;
use telegraft_server_transport::listen::Remote;
use tonic::Status;

use self::{reply::CountedReplyBody, request::CountedRequestBody};
use crate::{codec::metadata::POSITION_METADATA, request::check_timeout};

/// The method that carries many calls.
const CLIENT_STREAM: &str = "/telegraft.v1.Telegraft/ClientStream";
/// The beginning of the content types of Connect's streams, whose messages have heads like those of gRPC.
const CONNECT_STREAM: &[u8] = b"application/connect+";
/// Metadata of a relayed call whose client's connection is [light](ConnectionClass::Light): it holds only a few small
/// calls.
const LIGHT_METADATA: &str = "telegraft-light";

/// What a call holds of its connection's memory. It is in the request's extensions.
#[derive(Clone)]
pub struct CallMemory {
    charge: Arc<Charge>,
    /// Bytes of the charge that do not depend on the call's messages.
    base_bytes: u64,
}

impl CallMemory {
    /// What the call of a request holds.
    ///
    /// # Errors
    ///
    /// Fails if the request has not passed [`admit`].
    pub fn from_request<T>(request: &tonic::Request<T>) -> Result<Self, Refusal> {
        request.extensions().get::<Self>().cloned().ok_or_else(not_counted)
    }

    /// The account of the call's connection.
    pub fn account(&self) -> &Arc<Account> {
        self.charge.account()
    }

    /// Copies a payload if it may hold much more memory than its length. A decoded payload is a slice of its message's
    /// buffer, and that message may be padded or inflated. Returns whether the payload was copied.
    pub fn detach(&self, payload: &mut Bytes) -> bool {
        let may_hold_more = self.charge.bytes() > self.base_bytes + 2 * payload.len() as u64 + CALL_BYTES;
        if may_hold_more {
            *payload = Bytes::copy_from_slice(payload);
        }
        may_hold_more
    }
}

/// Called when a call's message has been decoded. If the message took far more memory than the call's payload, this
/// releases the difference. Returns the class of the call's connection.
///
/// # Errors
///
/// Fails if the request has not passed [`admit`].
pub fn release_message_buffer<T>(
    request: &mut tonic::Request<T>,
    payload: impl Fn(&mut T) -> &mut Bytes,
) -> Result<ConnectionClass, Refusal> {
    let held = request.extensions_mut().remove::<CallMemory>().ok_or_else(not_counted)?;
    let payload = payload(request.get_mut());
    if held.detach(payload) {
        held.charge.shrink(held.charge.bytes().saturating_sub(held.base_bytes + payload.len() as u64));
    }
    Ok(held.account().connection_class())
}

/// Tells the host to which a call is relayed whether its client's connection is light.
pub fn add_weight_metadata(request: &mut http::request::Parts) {
    request.headers.remove(LIGHT_METADATA);
    // A single call that is forwarded out of a stream has only a `ConnectionClass` in its extensions.
    let of_held = || request.extensions.get::<CallMemory>().map(|held| held.account().connection_class());
    if request.extensions.get::<ConnectionClass>().copied().or_else(of_held) == Some(ConnectionClass::Light) {
        request.headers.insert(LIGHT_METADATA, http::HeaderValue::from_static("1"));
    }
}

fn not_counted() -> Refusal {
    Refusal::defect("the call belongs to no connection: this is a bug in Telegraft; please report it")
}

/// The account of the connection over which a request came.
///
/// # Errors
///
/// Fails if it came over none.
pub fn account_of(extensions: &http::Extensions) -> Result<&Arc<Account>, Refusal> {
    extensions.get::<Remote>().map(Remote::account).ok_or_else(not_counted)
}

/// Runs a call within the bounds and with a valid time limit, or refuses it. `message_bytes_max` is the size to which a
/// message may be inflated.
pub async fn admit<F: Future<Output = Response>>(
    message_bytes_max: u64,
    mut request: Request,
    next: impl FnOnce(Request) -> F,
) -> Response {
    let held = match count_call(&request).and_then(|held| check_timeout(request.headers()).map(|()| held)) {
        Ok(held) => held,
        Err(refusal) => return Status::from(refusal).into_http(),
    };
    let path = request.uri().path();
    let carries_calls = path == CLIENT_STREAM;
    let may_last = carries_calls || descriptors::is_reflection(path);
    let message_bytes_max =
        if descriptors::is_health(path) { descriptors::HEALTH_MESSAGE_BYTES_MAX as u64 } else { message_bytes_max };
    request.extensions_mut().insert(held.clone());
    let request = request
        .map(|body| Body::new(CountedRequestBody::new(body, held.charge.clone(), Some(message_bytes_max), may_last)));
    let response = next(request).await;
    // Only the module knows which of its methods stream, perhaps on another host.
    if response.headers().contains_key(POSITION_METADATA) {
        held.charge.mark_as_stream();
    }
    response.map(|body| Body::new(CountedReplyBody::new(body, held.charge.clone(), !carries_calls)))
}

/// The response to a request in another protocol than gRPC.
type ResponseFuture<E> = BoxFuture<'static, Result<http::Response<tonic::body::Body>, E>>;

/// Counts the memory for the bodies of a request in another protocol than gRPC, which its translation buffers. The gRPC
/// call to which the request is translated passes [`admit`], which checks everything else.
pub fn count_translated_bodies<E: 'static>(
    request: http::Request<tonic::body::Body>,
    answer: impl FnOnce(http::Request<tonic::body::Body>) -> ResponseFuture<E>,
) -> ResponseFuture<E> {
    let Ok(account) = account_of(request.extensions()) else { return answer(request) };
    let arriving = Arc::new(account.empty_charge());
    let leaving = Arc::new(account.empty_charge());
    let is_stream = request.headers().get(CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(CONNECT_STREAM));
    let counted =
        |body| tonic::body::Body::new(CountedRequestBody::new(Body::new(body), arriving, is_stream.then_some(0), true));
    let count = |body| tonic::body::Body::new(CountedReplyBody::new(Body::new(body), leaving, false));
    answer(request.map(counted)).map_ok(|response| response.map(count)).boxed()
}

/// The size of headers as HTTP/2 counts it, in bytes.
pub fn header_bytes(headers: &HeaderMap) -> u64 {
    headers.iter().map(|(name, value)| (name.as_str().len() + value.len() + HEADER_BYTES_EACH) as u64).sum()
}

/// Checks the size of a call's metadata, and counts the call for its connection.
fn count_call(request: &Request) -> Result<CallMemory, Refusal> {
    let account = account_of(request.extensions())?;
    let bytes = header_bytes(request.headers());
    let max = account.bounds().settings.metadata_bytes_max;
    // A host that forwards a call has checked it, and adds its own metadata.
    if bytes > max && !account.is_peer() {
        let message =
            format!("the metadata has {bytes} bytes, at most {max} are allowed (overload.metadata_bytes_max)");
        return Err(account.bounds().refuse(Bound::Metadata, Cause::BadCall, message));
    }
    let target = request.uri().path_and_query().map_or(0, |target| target.as_str().len());
    let base = CALL_BYTES + bytes + target as u64;
    // All clients of another host share one connection. The calls of its light clients get accounts of their own, so
    // that they are not refused for what the heavy ones hold.
    let apart =
        (account.is_peer() && request.headers().contains_key(LIGHT_METADATA)).then(|| account.separate_account());
    Ok(CallMemory { charge: Arc::new(apart.as_ref().unwrap_or(account).charge_call(base)?), base_bytes: base })
}
