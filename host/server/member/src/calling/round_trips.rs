//! Measures round trips to the other hosts, for metrics and for the time limits of calls. A round trip is the time of a
//! call that the peer answers from memory.

use std::{
    ops::Bound::{Excluded, Unbounded},
    sync::Arc,
    time::{Duration, Instant},
};

use futures::future::join_all;
use telegraft_directory::DIRECTORY_GROUP;
use telegraft_proto::internal::ConditionRequest;
use telegraft_raft::NodeId;
use telegraft_server_base::{process::periodic, telemetry::meters::METERS};

use super::client::{Call, Failure};
use crate::host::state::HostState;

/// Pause between two measurements.
const INTERVAL: Duration = Duration::from_secs(2);
/// Number of hosts that are measured at a time. More take turns.
const PEERS_MAX: usize = 4;
/// Time limit of one measurement. One that exceeds it counts with this time.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Measures the round trips to the hosts that are not down, a few at a time and in rotation. Runs as long as the host.
pub async fn run_round_trip_probes(host: Arc<HostState>) {
    let mut last_measured = host.id();
    loop {
        periodic::wait(INTERVAL).await;
        let peers = host.peers.all();
        METERS.retain_round_trips(|id| peers.contains_key(&id));
        let rotation =
            peers.range((Excluded(last_measured), Unbounded)).chain(peers.range(..=last_measured)).map(|(id, _)| *id);
        let next: Vec<_> = rotation.filter(|id| !host.is_down(*id)).take(PEERS_MAX).collect();
        last_measured = next.last().copied().unwrap_or(last_measured);
        join_all(next.into_iter().map(|id| measure_one(&host, id))).await;
    }
}

/// Measures the round trip to the host `id` once.
async fn measure_one(host: &HostState, id: NodeId) {
    let request = ConditionRequest { group: DIRECTORY_GROUP, ..ConditionRequest::default() };
    let call = Call::to(host, id).with_timeout(TIMEOUT);
    let started_at = Instant::now();
    let answer = call.condition(request).await;
    let round_trip = started_at.elapsed();
    if matches!(answer, Ok(_) | Err(Failure::TimedOut)) {
        METERS.record_round_trip(id, round_trip);
    }
    let Some(peer) = host.peer(id) else { return };
    // Only an answer changes the peer's round trip, which extends the time limits of calls. A timeout must not, or this
    // host would wait longer and longer for a host that does not answer at all.
    if answer.is_ok() {
        *peer.round_trip.lock() = round_trip;
    }
    if answer.is_err() || peer.slowness.adapted_to(round_trip) != peer.slowness {
        peer.link_check.notify_one();
    }
}
