//! [`Machine`]: a module's machine on this host, with everything that its calls need.

use std::{sync::Arc, time::Instant};

use telegraft_machine::{CallTotals, MachineReader, SnapshotFolder};
use telegraft_proto::{internal::MachineRecord, v1::CallSummary};
use telegraft_raft::Storage;
use telegraft_server_base::{process::thread_safe::thread_safe, refusal::Refusal};
use telegraft_server_member::host::state::HostState;
use telegraft_server_replica::{
    Replica,
    group::{inbox::NodeHandle, state::GroupState},
    routing::{reads::Reads, writes::Writes},
};

use super::{inheritance, setup};
use crate::modules::{readiness::Readiness, trials::Trials};

/// A machine with everything that its calls need.
pub struct Machine {
    /// This host.
    pub host: Arc<HostState>,
    /// The state of the machine's group.
    pub group: Arc<GroupState>,
    /// See [`HostState::origin`].
    pub origin: String,
    /// Reads what the machine has applied on this host.
    pub reader: MachineReader,
    /// The machine's log on this host, with the skipped entries marked.
    pub log: Arc<dyn Storage + Send + Sync>,
    /// Submits writes.
    pub writes: Writes,
    /// Answers reads.
    pub reads: Reads,
    /// The machine's snapshots on this host.
    pub snapshots: SnapshotFolder,
    /// Sends inputs to the group's node.
    pub node: NodeHandle,
    /// The replica of the machine's group.
    pub replica: Arc<Replica>,
    /// Runs trials of modules.
    pub trials: Arc<Trials>,
    /// Checks whether all hosts have compiled a module.
    pub readiness: Readiness,
    /// Whether its calls and alarms wait for a release.
    pub hold: Hold,
}

thread_safe!(
    Machine: host, group, origin, reader, log, writes, reads, snapshots, node, replica, trials, readiness, hold
);

/// What decides whether a machine that was restored or recovered waits for an operator's release.
#[derive(Clone, Copy)]
pub struct Hold {
    /// See [`HostState::origin_number`].
    origin: u64,
    is_restored: bool,
    /// The `alarm_hold` of the machine's record.
    pub alarms: Option<u64>,
}

impl Hold {
    pub(super) fn of(host: &HostState, record: &MachineRecord) -> Self {
        Self {
            origin: host.origin_number(record.group),
            is_restored: !record.restored.is_empty(),
            alarms: record.alarm_hold,
        }
    }
}

impl Machine {
    /// The machine's calls as of its newest applied entry, and what is held. Cheap.
    pub fn call_summary(&self) -> CallSummary {
        let totals @ CallTotals { pending, oldest_us, results, parked, .. } = self.reader.call_totals();
        let (handling, held) =
            (results.saturating_sub(parked), totals.is_held(self.hold.origin, self.hold.is_restored));
        let alarms_held = totals.holds_alarms(self.hold.alarms);
        CallSummary { pending, oldest_us: oldest_us.unwrap_or(0), handling, parked, held, alarms_held }
    }

    /// The logical size of the machine's data and its limit, in bytes. The limit is 0 while no module is active.
    pub fn database_usage(&self) -> (u64, u64) {
        (self.reader.data_bytes(), self.reader.active().map_or(0, |active| active.limits.database_bytes))
    }

    /// See [`Replica::until_current`].
    pub async fn until_current(&self, deadline: Instant) -> Result<(), Refusal> {
        self.replica.until_current(&self.host, deadline).await
    }

    /// Waits until a new machine has the module of its template, if one is owed.
    pub async fn until_set_up(&self, deadline: Instant) -> Result<(), Refusal> {
        if self.reader.active().is_some() {
            return Ok(());
        }
        let has_inherited = || inheritance::has_inherited(&self.host, &self.group, &self.reader);
        Box::pin(setup::until_set_up(&self.host, &self.group, &self.reader, has_inherited, deadline)).await
    }
}
