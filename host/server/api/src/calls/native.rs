//! The module's own gRPC service: an unmodified client calls `chat.v1.Chat/SendMessage` on any host. Methods marked
//! `idempotency_level = NO_SIDE_EFFECTS` are reads, those that stream are subscriptions, and the others are writes.

use std::{sync::Arc, time::Instant};

use bytes::Bytes;
use telegraft_directory::Permission;
use telegraft_proto::{
    MACHINE_METADATA,
    v1::{CallReply, ReadCall},
};
use telegraft_server_access::who::Who;
use telegraft_server_base::{admission::memory::ConnectionClass, refusal::Refusal};
use telegraft_server_cluster::machines::Machines;
use telegraft_server_events::subscriptions::{Subscriptions, watch::StreamingCall};
use telegraft_server_member::calling::identity::has_host_identity;
use tonic::{Request, Response, Status};

use super::first_write::{self, UnresolvedWrite, may_create_machine};
use crate::{
    checks::admission::{account_of, release_message_buffer},
    codec::{
        compression::{Compression, compress_replies},
        metadata::{ReadConsistency, consistency, response, text, write_call},
        unary,
    },
    events::subscriptions::{MessageForm, POSITION_METADATA, respond},
    relay::outgoing::MUST_BE_READ,
    request::{message_bytes_max, timeout},
};

/// The gRPC services of all active modules. Gets every call whose service is not one of the host's own.
#[derive(Clone)]
pub struct NativeService {
    /// The machines that run on this host.
    pub machines: Arc<Machines>,
    /// Their subscriptions.
    pub subscriptions: Arc<Subscriptions>,
}

impl NativeService {
    /// Answers a call.
    pub async fn serve(&self, request: axum::extract::Request) -> axum::response::Response {
        let method = request.uri().path().trim_start_matches('/').to_owned();
        let compression = Compression::for_grpc_reply(request.headers())
            .and_then(|compression| Some((compression, account_of(request.extensions()).ok()?.clone())));
        let request = match unary::read(request, message_bytes_max(&self.machines.host.settings)).await {
            Ok(request) => request,
            Err(failed) => return failed,
        };
        let response = self.answer(method, request).await.map_or_else(Status::into_http, unary::response);
        // The response to a subscription does not have its body yet: `events::delivery` adds that later.
        let is_subscription = || response.headers().contains_key(POSITION_METADATA);
        let response = match compression {
            Some((compression, account)) if !is_subscription() => compress_replies(response, compression, account),
            _ => response,
        };
        response.map(axum::body::Body::new)
    }

    /// Runs a method as a subscription, a read or a write, whichever the machine's active module declares it to be.
    async fn answer(&self, method: String, mut request: Request<Bytes>) -> Result<Response<Bytes>, Status> {
        let connection_class = release_message_buffer(&mut request, |payload| payload)?;
        let timeout = timeout(request.metadata().as_ref());
        let who = Who::from_extensions(request.extensions());
        let host = &self.machines.host;
        let machine = text(request.metadata(), MACHINE_METADATA)?.unwrap_or_default();
        let must_be_read = request.metadata().contains_key(MUST_BE_READ);
        let calls = match self.machines.resolver.resolve_for_calls(machine).await {
            Ok(calls) => calls,
            Err(refusal) if must_be_read => return Err(refusal.into()),
            Err(refusal) => {
                let machine = machine.to_owned();
                return Box::pin(self.answer_unknown_machine(machine, method, request, refusal, connection_class))
                    .await
                    .map(response);
            }
        };
        let is_query = calls.is_query(&method, timeout).await?;
        if must_be_read && !is_query {
            return Err(Refusal::bad_call("the method is a write, which another replica may have applied").into());
        }
        let caller = who.authorize_call(host, if is_query { Permission::Read } else { Permission::Write }, machine)?;
        if is_query && calls.is_subscription(&method) {
            let deadline = timeout.and_then(|time| Instant::now().checked_add(time));
            let call = StreamingCall { method, request: request.into_inner(), after: None, caller };
            let (subscriber, field) =
                Box::pin(call.subscribe(&self.subscriptions, &calls, timeout, connection_class)).await?;
            calls.check_name()?;
            return Ok(respond(subscriber, MessageForm::Payloads(field), deadline));
        }
        let machine = machine.to_owned();
        let reply = if is_query {
            let ReadConsistency { consistency, min_index, origin } = consistency(request.metadata())?;
            let origin = origin.to_owned();
            let payload = request.into_inner();
            let call = ReadCall { machine, method, payload, consistency: consistency.into(), min_index, origin };
            calls.query(call, caller, timeout, connection_class).await?
        } else {
            let call = write_call(machine, method, request.metadata(), request.get_ref().clone())?;
            drop(request);
            calls.write(call, caller, timeout, connection_class).await?
        };
        Ok(response(reply))
    }

    /// Answers a call whose machine was not found, with the `refusal` unless it is a first write.
    async fn answer_unknown_machine(
        &self,
        machine: String,
        method: String,
        request: Request<Bytes>,
        refusal: Refusal,
        connection_class: ConnectionClass,
    ) -> Result<CallReply, Status> {
        let machines = &*self.machines;
        let template = if may_create_machine(machines, &machine) {
            machines.first_writes.template_module(&machine).await?
        } else {
            None
        };
        let is_first_write = template.is_some_and(|template| template.service.is_query(&method) == Some(false));
        if !is_first_write {
            return Err(refusal.into());
        }
        let who = Who::from_extensions(request.extensions());
        let headers = request.metadata().as_ref();
        let is_forwarded = has_host_identity(headers);
        let timeout = timeout(headers);
        let call = write_call(machine, method, request.metadata(), request.get_ref().clone())?;
        first_write::write(machines, UnresolvedWrite { call, refusal, who, is_forwarded, timeout, connection_class })
            .await
    }
}
