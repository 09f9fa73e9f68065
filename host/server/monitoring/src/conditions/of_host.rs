//! The conditions that this host finds in itself and in its links.

use std::time::Duration;

use telegraft_conditions::{
    Condition, Kind, Subject,
    kinds::{
        controllers::HOST_PANICKED,
        hosts::{
            CLOCK_DRIFTING, DATA_DAMAGED, DIRECTORY_HALTED, DISK_LOW, HOST_DUPLICATED, HOST_REFUSED, HOST_REMOVED,
            HOST_UNREACHABLE, MEMORY_EXHAUSTED, MEMORY_SHORT,
        },
        projects::PROXY_UNTRUSTED,
        replicas::LOG_WAS_CONTRADICTED,
    },
};
use telegraft_directory::DIRECTORY_GROUP;
use telegraft_ports::memory::{HOST, Pressure};
use telegraft_proto::internal::HostState as Standing;
use telegraft_server_base::{admission::pressure, disk::space::Level, process::panics};
use telegraft_server_cluster::{healing::health, machines::Machines};
use telegraft_server_member::{
    calling::certificate_names,
    host::{condition::clock_problem, state::HostState},
};
use telegraft_server_replica::{ReplicaServices, group::damage::DamageTracker};

use super::trends::TRENDS;

/// Difference from the median of the hosts' clocks above which a clock is reported. NTP keeps it far smaller.
const CLOCK_DRIFT_MAX: Duration = Duration::from_secs(5);
/// How long a panic is reported. That is long enough for its alert to reach somebody.
const PANIC_REPORT_TIME: Duration = Duration::from_hours(1);
/// How long a refusal of an untrusted proxy is reported. That is too short for its alert, which needs further refusals.
const PROXY_REPORT_TIME: Duration = Duration::from_mins(10);

/// The present conditions of this host. Those that fail `telegraft status` name no machine, because callers who may
/// inspect only some machines see them.
pub fn conditions(machines: &Machines) -> Vec<Condition> {
    let ReplicaServices { host, damage, .. } = &machines.shared;
    let mut found = Vec::new();
    found.extend(refusal(host));
    found.extend(health::troubles(host, damage).into_iter().map(|trouble| trouble.condition));
    found.extend(of_directory(machines));
    found.extend(unreachable_peers(host));
    found.extend(low_disk_space(host));
    found.extend(memory_shortage());
    found.extend(clock_drift(host));
    found.extend(damaged_data(host, damage));
    found.extend(host.outsiders.duplicate_warnings().map(|message| own(&HOST_DUPLICATED, message)));
    found.extend(recent_panic());
    found.extend(untrusted_proxy(host));
    found.extend(TRENDS.lock().conditions());
    found
}

fn own(kind: &'static Kind, message: String) -> Condition {
    Condition::new(kind, Subject::Host, message)
}

/// The first reason for which other hosts do not accept this one.
fn refusal(host: &HostState) -> Option<Condition> {
    if let Some(message) = host.removal_message() {
        return Some(own(&HOST_REMOVED, message));
    }
    let message = host.peers.refusal_message().or_else(|| certificate_names::trouble(host))?;
    Some(own(&HOST_REFUSED, message))
}

/// The conditions of this host's replica of the directory.
fn of_directory(machines: &Machines) -> Vec<Condition> {
    let group = &machines.directory.replica.group;
    let halt = group.status.halted().map(|why| {
        let quarantine = machines.directory.quarantine_message();
        own(&DIRECTORY_HALTED, quarantine.unwrap_or_else(|| format!("the cluster's directory has halted here: {why}")))
    });
    let doubt = group.doubts.warning().map(|why| own(&LOG_WAS_CONTRADICTED, format!("in the directory, {why}")));
    halt.into_iter().chain(doubt).collect()
}

/// The members that have no stream to this host. A host that drains may be about to stop, so its links do not count.
fn unreachable_peers(host: &HostState) -> Vec<Condition> {
    let directory = host.directory.current();
    if directory.host(host.id()).is_none_or(|record| record.state() == Standing::Draining) {
        return Vec::new();
    }
    let serving =
        directory.present_hosts().filter(|peer| !matches!(peer.state(), Standing::Invited | Standing::Draining));
    let down = serving.map(|peer| peer.id).filter(|id| host.is_down(*id));
    down.map(|id| Condition::new(&HOST_UNREACHABLE, Subject::Peer(id), format!("host {id} is not connected"))).collect()
}

/// At the levels below [`Level::Low`], the lack of space is one of the [troubles](health::troubles).
fn low_disk_space(host: &HostState) -> Option<Condition> {
    if host.space.level() != Level::Low {
        return None;
    }
    Some(own(&DISK_LOW, host.space.describe(&host.settings.disk)?))
}

fn memory_shortage() -> Option<Condition> {
    let kind = if matches!(HOST.pressure(), Pressure::Refuse) { &MEMORY_EXHAUSTED } else { &MEMORY_SHORT };
    Some(own(kind, pressure::warning()?))
}

/// Beyond `clock.max_offset`, the difference is one of the [troubles](health::troubles).
fn clock_drift(host: &HostState) -> Option<Condition> {
    let now_us = host.clock.now_us();
    let offset = Duration::from_micros(host.clock.offset_us(host.clock.origin(now_us)).unsigned_abs());
    (offset > CLOCK_DRIFT_MAX && clock_problem(host, now_us).is_none()).then(|| {
        own(&CLOCK_DRIFTING, format!("this host's clock is {}s from the median of the hosts' clocks", offset.as_secs()))
    })
}

fn damaged_data(host: &HostState, damage: &DamageTracker) -> Option<Condition> {
    let message = damage.describe(|group| match group {
        DIRECTORY_GROUP => "the cluster's directory".to_owned(),
        _ => host.machine_name(group),
    })?;
    Some(own(&DATA_DAMAGED, message))
}

fn untrusted_proxy(host: &HostState) -> Option<Condition> {
    let refusal = host.ports.bounds.last_proxy_refusal()?;
    (refusal.refused_at.elapsed() < PROXY_REPORT_TIME).then(|| {
        let message = format!(
            "a visitor's call with X-Forwarded-For has exceeded the limit of {}: add that address to \
             web.trusted_proxies only if it is your own proxy",
            refusal.address
        );
        own(&PROXY_UNTRUSTED, message)
    })
}

fn recent_panic() -> Option<Condition> {
    let record = panics::recorded()?;
    (record.last_at.elapsed().unwrap_or_default() < PANIC_REPORT_TIME).then(|| {
        let times = if record.count == 1 { "once".to_owned() } else { format!("{} times", record.count) };
        let message = format!("this host has panicked {times} since its start, last at {}", record.last_location);
        own(&HOST_PANICKED, message).since(record.last_at)
    })
}
