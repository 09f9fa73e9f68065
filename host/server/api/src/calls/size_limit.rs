//! Gives each call of `telegraft.v1.Telegraft` the size limit that holds at that time. The generated server would keep
//! the one with which it was created.

use std::{
    convert::Infallible,
    sync::Arc,
    task::{Context, Poll},
};

use telegraft_proto::v1::telegraft_server::TelegraftServer;
use telegraft_server_member::host::live_settings::LiveSettings;
use tonic::{body::Body, server::NamedService};
use tower::Service;

use super::by_name::ClientService;
use crate::request::message_bytes_max;

type Server = TelegraftServer<ClientService>;

/// The server, with a limit that follows `requests.payload_bytes_max`.
#[derive(Clone)]
pub struct LimitedServer {
    pub server: Server,
    pub live: Arc<LiveSettings>,
}

impl NamedService for LimitedServer {
    const NAME: &'static str = <Server as NamedService>::NAME;
}

impl Service<http::Request<Body>> for LimitedServer {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = <Server as Service<http::Request<Body>>>::Future;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        self.server.clone().max_decoding_message_size(message_bytes_max(&self.live)).call(request)
    }
}
