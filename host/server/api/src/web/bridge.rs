//! The gRPC call that stands for a request in another protocol, and the time limits of that request.

use std::time::Duration;

use futures::stream;
use http::{HeaderValue, Method, Request, Response, Version, header, request::Parts};
use http_body_util::{BodyExt as _, StreamBody};
use telegraft_config::settings::format_duration;
use telegraft_server_base::refusal::{AppliedStatus, Cause, Refusal};
use tokio::time::{Instant, timeout_at};
use tonic::{Status, body::Body, metadata::GRPC_CONTENT_TYPE};

use crate::{front::Front, request::set_timeout};

/// Headers that describe the client's connection or its form of the body. They would be wrong for the gRPC call, and
/// HTTP/2 forbids some of them.
const NOT_PASSED: [&str; 11] = [
    "host",
    "connection",
    "proxy-connection",
    "keep-alive",
    "upgrade",
    "http2-settings",
    "expect",
    "transfer-encoding",
    "content-length",
    "content-encoding",
    "accept-encoding",
];

/// Makes gRPC calls on behalf of one request in another protocol, within that request's time limits.
#[derive(Clone)]
pub struct GrpcBridge {
    /// Answers the call.
    pub front: Front,
    /// When the request's head arrived.
    pub arrived_at: Instant,
    /// The client's time limit.
    pub timeout: Option<Duration>,
    /// Time in which the request's body must arrive.
    pub body_time_max: Duration,
}

impl GrpcBridge {
    /// Makes the gRPC call, with the request's headers and extensions. `body` has gRPC's messages.
    pub async fn call(self, mut head: Parts, body: Body) -> Response<Body> {
        head.method = Method::POST;
        head.version = Version::HTTP_2;
        head.uri = head.uri.path().parse().unwrap_or_default();
        for name in NOT_PASSED {
            head.headers.remove(name);
        }
        head.headers.insert(header::CONTENT_TYPE, GRPC_CONTENT_TYPE);
        head.headers.insert(header::TE, HeaderValue::from_static("trailers"));
        if let Some(timeout) = self.timeout {
            set_timeout(&mut head.headers, timeout.saturating_sub(self.arrived_at.elapsed()));
        }
        let call = self.front.call(Request::from_parts(head, body));
        let Ok(response) = with_deadline(self.deadline(), call).await.unwrap_or_else(|late| Ok(late.into_http()));
        response
    }

    /// The client's deadline.
    pub fn deadline(&self) -> Option<Instant> {
        self.arrived_at.checked_add(self.timeout?)
    }

    /// A body that fails if it is not complete in time. Over HTTP/1.1, nothing else would notice a client that is gone.
    pub fn with_body_timeout(&self, body: Body) -> Body {
        let deadline = self.arrived_at + self.body_time_max;
        let time_limit = self.body_time_max;
        let next = move |mut body: Body| async move {
            let frame = timeout_at(deadline, body.frame()).await.map_err(|_| {
                let time_limit = format_duration(time_limit);
                let message = format!("the request's body did not arrive within {time_limit} (requests.timeout_max)");
                Refusal::new(Cause::Deadline, message)
            })?;
            Ok::<_, Status>(frame.transpose()?.map(|frame| (frame, body)))
        };
        Body::new(StreamBody::new(stream::try_unfold(body, next)))
    }
}

/// Waits for a part of a call.
///
/// # Errors
///
/// Fails at the client's deadline. Services usually answer before that, with a more specific error, unless the request
/// itself was slow to arrive.
pub async fn with_deadline<T>(deadline: Option<Instant>, part: impl Future<Output = T>) -> Result<T, Status> {
    let Some(deadline) = deadline else { return Ok(part.await) };
    timeout_at(deadline, part).await.map_err(|_| {
        let message = "the deadline passed before the call had ended, so a write may have been applied";
        Refusal::new(Cause::Deadline, message).with_applied(AppliedStatus::Unknown).into()
    })
}
