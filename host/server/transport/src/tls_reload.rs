//! The controller that reads the ports' TLS files again, and logs the certificates that expire. It compares files by
//! their content, which also notices a folder or a link that was replaced.

use std::time::Duration;

use telegraft_conditions::{Subject, kinds::security::TLS_FILES_UNUSABLE};
use telegraft_ports::overdue::{self, WaitKind};
use telegraft_server_controllers::{Cancellation, Controller, Next, Progress, Scope, Spec};
use tokio::task::spawn_blocking;

use crate::port_tls::{AllPorts, FILES_SETTLING_TIME, PortTls, Reload};

/// Interval at which the files are read.
const INTERVAL: Duration = Duration::from_secs(1);

/// Reloads one port in each step. Steps do not overlap, because each compares its CAs with those of the other ports.
pub(crate) struct TlsReload(pub(crate) AllPorts);

fn key_of(tls: &PortTls) -> Subject {
    Subject::Setting(format!("tls.{}", tls.port))
}

impl Controller for TlsReload {
    type Key = Subject;

    fn spec(&self) -> Spec {
        let spec = Spec::new("tls_files", Scope::Host)
            .cancellation(Cancellation::Never)
            .retry_pause_max(INTERVAL)
            .tolerated_failures(0)
            .fails_as(&TLS_FILES_UNUSABLE);
        if self.0.iter().any(Option::is_some) { spec.scan_every(INTERVAL) } else { spec }
    }

    fn keys(&self) -> Vec<Subject> {
        self.0.iter().flatten().map(|tls| key_of(tls)).collect()
    }

    async fn reconcile(&self, key: &Subject, _: &Progress) -> anyhow::Result<Next> {
        let Some(tls) = self.0.iter().flatten().find(|tls| key_of(tls) == *key).cloned() else {
            return Ok(Next::AtNextScan);
        };
        let all = self.0.clone();
        let reload = spawn_blocking(move || {
            let _wait = overdue::begin(WaitKind::KeyFiles);
            let reload = tls.reload_if_settled(&all);
            tls.warn_of_expiry();
            reload
        });
        Ok(match reload.await?? {
            Reload::Done => Next::AtNextScan,
            Reload::Unsettled => Next::Postponed(FILES_SETTLING_TIME),
        })
    }
}
