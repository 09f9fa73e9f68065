//! What a machine has for its calls on this host, and which machines need a task for them. One that makes no calls has none.

use std::{
    collections::BTreeSet,
    mem,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use parking_lot::Mutex;
use telegraft_directory::CALLS_LEVEL;
use telegraft_machine::{CallTotals, MachineReader, Sender};
use telegraft_proto::{
    internal::{AttemptsReply, MachineRecord},
    v1::CallSummary,
};
use tokio::sync::Notify;

use super::{backlog::Backlog, rounds::Rounds};
use crate::refusal::{Cause, Refusal};

/// The calls of one machine, and those that it gets.
pub struct Outgoing {
    reader: MachineReader,
    /// See [`HostState::origin_number`](crate::host::state::HostState::origin_number).
    origin: u64,
    is_restored: bool,
    alarm_hold: Option<u64>,
    pub(super) rounds: Rounds,
    pub(super) has_task: AtomicBool,
    /// `None` unless this host leads, and has had calls to send in its term.
    pub(super) sender: Mutex<Option<Box<Sender>>>,
}

impl Outgoing {
    /// Creates the state of a machine with this record and this origin.
    pub fn new(reader: MachineReader, record: &MachineRecord, origin: u64) -> Self {
        let (rounds, has_task, sender) = Default::default();
        Self {
            reader,
            origin,
            is_restored: !record.restored.is_empty(),
            alarm_hold: record.alarm_hold,
            rounds,
            has_task,
            sender,
        }
    }

    /// The machine's calls as of its newest applied entry. Cheap.
    pub fn summary(&self) -> CallSummary {
        let totals @ CallTotals { pending, oldest_us, results, parked, .. } = self.reader.call_totals();
        let (handling, held) = (results.saturating_sub(parked), totals.is_held(self.origin, self.is_restored));
        let alarms_held = totals.holds_alarms(self.alarm_hold);
        CallSummary { pending, oldest_us: oldest_us.unwrap_or(0), handling, parked, held, alarms_held }
    }

    /// The same, with how long they have waited at this time. Cheap.
    pub fn backlog(&self, now_us: u64) -> Backlog {
        let calls = self.summary();
        let waited = Duration::from_micros(if calls.pending == 0 { 0 } else { now_us.saturating_sub(calls.oldest_us) });
        Backlog { calls, waited, lacks_room: self.reader.lacks_room_for_results() }
    }

    /// What this host has tried with pending calls, if it leads.
    pub fn attempts(&self, ids: &[u64]) -> AttemptsReply {
        let sender = self.sender.lock();
        AttemptsReply { calls: ids.iter().filter_map(|id| sender.as_ref()?.attempts(*id)).collect() }
    }
}

/// The machines that have calls, and may have no task yet.
#[derive(Default)]
pub struct Callers {
    groups: Mutex<BTreeSet<u64>>,
    added: Notify,
}

impl Callers {
    /// Adds a machine that has just begun to run, now or with its first call.
    pub fn watch(self: &Arc<Self>, group: u64, reader: &MachineReader) {
        let callers = self.clone();
        reader.listen_to_calls(Some(Box::new(move |_| callers.add(group))));
        if reader.call_totals().pending > 0 {
            self.add(group);
        }
    }

    fn add(&self, group: u64) {
        self.groups.lock().insert(group);
        self.added.notify_one();
    }

    /// Waits for machines, and takes their groups.
    pub(super) async fn take(&self) -> BTreeSet<u64> {
        self.added.notified().await;
        mem::take(&mut self.groups.lock())
    }
}

/// Refuses what needs calls or settings in a cluster of this feature level, if not all of its hosts know them. `what` names it.
pub fn check_level(level: u32, what: &str) -> Result<(), Refusal> {
    if level >= CALLS_LEVEL {
        return Ok(());
    }
    let message = format!(
        "{what} needs the feature level {CALLS_LEVEL}, and the cluster has {level}: upgrade all hosts first (docs/operating/upgrade.md)"
    );
    Err(Refusal::new(Cause::NotChanged, message))
}
