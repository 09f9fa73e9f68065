//! The current problems of this host, and what to do about them, for `telegraft status`. The reason for a halted
//! machine is reported separately ([`ReplicaStatus`]).

use telegraft_directory::DIRECTORY_GROUP;
use telegraft_machine::MachineReader;
use telegraft_server_base::{admission::pressure, disk::space::Level};
use telegraft_server_cluster::healing::health;
use telegraft_server_member::{calling::certificate_names, host::state::HostState};
use telegraft_server_replica::{
    ReplicaServices,
    group::{damage::DamageTracker, doubts, state::GroupState, status::ReplicaStatus},
    machine_time,
};

/// Lists what an operator should know about this host although it is not a problem yet, with what features have
/// `reported`.
pub fn alarms(ReplicaServices { host, damage, .. }: &ReplicaServices, reported: Vec<String>) -> Vec<String> {
    // At the levels below this one, the lack of space is a trouble, and is reported as such.
    let is_low = host.space.level() == Level::Low;
    let space = if is_low { host.space.describe(&host.settings.disk) } else { None };
    let damage = damage.describe(|group| match group {
        DIRECTORY_GROUP => "the cluster's directory".to_owned(),
        _ => host.machine_name(group),
    });
    space
        .into_iter()
        .chain(pressure::warning())
        .chain(reported)
        .chain(damage)
        .chain(host.outsiders.duplicate_warnings())
        .chain(host.ports.all().into_iter().filter_map(|port| port.tls()).flat_map(|tls| tls.alarms()))
        .chain(host.settings.exposures())
        .collect()
}

/// Lists the problems of this host and of one group, with those that features have `reported`. Empty if there are none.
pub fn troubles(
    host: &HostState,
    damage: &DamageTracker,
    group: &GroupState,
    machine: &MachineReader,
    reported: Vec<String>,
) -> Vec<String> {
    let doubt = group.doubts.current().as_ref().map(doubts::describe);
    // A halted machine does not learn whether the difference was settled.
    let unsettled = match group.status.current() {
        ReplicaStatus::Unsettled(why) => Some(why.to_string()),
        _ => None,
    };
    let moves = group.pending_engine_change(host);
    let of_group = doubt
        .into_iter()
        .chain(moves)
        .chain(unsettled)
        .chain(group.status.lacks_module())
        .chain(machine_time::describe_skew(machine));
    let refused =
        host.removal_message().or_else(|| host.peers.refusal_message()).or_else(|| certificate_names::trouble(host));
    refused
        .into_iter()
        .chain(of_group)
        .chain(reported)
        .chain(health::troubles(host, damage).into_iter().map(|trouble| trouble.text))
        .collect()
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
        let reported = troubles(&host, &DamageTracker::default(), &group, &reader, Vec::new());
        assert!(reported.iter().any(|trouble| trouble.starts_with(expected)), "{reported:?}");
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
