//! Calls to machines that have no replica on this host. They are forwarded as they are, over the connections between hosts,
//! to a host that has one, and so are the answers. Owns this host's end; `for_others` has the other one.
//!
//! A call of the host's own services names its machine in the first field of its message, and a call of a module's service in
//! the metadata `telegraft-machine`.

use std::{error::Error, sync::Arc};

use axum::{
    body::{Body, BodyDataStream},
    extract::Request,
    response::Response,
};
use bytes::{Bytes, BytesMut};
use futures::{
    StreamExt as _,
    future::{poll_fn, ready},
    stream,
};
use http::HeaderValue;
use telegraft_ports::Root;
use telegraft_proto::MACHINE_METADATA;
use tonic::{ConnectError, Status, TimeoutExpired, metadata::MetadataMap};
use tower::Service as _;

use super::{
    admission::{account_of, pass_weight_on},
    guard::Guard,
    lasting, own, relayed,
    subscriptions::POSITION_METADATA,
};
use crate::server::{
    access::who::Who,
    listen::Stopped,
    machines::Machines,
    peers::{
        dial::Callee,
        identity::{add_identity, is_introduced, relay_channel},
    },
    state::{
        host::{HostState, PeerState},
        refusal::{Applied, Cause, Refusal},
        telemetry::context::Context,
    },
};

/// The services of the host itself. All others belong to modules, but for reflection, which also describes these.
const OF_HOSTS: [&str; 2] = ["/telegraft.v1.", "/grpc.health."];
/// The services that only hosts may call. A client's call of them is never forwarded: it would arrive on the peer port with
/// this host's identity and certificate.
const BETWEEN_HOSTS: &str = "/telegraft.internal.";
/// The service with the host's own subscriptions.
const EVENTS: &str = "/telegraft.v1.Events/";
/// The host's own methods whose messages name a machine in their first field.
const OF_MACHINES: &[&str] = &[
    "/telegraft.v1.Telegraft/ClientRequest",
    "/telegraft.v1.Telegraft/ClientQuery",
    "/telegraft.v1.Telegraft/Locate",
    "/telegraft.v1.Modules/",
    "/telegraft.v1.Alarms/",
    "/telegraft.v1.Webhooks/Create",
    "/telegraft.v1.Machines/Limits",
    "/telegraft.v1.Machines/SetLimits",
    "/telegraft.v1.Machines/History",
    "/telegraft.v1.Machines/Backup",
    "/telegraft.v1.Machines/Snapshot",
    "/telegraft.v1.Machines/Select",
    EVENTS,
    "/telegraft.v1.Cluster/TransferLeader",
    "/telegraft.v1.Monitor/Logs",
    "/telegraft.v1.Monitor/Entries",
];
/// The methods that a host with a quarantined directory still answers, besides those for health: its operator needs them.
const FOR_RESCUE: [&str; 5] = [
    "/telegraft.v1.Cluster/Status",
    "/telegraft.v1.Cluster/Hosts",
    "/telegraft.v1.Machines/Backup",
    "/telegraft.v1.Monitor/Activity",
    "/telegraft.v1.Monitor/Diagnose",
];
/// Metadata of a call that was forwarded twice.
const AGAIN: &str = "telegraft-forwarded-again";
/// Length of the head of a gRPC message: whether it is compressed, and its length.
const HEAD_BYTES: usize = 5;
/// The first byte of a message that begins with field 1, a text.
const FIELD_1_TEXT: u8 = 0x0a;
/// Longer names are not those of machines. Their length would take more than a byte.
const NAME_BYTES_MAX: usize = 127;

/// Bytes of a body that may be needed to find the name.
const FIRST_BYTES_MAX: usize = HEAD_BYTES + 2 + NAME_BYTES_MAX;

/// Forwards a call that the guard admits, if this host does not answer those of its machine. A call that another host has
/// forwarded is forwarded at most once more, to the leader.
pub async fn forward<F: Future<Output = Response>>(
    (guard, machines, stopped): (&Guard, &Arc<Machines>, &Stopped),
    mut request: Request,
    next: impl FnOnce(Request) -> F,
) -> Response {
    // Before the guard, which would take a new token for a wrong one, so that its client would not try another host.
    if let Err(refusal) = machines.check_directory()
        && !(FOR_RESCUE.contains(&request.uri().path()) || own::is_health(request.uri().path()))
    {
        return Status::from(refusal).into_http();
    }
    let proven = match guard.admit(&mut request).await {
        Ok(proven) => proven,
        Err(refusal) => return Status::from(refusal).into_http(),
    };
    let headers = request.headers();
    let stays = !machines.some_are_elsewhere() && !is_introduced(headers) || headers.contains_key(AGAIN);
    let response = if stays { next(request).await } else { Box::pin(answer(machines, request, next)).await };
    let revoked = |proven| {
        let (changed, quarantined) = (guard.until_changed(proven), machines.until_quarantined());
        async move {
            tokio::select! { refusal = changed => refusal, refusal = quarantined => refusal }
        }
    };
    lasting::complete(response, &machines.shared().host, || proven.map(revoked), stopped)
}

async fn answer<F: Future<Output = Response>>(
    machines: &Machines,
    request: Request,
    next: impl FnOnce(Request) -> F,
) -> Response {
    let comes_from_host = is_introduced(request.headers());
    let (name, mut request) = machine_of(request).await;
    if let Some(name) = &name {
        machines.directory_with(name).await;
    }
    let Some(peer) = name.and_then(|name| machines.elsewhere(&name, comes_from_host)) else {
        return next(request).await;
    };
    if comes_from_host {
        request.headers_mut().insert(AGAIN, HeaderValue::from_static("1"));
    }
    // A module's subscriptions are recognized by their responses, and so are the others.
    let path = request.uri().path();
    let streams = own::streams_replies(path) && !path.starts_with(EVENTS);
    let account = account_of(request.extensions()).cloned();
    let received = async {
        let account = account?;
        let mut response = relayed::receive(send(request, &peer, &machines.shared().host), streams, &account).await?;
        if response.headers().contains_key(POSITION_METADATA) {
            response.extensions_mut().insert(account);
        }
        Ok::<_, Refusal>(response)
    };
    Box::pin(received).await.unwrap_or_else(|refusal| Status::from(refusal).into_http())
}

/// Forwards a call to `peer`, and returns its answer, or the refusal if none comes.
pub async fn send(request: Request, peer: &PeerState, host: &HostState) -> Response {
    if request.uri().path().starts_with(BETWEEN_HOSTS) {
        let refusal = Refusal::new(Cause::NotServed, "this service is for hosts, on their peer ports");
        return Status::from(refusal).into_http();
    }
    let channel = match peer.for_clients.get() {
        Some(channel) => Ok(channel),
        None => relay_channel(&peer.address.peer, Callee::member(host, peer.address.id))
            .map(|new| peer.for_clients.get_or_init(|| new)),
    };
    let mut channel = match channel {
        Ok(channel) => channel.clone(),
        Err(error) => return Status::from(unreachable(Applied::No).caused_by(Root(error))).into_http(),
    };
    let (mut parts, body) = request.into_parts();
    let mut metadata = MetadataMap::from_headers(std::mem::take(&mut parts.headers));
    add_identity(&mut metadata, host);
    Who::of(&parts.extensions).forward(&mut metadata);
    parts.headers = metadata.into_headers();
    Context::current().add_to(&mut parts.headers);
    pass_weight_on(&mut parts);
    let request = http::Request::from_parts(parts, tonic::body::Body::new(body));
    let answer = match poll_fn(|context| channel.poll_ready(context)).await {
        Ok(()) => channel.call(request).await,
        Err(error) => Err(error),
    };
    answer.map_or_else(|error| Status::from(lost(error)).into_http(), |answer| answer.map(Body::new))
}

fn unreachable(applied: Applied) -> Refusal {
    let message = match applied {
        Applied::No => "a host that has this machine cannot be reached",
        _ => "the host that has this machine became unreachable during the call, so a write may have been applied",
    };
    Refusal::new(Cause::LeaderChanged, message).with_applied(applied)
}

/// The refusal of a call whose answer did not come.
fn lost(error: tonic::transport::Error) -> Refusal {
    let causes = || std::iter::successors(error.source(), |error: &&(dyn Error + 'static)| (*error).source());
    if causes().any(|cause| cause.is::<TimeoutExpired>()) {
        let message =
            "the deadline passed before the host that has this machine had answered, so a write may have been applied";
        return Refusal::new(Cause::Deadline, message).with_applied(Applied::Unknown);
    }
    let was_sent = !causes().any(|cause| cause.is::<ConnectError>());
    unreachable(if was_sent { Applied::Unknown } else { Applied::No }).caused_by(error)
}

/// The name of the machine that a call is for, which may be empty, and the call. `None` if it is for none, or if its message
/// cannot be read here.
async fn machine_of(request: Request) -> (Option<String>, Request) {
    let path = request.uri().path();
    let named = request.headers().get(MACHINE_METADATA).and_then(|name| name.to_str().ok()).map(str::to_owned);
    if !OF_HOSTS.iter().any(|service| path.starts_with(service)) {
        return (named, request);
    }
    if !OF_MACHINES.iter().any(|method| path.starts_with(method)) {
        return (None, request);
    }
    let (parts, body) = request.into_parts();
    let (name, body) = name_in(body.into_data_stream()).await;
    (name.or(named), Request::from_parts(parts, body))
}

/// Reads a message up to the end of its first field. Returns the machine's name, and the whole body. Empty parts are left
/// out: the other host would take more than 100 of them for an attack, and close the connection.
async fn name_in(mut body: BodyDataStream) -> (Option<String>, Body) {
    let (mut read, mut parts) = (BytesMut::new(), Vec::new());
    let name = loop {
        match first_field(&read) {
            First::Is(name) => break Some(name),
            First::Unreadable => break None,
            First::Incomplete => match body.next().await {
                Some(Ok(part)) => {
                    let missing = FIRST_BYTES_MAX.saturating_sub(read.len()).min(part.len());
                    read.extend_from_slice(&part[..missing]);
                    parts.push(Ok(part));
                }
                Some(failed) => {
                    parts.push(failed);
                    break None;
                }
                None => break None,
            },
        }
    };
    let parts = stream::iter(parts).chain(body);
    (name, Body::from_stream(parts.filter(|part| ready(!part.as_ref().is_ok_and(Bytes::is_empty)))))
}

#[derive(Debug, PartialEq)]
enum First {
    Is(String),
    /// The message is compressed, or begins with something else.
    Unreadable,
    Incomplete,
}

/// The text in the first field of the gRPC message with which `bytes` begin. It is empty if the message has none: encoders
/// write fields in the order of their numbers, and leave out empty ones.
fn first_field(bytes: &[u8]) -> First {
    let Some((head, message)) = bytes.split_at_checked(HEAD_BYTES) else { return First::Incomplete };
    let [compressed, length @ ..] = head else { return First::Unreadable };
    if *compressed != 0 {
        return First::Unreadable;
    }
    match message {
        _ if length == [0; 4] => First::Is(String::new()),
        [] | [FIELD_1_TEXT] => First::Incomplete,
        [FIELD_1_TEXT, length, text @ ..] => match usize::from(*length) {
            length if length > NAME_BYTES_MAX => First::Unreadable,
            length if text.len() < length => First::Incomplete,
            length => String::from_utf8(text[..length].to_vec()).map_or(First::Unreadable, First::Is),
        },
        _ => First::Is(String::new()),
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use prost_reflect::DescriptorPool;
    use telegraft_proto::v1::{ReadCall, WriteCall};

    use super::*;

    fn framed(message: &[u8]) -> Vec<u8> {
        [&[0], &u32::try_from(message.len()).unwrap().to_be_bytes()[..], message].concat()
    }

    #[test]
    fn a_machine_is_found_at_the_beginning_of_a_message() {
        let call = |machine: &str| WriteCall { machine: machine.into(), method: "a/b".into(), ..WriteCall::default() };
        for name in ["", "orders", &"a".repeat(NAME_BYTES_MAX)] {
            let message = framed(&call(name).encode_to_vec());
            assert_eq!(first_field(&message), First::Is(name.to_owned()));
            let end = HEAD_BYTES + if name.is_empty() { 1 } else { 2 + name.len() };
            for cut in 0..end {
                assert_eq!(first_field(&message[..cut]), First::Incomplete, "{name} {cut}");
            }
        }
        assert_eq!(first_field(&framed(&ReadCall::default().encode_to_vec())), First::Is(String::new()));
        assert_eq!(first_field(&framed(&call(&"a".repeat(NAME_BYTES_MAX + 1)).encode_to_vec())), First::Unreadable);
        assert_eq!(first_field(&[1, 0, 0, 0, 9]), First::Unreadable, "it is compressed");
    }

    #[tokio::test]
    async fn a_body_that_was_looked_at_is_still_whole() {
        let message = framed(&WriteCall { machine: "orders".into(), ..WriteCall::default() }.encode_to_vec());
        let parts =
            message.chunks(3).chain([&[][..]]).map(|part| Ok::<_, std::io::Error>(Bytes::copy_from_slice(part)));
        let (name, body) = name_in(Body::from_stream(stream::iter(parts.collect::<Vec<_>>())).into_data_stream()).await;
        assert_eq!(name.as_deref(), Some("orders"));
        let parts: Vec<Bytes> = body.into_data_stream().map(Result::unwrap).collect().await;
        assert!(parts.iter().all(|part| !part.is_empty()));
        assert_eq!(parts.concat(), message);
    }

    /// Checks the list of methods against the .proto file: a method is in it if its message has a field `machine`.
    #[test]
    fn every_method_with_a_machine_names_it_first() {
        let pool = DescriptorPool::decode(telegraft_proto::v1::FILE_DESCRIPTOR_SET).unwrap();
        for method in pool.services().flat_map(|service| service.methods().collect::<Vec<_>>()) {
            let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
            let listed = OF_MACHINES.iter().any(|one| path.starts_with(one));
            let field = method.input().get_field_by_name("machine");
            assert_eq!(field.map(|field| field.number()), listed.then_some(1), "{path}");
        }
    }
}
