//! Measures round trips to the other hosts, for metrics and for the time limits of calls: the time of a call that the peer answers from memory.

use std::{
    ops::Bound::{Excluded, Unbounded},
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
/// Number of hosts that are measured at a time. More take turns.
const PEERS_MAX: usize = 4;
/// Time limit of one measurement. One that exceeds it counts with this time.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Measures as long as the host runs.
pub async fn measure(host: Arc<HostState>) {
    let mut last = host.id();
    loop {
        beat::wait(INTERVAL).await;
        let peers = host.peers.all();
        METERS.keep_round_trips(|id| peers.contains_key(&id));
        let in_turn = peers.range((Excluded(last), Unbounded)).chain(peers.range(..=last)).map(|(id, _)| *id);
        let next: Vec<_> = in_turn.filter(|id| !host.is_down(*id)).take(PEERS_MAX).collect();
        last = next.last().copied().unwrap_or(last);
        join_all(next.into_iter().map(|id| measure_one(&host, id))).await;
    }
}

async fn measure_one(host: &HostState, id: NodeId) {
    let request = ConditionRequest { group: DIRECTORY_GROUP, ..ConditionRequest::default() };
    let call = Call::to(host, id).within(TIMEOUT);
    let begun = Instant::now();
    let answer = call.condition(request).await;
    let round_trip = begun.elapsed();
    if matches!(answer, Ok(_) | Err(Failure::TimedOut)) {
        METERS.record_round_trip(id, round_trip);
    }
    // A host that does not answer at all must not be waited for any longer than before.
    if answer.is_ok()
        && let Some(peer) = host.peer(id)
    {
        *peer.round_trip.lock() = round_trip;
    }
}
