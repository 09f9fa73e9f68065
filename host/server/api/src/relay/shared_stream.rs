//! Small writes to a machine that has no replica here share one stream to its leader, like those of followers. That
//! saves both hosts a gRPC call. This file decides which calls try that stream. A write that the leader does not accept
//! there has had no effect, and is forwarded as a gRPC call of its own (`outgoing`).

use std::time::Duration;

use axum::{body::Body, extract::Request, response::Response};
use bytes::Bytes;
use http::request::Parts;
use prost::Message as _;
use telegraft_directory::{ClusterFeature, Permission};
use telegraft_proto::{
    internal::RelayedWrite,
    v1::{CallReply, WriteCall},
};

use telegraft_server_access::who::Who;
use telegraft_server_base::{
    admission::memory::ConnectionClass,
    refusal::Refusal,
    telemetry::context::{Context, Trace},
};
use telegraft_server_cluster::machines::Machines;
use telegraft_server_member::peers::peer::PeerState;
use telegraft_server_replica::routing::{deadline::deadline, forward::ForwardResult};
use tonic::{Status, metadata::MetadataMap};

use super::{failures, recording::Recording};
use crate::{
    checks::admission::account_of,
    codec::{
        compression::{Compression, GRPC_ENCODING, compress_replies},
        frames::{PLAIN, framed},
        metadata, unary,
    },
    own_writes,
    request::{explain_oversize, message_bytes_max, timeout},
};

/// Size of a call above which it would delay the stream's other writes, in bytes.
const CALL_BYTES_MAX: usize = 64 << 10;
/// How long a request may take to end. One that takes longer may be a stream, whose client waits for a reply first.
const REQUEST_TIME_MAX: Duration = Duration::from_millis(100);
const CLIENT_REQUEST_PATH: &str = "/telegraft.v1.Telegraft/ClientRequest";

/// Sends a write to the host `to` on the shared stream. Returns `None` if the write has had no effect, and has to be
/// forwarded as a gRPC call of its own.
pub async fn write(
    machines: &Machines,
    to: &PeerState,
    who: &Who,
    connection_class: ConnectionClass,
    call: &WriteCall,
    timeout: Option<Duration>,
) -> Option<Result<CallReply, Refusal>> {
    let host = &machines.host;
    let directory = host.directory.current();
    if !directory.supports(ClusterFeature::SharedRelayStream) || call.encoded_len() > CALL_BYTES_MAX {
        return None;
    }
    let context = Context::current();
    let write = RelayedWrite {
        // A caller who may not write is not refused here, because the method may be a read, which needs less.
        caller: who.authorize_call(host, Permission::Write, &call.machine).ok()?,
        call: call.encode_to_vec().into(),
        directory_index: directory.index,
        is_light: connection_class == ConnectionClass::Light,
        request_id: context.id.map(|id| id.to_string()).unwrap_or_default(),
        is_undecided: context.trace == Trace::Undecided,
    };
    drop(directory);
    Some(match machines.shared.forward.relay(to.address.id, write, deadline(&host.settings, timeout)).await {
        ForwardResult::NotSent | ForwardResult::NotLeader | ForwardResult::TimedOut { sent: false } => return None,
        ForwardResult::Answered(Ok((_, reply))) => {
            CallReply::decode(reply).map_err(|e| failures::after_sending().caused_by(e))
        }
        ForwardResult::Answered(Err(refusal)) => Err(refusal),
        ForwardResult::Lost => Err(failures::after_sending()),
        ForwardResult::TimedOut { sent: true } => Err(failures::at_deadline()),
    })
}

/// Whether a call that may be a write should try [`answer`]. Only a host with the module knows which of its methods
/// stream, so this looks at the request's body.
pub async fn is_candidate(path: &str, body: &Recording) -> Result<bool, Status> {
    if ["/telegraft.", "/grpc."].iter().any(|own| path.starts_with(own)) {
        return Ok(path == CLIENT_REQUEST_PATH);
    }
    body.is_one_message(CALL_BYTES_MAX, REQUEST_TIME_MAX).await
}

/// Like [`write()`], for a client's undecoded request for the machine `name` that [may be](is_candidate) a write.
/// Returns the request as the error if it has to be forwarded as a gRPC call of its own.
#[expect(clippy::result_large_err, reason = "the request is handed back, and a box would cost an allocation")]
pub async fn answer(machines: &Machines, to: &PeerState, name: &str, request: Request) -> Result<Response, Request> {
    let (mut head, body) = request.into_parts();
    let mut bare = Request::new(body);
    if let Some(encoding) = head.headers.remove(GRPC_ENCODING) {
        bare.headers_mut().insert(GRPC_ENCODING, encoding);
    }
    let message = match unary::read(bare, message_bytes_max(&machines.host.live)).await {
        Ok(read) => read.into_inner(),
        Err(failed) => return Ok(explain_oversize(failed)),
    };
    if let Some(response) = respond(machines, to, name, &mut head, message.clone()).await {
        return Ok(response);
    }
    head.headers.remove(http::header::CONTENT_LENGTH);
    Err(Request::from_parts(head, Body::from(framed(PLAIN, &message))))
}

/// Sends the `message` of a request as a write, and encodes the reply. Returns `None` like [`write()`].
async fn respond(
    machines: &Machines,
    to: &PeerState,
    name: &str,
    head: &mut Parts,
    message: Bytes,
) -> Option<Response> {
    let is_by_name = head.uri.path() == CLIENT_REQUEST_PATH;
    let mut call = if is_by_name {
        WriteCall::decode(message).ok()?
    } else {
        let method = head.uri.path().trim_start_matches('/').to_owned();
        WriteCall { machine: name.to_owned(), method, payload: message, ..WriteCall::default() }
    };
    let headers = MetadataMap::from_headers(std::mem::take(&mut head.headers));
    let added = metadata::add_to_write(&headers, &mut call);
    head.headers = headers.into_headers();
    added.ok()?;
    let account = account_of(&head.extensions).ok()?;
    let who = Who::from_extensions(&head.extensions);
    let answer = write(machines, to, &who, account.connection_class(), &call, timeout(&head.headers)).await?;
    let response = match answer.inspect(|reply| own_writes::record(account, reply)) {
        Ok(reply) if is_by_name => unary::response(tonic::Response::new(reply.encode_to_vec().into())),
        Ok(reply) => match (unary::response(metadata::response(reply)), Compression::for_grpc_reply(&head.headers)) {
            (response, Some(compression)) => compress_replies(response, compression, account.clone()),
            (response, None) => response,
        },
        Err(refusal) => Status::from(refusal).into_http(),
    };
    Some(response.map(Body::new))
}
