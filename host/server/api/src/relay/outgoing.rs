//! Calls to machines that have no replica on this host. They are forwarded as they are, over the connections between
//! hosts, to a host that has one, and so are the answers. Writes try `shared_stream` first. `machines::failover`
//! decides when a call goes to another host.

use std::sync::Arc;

use axum::{body::Body, extract::Request, response::Response};
use futures::{
    FutureExt as _,
    future::{Either, poll_fn},
};
use http::{HeaderMap, HeaderValue};
use prost_reflect::prost_types::method_options::IdempotencyLevel;
use telegraft_directory::ClusterFeature;
use telegraft_proto::MACHINE_METADATA;
use telegraft_server_access::{guard::Guard, who::Who};
use telegraft_server_base::{
    refusal::{Cause, Refusal},
    telemetry::context::Context,
};
use telegraft_server_cluster::{
    machines::{
        Machines,
        calls::check_first_attempts,
        failover::{Attempt, Effect},
    },
    modules::descriptors,
};
use telegraft_server_events::subscriptions::Subscriptions;
use telegraft_server_member::{
    calling::{
        identity::{add_identity, has_host_identity},
        refusals,
    },
    host::state::HostState,
    peers::peer::PeerState,
};
use telegraft_server_transport::listen::ShutdownReceiver;
use tonic::{Status, metadata::MetadataMap};
use tower::Service as _;

use super::{failures, recording::Recording, replies, shared_stream};
use crate::{
    checks::{
        admission::{account_of, add_weight_metadata},
        guard::admit,
        naming, visitors,
    },
    codec::{
        frames::HEAD_BYTES,
        metadata::{FIRST_ATTEMPT, POSITION_METADATA, WAITED},
    },
    events::delivery,
    own_writes,
    request::{message_bytes_max, set_timeout, timeout},
};

/// The services that only hosts may call. A client's call of them is never forwarded: it would arrive on the peer port
/// with this host's identity and certificate.
const INTERNAL_SERVICES: &str = "/telegraft.internal.";
/// The service with the host's own subscriptions.
const EVENTS: &str = "/telegraft.v1.Events/";
/// Metadata of a call that was forwarded twice.
const FORWARDED_AGAIN: &str = "telegraft-forwarded-again";
/// Metadata of the answer to a forwarded call, which helps the forwarding host choose a replica next time. It is
/// [`READ_HINT`] if the method is a read, or `GROUP:HOST` if another host probably leads.
const HINT: &str = "telegraft-forwarded-hint";
const READ_HINT: &str = "read";
/// Metadata of a call of a module's method that another replica may have carried out already. It is refused unless it
/// is a read.
pub const MUST_BE_READ: &str = "telegraft-forwarded-read";

/// In the extensions of a call that this host makes to itself, for a deployment.
#[derive(Clone, Copy)]
pub struct OwnCall;

/// Has the guard check a call. Then forwards it if another host answers for its machine, and otherwise passes it to
/// `next`.
pub async fn authorize_and_route<F: Future<Output = Response>>(
    guard: &Guard,
    machines: &Arc<Machines>,
    subscriptions: &Subscriptions,
    stopped: &ShutdownReceiver,
    mut request: Request,
    next: impl FnOnce(Request) -> F,
) -> Response {
    // The state of this host's directory is checked before the credentials. With an outdated directory, the guard would
    // refuse a new token as wrong, and its client would not try another host.
    let for_rescue = match machines.directory.guard_for_rescue(guard, request.uri().path()) {
        Ok(for_rescue) => for_rescue,
        Err(refusal) => return Status::from(refusal).into_http(),
    };
    let guard = for_rescue.as_ref().unwrap_or(guard);
    // A call that has its caller already is this host's own, or another host has decided about its pass.
    let is_from_client = request.extensions().get::<Who>().is_none();
    let mut admission = admit(guard, &mut request).await;
    let entrance = if is_from_client { visitors::entrance_of(guard, &request) } else { None };
    if let Some(entrance) = entrance {
        let visitor;
        (request, visitor) = match Box::pin(visitors::admit(guard, &machines.host, entrance, request)).await {
            Ok(admitted) => admitted,
            Err(response) => return response,
        };
        if visitor.is_some() {
            admission = Ok(visitor);
        }
    }
    let proven = match admission {
        Ok(proven) => proven,
        Err(refusal) => return Status::from(refusal).into_http(),
    };
    // An open host lets an anonymous call pass without looking at it.
    let is_unchecked = request.extensions().get::<Who>().is_none();
    let headers = request.headers();
    // Most calls cannot need forwarding and name no machine in their metadata, so their messages need not be examined.
    let is_plain = !machines.forwarding.may_forward()
        && !has_host_identity(headers)
        && !headers.contains_key(MACHINE_METADATA)
        && !is_of_deployment(&request);
    let comes_from_host = has_host_identity(headers);
    let mut response = if is_plain { next(request).await } else { Box::pin(route_call(machines, request, next)).await };
    // A call may wait for longer than its credentials last.
    if !comes_from_host
        && response.headers_mut().remove(WAITED).is_some()
        && let Some(proven) = &proven
        && let Err(refusal) = Box::pin(guard.check_again(proven)).await
    {
        return Status::from(refusal.with_unknown_outcome()).into_http();
    }
    let revoked = || {
        let Some(proven) = proven else {
            return (is_unchecked && !comes_from_host).then(|| (Either::Left(guard.until_required()), None));
        };
        let permit = guard.permit(&proven);
        let changed = guard.until_changed(proven);
        let quarantined = machines.directory.until_quarantined();
        let revoked = async move {
            tokio::select! { refusal = changed => refusal, refusal = quarantined => refusal }
        };
        Some((Either::Right(revoked), permit))
    };
    delivery::attach_stream(response, &machines.host, subscriptions, revoked, stopped)
}

/// Finds a call's machine, and relays the call to another host or passes it to `next`. A call is forwarded at most
/// twice.
async fn route_call<F: Future<Output = Response>>(
    machines: &Machines,
    request: Request,
    next: impl FnOnce(Request) -> F,
) -> Response {
    let comes_from_host = has_host_identity(request.headers());
    let hops = if request.headers().contains_key(FORWARDED_AGAIN) { 2 } else { u8::from(comes_from_host) };
    let (mut request, name) = match naming::resolve_machine(request, &machines.host.live).await {
        Ok(settled) => settled,
        Err(refused) => return refused,
    };
    let Some(name) = name else { return next(request).await };
    if request.extensions().get::<naming::HasJson>().is_some() {
        return next(request).await;
    }
    let host = &machines.host;
    let uri = request.uri().clone();
    let may_write = may_write(host, uri.path());
    let mut next_host = machines.forwarding.next_hop(&name, hops, may_write).await;
    // A deployment is routed around any halted replica, because unlike a client it cannot turn to another host itself.
    let is_of_deployment = is_of_deployment(&request);
    if next_host.is_none() && hops < 2 && is_of_deployment {
        next_host = machines.forwarding.leader_if_halted(&name);
    }
    // Applications are routed around a broken replica. An operator who asks this host about the machine is not, and so
    // learns that the replica is broken.
    if next_host.is_none() && hops == 0 && (is_of_deployment || is_of_application(uri.path())) {
        next_host = machines.forwarding.target_if_replica_broken(&name);
    }
    let mut response = match next_host {
        None => next(request).await,
        // Only one attempt is made from here. If it fails, the host that the client has called tries the other
        // replicas.
        Some(peer) if comes_from_host => {
            request.headers_mut().insert(FORWARDED_AGAIN, HeaderValue::from_static("1"));
            relay(request, &peer, host).await
        }
        Some(peer) => relay_to_any(machines, &name, peer, request).boxed().await,
    };
    if comes_from_host && let Some(hint) = hint(machines, &name, uri.path()) {
        response.headers_mut().insert(HINT, hint);
    }
    response
}

/// Forwards a client's call to the host `first`, and to other replicas if that fails.
async fn relay_to_any(machines: &Machines, name: &str, first: Arc<PeerState>, request: Request) -> Response {
    let host = &*machines.host;
    let (mut head, body) = request.into_parts();
    let account = match account_of(&head.extensions) {
        Ok(account) => account.clone(),
        Err(refusal) => return Status::from(refusal).into_http(),
    };
    // An older host would ignore this guard.
    if head.headers.contains_key(FIRST_ATTEMPT)
        && let Err(refusal) = check_first_attempts(host)
    {
        return Status::from(refusal).into_http();
    }
    own_writes::add_to_relayed(&account, host, name, &mut head.headers);
    let bytes_max = message_bytes_max(&host.live).saturating_add(HEAD_BYTES);
    let recording = Recording::new(body, bytes_max, account.empty_charge());
    let may_write = may_write(host, head.uri.path());
    let may_share = if may_write { shared_stream::is_candidate(head.uri.path(), &recording).await } else { Ok(false) };
    let may_share = match may_share {
        Ok(may_share) => may_share,
        Err(status) => return status.into_http(),
    };
    let send = |attempt: Attempt| {
        let mut request = Request::from_parts(head.clone(), recording.replay());
        if let Some(time_left) = attempt.timeout {
            set_timeout(request.headers_mut(), time_left);
        }
        if attempt.must_be_read {
            request.headers_mut().insert(MUST_BE_READ, HeaderValue::from_static("1"));
        }
        async move {
            if !may_share || attempt.must_be_read {
                return relay(request, &attempt.peer, host).await;
            }
            match shared_stream::answer(machines, &attempt.peer, name, request).await {
                Ok(response) => response,
                Err(request) => relay(request, &attempt.peer, host).await,
            }
        }
        .boxed()
    };
    let is_whole = || recording.is_complete();
    let failover = machines.forwarding.failover(name, effect(host, head.uri.path()), timeout(&head.headers));
    let response = failover.only_while(&is_whole).run(first, send).await;
    if may_write {
        own_writes::record_relayed(&account, response.headers());
    }
    response
}

/// Whether a host makes the call to check or to drive a revision.
fn is_of_deployment(request: &Request) -> bool {
    let extensions = request.extensions();
    extensions.get::<OwnCall>().is_some() || extensions.get::<Who>().is_some_and(|who| who.fence().is_some())
}

/// Whether a method is one that applications call: a write, a read or a subscription, or one that describes these.
fn is_of_application(path: &str) -> bool {
    match path.strip_prefix("/telegraft.v1.") {
        Some(method) => {
            method.starts_with("Telegraft/") || matches!(method, "Events/Watch" | "Events/Live" | "Modules/Describe")
        }
        None => true,
    }
}

/// What a method may do to its machine.
fn effect(host: &HostState, path: &str) -> Effect {
    let is_read = match descriptors::method(&descriptors::POOL, path.trim_start_matches('/')) {
        Some(own) => {
            let options = own.method_descriptor_proto().options.as_ref();
            matches!(path.strip_prefix(EVENTS), Some("Watch" | "Live"))
                || options.is_some_and(|options| options.idempotency_level() == IdempotencyLevel::NoSideEffects)
        }
        // The hint may come from another machine or an earlier module, so the receiver must check that the method is a
        // read. Only hosts with this feature do that.
        None => host.hints.is_read(path) && host.directory.current().supports(ClusterFeature::RepeatedReads),
    };
    if is_read { Effect::Read } else { Effect::Change }
}

/// Whether a method may be a write, and so goes to the leader. The others are spread over the hosts with a replica.
fn may_write(host: &HostState, path: &str) -> bool {
    match path.strip_prefix("/telegraft.v1.") {
        Some(method) => matches!(method, "Telegraft/ClientRequest" | "Telegraft/Locate"),
        None => !host.hints.is_read(path),
    }
}

/// The value of [`HINT`] for the answer to a forwarded call; `None` if there is nothing to tell.
fn hint(machines: &Machines, name: &str, path: &str) -> Option<HeaderValue> {
    let machine = machines.running.by_name(name)?;
    // A known read goes to a second replica if the first is silent, which a read that waits would seem to be.
    let method = path.trim_start_matches('/');
    if machine.reader.active().is_some_and(|active| !active.may_wait && active.is_query(method) == Some(true)) {
        return Some(HeaderValue::from_static(READ_HINT));
    }
    let own = machine.host.id();
    // If this host knows no leader, it may be cut off from the majority, so it suggests the next voter.
    let next_voter = || {
        let voters = machine.group.members().voters;
        voters.iter().find(|id| **id > own).or(voters.first()).copied()
    };
    let leader = Some(machine.group.leader()).filter(|id| *id != 0).or_else(next_voter)?;
    if leader == own {
        return None;
    }
    format!("{}:{leader}", machine.group.id).try_into().ok()
}

/// Removes the hint from an answer, since it is not for the client, and remembers it. Returns `None` if there was no
/// valid one.
fn take_hint(host: &HostState, path: &str, head: &mut HeaderMap) -> Option<()> {
    match head.remove(HINT)?.to_str().ok()?.split_once(':') {
        Some((group, leader)) => {
            host.hints.note_leader(group.parse().ok()?, leader.parse().ok()?, &host.directory.current())
        }
        None => host.hints.note_read(path),
    }
    Some(())
}

/// Sends a call to `peer`, and counts the memory of its reply for the client's connection.
async fn relay(request: Request, peer: &PeerState, host: &HostState) -> Response {
    // Subscriptions do not count as streams here. They are recognized by their responses, and `events::delivery` counts
    // them.
    let path = request.uri().path();
    let streams = descriptors::streams_replies(path) && !path.starts_with(EVENTS);
    let account = account_of(request.extensions()).cloned();
    let received = async {
        let account = account?;
        let mut response = replies::receive(send(request, peer, host), streams, &account).await?;
        if response.headers().contains_key(POSITION_METADATA) {
            response.extensions_mut().insert(account);
        }
        Ok::<_, Refusal>(response)
    };
    Box::pin(received).await.unwrap_or_else(|refusal| Status::from(refusal).into_http())
}

/// Forwards a call to `peer`, and returns its answer, or the refusal if none comes.
pub async fn send(request: Request, peer: &PeerState, host: &HostState) -> Response {
    if request.uri().path().starts_with(INTERNAL_SERVICES) {
        let refusal = Refusal::new(Cause::NotServed, "this service is for hosts, on their peer ports");
        return Status::from(refusal).into_http();
    }
    let mut channel = peer.relay_channel.clone();
    let uri = request.uri().clone();
    let (mut parts, body) = request.into_parts();
    let mut metadata = MetadataMap::from_headers(std::mem::take(&mut parts.headers));
    add_identity(&mut metadata, host);
    Who::from_extensions(&parts.extensions).forward(&mut metadata);
    parts.headers = metadata.into_headers();
    Context::current().add_to(&mut parts.headers);
    add_weight_metadata(&mut parts);
    let request = http::Request::from_parts(parts, tonic::body::Body::new(body));
    let answer = match poll_fn(|context| channel.poll_ready(context)).await {
        Ok(()) => channel.call(request).await,
        Err(error) => Err(error),
    };
    match answer
        .map_err(failures::from_transport_error)
        .and_then(|answer| check_accepted(answer.headers()).map(|()| answer))
    {
        Ok(mut answer) => {
            take_hint(host, uri.path(), answer.headers_mut());
            answer.map(Body::new)
        }
        Err(refusal) => Status::from(refusal).into_http(),
    }
}

/// Fails if the head of an answer says that the other host refuses this one, and not the client's call.
fn check_accepted(head: &HeaderMap) -> Result<(), Refusal> {
    Status::from_header_map(head).as_ref().and_then(refusals::from_status_if_shut_out).map_or(Ok(()), Err)
}
