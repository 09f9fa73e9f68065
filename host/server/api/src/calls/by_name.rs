//! `telegraft.v1.Telegraft`: writes and reads by method name, with bytes or JSON.

use std::sync::Arc;

use bytes::Bytes;
use telegraft_directory::Permission;
use telegraft_proto::v1::{
    CallReply, LocateMachine, MachineLocation, ReadCall, StreamCall, WriteCall, stream_call::Call,
    telegraft_server::Telegraft,
};
use telegraft_server_access::who::Who;
use telegraft_server_base::admission::memory::Account;
use telegraft_server_cluster::machines::{Machines, failover::Effect};
use telegraft_server_events::subscriptions::Subscriptions;
use telegraft_server_member::calling::identity::has_host_identity;
use telegraft_server_transport::listen::ShutdownReceiver;
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status, Streaming};

use super::{
    first_write::{self, UnresolvedWrite},
    forward::{self, forward},
    json::{self, JsonCall},
    stream::{self, Replies, StreamContext},
    unary::{self, Answer, CallTerms, FinalAnswer},
};
use crate::{
    checks::{
        admission::{CallMemory, account_of, release_message_buffer},
        naming,
    },
    codec::metadata,
    descriptors::ModuleDescriptors,
    own_writes,
    request::timeout,
};

/// The gRPC service `telegraft.v1.Telegraft`, for all machines.
pub struct ClientService {
    /// The machines that run on this host.
    pub machines: Arc<Machines>,
    /// Their live reads, as which calls wait.
    pub subscriptions: Arc<Subscriptions>,
    /// The descriptors of the methods that are called with JSON.
    pub descriptors: ModuleDescriptors,
    /// Ends the streams.
    pub stopped: ShutdownReceiver,
}

/// Where a call comes from.
struct CallSource<'a> {
    who: Who,
    /// The account of its connection.
    account: &'a Arc<Account>,
    /// Whether another host has forwarded it.
    is_forwarded: bool,
}

impl ClientService {
    /// Makes the call of a `ClientRequest` at this host.
    async fn write(&self, call: WriteCall, source: CallSource<'_>, terms: CallTerms) -> Result<Answer, Status> {
        let CallSource { who, is_forwarded, .. } = source;
        match self.machines.resolver.resolve_for_calls(&call.machine).await {
            Ok(machine) => Ok(unary::write_or_read(machine, call, &who, terms).await?),
            Err(refusal) => {
                let CallTerms { timeout, connection_class, .. } = terms;
                let write = UnresolvedWrite { call, refusal, who, is_forwarded, timeout, connection_class };
                Box::pin(first_write::write(&self.machines, write)).await
            }
        }
    }

    /// Answers a call with `json`. Such a call arrives here even if its machine is on other hosts, and is forwarded
    /// once it has its payload.
    async fn answer_json(
        &self,
        mut call: Call,
        json: Bytes,
        source: CallSource<'_>,
        mut terms: CallTerms,
    ) -> Result<FinalAnswer, Status> {
        let machines = &self.machines;
        let account = source.account;
        let effect = if matches!(call, Call::Write(_)) { Effect::Change } else { Effect::Read };
        let (Call::Write(WriteCall { machine, method, payload, .. })
        | Call::Read(ReadCall { machine, method, payload, .. })) = &mut call;
        let target = forward::target(machines, machine, effect);
        let json_call = JsonCall {
            machines,
            descriptors: &self.descriptors,
            who: &source.who,
            machine,
            method,
            target: target.clone(),
        };
        let reply_type = json_call.convert_request(json, payload, &mut terms.timeout).await?;
        let answer = match (target, call) {
            (Some(peer), call) => {
                forward(machines.clone(), peer, source.who, terms.connection_class, call, terms.timeout)
            }
            (None, Call::Write(write)) => self.write(write, source, terms).await?,
            (None, Call::Read(read)) => {
                unary::read(machines.resolver.resolve_for_calls(&read.machine).await?, read, terms).await?
            }
        };
        Ok(json::convert_reply(answer.finish(&self.subscriptions).await, reply_type, account).await)
    }
}

#[tonic::async_trait]
impl Telegraft for ClientService {
    async fn client_request(&self, mut request: Request<WriteCall>) -> Result<Response<CallReply>, Status> {
        let connection_class =
            release_message_buffer(&mut request, |call| call.json.as_mut().unwrap_or(&mut call.payload))?;
        let (headers, extensions, mut call) = request.into_parts();
        metadata::add_to_write(&headers, &mut call)?;
        let is_forwarded = has_host_identity(headers.as_ref());
        let who = Who::from_extensions(&extensions);
        let timeout = timeout(headers.as_ref());
        let account = account_of(&extensions)?.clone();
        drop((headers, extensions));
        let caller =
            who.authorize_methods(&self.machines.host, Permission::Write, &call.machine, [call.method.as_str()])?;
        let source = CallSource { who, account: &account, is_forwarded };
        let terms = CallTerms { caller, timeout, connection_class };
        let answer = match call.json.take() {
            Some(json) => Box::pin(self.answer_json(Call::Write(call), json, source, terms)).await?,
            None => self.write(call, source, terms).await?.finish(&self.subscriptions).await,
        };
        let mut response = answer.into_response(Response::new)?;
        own_writes::record(&account, response.get_ref());
        if is_forwarded {
            // The relaying host does not decode the reply, and needs the index for its client's next read.
            let CallReply { index, origin, .. } = response.get_ref().clone();
            metadata::add_index(response.metadata_mut(), index, origin);
        }
        Ok(response)
    }

    async fn client_query(&self, mut request: Request<ReadCall>) -> Result<Response<CallReply>, Status> {
        let connection_class =
            release_message_buffer(&mut request, |call| call.json.as_mut().unwrap_or(&mut call.payload))?;
        let (headers, extensions, mut call) = request.into_parts();
        metadata::add_to_read(&headers, &mut call)?;
        let host = &self.machines.host;
        let who = Who::from_extensions(&extensions);
        let caller = who.authorize_methods(host, Permission::Read, &call.machine, [call.method.as_str()])?;
        let account = account_of(&extensions)?;
        let terms = CallTerms { caller, timeout: timeout(headers.as_ref()), connection_class };
        if let Some(json) = call.json.take() {
            let origin = own_writes::origin_by_name(host, &call.machine).unwrap_or_default();
            own_writes::require(&mut call, own_writes::newest_index(account, headers.as_ref(), &origin));
            let source = CallSource { who, account, is_forwarded: has_host_identity(headers.as_ref()) };
            let answer = Box::pin(self.answer_json(Call::Read(call), json, source, terms)).await?;
            return answer.into_response(Response::new);
        }
        let machine = self.machines.resolver.resolve_for_calls(&call.machine).await?;
        let written = own_writes::newest_index(account, headers.as_ref(), &machine.origin);
        own_writes::require(&mut call, written);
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
