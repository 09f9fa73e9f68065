//! The controller that gives this host's client port the certificates and challenges of the directory.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result};
use bytes::Bytes;
use parking_lot::Mutex;
use telegraft_conditions::{Condition, kinds::projects::DOMAIN_CERTIFICATE_UNREADABLE};
use telegraft_config::tls::credentials::acme_challenge_config;
use telegraft_server_controllers::{Controller, Next, Progress, Scope, Spec};
use telegraft_server_transport::names::DomainCertificate;

use crate::{
    conditions::renewal_condition,
    record::{Certificate, Record},
    store::{DomainKey, Store, secret},
};

/// The controller's name.
pub const NAME: &str = "certificate_loading";
/// Interval at which the log says that a certificate is due, for as long as it is.
const WARNING_INTERVAL: Duration = Duration::from_hours(1);
/// Longest pause after a failure. A missing key of secrets may arrive without a change of the directory.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(1);

/// Loads the directory's certificates into the client port.
pub struct CertificateLoader {
    store: Store,
    loaded: Mutex<BTreeMap<String, LoadedRecord>>,
    /// The domains whose certificates are ordered, as of the last scan. Finding them reads all projects.
    ordered: Mutex<Vec<DomainKey>>,
}

/// The record that the port has of a domain.
struct LoadedRecord {
    record: Record,
    encrypted: Option<Bytes>,
    /// When the certificate was last found in order, or last named in the log.
    quiet_since: Instant,
}

impl Controller for CertificateLoader {
    type Key = DomainKey;

    fn spec(&self) -> Spec {
        Spec::new(NAME, Scope::Host)
            .scan_on_change(self.store.host.directory.subscribe())
            .scan_every(WARNING_INTERVAL / 6)
            .retry_pause_max(RETRY_PAUSE_MAX)
            .fails_as(&DOMAIN_CERTIFICATE_UNREADABLE)
    }

    fn keys(&self) -> Vec<DomainKey> {
        // A domain that is no longer ordered gets a last step, which unloads it.
        let mut keys: BTreeSet<DomainKey> = self.loaded.lock().keys().cloned().map(DomainKey).collect();
        let ordered = self.store.domains();
        keys.extend(ordered.iter().cloned());
        *self.ordered.lock() = ordered;
        keys.into_iter().collect()
    }

    async fn reconcile(&self, key: &DomainKey, _: &Progress) -> Result<Next> {
        let domain = &key.0;
        if !self.ordered.lock().contains(key) {
            self.unload(domain);
            return Ok(Next::AtNextScan);
        }
        self.load(domain).with_context(|| format!("the certificate of {domain} cannot be loaded"))?;
        self.warn_if_overdue(domain);
        Ok(Next::AtNextScan)
    }
}

impl CertificateLoader {
    pub fn new(store: Store) -> Self {
        Self { store, loaded: Mutex::default(), ordered: Mutex::default() }
    }

    /// One condition for each domain whose loaded certificate is missing or due.
    pub fn conditions(&self) -> Vec<Condition> {
        let loaded = self.loaded.lock();
        loaded.iter().filter_map(|(domain, loaded)| renewal_condition(&self.store, domain, &loaded.record)).collect()
    }

    /// Gives the port the domain's certificate and challenge if their secret has changed. After a failure, the port
    /// keeps what it has.
    fn load(&self, domain: &str) -> Result<()> {
        let Some(tls) = self.store.host.ports.client.tls() else { return Ok(()) };
        let state = self.store.host.directory.current();
        let secret = secret(&state, domain);
        let encrypted = secret.map(|secret| secret.encrypted.clone());
        let mut loaded = self.loaded.lock();
        if loaded.get(domain).is_some_and(|earlier| earlier.encrypted == encrypted) {
            return Ok(());
        }
        let record = self.store.decrypt_record(secret)?;
        let certificate = record.certificate.as_ref().map(Certificate::public).transpose()?;
        let challenge = record.challenge.map(|digest| acme_challenge_config(domain, &digest)).transpose()?;
        tls.names.set_certificate(domain, DomainCertificate { certificate, challenge });
        let quiet_since = loaded.get(domain).map_or_else(Instant::now, |earlier| earlier.quiet_since);
        loaded.insert(domain.to_owned(), LoadedRecord { record, encrypted, quiet_since });
        Ok(())
    }

    /// Takes a domain away from the port. Its secret stays, so that it needs no new order if it returns.
    fn unload(&self, domain: &str) {
        if let Some(tls) = self.store.host.ports.client.tls() {
            tls.names.remove(domain);
        }
        self.loaded.lock().remove(domain);
    }

    fn warn_if_overdue(&self, domain: &str) {
        let mut all = self.loaded.lock();
        let Some(loaded) = all.get_mut(domain) else { return };
        if let Some(condition) = renewal_condition(&self.store, domain, &loaded.record) {
            if loaded.quiet_since.elapsed() < WARNING_INTERVAL {
                return;
            }
            tracing::warn!("{}", condition.message);
        }
        loaded.quiet_since = Instant::now();
    }
}
