//! Finds out when the [`Slowness`] of the link to a peer has changed.
//!
//! A failed connection does not say whether its link is slow or cut. Longer limits after each failure would delay the
//! return from every partition. So the usual attempts continue unchanged, while a separate connection with the longest
//! limits measures the round trip. Only a peer that answers there changes the limits.

use std::time::{Duration, Instant};

use telegraft_directory::DIRECTORY_GROUP;
use telegraft_proto::internal::ConditionRequest;
use telegraft_server_transport::slowness::Slowness;
use tonic::transport::Channel;

use super::{client::Call, dial::Callee, identity::channel};
use crate::{
    host::state::HostState,
    peers::peer::{Link, PeerState},
};

/// Pause before each measurement, so that a peer that is down gets few further connections.
const PAUSE: Duration = Duration::from_secs(1);
/// Time limit for a call on a fast link. The first call needs four round trips with TLS.
const CALL_TIMEOUT: Duration = Duration::from_secs(4);
/// Number of round trips in a row that must call for a change. A single slow answer may come from a host that was busy.
const SAMPLES: usize = 2;

/// Waits until the limits of the connections to `peer` no longer fit its link. Returns what the link is like now.
pub async fn until_changed(host: &HostState, peer: &PeerState) -> Link {
    loop {
        peer.link_check.notified().await;
        tokio::time::sleep(PAUSE).await;
        if let Some(round_trip) = changed_round_trip(host, peer).await {
            return Link { round_trip, slowness: peer.slowness.adapted_to(round_trip) };
        }
    }
}

/// Measures the link. Returns `None` if the peer does not answer, or if its limits fit.
async fn changed_round_trip(host: &HostState, peer: &PeerState) -> Option<Duration> {
    let callee = Callee::member(host, peer.address.id).with_slowness(Slowness::MAX);
    let channel = channel(&peer.address.peer, callee).ok()?;
    // The first call also connects, and may have waited for the end of a partition.
    time_call(host, &channel).await?;
    let mut shortest = Duration::MAX;
    for _ in 0..SAMPLES {
        shortest = shortest.min(time_call(host, &channel).await?);
        if peer.slowness.adapted_to(shortest) == peer.slowness {
            return None;
        }
    }
    Some(shortest)
}

/// The round trip of one small call over `channel`. `None` if the call fails.
async fn time_call(host: &HostState, channel: &Channel) -> Option<Duration> {
    let request = ConditionRequest { group: DIRECTORY_GROUP, ..ConditionRequest::default() };
    let started_at = Instant::now();
    Call::over_channel(host, channel.clone())
        .with_timeout(Slowness::MAX.scale(CALL_TIMEOUT))
        .condition(request)
        .await
        .ok()?;
    Some(started_at.elapsed())
}
