//! Whether an address answers this client. It may never do so, as behind a firewall, so probes find out instead of calls.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use tokio::time::{Instant, timeout};
use tonic::transport::Channel;
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};

use crate::{error::Error, lock::locked};

/// How long an answer or a failure counts.
pub(crate) const REMEMBERED: Duration = Duration::from_secs(30);
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// What is known of one address. Clones share it.
#[derive(Clone)]
pub(crate) struct Reach {
    channel: Channel,
    known: Arc<Mutex<Known>>,
}

#[derive(Default)]
struct Known {
    answered_at: Option<Instant>,
    /// Whether the last attempt has ended without an answer.
    is_silent: bool,
    failed_at: Option<Instant>,
    probed_at: Option<Instant>,
    is_probing: bool,
}

impl Reach {
    pub fn new(channel: Channel) -> Self {
        Self { channel, known: Arc::default() }
    }

    /// Takes in the end of an attempt.
    pub fn note(&self, is_answered: bool) {
        let mut known = locked(&self.known);
        (known.answered_at, known.is_silent) = (is_answered.then(Instant::now), !is_answered);
    }

    pub fn answers(&self) -> bool {
        is_within(locked(&self.known).answered_at, REMEMBERED)
    }

    pub fn is_silent(&self) -> bool {
        locked(&self.known).is_silent
    }

    /// Lets the next call go here without a probe.
    pub fn forget_silence(&self) {
        locked(&self.known).is_silent = false;
    }

    pub fn fail(&self) {
        locked(&self.known).failed_at = Some(Instant::now());
    }

    pub fn has_failed_lately(&self) -> bool {
        is_within(locked(&self.known).failed_at, REMEMBERED)
    }

    /// Whether a probe that is younger than `age` waits for its answer.
    pub fn is_probing(&self, age: Duration) -> bool {
        let known = locked(&self.known);
        known.is_probing && is_within(known.probed_at, age)
    }

    /// Begins a probe, unless the address answers, or another probe is running or has begun within `interval`.
    pub fn probe(&self, interval: Duration) {
        let mut known = locked(&self.known);
        if known.is_probing || is_within(known.answered_at, REMEMBERED) || is_within(known.probed_at, interval) {
            return;
        }
        (known.is_probing, known.probed_at) = (true, Some(Instant::now()));
        let reach = self.clone();
        tokio::spawn(async move {
            if answers_within(reach.channel.clone(), PROBE_TIMEOUT).await {
                reach.note(true);
            }
            locked(&reach.known).is_probing = false;
        });
    }
}

/// Sends a request that needs no token. Any answer will do.
pub(crate) async fn answers_within(channel: Channel, limit: Duration) -> bool {
    let mut health = HealthClient::new(channel);
    let outcome = timeout(limit, health.check(HealthCheckRequest::default())).await;
    outcome.is_ok_and(|answer| answer.err().is_none_or(|status| Error::of_status(&status).is_answer()))
}

fn is_within(at: Option<Instant>, age: Duration) -> bool {
    at.is_some_and(|at| at.elapsed() < age)
}
