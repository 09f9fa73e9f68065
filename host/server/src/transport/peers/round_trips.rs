//! Measures round trips to the other hosts, for metrics: the time of a call that the peer answers from memory.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use futures::future::join_all;
use telegraft_directory::DIRECTORY_GROUP;
use telegraft_proto::internal::{ConditionRequest, peer_client::PeerClient};
use tonic::Request;

use super::identity::introduce;
use crate::{
    host::state::{HostState, PeerState},
    process::beat,
    telemetry::meters::METERS,
};

/// Pause between two measurements.
const INTERVAL: Duration = Duration::from_secs(2);
/// Time limit of one measurement. One that exceeds it counts with this time.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Measures as long as the host runs.
pub async fn measure(host: Arc<HostState>) {
    loop {
        beat::wait(INTERVAL).await;
        let peers = host.peers();
        METERS.round_trips().retain(|id, _| peers.contains_key(id));
        join_all(peers.values().filter(|(peer, _)| peer.connected()).map(|(peer, _)| measure_one(&host, peer))).await;
    }
}

async fn measure_one(host: &HostState, peer: &PeerState) {
    let mut request = Request::new(ConditionRequest { group: DIRECTORY_GROUP, ..ConditionRequest::default() });
    introduce(&mut request, host);
    let (mut client, begun) = (PeerClient::new(peer.channel.clone()), Instant::now());
    if !matches!(tokio::time::timeout(TIMEOUT, client.condition(request)).await, Ok(Err(_))) {
        METERS.round_trips().entry(peer.address.id).or_default().record(begun.elapsed());
    }
}
