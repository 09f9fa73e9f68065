//! Gives this host's client port the certificates and challenges of the directory, and says which certificates are due.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant, UNIX_EPOCH},
};

use anyhow::Result;
use bytes::Bytes;
use parking_lot::Mutex;
use telegraft_config::tls::{credentials::acme_challenge_config, pem::format_date};
use telegraft_directory::State;
use telegraft_ports::chain;
use telegraft_server_base::process::periodic;
use telegraft_server_transport::names::{AcmeDomains, DomainCertificate};

use crate::{
    driver::{POLL_INTERVAL, ordering_obstacle},
    record::{Certificate, Record},
    store::{Store, secret},
};

/// Interval at which the log has the warnings, while there are any.
const WARNING_INTERVAL: Duration = Duration::from_secs(3_600);

/// Loads the directory's certificates into the client port. Holds a warning for each domain whose certificate is due.
#[derive(Default)]
pub struct CertificateLoader(Mutex<Vec<String>>);

/// The record that the port has of a domain, and its encrypted form.
#[derive(Default)]
struct LoadedRecord {
    record: Record,
    encrypted: Option<Bytes>,
}

impl CertificateLoader {
    pub fn warnings(&self) -> Vec<String> {
        self.0.lock().clone()
    }

    /// Runs as long as the host. The keys of secrets and the time change without a new state, so it also polls.
    pub async fn run(self: Arc<Self>, store: Store) {
        let host = &store.machines.shared().host;
        let Some(tls) = host.ports.client.tls() else { return };
        let mut states = host.directory.subscribe();
        let mut quiet_since = Instant::now();
        let mut records: BTreeMap<String, LoadedRecord> =
            store.settings().domains.iter().map(|domain| (domain.clone(), LoadedRecord::default())).collect();
        loop {
            let state = states.borrow_and_update().clone();
            let mut warnings = Vec::new();
            for (domain, loaded) in &mut records {
                let warning = match loaded.refresh(&store, &state, domain, &tls.names) {
                    Ok(()) => warning(&store, &state, &loaded.record),
                    Err(error) => Some(format!("cannot be loaded: {}", chain(&*error))),
                };
                warnings
                    .extend(warning.map(|text| format!("the certificate of {domain} {text} (docs/operating/tls.md)")));
            }
            if warnings.is_empty() || quiet_since.elapsed() >= WARNING_INTERVAL {
                quiet_since = Instant::now();
                warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
            }
            *self.0.lock() = warnings;
            tokio::select! {
                changed = states.changed() => if changed.is_err() { return },
                () = periodic::wait(POLL_INTERVAL) => {}
            }
        }
    }
}

impl LoadedRecord {
    /// Gives the port the domain's certificate and challenge if their secret has changed. After a failure, the port
    /// keeps what it has.
    fn refresh(&mut self, store: &Store, state: &State, domain: &str, names: &AcmeDomains) -> Result<()> {
        let secret = secret(state, domain);
        let encrypted = secret.map(|secret| secret.encrypted.clone());
        if encrypted != self.encrypted {
            let record = store.decrypt_record(secret)?;
            let certificate = record.certificate.as_ref().map(Certificate::public).transpose()?;
            let challenge = record.challenge.map(|digest| acme_challenge_config(domain, &digest)).transpose()?;
            names.set_certificate(domain, DomainCertificate { certificate, challenge });
            *self = Self { record, encrypted };
        }
        Ok(())
    }
}

/// Says what is wrong with a certificate that is due, and what happens next.
fn warning(store: &Store, state: &State, record: &Record) -> Option<String> {
    let now_s = store.now_s();
    if !record.is_due(&store.settings().url, now_s) {
        return None;
    }
    let format_time = |seconds| format_date(UNIX_EPOCH.checked_add(Duration::from_secs(seconds)).unwrap_or(UNIX_EPOCH));
    let condition = match &record.certificate {
        None => "is missing".to_owned(),
        Some(certificate) if certificate.expires_s <= now_s => {
            format!("expired at {}", format_time(certificate.expires_s))
        }
        Some(certificate) => format!("is due for renewal, and expires at {}", format_time(certificate.expires_s)),
    };
    let next = format_time(record.next_s);
    Some(match (ordering_obstacle(state), record.failure.as_str()) {
        (Some(why), _) => format!("{condition}: {why}"),
        _ if record.attempts == 0 => {
            format!("{condition}: an order begins soon, if all hosts have these `tls.acme` settings")
        }
        (None, "") => format!("{condition}: an order has begun, and is repeated at {next} if necessary"),
        (None, why) => format!("{condition}: an order has failed, and is repeated at {next}: {why}"),
    })
}
