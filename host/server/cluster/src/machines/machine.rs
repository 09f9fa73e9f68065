//! [`Machine`]: a module's machine on this host, with everything that its calls need.

use std::{sync::Arc, time::Instant};

use telegraft_directory::State;
use telegraft_machine::{CallTotals, MachineReader, SnapshotFolder};
use telegraft_proto::{internal::MachineRecord, v1::CallSummary};
use telegraft_raft::Storage;
use telegraft_server_base::{
    process::thread_safe::thread_safe,
    refusal::{Cause, Refusal},
};
use telegraft_server_member::host::state::HostState;
use telegraft_server_replica::{
    Replica,
    group::{inbox::NodeHandle, state::GroupState},
    routing::{reads::ReadRouter, writes::WriteRouter},
};

use super::{
    hold::{Activity, Hold},
    inheritance, setup,
};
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
    pub writes: WriteRouter,
    /// Answers reads.
    pub reads: ReadRouter,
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
    /// Says what waits for a release.
    pub hold: Hold,
    /// Held by the one call that has the machine take the settings of a new name.
    pub(super) renaming: tokio::sync::Mutex<()>,
}

thread_safe!(
    Machine: host, group, origin, reader, log, writes, reads, snapshots, node, replica, trials, readiness, hold, renaming
);

impl Machine {
    /// The machine's calls as of its newest applied entry, and what is held. Cheap.
    pub fn call_summary(&self) -> CallSummary {
        let totals @ CallTotals { pending, oldest_us, results, parked, .. } = self.reader.call_totals();
        let [held, alarms_held] =
            [Activity::Calls, Activity::Alarms].map(|activity| self.hold.holds_back(activity, &totals));
        let handling = results.saturating_sub(parked);
        CallSummary { pending, oldest_us: oldest_us.unwrap_or(0), handling, parked, held, alarms_held }
    }

    /// The machine's record in a state of the directory, if the name in that record is the one that the machine has at
    /// its newest applied entry. `None` while the machine is between two names.
    ///
    /// Whatever the machine sends must take its name, and the rules that belong to the name, from one such state.
    pub fn record_in<'s>(&self, state: &'s State) -> Option<&'s MachineRecord> {
        let record = state.machines.get(&self.group.id)?;
        (!record.sealing && record.epoch >= self.reader.fence() && self.has_settings_since(record.named_at))
            .then_some(record)
    }

    /// Whether the machine has the settings that the rename at this index of the directory has given it; 0 stands for
    /// none.
    pub fn has_settings_since(&self, named_at: u64) -> bool {
        named_at == 0 || self.reader.inherited().is_some_and(|known| known.has_version(&self.origin, named_at))
    }

    /// Has the machine take the settings of a new name, without waiting for its leader, whose directory may be behind.
    pub(super) async fn take_settings_since(&self, named_at: u64, deadline: Instant) -> Result<(), Refusal> {
        let take = async {
            let _renaming = self.renaming.lock().await;
            self.group.refresh().await;
            if self.has_settings_since(named_at) {
                return Some(());
            }
            inheritance::propose(&self.host, &self.group, &self.reader, &self.writes, deadline).await
        };
        let late = || {
            Refusal::new(
                Cause::NotCaughtUp,
                "the machine was renamed, and has yet to take its new settings: try again soon",
            )
        };
        tokio::time::timeout_at(deadline.into(), take).await.ok().flatten().ok_or_else(late)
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
