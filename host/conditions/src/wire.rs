//! The form in which conditions reach `telegraft status` and the console (`telegraft.proto`).

use std::time::{SystemTime, UNIX_EPOCH};

use telegraft_proto::v1;

use crate::{
    condition::{Condition, Subject},
    kind::Severity,
    margin::Margin,
};

/// A time in microseconds since the Unix epoch.
#[must_use]
pub fn micros_since_epoch(time: SystemTime) -> u64 {
    u64::try_from(time.duration_since(UNIX_EPOCH).unwrap_or_default().as_micros()).unwrap_or(u64::MAX)
}

impl Subject {
    /// The name of the subject's type in replies and in `--json`.
    #[must_use]
    pub const fn type_name(&self) -> &'static str {
        match self {
            Self::Cluster => "cluster",
            Self::Host | Self::Peer(_) => "host",
            Self::Machine(_) => "machine",
            Self::Project(_) => "project",
            Self::Rollout(_) => "rollout",
            Self::Webhook(_) => "webhook",
            Self::Domain(_) => "domain",
            Self::Issuer(_) => "issuer",
            Self::Setting(_) => "setting",
        }
    }

    /// The subject's id or name, if the host `reporter_id` reports it.
    fn identifier(&self, reporter_id: u64) -> String {
        match self {
            Self::Cluster => String::new(),
            Self::Host => reporter_id.to_string(),
            Self::Peer(number) | Self::Rollout(number) => number.to_string(),
            Self::Machine(name)
            | Self::Project(name)
            | Self::Webhook(name)
            | Self::Domain(name)
            | Self::Issuer(name)
            | Self::Setting(name) => name.clone(),
        }
    }
}

impl Condition {
    /// The condition as the host `reporter_id` sends it. It carries its kind's severity and action, because the
    /// receiver may be older and not know the kind.
    #[must_use]
    pub fn to_wire(&self, reporter_id: u64) -> v1::Condition {
        v1::Condition {
            kind: self.kind.name.to_owned(),
            severity: v1::Severity::from(self.kind.severity).into(),
            subject_type: self.subject.type_name().to_owned(),
            subject: self.subject.identifier(reporter_id),
            since_us: self.since.map_or(0, micros_since_epoch),
            message: self.message.clone(),
            action: self.kind.action.to_owned(),
            runbook: self.kind.runbook.to_owned(),
            machine: String::new(),
        }
    }
}

impl From<Severity> for v1::Severity {
    fn from(severity: Severity) -> Self {
        match severity {
            Severity::Info => Self::Info,
            Severity::Warning => Self::Warning,
            Severity::Error => Self::Error,
            Severity::Critical => Self::Critical,
        }
    }
}

impl From<v1::Severity> for Severity {
    fn from(severity: v1::Severity) -> Self {
        match severity {
            v1::Severity::Info => Self::Info,
            v1::Severity::Warning => Self::Warning,
            // A severity that only a newer release knows must not pass as harmless.
            v1::Severity::Error | v1::Severity::Unspecified => Self::Error,
            v1::Severity::Critical => Self::Critical,
        }
    }
}

impl From<Margin> for v1::Margin {
    fn from(Margin { hosts, zones, weakest_machines, weakest_count, machines_without_majority }: Margin) -> Self {
        Self { hosts, zones, weakest_machines, weakest_count, machines_without_majority }
    }
}
