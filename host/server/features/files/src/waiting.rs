//! The bytes of deleted files that are still in a project's storage, and why.

use std::{
    collections::BTreeMap,
    fmt,
    time::{Duration, UNIX_EPOCH},
};

use telegraft_conditions::{Condition, Subject, kinds::projects::DELETED_FILES_KEPT};
use telegraft_config::tls::pem::format_date;
use telegraft_ports::sizes::format_size;

/// Why a deleted file stays.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    /// `keep_deleted` has not passed.
    KeepDeleted,
    /// A rollback to a kept state would attach it again.
    Rollback,
    /// A scheduled backup leads to a state with it.
    Backup,
    /// Its machine is dropped, and still has scheduled backups.
    DroppedMachine,
    /// Its machine waits for a release.
    HeldMachine,
    /// A restored machine of this cluster claims it.
    RestoredMachine,
    /// A machine of another cluster claims it.
    OtherCluster { cluster: String, lease_end_us: Option<u64> },
}

impl Reason {
    /// All values of [`Self::label`].
    pub const LABELS: [&str; 7] =
        ["keep_deleted", "rollback", "backup", "dropped_machine", "held_machine", "restored_machine", "other_cluster"];

    /// The reason's name in the metric.
    fn label(&self) -> &'static str {
        match self {
            Self::KeepDeleted => "keep_deleted",
            Self::Rollback => "rollback",
            Self::Backup => "backup",
            Self::DroppedMachine => "dropped_machine",
            Self::HeldMachine => "held_machine",
            Self::RestoredMachine => "restored_machine",
            Self::OtherCluster { .. } => "other_cluster",
        }
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::KeepDeleted => write!(formatter, "until `keep_deleted` has passed"),
            Self::Rollback => write!(formatter, "for rollbacks of modules"),
            Self::Backup => write!(formatter, "for scheduled backups"),
            Self::DroppedMachine => write!(formatter, "for the scheduled backups of dropped machines"),
            Self::HeldMachine => write!(formatter, "until held machines are released"),
            Self::RestoredMachine => write!(formatter, "for restored machines"),
            Self::OtherCluster { cluster, lease_end_us: Some(end_us) } => {
                let end = format_date(UNIX_EPOCH.checked_add(Duration::from_micros(*end_us)).unwrap_or(UNIX_EPOCH));
                write!(formatter, "for a claim of the cluster {cluster}, which expires at {end} unless it is renewed")
            }
            Self::OtherCluster { cluster, lease_end_us: None } => write!(
                formatter,
                "for a claim of the cluster {cluster}, which never expires (if that cluster is gone, add it to \
                 `former_clusters`)"
            ),
        }
    }
}

/// What one round has found waiting. A file with several reasons counts for the first.
#[derive(Clone, Debug, Default)]
pub struct WaitingBytes(BTreeMap<Reason, u64>);

impl WaitingBytes {
    pub fn add(&mut self, reason: Reason, bytes: u64) {
        if bytes > 0 {
            let sum = self.0.entry(reason).or_default();
            *sum = sum.saturating_add(bytes);
        }
    }

    /// The bytes whose reason has one of [`Reason::LABELS`].
    pub fn with_label(&self, label: &str) -> u64 {
        let matching = self.0.iter().filter(|(reason, _)| reason.label() == label);
        matching.fold(0, |sum, (_, bytes)| sum.saturating_add(*bytes))
    }

    /// `None` if nothing waits.
    pub fn condition(&self, project: &str) -> Option<Condition> {
        if self.0.is_empty() {
            return None;
        }
        let parts: Vec<String> = self.0.iter().map(|(why, bytes)| format!("{} {why}", format_size(*bytes))).collect();
        let message = format!("the project {project} keeps deleted files: {}", parts.join("; "));
        Some(Condition::new(&DELETED_FILES_KEPT, Subject::Project(project.to_owned()), message))
    }
}
