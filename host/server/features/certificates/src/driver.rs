//! The controller that orders the certificates which are due, one at a time, and records the outcomes. The record
//! decides when a domain may be tried, so neither a retry nor a new owner of the duty shortens a pause.

use std::{panic::AssertUnwindSafe, time::Duration};

use anyhow::{Context as _, Result, anyhow};
use futures::FutureExt as _;
use instant_acme::{Key, Problem};
use telegraft_conditions::kinds::projects::CERTIFICATE_ORDERS_FAILING;
use telegraft_config::settings::AcmeSettings;
use telegraft_directory::State;
use telegraft_ports::chain;
use telegraft_retry::Backoff;
use telegraft_server_controllers::{Cancellation, Controller, Next, Progress, Scope, Spec};
use tokio::time::{sleep, timeout};

use crate::{
    ca_client::CaClient,
    order::order,
    record::Record,
    store::{DomainKey, Store, ordering_obstacle, secret, secrets},
};

/// Interval at which the records are looked at. An operator may end a pause at any time by removing the record.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// The factor by which that interval is longer in a cluster that orders nothing, so that it stays idle.
const IDLE_STRETCH: u32 = 3_600;
/// Time limit of an attempt, unless the next one may begin earlier.
const ATTEMPT_TIME_MAX: Duration = Duration::from_secs(300);

/// Orders the certificates of the whole cluster.
pub struct CertificateOrders {
    store: Store,
}

impl Controller for CertificateOrders {
    type Key = DomainKey;

    fn spec(&self) -> Spec {
        Spec::new("certificate_orders", Scope::Cluster)
            .scan_every(SCAN_INTERVAL)
            .scan_on_change(self.store.host.live.subscribe())
            .retry_pause_max(SCAN_INTERVAL)
            .stall_limit(2 * ATTEMPT_TIME_MAX)
            // The next attempt is minutes away, and another host should make it.
            .tolerated_failures(0)
            // An attempt outlasts its host's duty, because a CA issues only a few certificates for a name in a week.
            .cancellation(Cancellation::Never)
            .fails_as(&CERTIFICATE_ORDERS_FAILING)
    }

    fn scan_stretch(&self) -> u32 {
        if self.store.settings().is_on() { 1 } else { IDLE_STRETCH }
    }

    fn keys(&self) -> Vec<DomainKey> {
        let state = self.store.host.directory.current();
        if ordering_obstacle(&state).is_some() || self.store.delays_first_order(&state) {
            return Vec::new();
        }
        // A record that this host cannot read is listed, so that the duty moves to a host that has the key.
        let is_due = |key: &DomainKey| match self.store.decrypt_record(secret(&state, &key.0)) {
            Ok(record) => record.is_due(&self.store.settings().url, self.store.now_s()),
            Err(_) => true,
        };
        self.store.domains().into_iter().filter(is_due).collect()
    }

    async fn reconcile(&self, key: &DomainKey, progress: &Progress) -> Result<Next> {
        let domain = &key.0;
        let Some((mut record, pause)) = self.begin_attempt(domain).await? else {
            return Ok(Next::Postponed(SCAN_INTERVAL));
        };
        let outcome = self.run_attempt(domain, &mut record, pause.min(ATTEMPT_TIME_MAX)).await;
        progress.advance();
        self.store_outcome(domain, &record).await;
        match outcome {
            Err(error) if !is_verdict_of_ca(&error) => {
                Err(anyhow!("host {} cannot order a certificate: {}", self.store.host.id(), record.failure))
            }
            // The CA would refuse any other host too. The record has its reason, which all hosts report.
            Ok(()) | Err(_) => Ok(Next::AtNextScan),
        }
    }
}

impl CertificateOrders {
    pub fn new(store: Store) -> Self {
        Self { store }
    }

    /// The record of a domain, if an attempt may begin now.
    fn record_needing_attempt(&self, state: &State, domain: &str) -> Result<Option<Record>> {
        let record = self.store.decrypt_record(secret(state, domain))?;
        let is_wanted = record.wants_attempt(&self.store.settings().url, self.store.now_s());
        Ok((is_wanted && ordering_obstacle(state).is_none()).then_some(record))
    }

    /// Records that an attempt begins. Returns the record, and the time until the next attempt. `None` if no attempt
    /// may begin now, or if the directory has not recorded it.
    async fn begin_attempt(&self, domain: &str) -> Result<Option<(Record, Duration)>> {
        let store = &self.store;
        // Asking this host's copy first spares the directory a read in each second of a pause.
        if self.record_needing_attempt(&store.host.directory.current(), domain)?.is_none() {
            return Ok(None);
        }
        let Ok(state) = store.current_state().await else { return Ok(None) };
        let Some(mut record) = self.record_needing_attempt(&state, domain)? else { return Ok(None) };
        if record.account.is_empty() {
            // CAs also limit the rate of new accounts, so all domains share one.
            let other = secrets(&state).find_map(|other| store.decrypt_record(Some(other)).ok());
            record.account = match other {
                Some(other) => other.account,
                None => Key::generate_pkcs8()?.1.secret_pkcs8_der().to_vec(),
            };
        }
        let pause = record.begin(&store.settings(), store.now_s());
        let command = store.put_command(&state, domain, &record)?;
        let writes = &store.directory.replica.writes;
        // Not forwarded: a domain's first record would overwrite that of a newer leader.
        let Some(stored) = writes.submit_if_leader(command, writes.deadline(None)).await else { return Ok(None) };
        stored.context("the directory has not recorded the order")?;
        Ok(Some((record, pause)))
    }

    /// Orders a certificate within the time `limit`, and notes the outcome in `record`.
    async fn run_attempt(&self, domain: &str, record: &mut Record, limit: Duration) -> Result<()> {
        let store = &self.store;
        tracing::info!(domain, attempt = record.attempts, "ordering a certificate");
        // The settings may change during the attempt, which stays with the CA that its record names.
        let settings = AcmeSettings { url: record.asked.clone(), ..store.settings() };
        let link = CaClient::new(&settings.url);
        // The library panics at a malformed URL in a CA's directory.
        let ordered = AssertUnwindSafe(order(store, link.clone(), domain, record)).catch_unwind();
        let outcome = match timeout(limit, ordered).await {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(_)) => Err(anyhow!("the CA's answer is malformed")),
            Err(_) => Err(anyhow!("the CA has not completed the order within {} s", limit.as_secs())),
        };
        match outcome {
            Ok(certificate) => {
                record.succeed(certificate, &settings);
                tracing::info!(domain, "the CA has issued a certificate");
                Ok(())
            }
            Err(error) => {
                record.fail(&chain(&*error), store.now_s() + link.retry_after_s());
                record.failed_host = store.host.id();
                tracing::warn!(domain, why = record.failure.as_str(), "the order of a certificate has failed");
                Err(error)
            }
        }
    }

    /// Stores an attempt's outcome, however long the directory takes. No later step could do that: only this one has
    /// the certificate's key, and the duty may have moved.
    async fn store_outcome(&self, domain: &str, record: &Record) {
        let mut backoff = Backoff::new(SCAN_INTERVAL / 2, 2 * SCAN_INTERVAL);
        while let Err(error) = self.store.update(domain, record).await {
            tracing::debug!(domain, error = chain(&*error), "the outcome of an order is not stored yet");
            sleep(backoff.next_pause()).await;
        }
    }
}

/// Whether the CA has refused an order with a reason, such as a rate limit or a failed challenge.
fn is_verdict_of_ca(error: &anyhow::Error) -> bool {
    error.is::<Problem>() || matches!(error.downcast_ref(), Some(instant_acme::Error::Api(_)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_refusal_by_the_ca_clears_this_host() {
        let problem = || serde_json::from_str::<Problem>(r#"{"type": "rateLimited", "subproblems": []}"#).unwrap();
        assert!(is_verdict_of_ca(&anyhow::Error::new(problem()).context("the name is not verified")));
        assert!(is_verdict_of_ca(&anyhow::Error::new(instant_acme::Error::Api(problem())).context("no account")));
        assert!(!is_verdict_of_ca(&instant_acme::Error::Other("connection refused".into()).into()));
    }
}
