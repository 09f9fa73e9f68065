//! The certificates that a cluster orders by ACME (docs/operating/public-certificates.md). One host at a time orders them, and
//! every host presents them and answers the CA's challenges. All that they share is in one secret for each domain, so
//! backups, restores and a new key of secrets need nothing of this crate.
//!
//! | file | owns |
//! |---|---|
//! | `domains` | which domains get a certificate |
//! | `record` | what is known of a domain, and when its next attempt is due |
//! | `store` | the records as secrets of the directory |
//! | `driver` | the duty of making attempts, and the record of their outcomes |
//! | `order`, `ca_client` | one attempt's steps; its HTTP requests |
//! | `certificate_sync` | what this host presents |
//! | `conditions` | what it tells operators |

#![deny(unsafe_code)]

mod ca_client;
mod certificate_sync;
mod conditions;
mod domains;
mod driver;
mod order;
mod record;
mod store;

use std::{
    collections::BTreeSet,
    sync::{Arc, OnceLock},
    time::Instant,
};

use telegraft_server_base::telemetry::page::Page;
use telegraft_server_cluster::machines::{
    Feature, Machines,
    problems::{Problems, ReportScope},
};
use telegraft_server_outside::keys::KeyFile;

use self::{certificate_sync::CertificateLoader, driver::CertificateOrders, store::Store};

/// The certificates that the cluster orders.
pub struct Certificates {
    keys: Arc<KeyFile>,
    /// Set at the start.
    loader: OnceLock<Arc<CertificateLoader>>,
}

impl Certificates {
    /// Creates the feature, whose records these keys encrypt.
    pub fn new(keys: Arc<KeyFile>) -> Arc<Self> {
        Arc::new(Self { keys, loader: OnceLock::new() })
    }
}

impl Feature for Certificates {
    fn start(self: Arc<Self>, machines: &Arc<Machines>) {
        let store = Store {
            host: machines.host.clone(),
            directory: machines.directory.clone(),
            keys: self.keys.clone(),
            started_at: Instant::now(),
        };
        let loader = self.loader.get_or_init(|| Arc::new(CertificateLoader::new(store.clone())));
        machines.controllers.start_shared(loader.clone());
        machines.controllers.start(CertificateOrders::new(store));
    }

    fn report(&self, machines: &Machines, subject: ReportScope<'_>, problems: &mut Problems) {
        // Each host says so, because a caller from outside may reach only one.
        if let ReportScope::Host = subject {
            let due = self.loader.get().into_iter().flat_map(|loader| loader.conditions());
            due.chain(conditions::uncovered_domains(&machines.host)).for_each(|condition| problems.add(condition));
        }
    }

    fn metrics(&self, machines: &Machines, page: &mut Page) {
        let due = self.loader.get().into_iter().flat_map(|loader| loader.conditions()).map(|due| due.subject);
        let unreadable = machines.controllers.failures_of(certificate_sync::NAME).into_iter().map(|one| one.subject);
        let domains: BTreeSet<_> = due.chain(unreadable).collect();
        let help = "Domains whose certificate the cluster orders, and which is missing or due for renewal.";
        page.add_rows([("tls_certificates_due", help, domains.len() as u64)]);
    }
}
