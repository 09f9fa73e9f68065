//! Chooses a handshake's certificate by the name that the client asks for.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use rustls::ServerConfig;
use telegraft_config::tls::credentials::{Credentials, PublicCertificate};
use tokio::{sync::watch, time::timeout};

/// How long a CA's handshake waits for its challenge. The CA may be faster than this host's copy of the directory.
const CHALLENGE_WAIT_MAX: Duration = Duration::from_secs(5);

/// What a host presents for a domain whose certificate the cluster orders.
#[derive(Default)]
pub struct DomainCertificate {
    /// The newest certificate.
    pub certificate: Option<PublicCertificate>,
    /// The answer to the CA's challenge, during an order.
    pub challenge: Option<Arc<ServerConfig>>,
}

/// The domains whose certificates the cluster orders.
pub struct AcmeDomains(watch::Sender<BTreeMap<String, DomainCertificate>>);

impl AcmeDomains {
    pub(crate) fn new(domains: &[String]) -> Self {
        Self(watch::Sender::new(domains.iter().map(|domain| (domain.clone(), DomainCertificate::default())).collect()))
    }

    /// Replaces what new connections to a domain get.
    pub fn set_certificate(&self, domain: &str, ordered: DomainCertificate) {
        self.0.send_modify(|all| {
            all.insert(domain.to_owned(), ordered);
        });
    }

    /// Forgets a domain whose certificate the cluster no longer orders.
    pub fn remove(&self, domain: &str) {
        self.0.send_if_modified(|all| all.remove(domain).is_some());
    }

    /// The TLS configuration for a client that asks for the server name `name`.
    pub(crate) fn server_config(&self, credentials: &Credentials, name: &str) -> Arc<ServerConfig> {
        let all = self.0.borrow();
        credentials.server_for(name, all.get(name).and_then(|one| one.certificate.as_ref()))
    }

    /// The TLS configuration that answers a CA's challenge for `name`. Waits a moment if the name is one of the domains
    /// but has no challenge yet. `None` if no order is under way.
    pub(crate) async fn challenge_config(&self, name: &str) -> Option<Arc<ServerConfig>> {
        let mut changes = self.0.subscribe();
        let known = changes.wait_for(|all| all.get(name).is_none_or(|one| one.challenge.is_some()));
        let all = timeout(CHALLENGE_WAIT_MAX, known).await.ok()?.ok()?;
        all.get(name)?.challenge.clone()
    }
}
