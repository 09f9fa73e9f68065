//! When a machine's earliest alarm is due. The machine's task publishes it, and `events::alarms::firing` waits for it.

use telegraft_machine::MachineReader;
use tokio::sync::watch;

/// Publishes when a machine's earliest alarm is due.
pub struct NextAlarm {
    machine: MachineReader,
    due_us: watch::Sender<Option<u64>>,
}

impl NextAlarm {
    /// Begins with the alarms that the machine has now.
    pub fn of(machine: MachineReader) -> Self {
        Self { due_us: watch::Sender::new(machine.alarm_summary().next_us), machine }
    }

    /// The time in microseconds since the Unix epoch, or `None` while no alarm waits to fire.
    pub fn subscribe(&self) -> watch::Receiver<Option<u64>> {
        self.due_us.subscribe()
    }

    /// Looks at the machine after its state has changed. Wakes no task unless the time has changed too.
    pub fn observe(&self) {
        let next_us = self.machine.alarm_summary().next_us;
        self.due_us.send_if_modified(|known| std::mem::replace(known, next_us) != next_us);
    }
}
