//! The module's own gRPC service: an unmodified client calls `chat.v1.Chat/SendMessage` on any host. Methods marked
//! `idempotency_level = NO_SIDE_EFFECTS` are reads, and the others are writes. A method that streams is a subscription,
//! or runs in steps.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use telegraft_directory::Permission;
use telegraft_proto::{
    MACHINE_METADATA,
    v1::{Consistency, ReadCall},
};
use telegraft_server_access::who::Who;
use telegraft_server_base::{
    admission::memory::{Account, ConnectionClass},
    refusal::Refusal,
};
use telegraft_server_cluster::machines::{Machines, resolved::ResolvedMachine};
use telegraft_server_events::subscriptions::{Subscriptions, watch::StreamingCall};
use telegraft_server_member::calling::identity::has_host_identity;
use telegraft_server_transport::listen::ShutdownReceiver;
use telegraft_wasm::Method;
use tonic::{Request, Response, Status, metadata::MetadataMap};

use super::{
    first_write::{self, UnresolvedWrite, may_create_machine},
    module_stream::{self, Requests, StreamTerms},
    unary::{self, Answer, CallTerms, client_deadline},
};
use crate::{
    checks::{
        admission::{account_of, release_message_buffer},
        naming::machine_in_metadata,
    },
    codec::{
        self,
        compression::{Compression, GRPC_ENCODING, compress_replies},
        metadata::{
            POSITION_METADATA, ReadConsistency, add_to_read, consistency, refuse_write_options, response, text,
            write_call,
        },
        single_message::single_message,
    },
    events::subscriptions::{MessageForm, respond},
    own_writes,
    relay::outgoing::MUST_BE_READ,
    request::{message_bytes_max, timeout},
};

/// A method that runs in steps, and its machine.
struct FoundStream {
    calls: ResolvedMachine,
    method: Method,
}

/// The gRPC services of all active modules. Gets every call whose service is not one of the host's own.
#[derive(Clone)]
pub struct NativeService {
    /// The machines that run on this host.
    pub machines: Arc<Machines>,
    /// Their subscriptions.
    pub subscriptions: Arc<Subscriptions>,
    /// Ends the streams.
    pub stopped: ShutdownReceiver,
}

impl NativeService {
    /// Answers a call.
    pub async fn serve(&self, request: axum::extract::Request) -> axum::response::Response {
        let method = request.uri().path().trim_start_matches('/').to_owned();
        // A stream's request may never end, so it must be recognized before it is read.
        let machine = machine_in_metadata(request.headers()).unwrap_or_default();
        if !self.is_known_without_steps(machine, &method) {
            match Box::pin(self.find_stream(machine, &method, timeout(request.headers()))).await {
                Ok(Some(found)) => return Box::pin(self.serve_stream(found, request)).await,
                Ok(None) => {}
                Err(refusal) => return Status::from(refusal).into_http(),
            }
        }
        let compression = Compression::for_grpc_reply(request.headers())
            .and_then(|compression| Some((compression, account_of(request.extensions()).ok()?.clone())));
        let request = match codec::unary::read(request, message_bytes_max(&self.machines.host.live)).await {
            Ok(request) => request,
            Err(failed) => return failed,
        };
        let response = self.answer(method, request).await.map_or_else(Status::into_http, codec::unary::response);
        // The response to a subscription does not have its body yet: `events::delivery` adds that later.
        let is_subscription = || response.headers().contains_key(POSITION_METADATA);
        let response = match compression {
            Some((compression, account)) if !is_subscription() => compress_replies(response, compression, account),
            _ => response,
        };
        response.map(axum::body::Body::new)
    }

    /// Whether this host knows the method, and that it does not run in steps. Cheap.
    fn is_known_without_steps(&self, machine: &str, method: &str) -> bool {
        let active = self.machines.running.by_name(machine).and_then(|machine| machine.reader.active());
        active.is_some_and(|active| active.service.method(method).is_some_and(|method| !method.runs_in_steps()))
    }

    /// The machine and the method of a stream; `None` if the call is none, or may be a first write.
    async fn find_stream(
        &self,
        machine: &str,
        method: &str,
        timeout: Option<Duration>,
    ) -> Result<Option<FoundStream>, Refusal> {
        let may_be_created = may_create_machine(&self.machines, machine);
        if may_be_created && self.machines.host.directory.current().machine(machine).is_none() {
            return Ok(None);
        }
        let calls = match self.machines.resolver.resolve_for_calls(machine).await {
            Ok(calls) => calls,
            Err(_) if may_be_created => return Ok(None),
            Err(refusal) => return Err(refusal),
        };
        calls.is_query(method, timeout).await?;
        let method = calls.reader.active().and_then(|active| active.service.method(method).cloned());
        Ok(method.filter(Method::runs_in_steps).map(|method| FoundStream { calls, method }))
    }

    /// Begins a stream that runs in steps.
    async fn serve_stream(&self, found: FoundStream, request: axum::extract::Request) -> axum::response::Response {
        let (mut head, body) = request.into_parts();
        let bytes_max = message_bytes_max(&self.machines.host.live);
        let encoding = head.headers.remove(GRPC_ENCODING);
        let body = if found.method.streams_requests { body } else { single_message(body) };
        let mut requests = match codec::unary::messages(encoding, body, bytes_max).await {
            Ok(requests) => requests.boxed(),
            Err(failed) => return failed,
        };
        if !found.method.streams_requests {
            // The request is read to its end first, so that no step runs if a second message follows.
            requests = match requests.try_collect::<Vec<_>>().await {
                Ok(only_message) => stream::iter(only_message).map(Ok).boxed(),
                Err(status) => return status.into_http(),
            };
        }
        let response = self.begin_stream(found, head, requests).await;
        response
            .map_or_else(|refusal| Status::from(refusal).into_http(), codec::unary::response)
            .map(axum::body::Body::new)
    }

    /// Checks the caller and the options of a stream, and returns its response.
    async fn begin_stream(
        &self,
        FoundStream { calls, method }: FoundStream,
        head: http::request::Parts,
        requests: Requests,
    ) -> Result<Response<Bytes>, Refusal> {
        let timeout = timeout(&head.headers);
        let terms = StreamTerms {
            machines: self.machines.clone(),
            subscriptions: self.subscriptions.clone(),
            machine: machine_in_metadata(&head.headers)?.to_owned(),
            origin: calls.origin.clone(),
            method,
            activated_index: calls.reader.active().map_or(0, |active| active.record.activated_index),
            who: Who::from_extensions(&head.extensions),
            deadline: client_deadline(timeout),
        };
        if head.headers.contains_key(MUST_BE_READ) && !terms.method.query {
            return Err(repeated_write());
        }
        terms.who.authorize_call(&self.machines.host, terms.permission(), &terms.machine)?;
        let account = account_of(&head.extensions)?;
        let written = own_writes::newest_index(account, &head.headers, &calls.origin);
        let metadata = MetadataMap::from_headers(head.headers);
        if !terms.method.query {
            refuse_write_options(&metadata)?;
        }
        let ReadConsistency { consistency, min_index, origin } = consistency(&metadata)?;
        let deadline = calls.writes.deadline(timeout);
        calls.check_origin(&terms.machine, origin, deadline).await?;
        if consistency == Consistency::Linearizable {
            calls.until_current(deadline).await?;
        }
        Ok(module_stream::respond(
            terms,
            requests,
            min_index.max(written),
            account.empty_charge(),
            self.stopped.clone(),
        ))
    }

    /// Runs a method as a subscription, a read or a write, whichever the machine's active module declares it to be.
    async fn answer(&self, method: String, mut request: Request<Bytes>) -> Result<Response<Bytes>, Status> {
        let connection_class = release_message_buffer(&mut request, |payload| payload)?;
        let timeout = timeout(request.metadata().as_ref());
        let who = Who::from_extensions(request.extensions());
        let account = account_of(request.extensions())?.clone();
        let host = &self.machines.host;
        let machine = text(request.metadata(), MACHINE_METADATA)?.unwrap_or_default();
        let must_be_read = request.metadata().contains_key(MUST_BE_READ);
        let calls = match self.machines.resolver.resolve_for_calls(machine).await {
            Ok(calls) => calls,
            Err(refusal) if must_be_read => return Err(refusal.into()),
            Err(refusal) => {
                let machine = machine.to_owned();
                let first_write = self.answer_unknown_machine(machine, method, request, refusal, connection_class);
                return self.respond(Box::pin(first_write).await?, Some(&account)).await;
            }
        };
        let is_query = calls.is_query(&method, timeout).await?;
        if must_be_read && !is_query {
            return Err(repeated_write().into());
        }
        let permission = if is_query { Permission::Read } else { Permission::Write };
        let caller = who.authorize_methods(host, permission, machine, [method.as_str()])?;
        if is_query && calls.is_subscription(&method) {
            let deadline = client_deadline(timeout);
            let call = StreamingCall { method, request: request.into_inner(), after: None, caller };
            let (subscriber, field) =
                Box::pin(call.subscribe(&self.subscriptions, &calls, timeout, connection_class)).await?;
            calls.check_name()?;
            return Ok(respond(subscriber, MessageForm::Payloads(field), deadline));
        }
        let machine = machine.to_owned();
        let payload = request.get_ref().clone();
        let terms = CallTerms { caller, timeout, connection_class };
        if is_query {
            let mut call = ReadCall { machine, method, payload, ..ReadCall::default() };
            add_to_read(request.metadata(), &mut call)?;
            let written = own_writes::newest_index(&account, request.metadata().as_ref(), &calls.origin);
            own_writes::require(&mut call, written);
            drop(request);
            self.respond(unary::read(calls, call, terms).await?, None).await
        } else {
            let call = write_call(machine, method, request.metadata(), payload)?;
            drop(request);
            self.respond(unary::write(calls, call, terms).await?, Some(&account)).await
        }
    }

    /// The response with a call's reply, as soon as there is one. `writer` is the connection's account if the call is
    /// a write.
    async fn respond(&self, answer: Answer, writer: Option<&Account>) -> Result<Response<Bytes>, Status> {
        let answer = answer.finish(&self.subscriptions).await;
        if let (Some(account), Ok(reply)) = (writer, &answer.result) {
            own_writes::record(account, reply);
        }
        answer.into_response(response)
    }

    /// Answers a call whose machine was not found, with the `refusal` unless it is a first write.
    async fn answer_unknown_machine(
        &self,
        machine: String,
        method: String,
        request: Request<Bytes>,
        refusal: Refusal,
        connection_class: ConnectionClass,
    ) -> Result<Answer, Status> {
        let machines = &self.machines;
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

/// The refusal of a relayed call that is repeated as a read, but is none.
fn repeated_write() -> Refusal {
    Refusal::bad_call("the method is a write, which another replica may have applied")
}
