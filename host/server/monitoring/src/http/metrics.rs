//! The page of metrics. Owns those of the host's resources and of single machines; the files beside it have the others.

use std::{sync::Arc, time::Duration};

use telegraft_directory::DIRECTORY_GROUP;
use telegraft_machine::MachineReader;
use telegraft_raft::Role;
use telegraft_server_base::telemetry::page::{Page, Row, labels};
use telegraft_server_cluster::machines::{Machine, Machines};
use telegraft_server_member::host::{delays::Delays, state::HostState};
use telegraft_server_replica::{ReplicaServices, group::state::GroupState, machine_time};
use telegraft_server_transport::connections::Port;

use super::{bounds, conditions, meters, tls};
use crate::{conditions::Conditions, overview::Overview, process};

/// Renders the metrics of the host, and those of a bounded number of its machines. There may be thousands of others.
pub fn render(machines: &Machines) -> String {
    let host = &*machines.host;
    let directory = machines.running.replica(DIRECTORY_GROUP);
    let directory = directory.as_ref().map(|replica| &*replica.group);
    let found = Conditions::collect(machines, &machines.running.all());
    let overview = Overview::collect(machines, &found, host.settings.telemetry.metrics_machines_max);
    let rows = |machine: &Arc<Machine>| {
        let group = &machine.group;
        let reader = &machine.reader;
        let rows = consensus_rows(group).into_iter().chain(work_rows(group)).chain(health_rows(group, reader));
        let rows = rows
            .chain(size_rows(machines, machine))
            .chain(machines.features.iter().flat_map(|feature| feature.machine_metrics(machine)));
        (host.machine_name(group.id), rows.collect::<Vec<Row>>())
    };
    let counts = [
        ("machines_open_max", "Machines whose databases may be open.", host.ports.open_machines_max as u64),
        (
            "tick_stretch",
            "Factor by which ticks are longer, because many groups are awake.",
            host.peers.stretch().into(),
        ),
    ];
    let counts = counts.into_iter().chain(resource_rows(&machines.shared)).chain(directory_rows(host, directory));
    // A machine that has just been dropped has no name, and two of them would have the same labels.
    let machine_rows: Vec<(String, Vec<Row>)> =
        overview.shown.iter().map(rows).filter(|(name, _)| !name.is_empty()).collect();
    let mut page = Page::default();
    process::render(host, &mut page);
    meters::render(machines, &overview, &mut page);
    page.add_rows(counts);
    // All machines have the same rows.
    for (position, (name, help, _)) in machine_rows.iter().take(1).flat_map(|(_, rows)| rows).enumerate() {
        let values = machine_rows.iter().map(|(machine, rows)| (labels(&[("machine", machine)]), rows[position].2));
        page.add_labeled_metric(&format!("telegraft_{name}"), help, values);
    }
    conditions::render(&found, &machines.controllers, &mut page);
    render_delays(host, &mut page);
    render_connections(host, &mut page);
    tls::render(&host.ports, &mut page);
    bounds::render(&host.ports.bounds, &mut page);
    machines.features.iter().for_each(|feature| feature.metrics(machines, &mut page));
    page.0
}

/// Metrics of the directory.
fn directory_rows(host: &HostState, group: Option<&GroupState>) -> [Row; 2] {
    let first = group.map_or(0, |group| group.positions.first.get());
    let bytes = host.directory.current().modules.values().map(|module| module.stored).sum();
    [
        ("directory_first_index", "Oldest entry in the log of the cluster's directory.", first),
        ("modules_bytes", "Size of the modules that the directory keeps for all machines.", bytes),
    ]
}

/// Metrics of the free disk space, the clock and damaged data.
fn resource_rows(ReplicaServices { host, damage, .. }: &ReplicaServices) -> [Row; 5] {
    let help = "How little disk space is free. 1: less than disk.free_alarm; 2: less than disk.free_min; 3: less than a \
                quarter of that.";
    [
        ("disk_free_bytes", "Free disk space of the data folder.", host.space.free_bytes()),
        ("disk_shortage", help, host.space.level() as u64),
        (
            "clock_offset_seconds",
            "Difference between this host's clock and the median of the hosts' clocks.",
            host.clock.offset_us(host.clock.origin(host.clock.now_us())).unsigned_abs() / 1_000_000,
        ),
        (
            "machines_damaged",
            "Machines whose data was damaged on this host since its start. The host rebuilds it.",
            damage.count() as u64,
        ),
        (
            "log_damaged",
            "1 if a table of the log is damaged, so that the log no longer frees its disk space. Replace the host.",
            u64::from(damage.log_table_damage().is_some()),
        ),
    ]
}

/// Waits until the disk has stalled, and then returns a page with only the metrics of what is overdue. The caller races
/// this against the whole page, which may wait for that disk. Never ends while the disk works.
pub async fn fallback_page_on_stall(host: &HostState) -> String {
    loop {
        tokio::time::sleep(Duration::from_secs(2)).await;
        if host.delays.is_stalled() {
            let mut page = Page::default();
            conditions::render_delays(host, &mut page);
            render_delays(host, &mut page);
            return page.0;
        }
    }
}

fn render_delays(host: &HostState, page: &mut Page) {
    let problems = host.delays.problems();
    let values = Delays::labels().map(|what| (labels(&[("what", what)]), u64::from(problems.contains_key(what))));
    page.add_labeled_metric(
        "telegraft_overdue",
        "1 while something that the host waits for is overdue or far too slow.",
        values,
    );
}

/// Adds the metrics that say which peers are connected, and how many connections each port has, allows and has refused.
fn render_connections(host: &HostState, page: &mut Page) {
    type Value = fn(&Port) -> u64;
    let peers = host.peers.all();
    let open = peers.iter().map(|(id, peer)| (labels(&[("peer", &id.to_string())]), u64::from(peer.connected())));
    page.add_labeled_metric("telegraft_peer_connected", "1 while a stream from the peer is open.", open);
    let rows: [(&str, &str, Value); 3] = [
        ("connections", "Open connections to a port of this host.", Port::open_connections),
        ("connections_max", "Connections that a port may have.", |port| port.max),
        ("connections_refused_total", "Connections that were closed at once.", Port::refused_connections),
    ];
    for (name, help, value) in rows {
        let values = host.ports.all().map(|port| (labels(&[("port", port.name)]), value(port)));
        page.add_labeled_metric(&format!("telegraft_{name}"), help, values);
    }
}

/// Metrics of the consensus core and its log.
fn consensus_rows(group: &GroupState) -> [Row; 11] {
    let leadership = group.leadership();
    let positions = &group.positions;
    [
        ("raft_is_leader", "1 on the leader.", u64::from(leadership.role == Role::Leader)),
        ("raft_leader_id", "Id of the leader, 0 while none is known.", leadership.leader),
        ("raft_term", "Current term.", leadership.term),
        ("raft_term_changes_total", "Changes of the term.", positions.term_changes.get()),
        ("raft_first_index", "Oldest entry in the log; the entries before it were compacted.", positions.first.get()),
        ("snapshot_index", "Entry up to which the newest snapshot has the state.", group.snapshots.index()),
        ("raft_last_index", "Newest entry in the log.", positions.last.get()),
        ("raft_commit_index", "Newest committed entry.", positions.commit.get()),
        (
            "raft_contradictions_total",
            "Messages of peers that contradict this host's log; `telegraft status` explains them.",
            group.doubts.count(),
        ),
        ("applied_index", "Newest applied entry that reads can see.", group.applied_index()),
        ("apply_lag", "Committed entries that are not applied yet.", group.apply_lag()),
    ]
}

/// Metrics of clients' calls: completed work and queues.
fn work_rows(group: &GroupState) -> [Row; 9] {
    let positions = &group.positions;
    [
        ("entries_applied_total", "Entries applied.", positions.entries_applied.get()),
        ("apply_batches_total", "Batches in which entries were applied.", positions.apply_batches.get()),
        ("log_writes_total", "Writes to the log; each carries all waiting entries.", positions.log_writes.get()),
        ("pending_writes", "Writes that have not been answered yet.", positions.pending.get()),
        ("pending_reads", "Linearizable reads that have not been answered yet.", positions.pending_reads.get()),
        ("reads_running", "Reads that are running; at most machine.query_threads.", positions.reads_running.get()),
        (
            "reads_canceled_total",
            "Reads that were ended early: canceled, or past their deadline or time limit.",
            positions.reads_canceled.get(),
        ),
        ("reads_cancelled_total", "The first name of telegraft_reads_canceled_total.", positions.reads_canceled.get()),
        (
            "reads_failed_total",
            "Reads that failed on this host, for example because memory or file descriptors ran out.",
            positions.reads_failed.get(),
        ),
    ]
}

/// Metrics of the machine's data, and of its log since the newest snapshot.
fn size_rows(machines: &Machines, machine: &Machine) -> [Row; 6] {
    let group = &machine.group;
    let (bytes, bytes_max) = machine.database_usage();
    let age = machine.snapshots.taken_at(group.snapshots.index()).and_then(|at| at.elapsed().ok()).unwrap_or_default();
    [
        ("database_bytes", "Logical size of the machine's data.", bytes),
        ("database_max_bytes", "The machine's limit database_bytes; 0 while no module is active.", bytes_max),
        ("database_file_bytes", "Size of the machine's database file.", machines.running.database_bytes(group.id)),
        (
            "log_since_snapshot_bytes",
            "Size of the entries applied since the newest snapshot, or since the host's start if that was later.",
            group.snapshots.bytes_since(group.positions.applied_bytes.get()),
        ),
        ("snapshot_age_seconds", "Age of the newest snapshot; 0 if there is none.", age.as_secs()),
        ("reads_total", "Reads that have run on this host.", group.positions.reads.get()),
    ]
}

/// Metrics of the machine's health: halts, comparisons of replicas, clock, warnings.
fn health_rows(group: &GroupState, machine: &MachineReader) -> [Row; 5] {
    let warnings = machine.warnings().len() as u64 + u64::from(group.doubts.count() > 0);
    [
        (
            "machine_halted",
            "1 while the machine is halted, except while it waits for an upgrade of the other hosts.",
            u64::from(group.status.current().needs_repair()),
        ),
        (
            "machine_waits_for_engine",
            "1 while this host does not serve the machine because most hosts do not have its version yet.",
            u64::from(group.status.current().waits_for_engine()),
        ),
        (
            "effect_digest_verified_index",
            "Newest compared entry at which this host's effects matched those of a majority.",
            group.digests.verified_index(machine),
        ),
        (
            "machine_time_ahead_seconds",
            "Seconds by which the machine's time is ahead of this host's clock.",
            machine_time::time_ahead(machine).as_secs(),
        ),
        ("alarms", "Warnings about the machine; `telegraft status` lists them.", warnings),
    ]
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime, UNIX_EPOCH};

    use prost::Message as _;
    use telegraft_ports::Machine as _;
    use telegraft_proto::internal::Command;
    use telegraft_raft::{Entry, EntryKind};
    use telegraft_wasm::{Compiler, CompilerOptions};

    use super::*;

    #[test]
    fn a_metric_says_how_far_the_machine_s_time_is_ahead() {
        let folder = tempfile::tempdir().unwrap();
        let compiler = Compiler::new(CompilerOptions::new(folder.path().join("modules"))).unwrap();
        let (mut machine, reader) = telegraft_machine::open(compiler, folder.path()).unwrap();
        let ahead = || {
            let rows = health_rows(&GroupState::new(1, 0), &reader);
            rows.iter().find(|(name, ..)| *name == "machine_time_ahead_seconds").map(|(.., value)| *value)
        };
        assert_eq!(ahead(), Some(0));
        let tomorrow = SystemTime::now().duration_since(UNIX_EPOCH).unwrap() + Duration::from_secs(86_400);
        let command = Command { time_us: u64::try_from(tomorrow.as_micros()).unwrap(), ..Command::default() };
        let data = command.encode_to_vec().into();
        machine.apply(&[Entry { term: 1, index: 1, kind: EntryKind::Normal, data }]).unwrap();
        assert!(ahead().is_some_and(|seconds| (86_000..=86_400).contains(&seconds)), "{:?}", ahead());
    }
}
