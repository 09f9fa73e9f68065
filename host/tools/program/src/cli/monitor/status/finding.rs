//! One condition as the command holds it: reported by hosts, or found by comparing their replies.

use telegraft_conditions::{Condition, Kind, Severity, Subject};
use telegraft_proto::v1;

/// One condition of the cluster. It has the form of the hosts' replies, because a newer host may report kinds that this
/// command does not know.
#[derive(Clone, Debug, PartialEq)]
pub struct Finding {
    /// What is wrong.
    pub condition: v1::Condition,
    /// The hosts that report it, in ascending order.
    pub reporters: Vec<u64>,
    /// Whether the command has found it, and written its message.
    pub is_own: bool,
    /// Whether it may pass within a moment, such as a member that is still joining.
    pub is_transient: bool,
    /// Whether the message of another finding says the same.
    pub is_redundant: bool,
}

impl Finding {
    /// A condition that the command has found.
    pub fn new(kind: &'static Kind, subject: Subject, message: impl Into<String>) -> Self {
        let condition = Condition::new(kind, subject, message).to_wire(0);
        Self { condition, reporters: Vec::new(), is_own: true, is_transient: false, is_redundant: false }
    }

    /// A condition that the command has found among the replicas of a machine.
    pub fn in_machine(kind: &'static Kind, machine: &str, message: impl Into<String>) -> Self {
        let mut finding = Self::new(kind, Subject::Machine(machine.to_owned()), message);
        machine.clone_into(&mut finding.condition.machine);
        finding
    }

    /// A condition that the host `id` reports.
    pub fn reported_by(id: u64, condition: v1::Condition) -> Self {
        Self { condition, reporters: vec![id], is_own: false, is_transient: false, is_redundant: false }
    }

    /// The same finding, as one that may pass within a moment.
    pub fn transient(self) -> Self {
        Self { is_transient: true, ..self }
    }

    /// Whether it is of this kind.
    pub fn has_kind(&self, kind: &Kind) -> bool {
        self.condition.kind == kind.name
    }

    /// How much it matters.
    pub fn severity(&self) -> Severity {
        self.condition.severity().into()
    }

    /// Whether the command fails because of it.
    pub fn fails_status(&self) -> bool {
        self.severity().fails_status()
    }

    /// The id of the host that it is about, if it is about one.
    pub fn subject_host(&self) -> Option<u64> {
        if self.condition.subject_type == Subject::Host.type_name() {
            self.condition.subject.parse().ok()
        } else {
            None
        }
    }

    /// Whether it is about the whole cluster.
    pub fn is_about_cluster(&self) -> bool {
        self.condition.subject_type == Subject::Cluster.type_name()
    }

    /// Takes over the reporters of a finding that means the same, and its onset if that is earlier.
    pub fn absorb(&mut self, other: &Self) {
        self.reporters.extend(&other.reporters);
        self.reporters.sort_unstable();
        self.reporters.dedup();
        let known_onsets = [self.condition.since_us, other.condition.since_us].into_iter().filter(|time| *time > 0);
        self.condition.since_us = known_onsets.min().unwrap_or_default();
    }
}

/// Adds the `reported` findings to the command's `own`. The command sees all hosts at once, so its message takes the
/// place of those with the same kind and subject.
pub fn merge(mut own: Vec<Finding>, reported: Vec<Finding>) -> Vec<Finding> {
    let mut others = Vec::new();
    for finding in reported {
        let is_same = |known: &&mut Finding| {
            known.condition.kind == finding.condition.kind && known.condition.subject == finding.condition.subject
        };
        match own.iter_mut().find(is_same) {
            Some(known) => known.absorb(&finding),
            None => others.push(finding),
        }
    }
    own.extend(others);
    own
}
