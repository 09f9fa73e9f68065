//! What features tell operators, through `telegraft status` and the console.

use telegraft_conditions::Condition;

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

/// The problems of a [`ReportScope`]. Each text says what to do.
#[derive(Default)]
pub struct Problems {
    /// What is wrong.
    pub conditions: Vec<Condition>,
    /// What does not continue by itself. For a machine, `telegraft status` then fails.
    pub troubles: Vec<String>,
    /// What waits or is retried. Nothing is lost yet, so `telegraft status` prints it as a note.
    pub warnings: Vec<String>,
}

impl Problems {
    /// Reports a condition.
    pub fn add(&mut self, condition: Condition) {
        self.conditions.push(condition);
    }

    /// All texts, with the troubles first.
    pub fn all(mut self) -> Vec<String> {
        self.troubles.append(&mut self.warnings);
        self.troubles
    }
}
