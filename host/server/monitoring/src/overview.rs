//! All machines of this host at a glance, and their activity. Owns which of thousands are shown one by one.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use telegraft_proto::v1::{HostActivity, MachineActivity};
use telegraft_server_base::{
    admission::pressure::resident_bytes,
    telemetry::{histogram::micros, meters::METERS},
};
use telegraft_server_cluster::machines::{Machine, Machines, problems::ReportScope};

use crate::{
    conditions::{Conditions, Source},
    process,
};

/// Maximum number of machines in a report of activity.
const MACHINES_MAX: usize = 1_000;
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

impl Overview {
    /// Looks at all machines, and chooses at most `shown_max` of them.
    pub(crate) fn collect(machines: &Machines, conditions: &Conditions, shown_max: usize) -> Self {
        let with_condition: BTreeSet<u64> = conditions.list.iter().filter_map(|reported| reported.group).collect();
        let main = machines.running.main_group();
        let failed = machines.running.start_failures().len() as u64;
        let mut overview = Self { failed, ..Self::default() };
        let mut ranked = Vec::new();
        overview.contradicted =
            machines.running.replicas().iter().filter(|replica| replica.group.doubts.count() > 0).count() as u64;
        for machine in machines.running.all() {
            let group = &machine.group;
            let is_open = group.files.are_open();
            let lag = group.apply_lag();
            let not_ready = group.failed_check(&machine.host).is_some();
            let (bytes, bytes_max) = machine.database_usage();
            let usage = if bytes_max == 0 { 0.0 } else { bytes as f64 / bytes_max as f64 };
            overview.running += 1;
            overview.open += u64::from(is_open);
            overview.leading += u64::from(group.leads());
            overview.quiescent += u64::from(group.is_quiescent());
            overview.without_leader += u64::from(group.leader() == 0 || group.is_cut_off(&machine.host));
            overview.halted += u64::from(group.status.current().needs_repair());
            overview.not_ready += u64::from(not_ready);
            overview.apply_lag_max = overview.apply_lag_max.max(lag);
            overview.database_usage_max = overview.database_usage_max.max(usage);
            // Only the leader lists what features find in a machine, but each replica has their metrics of it.
            let has_condition_on_leader =
                || !group.leads() && !machines.problems(ReportScope::Machine(&machine)).conditions.is_empty();
            let has_problem =
                not_ready || usage > USAGE_NOTABLE || with_condition.contains(&group.id) || has_condition_on_leader();
            // The lower its rank, the sooner a machine is shown. An idle one without a problem is never shown.
            if Some(group.id) == main {
                ranked.push((0, machine));
            } else if has_problem {
                ranked.push((1, machine));
            } else if is_open || lag > 0 {
                ranked.push((2, machine));
            }
        }
        // The sort is stable, so the same machines are shown each time.
        ranked.sort_by_key(|(rank, _)| *rank);
        overview.not_shown = ranked.len().saturating_sub(shown_max) as u64;
        overview.shown = ranked.into_iter().take(shown_max).map(|(_, machine)| machine).collect();
        overview
    }
}

/// What this host and its most notable machines have done so far.
pub fn activity(machines: &Machines) -> HostActivity {
    let host = &machines.host;
    let conditions = Conditions::collect(machines, &machines.running.all());
    let overview = Overview::collect(machines, &conditions, MACHINES_MAX);
    HostActivity {
        host_id: host.id(),
        uptime_us: micros(host.started.elapsed()),
        cpu_us: process::cpu_us(),
        resident_bytes: resident_bytes().unwrap_or_default(),
        disk_free_bytes: host.space.free_bytes(),
        connections: host.ports.client.open_connections(),
        writes: METERS.writes.time.count(),
        reads: METERS.reads.time.count(),
        failed: METERS.calls_failed(),
        log_syncs: METERS.log_sync.count(),
        log_sync_us: METERS.log_sync.sum_us(),
        machines_running: overview.running,
        machines_leading: overview.leading,
        not_ready: machines.checks.not_ready_reason().unwrap_or_default(),
        machines: machine_activities(&overview.shown, &conditions),
    }
}

/// What these machines have done so far, with the conditions that features have found in them.
pub(crate) fn machine_activities(machines: &[Arc<Machine>], conditions: &Conditions) -> Vec<MachineActivity> {
    let mut notices: BTreeMap<Option<u64>, Vec<String>> = BTreeMap::new();
    for reported in conditions.list.iter().filter(|reported| reported.source == Source::Feature) {
        notices.entry(reported.group).or_default().push(reported.condition.message.clone());
    }
    let activity =
        |machine: &Arc<Machine>| machine_activity(machine, notices.remove(&Some(machine.group.id)).unwrap_or_default());
    machines.iter().map(activity).collect()
}

fn machine_activity(machine: &Machine, notices: Vec<String>) -> MachineActivity {
    let group = &machine.group;
    let positions = &machine.group.positions;
    let (database_bytes, database_bytes_max) = machine.database_usage();
    let module = machine.reader.active().map(|active| format!("{} {}", active.record.name, active.record.version));
    MachineActivity {
        name: machine.host.machine_name(group.id),
        leader_id: group.leader(),
        module: module.unwrap_or_default(),
        entries: positions.entries_applied.get(),
        apply_us: positions.apply_us.get(),
        reads: positions.reads.get(),
        apply_lag: group.apply_lag(),
        database_bytes,
        database_bytes_max,
        failed_check: group.failed_check(&machine.host).map(|(name, _)| name.to_owned()).unwrap_or_default(),
        quiescent: group.is_quiescent(),
        notices,
    }
}
