//! Whether an address answers this client. It may never do so, as behind a firewall, so probes find out instead of
//! calls.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use tokio::time::{Instant, timeout};
use tonic::transport::Channel;
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};

use crate::{error::Error, lock::locked};

/// How long an answer or a failure counts.
pub(crate) const OBSERVATION_TTL: Duration = Duration::from_secs(30);
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// What is known of one address. Clones share it.
#[derive(Clone)]
pub(crate) struct Reachability {
    channel: Channel,
    state: Arc<Mutex<ReachabilityState>>,
}

#[derive(Default)]
struct ReachabilityState {
    answered_at: Option<Instant>,
    /// Whether the last attempt has ended without an answer.
    is_silent: bool,
    failed_at: Option<Instant>,
    probed_at: Option<Instant>,
    is_probing: bool,
}

impl Reachability {
    pub fn new(channel: Channel) -> Self {
        Self { channel, state: Arc::default() }
    }

    /// Records whether the address has answered an attempt or a probe.
    pub fn record_attempt(&self, is_answered: bool) {
        let mut state = locked(&self.state);
        state.answered_at = is_answered.then(Instant::now);
        state.is_silent = !is_answered;
    }

    /// Whether the address has answered recently, and no attempt has gone unanswered since.
    pub fn has_answered_lately(&self) -> bool {
        self.has_answered_within(OBSERVATION_TTL)
    }

    pub fn has_answered_within(&self, age: Duration) -> bool {
        is_within(locked(&self.state).answered_at, age)
    }

    pub fn is_silent(&self) -> bool {
        locked(&self.state).is_silent
    }

    /// Lets the next call go here without a probe.
    pub fn forget_silence(&self) {
        locked(&self.state).is_silent = false;
    }

    /// Records that a call has failed here, even if the host has answered it. For a while, calls do not follow a leader
    /// to it.
    pub fn record_failure(&self) {
        locked(&self.state).failed_at = Some(Instant::now());
    }

    pub fn has_failed_lately(&self) -> bool {
        is_within(locked(&self.state).failed_at, OBSERVATION_TTL)
    }

    /// Whether a probe that is younger than `age` waits for its answer.
    pub fn is_probing(&self, age: Duration) -> bool {
        let state = locked(&self.state);
        state.is_probing && is_within(state.probed_at, age)
    }

    /// Begins a probe, unless the address answers, or another probe is running or has begun within `interval`.
    pub fn probe(&self, interval: Duration) {
        let mut state = locked(&self.state);
        if state.is_probing || is_within(state.answered_at, OBSERVATION_TTL) || is_within(state.probed_at, interval) {
            return;
        }
        state.is_probing = true;
        state.probed_at = Some(Instant::now());
        let reach = self.clone();
        tokio::spawn(async move {
            if answers_within(reach.channel.clone(), PROBE_TIMEOUT).await {
                reach.record_attempt(true);
            }
            locked(&reach.state).is_probing = false;
        });
    }
}

/// Whether the address answers a health check within `limit`. That needs no token, and a refusal counts as an answer
/// too.
pub(crate) async fn answers_within(channel: Channel, limit: Duration) -> bool {
    let mut health = HealthClient::new(channel);
    let outcome = timeout(limit, health.check(HealthCheckRequest::default())).await;
    outcome.is_ok_and(|answer| answer.err().is_none_or(|status| Error::from_status(&status).is_answer()))
}

fn is_within(at: Option<Instant>, age: Duration) -> bool {
    at.is_some_and(|at| at.elapsed() < age)
}
