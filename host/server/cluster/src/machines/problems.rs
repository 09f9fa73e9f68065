//! What features tell operators, through `telegraft status` and the console.

use telegraft_conditions::{Condition, Margin};
use telegraft_proto::v1::CheckedBackups;

use super::Machine;

/// What a feature is asked about.
#[derive(Clone, Copy)]
pub enum ReportScope<'m> {
    /// This host.
    Host,
    /// The cluster. All hosts know its problems, so only the directory's leader asks.
    Cluster,
    /// A machine. All of its replicas know its problems, so only the leader shows them.
    Machine(&'m Machine),
}

/// The problems of a [`ReportScope`].
#[derive(Default)]
pub struct Problems {
    /// What is wrong.
    pub conditions: Vec<Condition>,
    /// How many more failures the cluster can take. Only healing sets it, for [`ReportScope::Host`].
    pub margin: Option<Margin>,
    /// Up to which moments machines can be restored. Only backups set it, for [`ReportScope::Host`].
    pub checked_backups: Option<CheckedBackups>,
}

impl Problems {
    /// Reports a condition.
    pub fn add(&mut self, condition: Condition) {
        self.conditions.push(condition);
    }
}
