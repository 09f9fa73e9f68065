//! Sends the requests of one order through the host's HTTP client, which bounds their time and their responses.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use anyhow::{Result, ensure};
use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, Response, header::RETRY_AFTER};
use http_body_util::{BodyExt as _, Full};
use instant_acme::{BodyWrapper, BytesResponse, Error, HttpClient};
use telegraft_config::settings::UrlProtection;
use telegraft_server_outside::{
    addresses::Reach,
    client::{Attempt, Client},
};

/// Time limit of one request.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The connections to a CA.
#[derive(Clone)]
pub struct CaClient {
    client: Arc<Client>,
    /// How the CA's directory is protected. The URLs that it names must be so too.
    route: Option<UrlProtection>,
    retry_after_s: Arc<AtomicU64>,
}

impl CaClient {
    pub fn new(url: &str) -> Self {
        Self { client: Arc::default(), route: UrlProtection::from_url(url), retry_after_s: Arc::default() }
    }

    /// The `Retry-After` of the last response, in seconds. The library drops that of a refusal.
    pub fn retry_after_s(&self) -> u64 {
        self.retry_after_s.load(Relaxed)
    }

    /// Sends a request of the ACME library to the CA through the host's HTTP client. Stores the response's Retry-After
    /// in `retry_after_s`, or 0 if it has none, and passes it on as a number of seconds.
    async fn send(self, request: Request<BodyWrapper<Bytes>>) -> Result<BytesResponse> {
        let (head, body) = request.into_parts();
        let url = head.uri.to_string();
        let body = body.collect().await?.to_bytes();
        ensure!(UrlProtection::from_url(&url) == self.route, "the CA names a URL of another scheme");
        let attempt = Attempt {
            method: head.method,
            url: url.parse()?,
            headers: head.headers,
            body,
            timeout: TIMEOUT,
            reach: Reach::Everything,
            wants_content: true,
        };
        let reply = self.client.send(attempt).await?;
        let pause_s = reply.retry_after.unwrap_or_default().as_secs();
        self.retry_after_s.store(pause_s, Relaxed);
        // The library would only say that a proxy's page is not JSON.
        let is_json = reply.body.trim_ascii_start().starts_with(b"{");
        ensure!(reply.status.is_success() || is_json, "the CA answers {}", reply.status);
        let mut response = Response::builder().status(reply.status);
        for (name, value) in reply.headers.into_iter().filter(|(name, _)| name != RETRY_AFTER.as_str()) {
            response = response.header(name, value);
        }
        if pause_s > 0 {
            response = response.header(RETRY_AFTER, pause_s);
        }
        Ok(response.body(Full::new(reply.body))?.into())
    }
}

impl HttpClient for CaClient {
    fn request(&self, request: Request<BodyWrapper<Bytes>>) -> BoxFuture<'static, Result<BytesResponse, Error>> {
        let sent = self.clone().send(request);
        Box::pin(async move { sent.await.map_err(|error| Error::Other(error.into())) })
    }
}
