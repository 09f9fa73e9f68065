//! What the machines of this host say of its health: their checks, how far they have come since the start, and the
//! state of their logs.

use std::sync::Arc;

use telegraft_directory::{DIRECTORY_GROUP, MAIN_NAME, has_replica};
use telegraft_server_replica::group::checks::Check;

use super::{Logs, Machines, startup::StartupPhase};

impl Machines {
    /// The checks of a machine on this host; `None` if no machine has this name.
    pub fn checks(&self, name: &str) -> Option<Vec<Check>> {
        let of_machine = self.checks_of_machine(name);
        let quarantine = self.directory_quarantine();
        // A quarantined directory does not know which machines exist.
        if of_machine.is_none() && quarantine.is_none() {
            return None;
        }
        let stopping = self.shared.host.leading.is_stopping().then(|| "this host is stopping".to_owned());
        let mut checks = vec![("host", stopping)];
        checks.extend(of_machine.into_iter().flatten());
        if quarantine.is_some() {
            checks.push(("directory", quarantine));
        }
        Some(checks)
    }

    /// The checks of this host as a whole: those of `main`, and after a start those of its other machines.
    pub fn checks_of_host(&self) -> Vec<Check> {
        let mut checks = self.checks(MAIN_NAME).unwrap_or_default();
        if let StartupPhase::Starting(why) = &*self.startup.borrow() {
            checks.push(("machines", Some(why.clone())));
        }
        checks
    }

    /// Why this host should not get requests now; `None` if it is ready.
    pub fn not_ready_reason(&self) -> Option<String> {
        self.checks_of_host().into_iter().find_map(|(_, why)| why)
    }

    /// The checks of one machine; `None` if no machine has this name. If the machine's replicas are on other hosts,
    /// this host forwards its calls, and so only checks whether it reaches those hosts.
    fn checks_of_machine(&self, name: &str) -> Option<Vec<Check>> {
        let host = &self.shared.host;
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

    /// Waits until a table of the log turns out to be damaged, and then has the logs checked: RocksDB does not say
    /// whose entries the damaged block has.
    pub async fn check_logs_after_damage(self: Arc<Self>) {
        let host = &self.shared.host;
        self.shared.damage.until_log_table_is_damaged().await;
        let directory = host.directory.current();
        let replicas = directory.machines.values().filter_map(|record| self.running.replica(record.group));
        replicas.for_each(|replica| replica.check_log(&self.shared));
    }

    /// The size of the logs of all groups, in bytes; 0 if they are in memory.
    pub fn log_bytes(&self) -> u64 {
        match &self.logs {
            Logs::Durable(logs) => logs.group(DIRECTORY_GROUP).map_or(0, |log| log.stats().stored_bytes),
            Logs::Memory(_) => 0,
        }
    }
}
