//! `telegraft.v1.Telegraft`: writes and reads by method name and bytes.

use std::sync::Arc;

use telegraft_proto::v1::{CallReply, ReadCall, StreamCall, WriteCall, telegraft_server::Telegraft};
use tonic::{Request, Response, Status, Streaming};

use super::{
    client::Calls,
    request::timeout,
    stream::{self, Replies},
};
use crate::server::{listen::Stopped, machines::Machines};

/// The gRPC service `telegraft.v1.Telegraft`, for all machines.
pub struct ClientService {
    /// The machines that run on this host.
    pub machines: Arc<Machines>,
    /// Ends the streams.
    pub stopped: Stopped,
}

#[tonic::async_trait]
impl Telegraft for ClientService {
    async fn client_request(&self, request: Request<WriteCall>) -> Result<Response<CallReply>, Status> {
        let (timeout, call) = (timeout(request.metadata()), request.into_inner());
        Ok(Response::new(Calls(self.machines.named_for_calls(&call.machine).await?).write(call, timeout).await?))
    }

    async fn client_query(&self, request: Request<ReadCall>) -> Result<Response<CallReply>, Status> {
        let (timeout, call) = (timeout(request.metadata()), request.into_inner());
        Ok(Response::new(Calls(self.machines.named_for_calls(&call.machine).await?).read(call, timeout).await?))
    }

    type ClientStreamStream = Replies;

    async fn client_stream(&self, request: Request<Streaming<StreamCall>>) -> Result<Response<Replies>, Status> {
        Ok(Response::new(stream::serve(self.machines.clone(), request.into_inner(), self.stopped.clone())))
    }
}
