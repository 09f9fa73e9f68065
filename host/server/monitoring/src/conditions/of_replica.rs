//! The conditions that this host finds in its replica of a machine.

use telegraft_conditions::{
    Condition, Kind, Subject,
    kinds::replicas::{
        DATABASE_FULL, DATABASE_NEAR_LIMIT, DUPLICATE_KEYS, ENGINE_CHANGING, LOG_WAS_CONTRADICTED, LOGS_CONTRADICT,
        MACHINE_HALTED, MACHINE_INCIDENT, MACHINE_NOT_STARTED, MACHINE_TIME_AHEAD, MODULE_MISSING, NO_LEADER,
        REPLICA_AWAITS_UPGRADE, REPLICAS_DIFFER,
    },
};
use telegraft_config::settings::format_size;
use telegraft_machine::{DuplicatedIndex, MachineReader};
use telegraft_server_cluster::machines::Machine;
use telegraft_server_member::host::state::HostState;
use telegraft_server_replica::{
    group::{doubts, state::GroupState, status::ReplicaStatus},
    machine_time,
};

/// Percentage of `database_bytes` above which a machine is near that limit.
const NEAR_LIMIT_PERCENT: u64 = 90;
/// Percentage of `database_bytes` above which a machine counts as full. Writes fail before the last byte is used.
const FULL_PERCENT: u64 = 99;

/// Maximum number of indexes with duplicates that a condition names.
const NAMED_INDEXES_MAX: usize = 10;

/// A condition without its subject. Looking up the machine's name is left for the few machines that have a condition.
type Finding = (&'static Kind, String);

/// The present conditions of a replica that runs.
pub fn conditions(machine: &Machine) -> Vec<Condition> {
    let host = &machine.host;
    let group = &machine.group;
    let mut found = findings(host, group, &machine.reader);
    if lacks_leader(host, group) {
        found.push((&NO_LEADER, "no leader is known, so writes wait".to_owned()));
    }
    // All replicas have the same data, so one report is enough.
    if group.leads() {
        let (bytes, bytes_max) = machine.database_usage();
        found.extend(database_near_limit(bytes, bytes_max));
        found.extend(duplicate_keys(&machine.reader.duplicated_indexes()));
    }
    let condition = |(kind, message): Finding| Condition::new(kind, subject(host, group.id), message);
    found.into_iter().map(condition).collect()
}

/// The condition of a replica that could not be started.
pub fn start_failure(host: &HostState, group: u64, why: &str) -> Condition {
    let message = format!("it cannot be started, and this host tries again: {why}");
    Condition::new(&MACHINE_NOT_STARTED, subject(host, group), message)
}

fn subject(host: &HostState, group: u64) -> Subject {
    Subject::Machine(host.machine_name(group))
}

/// What the replica's status, its log and its machine say to be wrong.
fn findings(host: &HostState, group: &GroupState, reader: &MachineReader) -> Vec<Finding> {
    let mut found = Vec::new();
    found.extend(of_status(group.status.current()));
    found.extend(group.doubts.current().map(|doubt| (&LOGS_CONTRADICT, doubts::describe(&doubt))));
    found.extend(group.pending_engine_change(host).map(|message| (&ENGINE_CHANGING, message)));
    found.extend(group.status.lacks_module().map(|message| (&MODULE_MISSING, message)));
    found.extend(machine_time::describe_skew(reader).map(|message| (&MACHINE_TIME_AHEAD, message)));
    found.extend(group.doubts.warning().map(|message| (&LOG_WAS_CONTRADICTED, message)));
    found.extend(reader.warnings().into_iter().map(|message| (&MACHINE_INCIDENT, message)));
    found
}

fn of_status(status: ReplicaStatus) -> Option<Finding> {
    let kind = if status.waits_for_engine() {
        &REPLICA_AWAITS_UPGRADE
    } else if status.needs_repair() {
        &MACHINE_HALTED
    } else {
        &REPLICAS_DIFFER
    };
    Some((kind, status.unsound()?.to_string()))
}

/// Whether the replica should know a leader, and knows none. An election of a moment does not count, as for `/readyz`.
fn lacks_leader(host: &HostState, group: &GroupState) -> bool {
    // A replica that has halted, or that is moving away from this host, may have left its group.
    group.status.halted().is_none()
        && group.checks(host).iter().any(|(check, failure)| *check == "leader" && failure.is_some())
        && group.wanted_voters(host).is_some_and(|voters| voters.contains(&host.id()))
}

/// The message has no values of keys, because a reader of the status may have no permission to read the data.
fn duplicate_keys(indexes: &[DuplicatedIndex]) -> Option<Finding> {
    if indexes.is_empty() {
        return None;
    }
    let describe = |DuplicatedIndex { table, index, key, condition }: &DuplicatedIndex| match condition {
        Some(condition) => format!("{index} on {table} ({key}) WHERE {condition}"),
        None => format!("{index} on {table} ({key})"),
    };
    let mut names: Vec<String> = indexes.iter().take(NAMED_INDEXES_MAX).map(describe).collect();
    if indexes.len() > NAMED_INDEXES_MAX {
        names.push(format!("{} more", indexes.len() - NAMED_INDEXES_MAX));
    }
    let message = format!(
        "rows have duplicate keys in a UNIQUE index: {}. All rows were kept: delete or change all but one of each key; see {}",
        names.join(", "),
        DUPLICATE_KEYS.runbook
    );
    Some((&DUPLICATE_KEYS, message))
}

/// `bytes_max` is 0 while no module is active.
fn database_near_limit(bytes: u64, bytes_max: u64) -> Option<Finding> {
    let exceeds = |percent: u64| u128::from(bytes) * 100 > u128::from(bytes_max) * u128::from(percent);
    if bytes_max == 0 || !exceeds(NEAR_LIMIT_PERCENT) {
        return None;
    }
    let kind = if exceeds(FULL_PERCENT) { &DATABASE_FULL } else { &DATABASE_NEAR_LIMIT };
    let percent = bytes.saturating_mul(100) / bytes_max;
    Some((
        kind,
        format!("the machine's data takes {percent}% of its limit database_bytes ({})", format_size(bytes_max)),
    ))
}

#[cfg(test)]
mod tests {
    use std::{
        fs::{self, File},
        time::{Duration, SystemTime, UNIX_EPOCH},
    };

    use prost::Message as _;
    use telegraft_config::settings::Settings;
    use telegraft_ports::Machine as _;
    use telegraft_proto::internal::Command;
    use telegraft_raft::{Entry, EntryKind};
    use telegraft_wasm::{Compiler, CompilerOptions};

    use super::*;
    use telegraft_server_replica::machine_time::{describe_skew, watch};

    #[test]
    fn a_database_is_near_its_limit_before_it_is_full() {
        let kind = |bytes, bytes_max| database_near_limit(bytes, bytes_max).map(|(kind, _)| kind.name);
        assert_eq!([kind(900, 1_000), kind(900, 0)], [None; 2]);
        assert_eq!([kind(901, 1_000), kind(990, 1_000)], [Some("database_near_limit"); 2]);
        assert_eq!([kind(991, 1_000), kind(2_000, 1_000)], [Some("database_full"); 2]);
    }

    #[tokio::test]
    async fn a_machine_whose_time_is_ahead_is_reported_in_status_and_log_also_after_a_restart() {
        let folder = tempfile::tempdir().unwrap();
        let compiler = Compiler::new(CompilerOptions::new(folder.path().join("modules"))).unwrap();
        let (mut machine, reader) = telegraft_machine::open(compiler.clone(), folder.path()).unwrap();
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        let mut apply = |index, time: Duration| {
            let command = Command { time_us: u64::try_from(time.as_micros()).unwrap(), ..Command::default() };
            let data = command.encode_to_vec().into();
            machine.apply(&[Entry { term: 1, index, kind: EntryKind::Normal, data }]).unwrap();
        };
        apply(1, now);
        assert_eq!(describe_skew(&reader), None);
        apply(2, now + Duration::from_secs(86_400));
        apply(3, now);
        assert!(
            describe_skew(&reader).unwrap().starts_with("the machine's time is 23h 59m"),
            "{:?}",
            describe_skew(&reader)
        );
        drop((machine, reader));
        let (_machine, reader) = telegraft_machine::open(compiler, folder.path()).unwrap();
        let expected = "the machine's time is 23h 59m";
        let host = HostState::standalone_for_tests(Settings::default());
        let group = GroupState::new(1, 3);
        let reported = findings(&host, &group, &reader);
        let is_expected = |(kind, message): &Finding| **kind == MACHINE_TIME_AHEAD && message.starts_with(expected);
        assert!(reported.iter().any(is_expected), "{reported:?}");
        let log = folder.path().join("log");
        let lines = tracing_subscriber::fmt().with_writer(File::create(&log).unwrap()).finish();
        let logging = tracing::subscriber::set_default(lines);
        // It compares the clocks before it first waits.
        let _ = tokio::time::timeout(Duration::ZERO, watch(reader, group.watch_applied())).await;
        drop(logging);
        let logged = fs::read_to_string(&log).unwrap();
        assert!(logged.contains(expected), "{logged:?}");
    }
}
