//! Puts conditions and controllers into a host's status. Owns the bounds of that list, and the fields with plain texts
//! by which the commands of earlier releases judge a host.

use std::collections::BTreeMap;

use telegraft_conditions::{
    Kind,
    kinds::{
        hosts::HOST_UNREACHABLE,
        replicas::{MACHINE_HALTED, MACHINE_NOT_STARTED, NO_LEADER, REPLICA_AWAITS_UPGRADE},
    },
    micros_since_epoch,
};
use telegraft_proto::v1::{self, ConditionList, HostStatus, MachineStatus};
use telegraft_server_controllers::ControllerStatus;

use crate::conditions::{Reported, Source};

/// Maximum number of listed conditions of one kind. One cause may give thousands of machines the same condition.
const LISTED_PER_KIND_MAX: u64 = 100;
/// Maximum number of machines whose `troubles` repeat those of the host. One is enough to fail an earlier command.
const MACHINES_WITH_HOST_TROUBLES_MAX: usize = 100;
/// Maximum number of the host's troubles that such a machine repeats.
const HOST_TROUBLES_MAX: usize = 20;

/// The kinds whose message is a machine's `halted`.
const HALTS: [&Kind; 3] = [&MACHINE_HALTED, &MACHINE_NOT_STARTED, &REPLICA_AWAITS_UPGRADE];
/// The kinds that earlier commands find in the typed fields, so that a text would repeat them.
const WITHOUT_TEXT: [&Kind; 2] = [&HOST_UNREACHABLE, &NO_LEADER];

/// Completes a `status` with its `machines`, which are given by their groups, and with the `conditions`, the most severe
/// first. The host's `alarms` stay empty unless `has_alarms`.
pub fn fill(
    status: &mut HostStatus,
    mut machines: BTreeMap<u64, MachineStatus>,
    conditions: &[Reported],
    machine_name: impl Fn(u64) -> String,
    has_alarms: bool,
) {
    let mut list = ConditionList::default();
    let mut counts: BTreeMap<&str, u64> = BTreeMap::new();
    let mut host_troubles = Vec::new();
    for reported in conditions {
        let condition = &reported.condition;
        let count = counts.entry(condition.kind.name).or_default();
        *count += 1;
        let is_listed = *count <= LISTED_PER_KIND_MAX;
        if is_listed {
            let name = reported.group.map(&machine_name).unwrap_or_default();
            list.conditions.push(v1::Condition { machine: name, ..condition.to_wire(status.host_id) });
        } else {
            *list.omitted.entry(condition.kind.name.to_owned()).or_default() += 1;
        }
        if WITHOUT_TEXT.contains(&condition.kind) {
            continue;
        }
        if let Some(group) = reported.group {
            let Some(machine) = machines.get_mut(&group) else { continue };
            machine.conditions_omitted |= !is_listed;
            add_text(machine, reported);
        } else if is_listed {
            // Earlier releases have the host's own troubles only in its machines, and would print them twice.
            let is_in_machines = reported.source == Source::Check && reported.fails_status() && !machines.is_empty();
            status.alarms.extend((has_alarms && !is_in_machines).then(|| condition.message.clone()));
            host_troubles.extend(reported.fails_status().then(|| condition.message.clone()));
        }
    }
    // An earlier command prints a host's `alarms` as notes, and fails only for the `troubles` of a machine.
    host_troubles.truncate(HOST_TROUBLES_MAX);
    for machine in machines.values_mut().take(MACHINES_WITH_HOST_TROUBLES_MAX) {
        machine.troubles.extend_from_slice(&host_troubles);
    }
    status.machines = machines.into_values().collect();
    status.conditions = Some(list);
}

/// Repeats the message of a condition at a replica in the field that fits its kind.
fn add_text(machine: &mut MachineStatus, reported: &Reported) {
    let message = reported.condition.message.clone();
    if HALTS.contains(&reported.condition.kind) {
        machine.halted = message;
        machine.changes_engine = *reported.condition.kind == REPLICA_AWAITS_UPGRADE;
    } else if reported.fails_status() {
        machine.troubles.push(message);
    } else {
        machine.alarms.push(message);
    }
}

/// A controller as a host's status has it.
pub fn controller(status: ControllerStatus) -> v1::ControllerStatus {
    v1::ControllerStatus {
        name: status.name.to_owned(),
        scope: status.scope.name().to_owned(),
        active: status.is_active,
        running_steps: status.running_steps as u64,
        succeeded_steps: status.succeeded_steps,
        failed_steps: status.failed_steps,
        failing_subjects: status.failing_keys as u64,
        last_success_us: status.last_success_at.map_or(0, micros_since_epoch),
        last_error_us: status.last_failure.as_ref().map_or(0, |failure| micros_since_epoch(failure.last_at)),
        last_error: status.last_failure.map(|failure| failure.message).unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use telegraft_conditions::{
        Condition, Subject,
        kinds::{
            hosts::{DISK_FULL, DISK_LOW},
            replicas::{DATABASE_NEAR_LIMIT, MODULE_MISSING},
        },
    };

    use super::*;

    /// A condition whose message is the name of its kind.
    fn reported(kind: &'static Kind, group: Option<u64>) -> Reported {
        Reported { condition: Condition::new(kind, Subject::Host, kind.name), source: Source::Check, group }
    }

    fn filled(machine_count: u64, conditions: &[Reported]) -> HostStatus {
        let machine = |group| (group, MachineStatus { machine: format!("m{group}"), ..MachineStatus::default() });
        let mut status = HostStatus::default();
        fill(&mut status, (1..=machine_count).map(machine).collect(), conditions, |group| format!("m{group}"), true);
        status
    }

    #[test]
    fn the_fields_of_earlier_releases_repeat_the_messages() {
        let of_host = [&DISK_FULL, &DISK_LOW, &HOST_UNREACHABLE].map(|kind| reported(kind, None));
        let of_replica =
            [&MACHINE_HALTED, &MODULE_MISSING, &DATABASE_NEAR_LIMIT, &NO_LEADER].map(|kind| reported(kind, Some(1)));
        let status = filled(2, &[&of_host[..], &of_replica].concat());
        assert_eq!(status.alarms, ["disk_low"]);
        assert_eq!(status.machines[0].halted, "machine_halted");
        assert_eq!(status.machines[0].troubles, ["module_missing", "disk_full"]);
        assert_eq!(status.machines[0].alarms, ["database_near_limit"]);
        assert_eq!(status.machines[1].troubles, ["disk_full"]);
        assert_eq!(status.conditions.unwrap().conditions.len(), 7);
    }

    #[test]
    fn ten_thousand_conditions_of_one_kind_are_counted_and_hide_no_other() {
        let mut conditions: Vec<_> = (1..=10_000).map(|group| reported(&MACHINE_HALTED, Some(group))).collect();
        conditions.push(reported(&DISK_FULL, None));
        let status = filled(10_000, &conditions);
        let list = status.conditions.unwrap();
        assert_eq!((list.conditions.len(), list.omitted["machine_halted"]), (101, 9_900));
        let last = status.machines.last().unwrap();
        assert!(last.conditions_omitted && last.halted == "machine_halted" && last.troubles.is_empty(), "{last:?}");
    }
}
