//! Measures round trips to the other hosts, for metrics and for the time limits of calls. A round trip is the time of a
//! call that the peer answers from memory.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use telegraft_conditions::Subject;
use telegraft_directory::DIRECTORY_GROUP;
use telegraft_proto::internal::ConditionRequest;
use telegraft_raft::NodeId;
use telegraft_server_base::telemetry::meters::METERS;
use telegraft_server_controllers::{Controller, Next, Progress, Scope, Spec};

use super::client::{Call, Failure};
use crate::host::state::HostState;

/// Pause between two measurements.
const INTERVAL: Duration = Duration::from_secs(2);
/// Number of hosts that are measured in each interval, on average. With more, the pause is longer.
const PEERS_PER_INTERVAL: usize = 4;
/// Number of hosts that are measured at a time.
const CONCURRENCY: usize = 16;
/// Time limit of one measurement. One that exceeds it counts with this time.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The controller that measures the round trips to the hosts that are not down.
pub(crate) struct RoundTripProbes(pub(crate) Arc<HostState>);

impl Controller for RoundTripProbes {
    type Key = Subject;

    fn spec(&self) -> Spec {
        Spec::new("round_trips", Scope::Host).scan_every(INTERVAL).concurrency(CONCURRENCY)
    }

    fn scan_stretch(&self) -> u32 {
        u32::try_from(self.0.peers.all().len().div_ceil(PEERS_PER_INTERVAL)).unwrap_or(u32::MAX)
    }

    fn keys(&self) -> Vec<Subject> {
        let peers = self.0.peers.all();
        // A host that has left gets no further step that could remove its metric.
        METERS.retain_round_trips(|id| peers.contains_key(&id));
        peers.keys().copied().filter(|id| !self.0.is_down(*id)).map(Subject::Peer).collect()
    }

    async fn reconcile(&self, key: &Subject, _: &Progress) -> anyhow::Result<Next> {
        if let Subject::Peer(id) = key {
            measure_one(&self.0, *id).await;
        }
        Ok(Next::AtNextScan)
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
