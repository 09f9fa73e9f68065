//! Tells whether a reply has begun to arrive. On a slow link, another attempt would only send it again from its start.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Context, Poll},
};

use tonic::{
    body::Body,
    codegen::{BoxFuture, Service, http},
    transport::{Channel, Error},
};

/// Wraps the channel for one request, and records when the response's headers arrive. Clones share that record.
#[derive(Clone)]
pub(crate) struct ResponseTracker {
    channel: Channel,
    has_begun: Arc<AtomicBool>,
}

impl ResponseTracker {
    pub fn new(channel: &Channel) -> Self {
        Self { channel: channel.clone(), has_begun: Arc::default() }
    }

    /// Whether the response's headers are here.
    pub fn has_begun(&self) -> bool {
        self.has_begun.load(Relaxed)
    }
}

impl Service<http::Request<Body>> for ResponseTracker {
    type Response = http::Response<Body>;
    type Error = Error;
    type Future = BoxFuture<Self::Response, Error>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Error>> {
        self.channel.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let response = self.channel.call(request);
        let has_begun = self.has_begun.clone();
        Box::pin(async move {
            let response = response.await;
            has_begun.store(response.is_ok(), Relaxed);
            response
        })
    }
}
