//! The tables of `telegraft top`: rates from two replies of each host, and one row for all replicas of a machine.

use std::{collections::BTreeMap, fmt};

use clap::ValueEnum;
use comfy_table::Cell;
use serde::Serialize;
use telegraft_cli_base::{
    output::{Output, format_count, number_cell},
    safe_text::SafeText,
};
use telegraft_proto::v1::{HostActivity, MachineActivity};

/// The column by which machines are sorted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Order {
    Entries,
    Reads,
    Busy,
    Lag,
    Data,
    Name,
}

impl Order {
    /// The order whose name begins with this letter.
    pub fn from_key(letter: char) -> Option<Self> {
        Self::value_variants().iter().copied().find(|order| order.to_string().starts_with(letter))
    }
}

impl fmt::Display for Order {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format!("{self:?}").to_lowercase())
    }
}

#[derive(Default, Serialize)]
struct HostRow {
    host_id: u64,
    address: String,
    reachable: bool,
    /// Why the host is not ready, or does not answer.
    problem: String,
    cpu_percent: f64,
    resident_bytes: u64,
    disk_free_bytes: u64,
    connections: u64,
    writes_per_second: f64,
    reads_per_second: f64,
    failed_per_second: f64,
    fsync_ms: Option<f64>,
    machines: u64,
    leading: u64,
}

#[derive(Default, Serialize)]
struct MachineRow {
    name: String,
    module: String,
    leader_id: u64,
    entries_per_second: f64,
    reads_per_second: f64,
    busy_percent: f64,
    apply_lag: u64,
    database_bytes: u64,
    database_bytes_max: u64,
    quiescent: bool,
    /// The checks that the machine fails, each with its host.
    problems: Vec<String>,
}

/// The hosts and machines at one moment.
#[derive(Default, Serialize)]
pub struct View {
    hosts: Vec<HostRow>,
    machines: Vec<MachineRow>,
    /// Where each machine's row is, until they are sorted.
    #[serde(skip)]
    rows: BTreeMap<String, usize>,
}

impl View {
    /// Adds a host that does not answer.
    pub fn add_unreachable(&mut self, host_id: u64, address: &str, why: &str) {
        self.hosts.push(HostRow {
            host_id,
            address: address.to_owned(),
            problem: why.to_owned(),
            ..HostRow::default()
        });
    }

    /// Adds a host and its machines. Without an earlier reply of the same process, their rates are 0.
    pub fn add(&mut self, address: &str, before: Option<&HostActivity>, now: &HostActivity) {
        let before = before.filter(|before| before.uptime_us < now.uptime_us).unwrap_or(now);
        let seconds = (now.uptime_us - before.uptime_us).max(1) as f64 / 1e6;
        let rate = |now: u64, before: u64| now.saturating_sub(before) as f64 / seconds;
        let syncs = rate(now.log_syncs, before.log_syncs);
        self.hosts.push(HostRow {
            host_id: now.host_id,
            address: address.to_owned(),
            reachable: true,
            problem: now.not_ready.clone(),
            cpu_percent: rate(now.cpu_us, before.cpu_us) / 1e4,
            resident_bytes: now.resident_bytes,
            disk_free_bytes: now.disk_free_bytes,
            connections: now.connections,
            writes_per_second: rate(now.writes, before.writes),
            reads_per_second: rate(now.reads, before.reads),
            failed_per_second: rate(now.failed, before.failed),
            fsync_ms: (syncs > 0.0).then(|| rate(now.log_sync_us, before.log_sync_us) / syncs / 1e3),
            machines: now.machines_running,
            leading: now.machines_leading,
        });
        let earlier: BTreeMap<&str, &MachineActivity> = before.machines.iter().map(|one| (&*one.name, one)).collect();
        for machine in &now.machines {
            let before = earlier.get(&*machine.name).copied().unwrap_or(machine);
            let at = *self.rows.entry(machine.name.clone()).or_insert_with(|| {
                self.machines.push(MachineRow { name: machine.name.clone(), quiescent: true, ..MachineRow::default() });
                self.machines.len() - 1
            });
            let row = &mut self.machines[at];
            // The module and the size are taken from the leader if it answers, and otherwise from another replica.
            if row.leader_id == 0 || machine.leader_id == now.host_id {
                row.leader_id = machine.leader_id;
                row.module.clone_from(&machine.module);
                row.database_bytes = machine.database_bytes;
                row.database_bytes_max = machine.database_bytes_max;
            }
            // Every replica applies the same entries, but each read runs on one host only.
            row.entries_per_second = row.entries_per_second.max(rate(machine.entries, before.entries));
            row.reads_per_second += rate(machine.reads, before.reads);
            row.busy_percent = row.busy_percent.max(rate(machine.apply_us, before.apply_us) / 1e4);
            row.apply_lag = row.apply_lag.max(machine.apply_lag);
            row.quiescent &= machine.quiescent;
            if !machine.failed_check.is_empty() {
                row.problems.push(format!("{} on host {}", describe_failed_check(&machine.failed_check), now.host_id));
            }
        }
    }

    /// Sorts the machines: the largest value first, and equal ones by name.
    pub fn sort(&mut self, order: Order) {
        let value = |row: &MachineRow| match order {
            Order::Entries => row.entries_per_second,
            Order::Reads => row.reads_per_second,
            Order::Busy => row.busy_percent,
            Order::Lag => row.apply_lag as f64,
            Order::Data => row.database_bytes as f64,
            Order::Name => 0.0,
        };
        self.machines.sort_by(|a, b| value(b).total_cmp(&value(a)).then_with(|| a.name.cmp(&b.name)));
    }

    /// Both tables.
    pub fn text(&self, output: Output) -> SafeText {
        let mut hosts = output.table(&[
            "host",
            "address",
            "cpu",
            "memory",
            "disk free",
            "clients",
            "writes/s",
            "reads/s",
            "failed/s",
            "fsync",
            "leads",
            "state",
        ]);
        hosts.add_rows(self.hosts.iter().map(|row| row.cells(output)));
        let mut machines = output.table(&[
            "machine",
            "module",
            "leader",
            "entries/s",
            "reads/s",
            "busy",
            "lag",
            "data",
            "of limit",
            "state",
        ]);
        machines.add_rows(self.machines.iter().map(|row| row.cells(output)));
        SafeText::table(&hosts).and(&SafeText::new("\n\n")).and(&SafeText::table(&machines))
    }
}

impl HostRow {
    /// The host's row in the table of `telegraft top`. An unreachable host has dashes instead of figures.
    fn cells(&self, output: Output) -> Vec<Cell> {
        let values = [
            format!("{:.0}%", self.cpu_percent),
            size(self.resident_bytes),
            size(self.disk_free_bytes),
            format_count(self.connections),
            per_second(self.writes_per_second),
            per_second(self.reads_per_second),
            per_second(self.failed_per_second),
            self.fsync_ms.map_or_else(|| "-".to_owned(), |time| format!("{time:.1} ms")),
            format!("{}/{}", self.leading, self.machines),
        ];
        let values = values.map(|value| number_cell(if self.reachable { &value } else { "-" }));
        let state = if self.problem.is_empty() { output.good("ready") } else { output.bad(&self.problem) };
        [host_id_cell(self.host_id), Cell::new(&self.address)].into_iter().chain(values).chain([state]).collect()
    }
}

impl MachineRow {
    /// The machine's row in the table of `telegraft top`. Its last figure is the part of the database's size limit that
    /// is used, or a dash if that limit is given as 0.
    fn cells(&self, output: Output) -> Vec<Cell> {
        let usage = self.database_bytes.saturating_mul(100).checked_div(self.database_bytes_max);
        vec![
            Cell::new(&self.name),
            Cell::new(if self.module.is_empty() { "-" } else { &self.module }),
            host_id_cell(self.leader_id),
            number_cell(per_second(self.entries_per_second)),
            number_cell(per_second(self.reads_per_second)),
            number_cell(format!("{:.0}%", self.busy_percent)),
            number_cell(format_count(self.apply_lag)),
            number_cell(size(self.database_bytes)),
            number_cell(usage.map_or_else(|| "-".to_owned(), |percent| format!("{percent}%"))),
            if self.problems.is_empty() {
                output.good(if self.quiescent { "quiescent" } else { "ready" })
            } else {
                output.bad(self.problems.join(", "))
            },
        ]
    }
}

/// What the failure of a check of `/readyz` means.
fn describe_failed_check(check: &str) -> &str {
    match check {
        "running" => "halted",
        "log" => "log in doubt",
        "leader" => "no leader",
        "replicas" => "unsettled",
        "module" => "module missing",
        other => other,
    }
}

fn host_id_cell(id: u64) -> Cell {
    if id == 0 { number_cell("-") } else { number_cell(id) }
}

fn per_second(rate: f64) -> String {
    if rate > 0.0 && rate < 10.0 { format!("{rate:.1}") } else { format_count(rate.round() as u64) }
}

fn size(bytes: u64) -> String {
    indicatif::HumanBytes(bytes).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_count_once_and_reads_of_all_hosts_add_up() {
        let reply = |seconds: u64, count| HostActivity {
            uptime_us: seconds * 1_000_000,
            machines: vec![MachineActivity { entries: count, reads: count, ..MachineActivity::default() }],
            ..HostActivity::default()
        };
        let mut view = View::default();
        view.add("a", Some(&reply(1, 10)), &reply(3, 30));
        view.add("b", Some(&reply(5, 0)), &reply(6, 8));
        view.add("restarted", Some(&reply(9, 0)), &reply(1, 500));
        assert_eq!((view.machines[0].entries_per_second, view.machines[0].reads_per_second), (10.0, 18.0));
    }
}
