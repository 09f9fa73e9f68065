//! The conditions of tokens, issuers, keys, TLS and configuration, and the metrics of tokens and issuers.

use std::sync::Arc;

use telegraft_conditions::{Condition, Subject, kinds::security::HOST_EXPOSED};
use telegraft_server_access::{credentials::Authenticator, expiry::DueTokens};
use telegraft_server_base::telemetry::page::{Page, labels};
use telegraft_server_cluster::machines::{
    Feature, Machines,
    problems::{Problems, ReportScope},
};

/// Reports what is wrong with credentials, and with the configuration that protects the hosts.
pub struct Access(pub Arc<Authenticator>);

impl Feature for Access {
    fn report(&self, machines: &Machines, subject: ReportScope<'_>, problems: &mut Problems) {
        let host = &machines.host;
        match subject {
            ReportScope::Host => {
                problems.conditions.extend(self.0.conditions(&host.directory.current()));
                problems.conditions.extend(host.live.conditions());
                for tls in host.ports.all().into_iter().filter_map(|port| port.tls()) {
                    problems.conditions.extend(tls.conditions());
                }
                for exposure in host.live_settings().exposures() {
                    problems.add(Condition::new(&HOST_EXPOSED, Subject::Host, exposure));
                }
            }
            ReportScope::Cluster => {
                let directory = host.directory.current();
                problems
                    .conditions
                    .extend(DueTokens::find(&directory, host.live_settings().access.expiry_alarm).conditions());
                problems.conditions.extend(host.configuration_differences());
            }
            ReportScope::Machine(_) => {}
        }
    }

    fn metrics(&self, machines: &Machines, page: &mut Page) {
        let host = &machines.host;
        let directory = host.directory.current();
        let due = DueTokens::find(&directory, host.live_settings().access.expiry_alarm);
        let help =
            "Tokens of the cluster that expire within access.expiry_alarm, and are in the last quarter of their life.";
        page.add_rows([
            ("tokens_expiring", help, due.expiring.len() as u64),
            (
                "tokens_expired",
                "Tokens of the cluster that have expired, and were not revoked.",
                due.expired.len() as u64,
            ),
        ]);
        let failing = self.0.issuers.fetch_failures().into_iter().map(|(issuer, failure)| {
            (labels(&[("issuer", &issuer.issuer), ("audience", &issuer.audience)]), u64::from(failure.is_some()))
        });
        page.add_labeled_metric(
            "telegraft_issuer_failing",
            "1 if the newest attempt to fetch an issuer's keys has failed; `telegraft status` says why.",
            failing,
        );
    }
}
