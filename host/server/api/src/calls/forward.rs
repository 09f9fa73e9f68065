//! Forwards a single call that this host has decoded already: a call of a stream, whose calls may be for different
//! machines, a first write, or a call with JSON. `relay` forwards all other calls without decoding them.

use std::{convert::Infallible, sync::Arc, time::Duration};

use axum::{body::Body, response::Response as HttpResponse};
use futures::FutureExt as _;
use telegraft_proto::v1::{
    CallReply, DescribeModule, ModuleDescription, modules_client::ModulesClient, stream_call::Call,
    telegraft_client::TelegraftClient,
};
use telegraft_server_access::who::Who;
use telegraft_server_base::{admission::memory::ConnectionClass, refusal::Refusal};
use telegraft_server_cluster::machines::{
    Machines,
    failover::{Attempt, Effect},
};
use telegraft_server_member::{host::state::HostState, peers::peer::PeerState};
use tonic::{Request, Response, Status, metadata::MetadataValue};
use tower::util::BoxCloneService;

use super::unary::{Answer, FinalAnswer};
use crate::{
    codec::metadata::CONSISTENCY,
    descriptors::refuse_undescribed,
    relay::{outgoing, shared_stream},
};

/// The transport of a gRPC client that calls another host in the name of a client.
type RelayTransport = BoxCloneService<http::Request<tonic::body::Body>, HttpResponse, Infallible>;

/// The host to which a call of the machine `name` is forwarded first; `None` if this host answers it.
pub fn target(machines: &Machines, name: &str, effect: Effect) -> Option<Arc<PeerState>> {
    let forwarding = &machines.forwarding;
    if !forwarding.may_forward() {
        return None;
    }
    let replica = match effect {
        Effect::Change => forwarding.forwarding_target_for_write(name, false),
        Effect::Read => forwarding.forwarding_target(name, false),
    };
    replica.or_else(|| forwarding.target_if_replica_broken(name))
}

/// Forwards a call to the host `first`, and to other replicas of its machine if that fails.
pub fn forward(
    machines: Arc<Machines>,
    first: Arc<PeerState>,
    who: Who,
    connection_class: ConnectionClass,
    call: Call,
    timeout: Option<Duration>,
) -> Answer {
    Answer::Forwarded(Box::pin(async move {
        let (name, effect) = match &call {
            Call::Write(write) => (&write.machine, Effect::Change),
            Call::Read(read) => (&read.machine, Effect::Read),
        };
        let send =
            |attempt: Attempt| send_once(&machines, attempt, who.clone(), connection_class, call.clone()).boxed();
        FinalAnswer::from_response(machines.forwarding.failover(name, effect, timeout).run(first, send).await)
    }))
}

/// Makes one attempt at one host. A write tries the stream that relayed writes share, before it gets a gRPC call of its
/// own.
async fn send_once(
    machines: &Machines,
    attempt: Attempt,
    who: Who,
    connection_class: ConnectionClass,
    call: Call,
) -> Result<Response<CallReply>, Status> {
    let Attempt { peer, timeout, .. } = attempt;
    if let Call::Write(write) = &call
        && let Some(answer) = shared_stream::write(machines, &peer, &who, connection_class, write, timeout).await
    {
        return Ok(Response::new(answer?));
    }
    let mut request = request_of(who, timeout);
    request.extensions_mut().insert(connection_class);
    let mut client = TelegraftClient::new(transport(machines.host.clone(), peer)).max_decoding_message_size(usize::MAX);
    match call {
        Call::Write(write) => client.client_request(request.map(|()| write)).await,
        Call::Read(read) => client.client_query(request.map(|()| read)).await,
    }
}

/// Asks the host `first` for the active module of the machine `name`, and other replicas if that fails. If it
/// `catches_up`, the replica first applies all committed entries.
///
/// # Errors
///
/// Returns the refusal of the call for which the description is needed.
pub async fn describe(
    machines: &Machines,
    first: Arc<PeerState>,
    who: &Who,
    name: &str,
    catches_up: bool,
    timeout: Option<Duration>,
) -> Result<ModuleDescription, Refusal> {
    let send = |attempt: Attempt| {
        let mut request =
            request_of(who.clone(), attempt.timeout).map(|()| DescribeModule { machine: name.to_owned() });
        if catches_up {
            request.metadata_mut().insert(CONSISTENCY, MetadataValue::from_static("linearizable"));
        }
        let client = ModulesClient::new(transport(machines.host.clone(), attempt.peer));
        async move { client.max_decoding_message_size(usize::MAX).describe(request).await }.boxed()
    };
    let answer = machines.forwarding.failover(name, Effect::Read, timeout).run(first, send).await;
    answer.map(Response::into_inner).map_err(|status| refuse_undescribed(&status))
}

/// A request in the name of a client, without its message.
fn request_of(who: Who, timeout: Option<Duration>) -> Request<()> {
    let mut request = Request::new(());
    request.extensions_mut().insert(who);
    // Without a time limit, the other host uses its own for everything but a wait.
    if let Some(timeout) = timeout {
        request.set_timeout(timeout);
    }
    request
}

fn transport(host: Arc<HostState>, peer: Arc<PeerState>) -> RelayTransport {
    BoxCloneService::new(tower::service_fn(move |request: http::Request<tonic::body::Body>| {
        let host = host.clone();
        let peer = peer.clone();
        async move { Ok::<_, Infallible>(outgoing::send(request.map(Body::new), &peer, &host).await) }
    }))
}
