//! The certificates that a cluster orders by ACME (docs/operating/tls.md). The directory's leader orders them, and
//! every host presents them and answers the CA's challenges. All that they share is in one secret for each domain, so
//! backups, restores and a new key of secrets need nothing of this crate.
//!
//! | file | owns |
//! |---|---|
//! | `record` | what is known of a domain, and when its next attempt is due |
//! | `store` | the records as secrets of the directory |
//! | `driver` | who makes an attempt, and the record of its outcome |
//! | `order`, `ca_client` | one attempt's steps; its HTTP requests |
//! | `certificate_sync` | what this host presents, and tells operators |

#![deny(unsafe_code)]

mod ca_client;
mod certificate_sync;
mod driver;
mod order;
mod record;
mod store;

use std::sync::Arc;

use telegraft_server_base::{process::faults::spawn_task, telemetry::page::Page};
use telegraft_server_cluster::machines::{
    Feature, Machines,
    problems::{Problems, ReportScope},
};
use telegraft_server_outside::keys::KeyFile;

use self::{certificate_sync::CertificateLoader, store::Store};

/// The certificates of `tls.acme.domains`.
pub struct Certificates {
    keys: Arc<KeyFile>,
    served: Arc<CertificateLoader>,
}

impl Certificates {
    /// Creates the feature, whose records these keys encrypt.
    pub fn new(keys: Arc<KeyFile>) -> Arc<Self> {
        Arc::new(Self { keys, served: Arc::default() })
    }
}

impl Feature for Certificates {
    fn start(self: Arc<Self>, machines: &Arc<Machines>) {
        let store = Store { machines: machines.clone(), keys: self.keys.clone() };
        let faults = &machines.shared().faults;
        if !store.settings().domains.is_empty() {
            spawn_task("certificates", faults.clone(), self.served.clone().run(store.clone()));
            spawn_task("orders of certificates", faults.clone(), driver::drive(store));
        }
    }

    fn report(&self, _: &Machines, subject: ReportScope<'_>, problems: &mut Problems) {
        // Each host says so, because a caller from outside may reach only one.
        if let ReportScope::Host = subject {
            problems.warnings.extend(self.served.warnings());
        }
    }

    fn metrics(&self, _: &Machines, page: &mut Page) {
        let help = "Domains of `tls.acme.domains` whose certificate is missing, or due for renewal.";
        page.add_rows([("tls_certificates_due", help, self.served.warnings().len() as u64)]);
    }
}
