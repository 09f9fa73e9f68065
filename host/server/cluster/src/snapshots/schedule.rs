//! The controller that takes a snapshot of each machine when one is [due]. A snapshot has one of four
//! reasons:
//!
//! - An operator has removed modules that the log still needs.
//! - The data from before a rebuild can go.
//! - The log is long, or another host needs a snapshot.
//! - Activations have pruned many modules. Only this reason can wait.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use anyhow::Context as _;
use futures::FutureExt as _;
use parking_lot::Mutex;
use telegraft_conditions::kinds::placement::SNAPSHOT_FAILING;
use telegraft_ports::MachineFault;
use telegraft_server_controllers::{Cancellation, Controller, MachineKey, Next, Progress, Scope, Spec};
use telegraft_server_replica::group::state::GroupState;

use super::{
    due,
    folder::unless_stopped,
    take::{self, SnapshotTaker},
};
use crate::machines::Machine;

/// Interval at which the machines are checked.
const INTERVAL: Duration = Duration::from_secs(1);
/// Number of snapshots that are taken at a time. With two, a large machine does not hold up the others. More would only
/// compete with the log for the disk.
const CONCURRENCY: usize = 2;
/// Time without progress after which a snapshot counts as hanging. It may first wait for a large kept state to be
/// written.
const STALL_LIMIT: Duration = Duration::from_mins(5);
/// The first and the longest pause before another attempt. An attempt may fill the disk before it fails.
const RETRY_PAUSE_FIRST: Duration = Duration::from_secs(5);
const RETRY_PAUSE_MAX: Duration = Duration::from_mins(2);
/// The most snapshots that wait for their turn and only release modules. A rollout makes those of all machines due
/// together, and long logs must not wait for them.
const RELEASING_MAX: usize = 8;

/// What is known of a replica whose folder has been examined since its start.
struct ExaminedReplica {
    /// Tells this replica from a later one of the same machine.
    group: Weak<GroupState>,
    /// Whether the folder has data that a rebuild has replaced. A rebuild always starts its machine again.
    has_replaced_data: bool,
    /// Whether its last step has failed. It then waits for its pause, and must not keep another machine from its turn.
    has_failed: bool,
}

impl ExaminedReplica {
    fn is_of(&self, machine: &Machine) -> bool {
        self.group.as_ptr() == Arc::as_ptr(&machine.group)
    }
}

/// Takes the snapshots that are due.
pub(super) struct SnapshotSchedule {
    taker: SnapshotTaker,
    /// By group.
    examined: Mutex<BTreeMap<u64, ExaminedReplica>>,
}

impl Controller for SnapshotSchedule {
    type Key = MachineKey;

    fn spec(&self) -> Spec {
        Spec::new("snapshots", Scope::Host)
            .scan_every(INTERVAL)
            .concurrency(CONCURRENCY)
            .stall_limit(STALL_LIMIT)
            .retry_pause_first(RETRY_PAUSE_FIRST)
            .retry_pause_max(RETRY_PAUSE_MAX)
            .cancellation(Cancellation::Never)
            .fails_as(&SNAPSHOT_FAILING)
    }

    fn scan_stretch(&self) -> u32 {
        self.taker.running.scan_stretch()
    }

    fn keys(&self) -> Vec<MachineKey> {
        let mut examined = self.examined.lock();
        examined.retain(|_, replica| replica.group.strong_count() > 0);
        let mut pressing = Vec::new();
        let mut releasing = Vec::new();
        for machine in self.taker.running.all() {
            let group = &machine.group;
            let needs_examination = examined
                .get(&group.id)
                .is_none_or(|replica| !replica.is_of(&machine) || replica.has_replaced_data || replica.has_failed);
            if needs_examination || group.snapshots.is_full_compaction_requested() || due::may_be_due(&machine) {
                pressing.push(MachineKey(group.id));
            } else if releasing.len() < RELEASING_MAX && due::is_due_for_pruned_modules(&machine) {
                releasing.push(MachineKey(group.id));
            }
        }
        [pressing, releasing].concat()
    }

    async fn reconcile(&self, key: &MachineKey, progress: &Progress) -> anyhow::Result<Next> {
        // A client's snapshot, a shrink or a rebuild may hold the lock for long. Other machines get the turn meanwhile.
        let Some(_snapshot_lock) = self.taker.lock(key.0).now_or_never() else { return Ok(Next::Postponed(INTERVAL)) };
        let Some(machine) = self.taker.running.by_group(key.0) else { return Ok(Next::AtNextScan) };
        let taken = self.take_if_due(&machine, progress).await;
        self.examined.lock().entry(key.0).and_modify(|replica| replica.has_failed = taken.is_err());
        unless_stopped(&machine, taken).context("no snapshot could be taken, so the log keeps growing")?;
        Ok(Next::AtNextScan)
    }
}

impl SnapshotSchedule {
    pub fn new(taker: SnapshotTaker) -> Self {
        Self { taker, examined: Mutex::default() }
    }

    async fn take_if_due(&self, machine: &Machine, progress: &Progress) -> Result<(), MachineFault> {
        let replaced_data_age = self.examine(machine).await?;
        let snapshots = &machine.group.snapshots;
        if snapshots.take_full_compaction_request() {
            let compacted = self.taker.forget_modules(machine, progress).await;
            return compacted.inspect_err(|_| snapshots.request_full_compaction());
        }
        if replaced_data_age.is_some_and(|age| due::is_replaced_data_due(machine, age))
            || due::is_snapshot_due(&self.taker.running, machine)
            || due::is_due_for_pruned_modules(machine)
        {
            self.taker.take_and_compact(machine, progress).await?;
        }
        Ok(())
    }

    /// Publishes the newest snapshot of a replica that has started. Returns the age of the data that a rebuild has
    /// replaced, if the replica has any.
    async fn examine(&self, machine: &Machine) -> Result<Option<Duration>, MachineFault> {
        let group = &machine.group;
        let had_replaced_data = {
            let examined = self.examined.lock();
            examined.get(&group.id).filter(|replica| replica.is_of(machine)).map(|replica| replica.has_replaced_data)
        };
        match had_replaced_data {
            None => take::publish_newest(machine).await?,
            Some(false) => return Ok(None),
            Some(true) => {}
        }
        let age = take::age_of_replaced_data(machine).await;
        let replica =
            ExaminedReplica { group: Arc::downgrade(group), has_replaced_data: age.is_some(), has_failed: false };
        self.examined.lock().insert(group.id, replica);
        Ok(age)
    }
}
