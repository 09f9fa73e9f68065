//! Calls of a cluster's API, over a connection or within a host. Every call has a time limit, and every read is
//! linearizable.

use std::{
    collections::BTreeSet,
    future::poll_fn,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures::{FutureExt as _, future::BoxFuture};
use tonic::{
    Extensions, Request, Response, Status,
    body::Body,
    metadata::{MetadataMap, MetadataValue},
    transport::Channel,
};
use tower::Service;

/// Time limit of a read.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit of an ordinary change.
pub(crate) const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time limit of a call that may compile a module or migrate data. No call has a longer one.
pub const LONG_TIMEOUT: Duration = Duration::from_secs(600);
/// Pause before a call is repeated.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Number of machines that are called at once. A host lets 16 calls inspect machines at a time, and other callers need
/// some.
pub(crate) const CONCURRENT_CALLS_MAX: usize = 12;
/// Maximum size of a reply, in bytes. The description of a module includes its descriptors.
pub(crate) const REPLY_BYTES_MAX: usize = 64 << 20;
/// Size of the parts of an upload, in bytes.
const PART_BYTES: usize = 256 << 10;

/// The response to a call. The future completes when the response's headers have arrived.
pub type ResponseFuture = BoxFuture<'static, Result<http::Response<Body>, Status>>;

/// A cluster's API, for one caller. Cheap to clone.
#[derive(Clone)]
pub struct ClusterApi {
    handler: Arc<dyn Fn(http::Request<Body>) -> ResponseFuture + Send + Sync>,
    metadata: MetadataMap,
    timeout: Option<Duration>,
    /// Is told whenever a call has ended.
    observer: Option<Arc<dyn Fn() + Send + Sync>>,
    /// The machines that the deployment defers. They are neither called nor waited for.
    pub(crate) deferred: Arc<BTreeSet<String>>,
}

impl ClusterApi {
    /// An API whose calls this function answers, such as a host's own services.
    pub fn new(answer: impl Fn(http::Request<Body>) -> ResponseFuture + Send + Sync + 'static) -> Self {
        Self {
            handler: Arc::new(answer),
            metadata: MetadataMap::new(),
            timeout: None,
            observer: None,
            deferred: Arc::default(),
        }
    }

    /// The API of a host. Each call gets the `metadata`, and the `timeout` instead of its usual one.
    pub fn over_channel(channel: Channel, metadata: MetadataMap, timeout: Option<Duration>) -> Self {
        Self { metadata, timeout, ..Self::new(move |request| send(channel.clone(), request).boxed()) }
    }

    /// This API for a deployment that leaves some machines for later.
    #[must_use]
    pub fn deferring(self, machines: impl IntoIterator<Item = String>) -> Self {
        Self { deferred: Arc::new(machines.into_iter().collect()), ..self }
    }

    /// This API, which calls `observer` whenever a call has ended. That shows that a long deployment does not hang.
    #[must_use]
    pub fn observed_by(self, observer: impl Fn() + Send + Sync + 'static) -> Self {
        Self { observer: Some(Arc::new(observer)), ..self }
    }

    /// Wraps a message in a request with the caller's metadata and a time limit. `limit` applies unless the API has its
    /// own.
    pub(crate) fn request<T>(&self, message: T, limit: Duration) -> Request<T> {
        let mut request = Request::from_parts(self.metadata.clone(), Extensions::new(), message);
        request.metadata_mut().insert("telegraft-consistency", MetadataValue::from_static("linearizable"));
        request.set_timeout(self.timeout.unwrap_or(limit));
        request
    }

    /// Waits for a reply. Within a host, no transport enforces the time limit.
    pub(crate) async fn reply<T>(
        &self,
        call: BoxFuture<'_, Result<Response<T>, Status>>,
        limit: Duration,
    ) -> Result<T, Status> {
        let reply = tokio::time::timeout(self.timeout.unwrap_or(limit), call).await;
        if let Some(observer) = &self.observer {
            observer();
        }
        reply.map_err(|_| Status::deadline_exceeded("no host has answered in time"))?.map(Response::into_inner)
    }
}

async fn send(mut channel: Channel, request: http::Request<Body>) -> Result<http::Response<Body>, Status> {
    let broken = |error: tonic::transport::Error| Status::from_error(Box::new(error));
    poll_fn(|context| channel.poll_ready(context)).await.map_err(broken)?;
    channel.call(request).await.map_err(broken)
}

impl Service<http::Request<Body>> for ClusterApi {
    type Response = http::Response<Body>;
    type Error = Status;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> ResponseFuture {
        (self.handler)(request)
    }
}

/// Calls a method within a time limit, and waits for its reply.
macro_rules! call {
    ($api:expr, $limit:expr, $client:ident.$method:ident($message:expr)) => {{
        let mut client = $client::new($api.clone()).max_decoding_message_size($crate::api::REPLY_BYTES_MAX);
        $api.reply(Box::pin(client.$method($api.request($message, $limit))), $limit).await
    }};
}
pub(crate) use call;

/// The messages in which a file is sent; at least one.
pub(crate) fn upload_stream<T>(
    bytes: &Bytes,
    message: impl Fn(Bytes) -> T,
) -> futures::stream::Iter<std::vec::IntoIter<T>> {
    let starts = (0..bytes.len().max(1)).step_by(PART_BYTES);
    let all: Vec<T> = starts.map(|start| message(bytes.slice(start..bytes.len().min(start + PART_BYTES)))).collect();
    futures::stream::iter(all)
}
