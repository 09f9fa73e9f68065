//! A server of S3-compatible object storage on loopback, for tests: that of the crate `s3s`, which checks signatures.
//! It keeps the objects of a bucket in a folder, in which a test can look, or in memory.

#![forbid(unsafe_code)]

mod memory;
mod rules;

use std::{
    net::SocketAddr,
    path::Path,
    pin::pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use anyhow::{Result, anyhow, ensure};
use hyper::{
    Request, Response,
    body::{Body as _, Incoming},
    service::service_fn,
};
use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    server::conn::auto::Builder,
};
use s3s::{
    S3Result,
    auth::{S3Auth, SecretKey},
    service::{S3Service, S3ServiceBuilder},
};
use tempfile::TempDir;
use tokio::{net::TcpListener, sync::watch, time::sleep};

pub use self::{
    memory::Objects,
    rules::{Outage, Rules, Seen},
};

/// Interval at which a request looks whether the server is still [frozen](Outage::Frozen).
const FROZEN_INTERVAL: Duration = Duration::from_millis(500);

/// A running server. It ends with the runtime that it was started in.
#[derive(Debug)]
pub struct Server {
    address: SocketAddr,
    folder: TempDir,
    secret: watch::Sender<String>,
    accepts_parts: watch::Sender<bool>,
    rules: Arc<Mutex<Rules>>,
}

struct Keys(watch::Receiver<String>);

#[tonic::async_trait]
impl S3Auth for Keys {
    async fn get_secret_key(&self, _: &str) -> S3Result<SecretKey> {
        Ok(SecretKey::from(self.0.borrow().clone()))
    }
}

impl Server {
    /// Starts a server with one bucket, and the secret key of all its users.
    ///
    /// # Errors
    ///
    /// If there is no port or no disk space for it.
    pub async fn start(bucket: &str, secret: &str) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        std::fs::create_dir(folder.path().join(bucket))?;
        let secret = watch::Sender::new(secret.to_owned());
        let accepts_parts = watch::Sender::new(true);
        let files = s3s_fs::FileSystem::new(folder.path()).map_err(|error| anyhow!("{error:?}"))?;
        let mut service = S3ServiceBuilder::new(files);
        service.set_auth(Keys(secret.subscribe()));
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let rules = Arc::<Mutex<Rules>>::default();
        tokio::spawn(serve(listener, service.build(), accepts_parts.subscribe(), rules.clone()));
        Ok(Self { address, folder, secret, accepts_parts, rules })
    }

    /// The server's address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The folder that has a folder for each bucket. The server's own files in it have names that begin with a dot.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// The requests that the server refuses, and those that it has got.
    pub fn rules(&self) -> MutexGuard<'_, Rules> {
        lock(&self.rules)
    }

    /// Changes the secret key.
    pub fn set_secret(&self, secret: &str) {
        self.secret.send_replace(secret.to_owned());
    }

    /// Sets whether the server accepts the parts of uploads. Otherwise, they wait.
    pub fn accept_parts(&self, accepts: bool) {
        self.accepts_parts.send_replace(accepts);
    }
}

/// A running server that keeps one bucket in memory. It ends with the runtime that it was started in.
#[derive(Debug)]
pub struct MemoryServer {
    objects: Objects,
    rules: Arc<Mutex<Rules>>,
}

impl MemoryServer {
    /// Starts a server at an address, with the secret key of all its users. It takes any name for its bucket.
    ///
    /// # Errors
    ///
    /// If the address is in use.
    pub async fn start(address: &str, secret: &str) -> Result<Self> {
        let objects = Objects::default();
        let mut service = S3ServiceBuilder::new(objects.clone());
        service.set_auth(Keys(watch::channel(secret.to_owned()).1));
        let listener = TcpListener::bind(address).await?;
        let rules = Arc::<Mutex<Rules>>::default();
        tokio::spawn(serve(listener, service.build(), watch::channel(true).1, rules.clone()));
        Ok(Self { objects, rules })
    }

    /// The content of the bucket.
    pub fn objects(&self) -> &Objects {
        &self.objects
    }

    /// The requests that the server refuses, and those that it has got.
    pub fn rules(&self) -> MutexGuard<'_, Rules> {
        lock(&self.rules)
    }
}

fn lock(rules: &Mutex<Rules>) -> MutexGuard<'_, Rules> {
    rules.lock().unwrap_or_else(PoisonError::into_inner)
}

async fn serve(
    listener: TcpListener,
    service: S3Service,
    accepts_parts: watch::Receiver<bool>,
    rules: Arc<Mutex<Rules>>,
) {
    while let Ok((socket, _)) = listener.accept().await {
        let service = service.clone();
        let accepts_parts = accepts_parts.clone();
        let rules = rules.clone();
        let answers = service_fn(move |request| answer(request, service.clone(), accepts_parts.clone(), rules.clone()));
        tokio::spawn(async move {
            let _ = Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(socket), answers).await;
        });
    }
}

/// Answers one request as the rules say. An error closes the connection.
async fn answer(
    request: Request<Incoming>,
    service: S3Service,
    mut accepts_parts: watch::Receiver<bool>,
    rules: Arc<Mutex<Rules>>,
) -> Result<Response<s3s::Body>> {
    let delay = lock(&rules).delay;
    if !delay.is_zero() {
        sleep(delay).await;
    }
    while lock(&rules).outage == Some(Outage::Frozen) {
        sleep(FROZEN_INTERVAL).await;
    }
    let outage = lock(&rules).outage;
    ensure!(outage != Some(Outage::Down), "the server is down");
    let refusal = lock(&rules).judge(&request);
    if lock(&rules).ignores(&request) {
        std::future::pending::<()>().await;
    }
    if let Some((status, code)) = refusal {
        // Otherwise the client may see a closed connection instead of the answer.
        let mut body = pin!(request.into_body());
        while let Some(Ok(_)) = std::future::poll_fn(|context| body.as_mut().poll_frame(context)).await {}
        let mut response = Response::new(s3s::Body::from(format!("<Error><Code>{code}</Code></Error>")));
        *response.status_mut() = status;
        return Ok(response);
    }
    if request.uri().query().is_some_and(|query| query.contains("partNumber")) {
        let _ = accepts_parts.wait_for(|accepts| *accepts).await;
    }
    let loses_all_answers = outage == Some(Outage::LosingAnswers) && !request.method().is_safe();
    let loses_answer = loses_all_answers || lock(&rules).loses_answer(&request);
    let response = hyper::service::Service::call(&service, request).await.map_err(|error| anyhow!("{error:?}"))?;
    ensure!(!loses_answer, "the answer is lost");
    Ok(response)
}
