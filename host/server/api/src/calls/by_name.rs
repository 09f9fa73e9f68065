//! `telegraft.v1.Telegraft`: writes and reads by method name and bytes.

use std::sync::Arc;

use telegraft_directory::Permission;
use telegraft_proto::v1::{
    CallReply, LocateMachine, MachineLocation, ReadCall, StreamCall, WriteCall, telegraft_server::Telegraft,
};
use telegraft_server_access::who::Who;
use telegraft_server_cluster::machines::Machines;
use telegraft_server_member::calling::identity::has_host_identity;
use telegraft_server_transport::listen::ShutdownReceiver;
use tonic::{Request, Response, Status, Streaming};

use super::{
    first_write::{self, UnresolvedWrite},
    stream::{self, Replies, StreamContext},
};
use crate::{
    checks::{
        admission::{CallMemory, release_message_buffer},
        naming,
    },
    request::parts,
};

/// The gRPC service `telegraft.v1.Telegraft`, for all machines.
pub struct ClientService {
    /// The machines that run on this host.
    pub machines: Arc<Machines>,
    /// Ends the streams.
    pub stopped: ShutdownReceiver,
}

#[tonic::async_trait]
impl Telegraft for ClientService {
    async fn client_request(&self, mut request: Request<WriteCall>) -> Result<Response<CallReply>, Status> {
        let connection_class = release_message_buffer(&mut request, |call| &mut call.payload)?;
        let is_forwarded = has_host_identity(request.metadata().as_ref());
        let (who, timeout, call) = parts(request);
        let caller = who.authorize_call(&self.machines.host, Permission::Write, &call.machine)?;
        Ok(Response::new(match self.machines.resolver.resolve_for_calls(&call.machine).await {
            Ok(machine) => machine.write(call, caller, timeout, connection_class).await?,
            Err(refusal) => {
                Box::pin(first_write::write(
                    &self.machines,
                    UnresolvedWrite { call, refusal, who, is_forwarded, timeout, connection_class },
                ))
                .await?
            }
        }))
    }

    async fn client_query(&self, mut request: Request<ReadCall>) -> Result<Response<CallReply>, Status> {
        let connection_class = release_message_buffer(&mut request, |call| &mut call.payload)?;
        let (who, timeout, call) = parts(request);
        let caller = who.authorize_call(&self.machines.host, Permission::Read, &call.machine)?;
        Ok(Response::new(
            self.machines
                .resolver
                .resolve_for_calls(&call.machine)
                .await?
                .read(call, caller, timeout, connection_class)
                .await?,
        ))
    }

    async fn locate(&self, request: Request<LocateMachine>) -> Result<Response<MachineLocation>, Status> {
        let name = &request.get_ref().machine;
        let who = Who::from_extensions(request.extensions());
        who.permit(&self.machines.host, Permission::Describe, name)?;
        let principal = who.actor().unwrap_or_default().principal;
        let machine = match self.machines.resolver.resolve_for_calls(name).await {
            Ok(machine) => machine,
            // Clients locate a machine before they write. If a first write would create it, the reply is an empty
            // location.
            Err(unknown) => {
                self.machines.first_writes.permit_first_write(&who, name, unknown)?;
                return Ok(Response::new(MachineLocation { principal, ..MachineLocation::default() }));
            }
        };
        // A host that the other hosts refuse must not give out its index, which may be from another cluster's log.
        machine.reads.check_member()?;
        let leader = machine.host.client_address(machine.group.leader());
        let index = machine.group.positions.commit.get();
        Ok(Response::new(MachineLocation { index, leader, origin: machine.origin.clone(), principal }))
    }

    type ClientStreamStream = Replies;

    async fn client_stream(&self, request: Request<Streaming<StreamCall>>) -> Result<Response<Replies>, Status> {
        let renewal = request.extensions().get().cloned();
        let memory = CallMemory::from_request(&request)?;
        let metadata_machine = naming::machine_in_metadata(request.metadata().as_ref())?.to_owned();
        let context = StreamContext { machines: self.machines.clone(), metadata_machine, renewal, memory };
        Ok(Response::new(stream::serve(context, request.into_inner(), self.stopped.clone())))
    }
}
