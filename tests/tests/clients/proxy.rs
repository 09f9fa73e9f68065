//! Stands between a client and a real host, records the calls, and lets attempts of writes fail as their keys say.
//!
//! A key is a list of events, one for each attempt, up to a colon: `lost full:1`. Further attempts pass.
//!
//! | event | the attempt |
//! |---|---|
//! | `lost` | is applied, but the client gets a transport's error |
//! | `late` | reaches the host as if 32,768 entries had been written since the client saw its index |
//! | `replaced` | reaches the host as if the name had got another machine since the client saw its index |
//! | `overloaded` | is refused with a `RetryInfo` |
//! | `full` | is refused, and no retry would help |
//! | `expired` | is refused because of its token |

use std::{
    pin::Pin,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::Result;
use prost::Message as _;
use telegraft_proto::v1::{
    CallFailure, CallReply, LocateMachine, MachineLocation, ReadCall, StreamCall, StreamReply, WriteCall,
    stream_call::Call,
    stream_reply::Outcome,
    telegraft_client::TelegraftClient,
    telegraft_server::{Telegraft, TelegraftServer},
};
use telegraft_tests::{client::HostClient, polling::PATIENCE};
use tokio::{net::TcpListener, sync::Mutex};
use tokio_stream::{Stream, StreamExt as _, wrappers::TcpListenerStream};
use tonic::{Code, Request, Response, Status, Streaming, transport::Server};
use tonic_types::{ErrorDetails, StatusExt as _};

use crate::kv::PutRequest;

/// The delay that the event `overloaded` asks for.
pub const RETRY_DELAY: Duration = Duration::from_millis(300);

/// The beginning of the token that every request must have. What follows a slash in it is its principal.
pub const TOKEN: &str = "a-token";

/// One attempt of a call.
#[derive(Clone, Debug)]
pub struct Seen {
    pub call: Call,
    pub token: String,
    pub streamed: bool,
    pub at: Instant,
}

#[derive(Clone)]
pub struct Proxy {
    pub address: String,
    host: HostClient,
    leader: Option<String>,
    seen: Arc<Mutex<Vec<Seen>>>,
}

impl Proxy {
    /// Starts a proxy, which runs until the test ends.
    pub async fn start(host: HostClient) -> Result<Self> {
        Self::naming(host, None).await
    }

    /// Like [`Self::start`], with another address for the leader.
    pub async fn naming(host: HostClient, leader: Option<String>) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let proxy = Self { address: listener.local_addr()?.to_string(), host, leader, seen: Arc::default() };
        let server = Server::builder().add_service(TelegraftServer::new(proxy.clone()));
        tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
        Ok(proxy)
    }

    /// The attempts since the last call of this function.
    pub async fn take_seen(&self) -> Vec<Seen> {
        std::mem::take(&mut *self.seen.lock().await)
    }

    async fn pass(&self, call: Call, token: String, streamed: bool) -> Result<CallReply, Status> {
        let earlier = {
            let mut seen = self.seen.lock().await;
            seen.push(Seen { call: call.clone(), token, streamed, at: Instant::now() });
            seen.len() - 1
        };
        let mut write = match call {
            Call::Read(read) => return self.host.query(read, PATIENCE).await,
            Call::Write(write) => write,
        };
        let key = PutRequest::decode(write.payload.clone()).unwrap_or_default().key;
        match key.split([' ', ':']).nth(earlier) {
            Some("lost") => {
                self.host.request(write, PATIENCE).await?;
                return Err(Status::unavailable("connection reset"));
            }
            Some("late") => write.expires_index -= 32_768,
            Some("replaced") => write.origin.push('0'),
            Some("overloaded") => return Err(refusal(Code::ResourceExhausted, "OVERLOADED", Some(RETRY_DELAY))),
            Some("full") => return Err(refusal(Code::ResourceExhausted, "DISK_FULL", None)),
            Some("expired") => return Err(refusal(Code::Unauthenticated, "UNAUTHENTICATED", None)),
            _ => {}
        }
        self.host.request(write, PATIENCE).await
    }
}

fn refusal(code: Code, reason: &str, delay: Option<Duration>) -> Status {
    let mut details = ErrorDetails::with_error_info(reason, "telegraft", [("applied".to_owned(), "no".to_owned())]);
    if delay.is_some() {
        details.set_retry_info(delay);
    }
    Status::with_error_details(code, "refused by the proxy", details)
}

/// The token and the message of a request.
fn authorized<T>(request: Request<T>) -> Result<(String, T), Status> {
    match request.metadata().get("authorization").and_then(|bearer| bearer.to_str().ok()?.strip_prefix("Bearer ")) {
        Some(token) if token.starts_with(TOKEN) => Ok((token.to_owned(), request.into_inner())),
        other => Err(Status::unauthenticated(format!("authorization: {other:?}"))),
    }
}

#[tonic::async_trait]
impl Telegraft for Proxy {
    async fn client_request(&self, request: Request<WriteCall>) -> Result<Response<CallReply>, Status> {
        let (token, write) = authorized(request)?;
        self.pass(Call::Write(write), token, false).await.map(Response::new)
    }

    async fn client_query(&self, request: Request<ReadCall>) -> Result<Response<CallReply>, Status> {
        let (token, read) = authorized(request)?;
        self.pass(Call::Read(read), token, false).await.map(Response::new)
    }

    /// By default, names the real leader, which the client must not call: it is not one of its hosts.
    async fn locate(&self, request: Request<LocateMachine>) -> Result<Response<MachineLocation>, Status> {
        let (token, asked) = authorized(request)?;
        let location = TelegraftClient::new(self.host.channel()).locate(asked).await?.into_inner();
        let principal = token.split_once('/').unwrap_or_default().1.to_owned();
        let leader = self.leader.clone().unwrap_or_else(|| location.leader.clone());
        Ok(Response::new(MachineLocation { principal, leader, ..location }))
    }

    type ClientStreamStream = Pin<Box<dyn Stream<Item = Result<StreamReply, Status>> + Send>>;

    async fn client_stream(
        &self,
        request: Request<Streaming<StreamCall>>,
    ) -> Result<Response<Self::ClientStreamStream>, Status> {
        let proxy = self.clone();
        let (token, calls) = authorized(request)?;
        Ok(Response::new(Box::pin(calls.then(move |call| {
            let proxy = proxy.clone();
            let token = token.clone();
            async move {
                let StreamCall { id, call, .. } = call?;
                let outcome = match proxy.pass(call.ok_or_else(|| Status::internal("no call"))?, token, true).await {
                    Ok(reply) => Outcome::Reply(reply),
                    Err(status) => Outcome::Failure(CallFailure {
                        code: status.code().into(),
                        message: status.message().to_owned(),
                        details: status.details().to_vec().into(),
                    }),
                };
                Ok(StreamReply { id, outcome: Some(outcome) })
            }
        }))))
    }
}
