//! Measures round trips to the other hosts, for metrics: the time of a call that the peer answers from memory.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use futures::future::join_all;
use telegraft_directory::DIRECTORY_GROUP;
use telegraft_proto::internal::ConditionRequest;
use telegraft_raft::NodeId;
use telegraft_server_base::{process::beat, telemetry::meters::METERS};

use super::client::{Call, Failure};
use crate::host::state::HostState;

/// Pause between two measurements.
const INTERVAL: Duration = Duration::from_secs(2);
/// Time limit of one measurement. One that exceeds it counts with this time.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Measures as long as the host runs.
pub async fn measure(host: Arc<HostState>) {
    loop {
        beat::wait(INTERVAL).await;
        let peers = host.peers.all();
        METERS.keep_round_trips(|id| peers.contains_key(&id));
        join_all(peers.keys().filter(|id| !host.is_down(**id)).map(|id| measure_one(&host, *id))).await;
    }
}

async fn measure_one(host: &HostState, id: NodeId) {
    let request = ConditionRequest { group: DIRECTORY_GROUP, ..ConditionRequest::default() };
    let (call, begun) = (Call::to(host, id).within(TIMEOUT), Instant::now());
    if matches!(call.condition(request).await, Ok(_) | Err(Failure::TimedOut)) {
        METERS.record_round_trip(id, begun.elapsed());
    }
}
