//! All machines of this host at a glance, for monitoring. Owns which of thousands are shown one by one.

use std::sync::Arc;

use telegraft_directory::{DIRECTORY_GROUP, MAIN_NAME, has_replica};
use telegraft_ports::FaultKind;
use telegraft_raft::Index;

use super::{Logs, Machine, Machines};
use crate::{host::checks::Check, refusal::Refusal};

/// The part of its limit above which the size of a machine's data counts as a problem.
const USAGE_NOTABLE: f64 = 0.8;

/// The machines of this host, counted.
#[derive(Default)]
pub struct Overview {
    /// Number of machines that run here.
    pub running: u64,
    /// Number of those whose databases are open.
    pub open: u64,
    /// Number of those that this host leads.
    pub leading: u64,
    /// Number of those that are quiescent.
    pub quiescent: u64,
    /// Number of those that know no leader.
    pub without_leader: u64,
    /// Number of those that are halted, except for an upgrade.
    pub halted: u64,
    /// Number of those that fail a check.
    pub not_ready: u64,
    /// Number of those that have parked alarms.
    pub with_parked_alarms: u64,
    /// Number of groups, with the directory, in which other hosts have contradicted this one.
    pub contradicted: u64,
    /// Number of machines that could not be started.
    pub failed: u64,
    /// The largest number of committed entries that a machine has yet to apply.
    pub apply_lag_max: u64,
    /// The largest part of its limit that a machine's data takes.
    pub database_usage_max: f64,
    /// The machines to show: `main`, then those with a problem, then those that are open or behind.
    pub shown: Vec<Arc<Machine>>,
    /// Number of further machines of these kinds.
    pub not_shown: u64,
}

impl Machine {
    /// Computes the digest of the machine's state. Returns it with the log index at which it holds.
    pub async fn state_digest(&self) -> Result<(Index, String), Refusal> {
        let reader = self.reader.clone();
        let computed = tokio::task::spawn_blocking(move || reader.state_digest()).await;
        let computed = computed.map_err(|e| {
            Refusal::defect("the digest panicked: this is a bug in Telegraft; please report it").caused_by(e)
        })?;
        computed.map_err(|fault| {
            if fault.kind == FaultKind::Damaged {
                self.group.report_damage(&self.host, &fault);
            }
            Refusal::unread(fault)
        })
    }

    /// The logical size of the machine's data and its limit, in bytes. The limit is 0 while no module is active.
    pub fn database_usage(&self) -> (u64, u64) {
        (self.reader.data_bytes(), self.reader.active().map_or(0, |active| active.limits.database_bytes))
    }
}

impl Machines {
    /// Looks at all machines, and chooses at most `shown_max` of them.
    pub fn overview(&self, shown_max: usize) -> Overview {
        let (main, failed) = (self.main_group(), self.failed.lock().len() as u64);
        let (mut all, mut ranked) = (Overview { failed, ..Overview::default() }, Vec::new());
        all.contradicted = self.replicas().iter().filter(|replica| replica.group.doubts.count() > 0).count() as u64;
        for machine in self.all() {
            let group = &machine.group;
            let (is_open, lag) = (group.files.are_open(), group.apply_lag());
            let not_ready = group.failed_check(&machine.host).is_some();
            let (bytes, bytes_max) = machine.database_usage();
            let usage = if bytes_max == 0 { 0.0 } else { bytes as f64 / bytes_max as f64 };
            all.running += 1;
            all.open += u64::from(is_open);
            all.leading += u64::from(group.leads());
            all.quiescent += u64::from(group.is_quiescent());
            all.without_leader += u64::from(group.leader() == 0 || group.is_cut_off(&machine.host));
            all.halted += u64::from(group.status.now().needs_repair());
            all.not_ready += u64::from(not_ready);
            all.apply_lag_max = all.apply_lag_max.max(lag);
            all.database_usage_max = all.database_usage_max.max(usage);
            let has_parked = machine.reader.alarm_summary().parked > 0;
            all.with_parked_alarms += u64::from(has_parked);
            let has_warning = group.doubts.count() > 0 || !machine.reader.alarms().is_empty();
            let has_problem = not_ready || has_parked || usage > USAGE_NOTABLE || has_warning;
            if let Some(rank) = [Some(group.id) == main, has_problem, is_open || lag > 0].iter().position(|is| *is) {
                ranked.push((rank, machine));
            }
        }
        // The sort is stable, so the same machines are shown each time.
        ranked.sort_by_key(|(rank, _)| *rank);
        all.not_shown = ranked.len().saturating_sub(shown_max) as u64;
        all.shown = ranked.into_iter().take(shown_max).map(|(_, machine)| machine).collect();
        all
    }

    /// The checks of a machine on this host; `None` if no machine has this name.
    pub fn checks(&self, name: &str) -> Option<Vec<Check>> {
        let checks = self.checks_of_machine(name);
        let Some(why) = self.directory_quarantine() else { return checks };
        // Such a directory does not know which machines exist.
        Some(checks.into_iter().flatten().chain([("directory", Some(why))]).collect())
    }

    /// If a machine's replicas are on other hosts, this one forwards its calls, and only knows whether it reaches them.
    fn checks_of_machine(&self, name: &str) -> Option<Vec<Check>> {
        let host = &self.shared.host;
        let Some(record) = host.directory.current().machine(name).cloned() else {
            return (name == MAIN_NAME).then(|| vec![("started", self.not_ready())]);
        };
        if let Some(machine) = self.of_group(record.group) {
            return Some([("started", None)].into_iter().chain(machine.group.checks(host)).collect());
        }
        if has_replica(&record, host.id()) {
            let why =
                self.failed(record.group).unwrap_or_else(|| format!("the machine {} is being started", record.name));
            return Some(vec![("started", Some(why))]);
        }
        let reached = record.voters.iter().filter(|id| !host.is_down(**id)).count();
        let all = record.voters.len();
        let why =
            (reached <= all / 2).then(|| format!("{reached} of the machine's {all} hosts are connected to this one"));
        Some(vec![("forwarding", why)])
    }

    /// Waits until a table of the log turns out to be damaged, and then has the logs checked: RocksDB does not say whose entries
    /// the damaged block has.
    pub async fn check_logs_after_damage(self: Arc<Self>) {
        let host = &self.shared.host;
        host.damage.until_in_log_table().await;
        let directory = host.directory.current();
        let replicas = directory.machines.values().filter_map(|record| self.replica(record.group));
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
