//! The current problems of this host, and what to do about them, for `telegraft status`. The reason for a halted
//! machine is reported separately ([`ReplicaStatus`]).

use std::time::Duration;

use telegraft_directory::{DIRECTORY_GROUP, lag_us, progress_in};
use telegraft_machine::{ALARM_ATTEMPTS_MAX, MachineReader};
use telegraft_proto::internal::WebhookProgress;

use super::{clock, condition, space::Level, state::HostState};
use crate::{
    replica::{
        integrity::{damaged_log, doubts},
        state::GroupState,
        status::ReplicaStatus,
    },
    transport::peers::certificate_names,
};

/// Lists what an operator should know about this host although it is not a problem yet.
pub fn alarms(host: &HostState) -> Vec<String> {
    let is_low = host.space.level() == Level::Low;
    let space = host.space.describe(&host.settings.disk).filter(|_| is_low);
    let damage = host.damage.describe(|group| match group {
        DIRECTORY_GROUP => "the cluster's directory".to_owned(),
        _ => host.machine_name(group),
    });
    space
        .into_iter()
        .chain(host.backups.alarms(&host.settings))
        .chain(damage)
        .chain(host.outsiders.duplicates())
        .chain(host.secret_keys.current().lacking(&host.directory.current().rules))
        .chain(host.ports.all().into_iter().filter_map(|port| port.tls()).flat_map(|tls| tls.alarms()))
        .chain(host.issuers.alarms())
        .chain(host.settings.exposures())
        .collect()
}

/// Lists the problems of this host and of one group. Empty if there are none.
pub fn troubles(host: &HostState, group: &GroupState, machine: &MachineReader) -> Vec<String> {
    let doubt = group.doubts.current().as_ref().map(doubts::describe);
    let full =
        host.ports.all().into_iter().filter(|port| port.open() >= port.max).map(|port| {
            format!("the {} port has {} connections and refuses more: {}", port.name, port.max, port.advice())
        });
    // A halted machine does not learn whether the difference was settled.
    let unsettled = match group.status.now() {
        ReplicaStatus::Unsettled(why) => Some(why.to_string()),
        _ => None,
    };
    let space = host.space.describe(&host.settings.disk).filter(|_| host.space.is_full());
    let clock = condition::clock_off(host, host.clock.now_us());
    let moves = group.moves_here(host);
    let of_group = doubt
        .into_iter()
        .chain(moves)
        .chain(unsettled)
        .chain(group.status.lacks_module())
        .chain(clock::trouble(machine));
    let refused = host.peers.refused().or_else(|| certificate_names::trouble(host));
    refused
        .into_iter()
        .chain(of_group)
        .chain(stopped(host, group, machine))
        .chain(damaged_log::trouble(host))
        .chain(full)
        .chain(space)
        .chain(clock)
        .collect()
}

/// Describes a machine's alarms and webhooks that do not continue by themselves.
pub fn stopped(host: &HostState, group: &GroupState, machine: &MachineReader) -> Vec<String> {
    parked(host, group, machine).into_iter().chain(stopped_webhooks(host, group)).collect()
}

/// Describes a machine's parked alarms. All replicas have them, so only the leader does.
fn parked(host: &HostState, group: &GroupState, machine: &MachineReader) -> Option<String> {
    let parked = machine.alarm_summary().parked;
    (parked > 0 && group.leads()).then(|| {
        format!(
            "{parked} of the module's alarms failed {ALARM_ATTEMPTS_MAX} times, and will not fire by themselves: \
             `telegraft machine alarms --parked --machine {}` says why. Fix the cause, then retry or cancel them",
            host.machine_name(group.id)
        )
    })
}

/// Describes a machine's webhooks that send nothing more.
fn stopped_webhooks(host: &HostState, group: &GroupState) -> Vec<String> {
    webhooks(host, group, |name, progress| {
        progress.stopped.then(|| {
            format!("the webhook {name} has stopped, and its endpoint misses events: `telegraft webhook list` says what to do")
        })
    })
}

/// Describes a machine's webhooks that are being retried. Nothing is lost yet, so they are not a problem.
pub fn failing_webhooks(host: &HostState, group: &GroupState) -> Vec<String> {
    webhooks(host, group, |name, progress| {
        (!progress.stopped && !progress.failure.is_empty()).then(|| {
            let lag =
                humantime::format_duration(Duration::from_secs(lag_us(progress, host.clock.now_us()) / 1_000_000));
            format!("the webhook {name} fails, and its events have waited for {lag}: `telegraft webhook list` says why")
        })
    })
}

/// Describes some of a machine's webhooks. All hosts know them, so only the leader does.
fn webhooks(
    host: &HostState,
    group: &GroupState,
    describe: impl Fn(&str, &WebhookProgress) -> Option<String>,
) -> Vec<String> {
    let directory = host.directory.current();
    let Some(machine) = directory.machines.get(&group.id).filter(|_| group.leads()) else { return Vec::new() };
    directory
        .webhooks_of(machine)
        .filter_map(|webhook| describe(&webhook.name, progress_in(webhook, machine)?))
        .collect()
}
