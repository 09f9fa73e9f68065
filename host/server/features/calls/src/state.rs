//! What this host and each machine have for calls, and which machines need a task for them. One that makes no calls has
//! none.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::AtomicBool},
};

use parking_lot::Mutex;
use telegraft_machine::{MachineReader, Sender};
use telegraft_proto::internal::{AttemptsReply, CallAttempts};
use telegraft_server_cluster::machines::per_machine::PerMachine;
use telegraft_server_controllers::Trigger;
use telegraft_server_outside::{keys::KeyFile, sender};
use tokio::{sync::Notify, time::Instant};

use crate::rounds::ProposalLimiter;

/// What a list says of a call that waits for a turn.
const QUEUED_MESSAGE: &str = "it waits for its turn: this host has too many requests in flight";

/// The calls of one machine, and those that it gets.
#[derive(Default)]
pub struct MachineCalls {
    pub(super) rounds: ProposalLimiter,
    pub(super) has_task: AtomicBool,
    /// `None` unless this host leads, and has had calls to send in its term.
    pub(super) sender: Mutex<Option<Box<Sender>>>,
    /// The calls that the sender has begun, and that wait for the host's turns.
    pub(super) queued: Mutex<BTreeSet<u64>>,
    /// When a response last had its turn to add a part.
    pub(super) last_part_turn: tokio::sync::Mutex<Option<Instant>>,
    /// Tells the machine's task that the sender has a part to propose.
    pub(super) part_added: Notify,
}

impl MachineCalls {
    /// What this host has tried with pending calls, if it leads.
    pub fn attempts(&self, ids: &[u64]) -> AttemptsReply {
        let sender = self.sender.lock();
        let attempts_of = |id: &u64| {
            let attempts = sender.as_ref()?.attempts(*id)?;
            let is_queued = self.queued.lock().contains(id);
            Some(if is_queued {
                CallAttempts { in_flight: false, failure: QUEUED_MESSAGE.to_owned(), ..attempts }
            } else {
                attempts
            })
        };
        AttemptsReply { calls: ids.iter().filter_map(attempts_of).collect() }
    }
}

/// The calls of all machines on this host.
pub struct Calls {
    /// The keys of the secrets that requests carry.
    pub keys: Arc<KeyFile>,
    pub(super) http: Arc<sender::Sender>,
    pub(super) machines: PerMachine<MachineCalls>,
    pub(super) callers: Arc<Callers>,
}

impl Calls {
    /// Creates the calls of a host that has no machines yet.
    pub fn new(keys: Arc<KeyFile>, http: Arc<sender::Sender>) -> Arc<Self> {
        Arc::new(Self { keys, http, machines: PerMachine::default(), callers: Arc::default() })
    }

    /// What this host has tried with pending calls of a group's machine, if it leads.
    pub fn attempts(&self, group: u64, ids: &[u64]) -> AttemptsReply {
        self.machines.get_by_group(group).map(|(_, outgoing)| outgoing.attempts(ids)).unwrap_or_default()
    }
}

/// The machines that have calls, and may have no task yet.
#[derive(Default)]
pub struct Callers {
    pub(super) groups: Mutex<BTreeSet<u64>>,
    pub(super) added: Trigger,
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
        self.added.wake();
    }
}
