//! Refuses the methods of modules that stream their requests. Browsers cannot send a request while they read its
//! response, so only gRPC serves those methods.

use std::sync::Arc;

use bytes::Bytes;
use futures::stream;
use http::{Response, request::Parts};
use http_body::Frame;
use http_body_util::StreamBody;
use telegraft_server_base::refusal::{AppliedStatus, Cause, Refusal};
use tonic::{Status, body::Body};

use super::{
    bridge::GrpcBridge,
    methods::{Methods, is_own},
};
use crate::events::subscriptions::POSITION_METADATA;

/// The refusal of such a method.
pub fn refusal(method: &str) -> Refusal {
    Refusal::new(Cause::NotServed, format!("`{method}` streams its requests, so only a gRPC client can call it"))
}

/// Makes the call of a gRPC-Web request, unless its method streams its requests.
pub async fn call_unless_refused(methods: Arc<Methods>, inside: GrpcBridge, head: Parts, body: Body) -> Response<Body> {
    let method = head.uri.path().trim_start_matches('/').to_owned();
    if is_own(&method) {
        return inside.call(head, body).await;
    }
    match methods.local_streams(&head.headers, &method) {
        Some(streams) if streams.client => refuse_after_admission(inside, head, &method).await,
        Some(_) => inside.call(head, body).await,
        None => {
            // Describing a module on other hosts takes a round trip, which unary calls should not pay.
            let response = inside.clone().call(head.clone(), body).await;
            let is_stream = response.headers().contains_key(POSITION_METADATA);
            if is_stream && methods.streams_requests(&head, inside).await {
                return Status::from(refusal(&method).with_applied(AppliedStatus::Unknown)).into_http();
            }
            response
        }
    }
}

/// Makes the call with a broken body, so that the module gets no message. A caller that is not admitted gets the usual
/// refusal, and learns nothing about the module.
async fn refuse_after_admission(inside: GrpcBridge, head: Parts, method: &str) -> Response<Body> {
    let status = Status::from(refusal(method));
    let frames = stream::iter([Err::<Frame<Bytes>, Status>(status.clone())]);
    let response = inside.call(head, Body::new(StreamBody::new(frames))).await;
    if response.headers().contains_key(POSITION_METADATA) { status.into_http() } else { response }
}
