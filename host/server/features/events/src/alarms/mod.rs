//! The alarms that modules have set. `next` publishes when the earliest one is due, `firing` proposes the entries that
//! fire them, and `requests` answers operators.

mod firing;
mod next;
pub mod requests;

use std::sync::Arc;

use telegraft_conditions::{
    Condition, Subject,
    kinds::modules::{ALARMS_HELD, ALARMS_PARKED},
};
use telegraft_machine::ALARM_ATTEMPTS_MAX;
use telegraft_server_base::{
    process::faults::{Faults, spawn_task},
    telemetry::page::{Page, Row},
};
use telegraft_server_cluster::machines::{
    Feature, Machine, Machines,
    problems::{Problems, ReportScope},
};

use self::{firing::AlarmTask, next::NextAlarm};

/// The alarms of all machines on this host.
pub struct Alarms;

/// The number of a machine's alarms that wait for a release.
fn held_alarm_count(machine: &Machine) -> u64 {
    if machine.call_summary().alarms_held { machine.reader.alarm_summary().count } else { 0 }
}

impl Feature for Alarms {
    fn replica_starts(&self, machine: &Arc<Machine>, faults: &Faults) {
        let Machine { host, group, reader, writes, replica, hold, .. } = &**machine;
        let next = NextAlarm::new(reader.clone(), *hold);
        let next_us = next.subscribe();
        replica.observers.add(move || next.observe());
        let firing = AlarmTask {
            host: host.clone(),
            group: group.clone(),
            machine: reader.clone(),
            writes: writes.clone(),
            hold: *hold,
        };
        replica.add_task(spawn_task("alarms", faults.clone(), firing.run(next_us)));
    }

    fn report(&self, _: &Machines, subject: ReportScope<'_>, problems: &mut Problems) {
        let ReportScope::Machine(machine) = subject else { return };
        let parked = machine.reader.alarm_summary().parked;
        let held = held_alarm_count(machine);
        let name = || machine.host.machine_name(machine.group.id);
        if parked > 0 {
            let message = format!(
                "{parked} of the module's alarms failed {ALARM_ATTEMPTS_MAX} times, and will not fire by themselves: \
                 `telegraft machine alarms --parked --machine {}` says why. Fix the cause, then retry or cancel them; see \
                 docs/modules/alarms.md",
                name()
            );
            problems.add(Condition::new(&ALARMS_PARKED, Subject::Machine(name()), message));
        }
        if held > 0 {
            let message = format!(
                "the module's alarms ({held} set) are held since the restore: if the original no longer runs, \
                 `telegraft machine calls release --machine {}` \
                 lets them fire",
                name()
            );
            problems.add(Condition::new(&ALARMS_HELD, Subject::Machine(name()), message));
        }
    }

    fn metrics(&self, machines: &Machines, page: &mut Page) {
        let all = machines.running.all();
        let count = |has: fn(&Machine) -> bool| all.iter().filter(|machine| has(machine)).count() as u64;
        let parked = count(|machine| machine.reader.alarm_summary().parked > 0);
        let held = count(|machine| held_alarm_count(machine) > 0);
        page.add_rows([
            ("machines_with_parked_alarms", "Machines with alarms that have failed too often.", parked),
            ("machines_with_held_alarms", "Machines whose alarms wait for a release.", held),
        ]);
    }

    fn machine_metrics(&self, machine: &Machine) -> Vec<Row> {
        let alarms = machine.reader.alarm_summary();
        let is_held = alarms.next_us.is_some() && held_alarm_count(machine) > 0;
        let next_us = if is_held { None } else { alarms.next_us };
        let late_us = next_us.map_or(0, |due_us| machine.host.clock.now_us().saturating_sub(due_us));
        vec![
            ("module_alarms", "Alarms that have not fired, including the parked ones.", alarms.count),
            ("module_alarms_parked", "Alarms that have failed too often, and wait for an operator.", alarms.parked),
            (
                "module_alarms_late_seconds",
                "Time since the earliest alarm became due; 0 if none is due, or if they are held.",
                late_us / 1_000_000,
            ),
        ]
    }
}
