//! Warnings and metrics of the cluster's tokens, and of the keys that this host fetches from the issuers of JWTs.

use std::sync::Arc;

use telegraft_server_access::{expiry::DueTokens, issuers::Issuers};
use telegraft_server_base::telemetry::page::{Page, labels};
use telegraft_server_cluster::machines::{
    Feature, Machines,
    problems::{Problems, ReportScope},
};

/// Reports tokens that expire, and issuers that fail.
pub struct Access(pub Arc<Issuers>);

impl Feature for Access {
    fn report(&self, machines: &Machines, subject: ReportScope<'_>, problems: &mut Problems) {
        let host = &machines.shared().host;
        match subject {
            ReportScope::Host => problems.warnings.extend(self.0.alarms()),
            ReportScope::Cluster => problems
                .warnings
                .extend(DueTokens::find(&host.directory.current(), host.settings.access.expiry_alarm).alarms()),
            ReportScope::Machine(_) => {}
        }
    }

    fn metrics(&self, machines: &Machines, page: &mut Page) {
        let host = &machines.shared().host;
        let directory = host.directory.current();
        let due = DueTokens::find(&directory, host.settings.access.expiry_alarm);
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
        let failing = self.0.fetch_failures().map(|(issuer, failure)| {
            (labels(&[("issuer", &issuer.issuer), ("audience", &issuer.audience)]), u64::from(failure.is_some()))
        });
        page.add_labeled_metric(
            "telegraft_issuer_failing",
            "1 if the newest attempt to fetch an issuer's keys has failed; `telegraft status` says why.",
            failing,
        );
    }
}
