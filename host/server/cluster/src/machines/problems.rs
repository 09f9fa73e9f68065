//! [`Problems`]: what features tell operators, through `telegraft status` and the console. Each text says what to do.

use std::collections::BTreeMap;

/// What the features of a host report at one moment.
#[derive(Default)]
pub struct Problems {
    /// Warnings about this host.
    pub of_host: Vec<String>,
    /// Warnings about the cluster. All hosts know them, so only the directory's leader shows them.
    pub of_cluster: Vec<String>,
    of_machines: BTreeMap<u64, OfMachine>,
}

/// What they report of one machine. All of its replicas know that, so only the leader shows it.
#[derive(Clone, Default)]
pub struct OfMachine {
    /// What does not continue by itself.
    pub troubles: Vec<String>,
    /// What waits or is retried. Nothing is lost yet.
    pub warnings: Vec<String>,
}

impl Problems {
    /// Adds something of a group's machine that does not continue by itself.
    pub fn trouble(&mut self, group: u64, text: String) {
        self.of_machines.entry(group).or_default().troubles.push(text);
    }

    /// Adds something of a group's machine that waits or is retried.
    pub fn warning(&mut self, group: u64, text: String) {
        self.of_machines.entry(group).or_default().warnings.push(text);
    }

    /// What was added for a group's machine, if anything.
    pub fn of_machine(&self, group: u64) -> Option<&OfMachine> {
        self.of_machines.get(&group)
    }
}
