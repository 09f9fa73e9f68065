//! Whether this host is ready for requests: the checks of its machines, and how far they have come since the start.

use std::sync::Arc;

use telegraft_directory::{MAIN_NAME, has_replica};
use telegraft_server_replica::group::checks::Check;
use tokio::sync::watch;

use super::{directory_handle::DirectoryHandle, running::RunningMachines, startup::StartupPhase};

/// The checks behind `/readyz` and the health service. Cheap to clone.
#[derive(Clone)]
pub struct ReadinessChecks {
    directory: DirectoryHandle,
    running: Arc<RunningMachines>,
    /// How far the replicas have come since this host's start.
    pub startup: watch::Sender<StartupPhase>,
}

impl ReadinessChecks {
    pub(super) fn new(directory: DirectoryHandle, running: Arc<RunningMachines>) -> Self {
        Self { directory, running, startup: watch::Sender::default() }
    }

    /// The checks of a machine on this host; `None` if no machine has this name.
    pub fn of_machine(&self, name: &str) -> Option<Vec<Check>> {
        let of_replica = self.of_replica(name);
        let quarantine = self.directory.quarantine_message();
        // A quarantined directory does not know which machines exist.
        if of_replica.is_none() && quarantine.is_none() {
            return None;
        }
        let stopping = self.directory.host.leading.is_stopping().then(|| "this host is stopping".to_owned());
        let mut checks = vec![("host", stopping)];
        checks.extend(of_replica.into_iter().flatten());
        if quarantine.is_some() {
            checks.push(("directory", quarantine));
        }
        Some(checks)
    }

    /// The checks of this host as a whole: those of `main`, and after a start those of its other machines.
    pub fn of_host(&self) -> Vec<Check> {
        let mut checks = self.of_machine(MAIN_NAME).unwrap_or_default();
        if let StartupPhase::Starting(why) = &*self.startup.borrow() {
            checks.push(("machines", Some(why.clone())));
        }
        checks
    }

    /// Why this host should not get requests now; `None` if it is ready.
    pub fn not_ready_reason(&self) -> Option<String> {
        self.of_host().into_iter().find_map(|(_, why)| why)
    }

    /// The checks of one machine; `None` if no machine has this name. If the machine's replicas are on other hosts,
    /// this host forwards its calls, and so only checks whether it reaches those hosts.
    fn of_replica(&self, name: &str) -> Option<Vec<Check>> {
        let host = &self.directory.host;
        let Some(record) = host.directory.current().machine(name).cloned() else {
            return (name == MAIN_NAME)
                .then(|| vec![("started", Some("the machine main is being started".to_owned()))]);
        };
        if let Some(machine) = self.running.by_group(record.group) {
            return Some([("started", None)].into_iter().chain(machine.group.checks(host)).collect());
        }
        if has_replica(&record, host.id()) {
            let why = self
                .running
                .start_failure(record.group)
                .unwrap_or_else(|| format!("the machine {} is being started", record.name));
            return Some(vec![("started", Some(why))]);
        }
        let reached = record.voters.iter().filter(|id| !host.is_down(**id)).count();
        let all = record.voters.len();
        let refuses = |id: &u64| host.is_down(*id) || host.hints.has_refused(record.group, *id);
        let why = if reached <= all / 2 {
            Some(format!("{reached} of the machine's {all} hosts are connected to this one"))
        } else if record.voters.iter().all(refuses) {
            Some("all of the machine's hosts have refused its calls recently".to_owned())
        } else {
            None
        };
        Some(vec![("forwarding", why)])
    }
}
