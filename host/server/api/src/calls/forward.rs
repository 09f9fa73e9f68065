//! Forwards a single call that this host has decoded already: a call of a stream, whose calls may be for different
//! machines, or a first write. `relay` forwards all other calls without decoding them.

use std::{convert::Infallible, sync::Arc, time::Duration};

use axum::body::Body;
use futures::FutureExt as _;
use telegraft_proto::v1::{CallReply, stream_call::Call, telegraft_client::TelegraftClient};
use telegraft_server_access::who::Who;
use telegraft_server_base::admission::memory::ConnectionClass;
use telegraft_server_cluster::machines::{
    Machines,
    failover::{Attempt, Effect},
};
use telegraft_server_member::peers::peer::PeerState;
use tonic::{Request, Response, Status};

use super::unary::{Answer, FinalAnswer};
use crate::relay::{outgoing, shared_stream};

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
    let host = machines.host.clone();
    let mut request = Request::new(());
    request.extensions_mut().insert(who);
    request.extensions_mut().insert(connection_class);
    // Without a time limit, the other host uses its own for everything but a wait.
    if let Some(timeout) = timeout {
        request.set_timeout(timeout);
    }
    let relay = tower::service_fn(move |request: http::Request<tonic::body::Body>| {
        let host = host.clone();
        let peer = peer.clone();
        async move { Ok::<_, Infallible>(outgoing::send(request.map(Body::new), &peer, &host).await) }
    });
    let mut client = TelegraftClient::new(relay).max_decoding_message_size(usize::MAX);
    match call {
        Call::Write(write) => client.client_request(request.map(|()| write)).await,
        Call::Read(read) => client.client_query(request.map(|()| read)).await,
    }
}
