//! Begins the attempts that are due while this host leads the directory, one at a time, and records their outcomes. An
//! attempt outlasts its host's leadership, because a CA issues only a few certificates for a name in a week.

use std::{
    panic::AssertUnwindSafe,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, anyhow};
use futures::FutureExt as _;
use instant_acme::Key;
use telegraft_directory::{ClusterFeature, MAIN_GROUP, State};
use telegraft_ports::chain;
use telegraft_server_base::process::periodic;
use tokio::time::{sleep, timeout};

use crate::{
    ca_client::CaClient,
    order::order,
    record::Record,
    store::{Store, secret, secrets},
};

/// Interval at which the records are looked at, and at which an outcome is stored again.
pub const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long an empty cluster waits before its first order. `cluster init --from` creates an empty cluster, and only
/// then marks it as a copy, which must not order.
const EMPTY_CLUSTER_DELAY: Duration = Duration::from_secs(30);
/// Time limit of an attempt, unless the next one may begin earlier.
const ATTEMPT_TIME_MAX: Duration = Duration::from_secs(300);

/// Why the cluster orders no certificates now. `None` if it may order.
pub fn ordering_obstacle(state: &State) -> Option<&'static str> {
    if state.holds_new_machines {
        Some("this cluster is a copy, and orders none before its release")
    } else if !state.supports(ClusterFeature::AcmeChallenges) {
        Some("the cluster orders none before all hosts run this version")
    } else {
        None
    }
}

/// Runs as long as the host.
pub async fn drive(store: Store) {
    let started = Instant::now();
    loop {
        periodic::wait(POLL_INTERVAL).await;
        for domain in &store.settings().domains {
            let state = store.machines.shared().host.directory.current();
            let is_empty = state.last_group <= MAIN_GROUP && secrets(&state).next().is_none();
            if (is_empty && started.elapsed() < EMPTY_CLUSTER_DELAY)
                || record_needing_attempt(&store, &state, domain).is_none()
            {
                continue;
            }
            match begin_attempt(&store, domain).await {
                Ok((record, pause)) => run_attempt(&store, domain, record, pause.min(ATTEMPT_TIME_MAX)).await,
                Err(error) => tracing::debug!(domain, error = chain(&*error), "no order of a certificate has begun"),
            }
        }
    }
}

/// The record of a domain for which this host should begin an attempt.
fn record_needing_attempt(store: &Store, state: &State, domain: &str) -> Option<Record> {
    if !store.machines.directory.replica.group.leads() || ordering_obstacle(state).is_some() {
        return None;
    }
    store
        .decrypt_record(secret(state, domain))
        .ok()
        .filter(|record| record.wants_attempt(&store.settings().url, store.now_s()))
}

/// Records that an attempt begins. Returns the time until the next one.
async fn begin_attempt(store: &Store, domain: &str) -> Result<(Record, Duration)> {
    let state = store.current_state().await?;
    let writes = &store.machines.directory.replica.writes;
    let mut record = record_needing_attempt(store, &state, domain).context("it is no longer wanted")?;
    if record.account.is_empty() {
        // CAs also limit the rate of new accounts, so all domains share one.
        let other = secrets(&state).find_map(|other| store.decrypt_record(Some(other)).ok());
        record.account = match other {
            Some(other) => other.account,
            None => Key::generate_pkcs8()?.1.secret_pkcs8_der().to_vec(),
        };
    }
    let pause = record.begin(store.settings(), store.now_s());
    // Not forwarded: a domain's first record would overwrite that of a newer leader.
    let stored = writes.submit_if_leader(store.put_command(&state, domain, &record)?, writes.deadline(None)).await;
    stored.context("this host no longer leads")??;
    Ok((record, pause))
}

/// Orders a certificate within the time `limit`, and stores the outcome, retrying until the directory answers.
async fn run_attempt(store: &Store, domain: &str, mut record: Record, limit: Duration) {
    tracing::info!(domain, attempt = record.attempts, "ordering a certificate");
    let link = CaClient::new(&store.settings().url);
    // The library panics at a malformed URL in a CA's directory.
    let ordered = AssertUnwindSafe(order(store, link.clone(), domain, &record)).catch_unwind();
    let outcome = match timeout(limit, ordered).await {
        Ok(Ok(outcome)) => outcome,
        Ok(Err(_)) => Err(anyhow!("the CA's answer is malformed")),
        Err(_) => Err(anyhow!("the CA has not completed the order within {} s", limit.as_secs())),
    };
    match outcome {
        Ok(certificate) => {
            record.succeed(certificate, store.settings());
            tracing::info!(domain, "the CA has issued a certificate");
        }
        Err(error) => {
            record.fail(&chain(&*error), store.now_s() + link.retry_after_s());
            tracing::warn!(domain, why = record.failure.as_str(), "the order of a certificate has failed");
        }
    }
    while let Err(error) = store.update(domain, &record).await {
        tracing::debug!(domain, error = chain(&*error), "the outcome of an order is not stored yet");
        sleep(POLL_INTERVAL).await;
    }
}
