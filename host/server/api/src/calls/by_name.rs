//! `telegraft.v1.Telegraft`: writes and reads by method name and bytes.

use std::sync::Arc;

use telegraft_directory::Permission;
use telegraft_proto::v1::{
    CallReply, LocateMachine, MachineLocation, ReadCall, StreamCall, WriteCall, telegraft_server::Telegraft,
};
use telegraft_server_access::who::Who;
use telegraft_server_cluster::machines::Machines;
use telegraft_server_events::subscriptions::Subscriptions;
use telegraft_server_member::calling::identity::has_host_identity;
use telegraft_server_transport::listen::ShutdownReceiver;
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status, Streaming};

use super::{
    first_write::{self, UnresolvedWrite},
    stream::{self, Replies, StreamContext},
    unary::{self, CallTerms},
};
use crate::{
    checks::{
        admission::{CallMemory, account_of, release_message_buffer},
        naming,
    },
    codec::metadata,
    own_writes,
    request::timeout,
};

/// The gRPC service `telegraft.v1.Telegraft`, for all machines.
pub struct ClientService {
    /// The machines that run on this host.
    pub machines: Arc<Machines>,
    /// Their live reads, as which calls wait.
    pub subscriptions: Arc<Subscriptions>,
    /// Ends the streams.
    pub stopped: ShutdownReceiver,
}

#[tonic::async_trait]
impl Telegraft for ClientService {
    async fn client_request(&self, mut request: Request<WriteCall>) -> Result<Response<CallReply>, Status> {
        let connection_class = release_message_buffer(&mut request, |call| &mut call.payload)?;
        let (headers, extensions, mut call) = request.into_parts();
        metadata::add_to_write(&headers, &mut call)?;
        let is_forwarded = has_host_identity(headers.as_ref());
        let who = Who::from_extensions(&extensions);
        let timeout = timeout(headers.as_ref());
        let account = account_of(&extensions)?.clone();
        drop((headers, extensions));
        let caller =
            who.authorize_methods(&self.machines.host, Permission::Write, &call.machine, [call.method.as_str()])?;
        let answer = match self.machines.resolver.resolve_for_calls(&call.machine).await {
            Ok(machine) => {
                // A read that is open to visitors must not let them add entries to the log.
                let is_read = machine.reader.active().is_some_and(|active| active.is_query(&call.method) == Some(true));
                if is_read {
                    who.permit(&self.machines.host, Permission::Write, &call.machine)?;
                }
                unary::write(machine, call, CallTerms { caller, timeout, connection_class }).await?
            }
            Err(refusal) => {
                let write = UnresolvedWrite { call, refusal, who, is_forwarded, timeout, connection_class };
                Box::pin(first_write::write(&self.machines, write)).await?
            }
        };
        let mut response = answer.finish(&self.subscriptions).await.into_response(Response::new)?;
        own_writes::record(&account, response.get_ref());
        if is_forwarded {
            // The relaying host does not decode the reply, and needs the index for its client's next read.
            let CallReply { index, origin, .. } = response.get_ref().clone();
            metadata::add_index(response.metadata_mut(), index, origin);
        }
        Ok(response)
    }

    async fn client_query(&self, mut request: Request<ReadCall>) -> Result<Response<CallReply>, Status> {
        let connection_class = release_message_buffer(&mut request, |call| &mut call.payload)?;
        let (headers, extensions, mut call) = request.into_parts();
        metadata::add_to_read(&headers, &mut call)?;
        let who = Who::from_extensions(&extensions);
        let caller =
            who.authorize_methods(&self.machines.host, Permission::Read, &call.machine, [call.method.as_str()])?;
        let machine = self.machines.resolver.resolve_for_calls(&call.machine).await?;
        let written = own_writes::newest_index(account_of(&extensions)?, headers.as_ref(), &machine.origin);
        own_writes::require(&mut call, written);
        let terms = CallTerms { caller, timeout: timeout(headers.as_ref()), connection_class };
        drop((headers, extensions));
        unary::read(machine, call, terms).await?.finish(&self.subscriptions).await.into_response(Response::new)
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
        metadata::refuse_call_options(request.metadata())?;
        let renewal = request.extensions().get().cloned();
        let memory = CallMemory::from_request(&request)?;
        let metadata_machine = naming::machine_in_metadata(request.metadata().as_ref())?.to_owned();
        let context = StreamContext {
            machines: self.machines.clone(),
            subscriptions: self.subscriptions.clone(),
            metadata_machine,
            renewal,
            memory,
            waiting_seats: Semaphore::new(stream::WAITING_MAX),
        };
        Ok(Response::new(stream::serve(context, request.into_inner(), self.stopped.clone())))
    }
}
