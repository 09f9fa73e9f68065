//! When a machine's earliest alarm is due, or a result of a call that its handler has not taken yet. The machine's task
//! publishes it, and `firing` waits for it.

use telegraft_machine::MachineReader;
use telegraft_server_cluster::machines::hold::{Activity, Hold};
use tokio::sync::watch;

/// What a machine's module is to get next, without a client.
#[derive(Clone, Copy)]
pub struct NextWakeup {
    /// When, in microseconds since the Unix epoch.
    pub at_us: u64,
    /// Whether it is a result. Otherwise it is an alarm.
    pub is_result: bool,
    /// Number of those of its kind that are not parked.
    pub count: u64,
}

impl NextWakeup {
    /// The earliest one; `None` if there is none. Held alarms are not due.
    pub fn of_machine(machine: &MachineReader, hold: Hold) -> Option<Self> {
        let alarms = machine.alarm_summary();
        let calls = machine.call_totals();
        let alarm = match alarms.next_us {
            Some(at_us) if !hold.holds_back(Activity::Alarms, &calls) => {
                Some(Self { at_us, is_result: false, count: alarms.count.saturating_sub(alarms.parked) })
            }
            _ => None,
        };
        let result = calls.next_us.map(|at_us| Self {
            at_us,
            is_result: true,
            count: calls.results.saturating_sub(calls.parked),
        });
        alarm.into_iter().chain(result).min_by_key(|due| due.at_us)
    }
}

/// Publishes when a machine's earliest alarm is due.
pub struct NextAlarm {
    machine: MachineReader,
    hold: Hold,
    due_us: watch::Sender<Option<u64>>,
}

impl NextAlarm {
    /// Begins with the alarms that the machine has now.
    pub fn new(machine: MachineReader, hold: Hold) -> Self {
        Self { due_us: watch::Sender::new(NextWakeup::of_machine(&machine, hold).map(|due| due.at_us)), machine, hold }
    }

    /// The time in microseconds since the Unix epoch, or `None` while no alarm waits to fire.
    pub fn subscribe(&self) -> watch::Receiver<Option<u64>> {
        self.due_us.subscribe()
    }

    /// Looks at the machine after its state has changed. Wakes no task unless the time has changed too.
    pub fn observe(&self) {
        let next_us = NextWakeup::of_machine(&self.machine, self.hold).map(|due| due.at_us);
        self.due_us.send_if_modified(|known| std::mem::replace(known, next_us) != next_us);
    }
}
