//! The controllers that free disk space which snapshots have made unnecessary. They are apart from the one that takes
//! snapshots, because they matter most when that one fails for lack of space.

use std::{sync::Arc, time::Duration};

use anyhow::Context as _;
use telegraft_machine::SnapshotFolder;
use telegraft_server_controllers::{Cancellation, Controller, MachineKey, Next, Progress, Scope, Spec};
use telegraft_server_member::host::state::HostState;

use super::{
    folder::{in_folder, unless_stopped},
    take::{self, SnapshotTaker},
};
use crate::machines::RunningMachines;

/// Interval at which logs and states are checked.
const INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which the files of abandoned transfers are looked for.
const TRANSFERS_INTERVAL: Duration = Duration::from_mins(10);

/// Carries out the compactions of logs that had to wait, for example for the archive of backups.
pub(super) struct LogCompaction {
    pub taker: SnapshotTaker,
}

impl Controller for LogCompaction {
    type Key = MachineKey;

    fn spec(&self) -> Spec {
        Spec::new("log_compaction", Scope::Host).scan_every(INTERVAL)
    }

    fn scan_stretch(&self) -> u32 {
        self.taker.running.scan_stretch()
    }

    fn keys(&self) -> Vec<MachineKey> {
        let machines = self.taker.running.all();
        let waiting = machines.iter().filter(|machine| machine.group.snapshots.compactions.are_waiting());
        waiting.map(|machine| MachineKey(machine.group.id)).collect()
    }

    async fn reconcile(&self, key: &MachineKey, _progress: &Progress) -> anyhow::Result<Next> {
        if let Some(machine) = self.taker.running.by_group(key.0) {
            self.taker.run_pending_compaction(&machine);
        }
        Ok(Next::AtNextScan)
    }
}

/// Frees the chunks that no stored state needs any more.
pub(super) struct StateSweeper {
    pub running: Arc<RunningMachines>,
}

impl Controller for StateSweeper {
    type Key = MachineKey;

    fn spec(&self) -> Spec {
        Spec::new("old_states", Scope::Host).scan_every(INTERVAL).cancellation(Cancellation::Never)
    }

    fn scan_stretch(&self) -> u32 {
        self.running.scan_stretch()
    }

    fn keys(&self) -> Vec<MachineKey> {
        let machines = self.running.all();
        let with_garbage = machines.iter().filter(|machine| machine.snapshots.store().has_garbage());
        with_garbage.map(|machine| MachineKey(machine.group.id)).collect()
    }

    async fn reconcile(&self, key: &MachineKey, progress: &Progress) -> anyhow::Result<Next> {
        let Some(machine) = self.running.by_group(key.0) else { return Ok(Next::AtNextScan) };
        let store = machine.snapshots.store();
        if store.is_busy() {
            return Ok(Next::Postponed(INTERVAL));
        }
        // A sweep that was skipped does not ask for another one, but its key must stay listed.
        let swept = take::sweep(&machine, progress).await.inspect_err(|_| store.note_garbage());
        unless_stopped(&machine, swept).context("the space of old states cannot be freed")?;
        Ok(Next::AtNextScan)
    }
}

/// Removes the partial files of snapshots whose transfer to this host was abandoned.
pub(super) struct AbandonedTransfers {
    pub host: Arc<HostState>,
    pub running: Arc<RunningMachines>,
}

impl Controller for AbandonedTransfers {
    type Key = MachineKey;

    fn spec(&self) -> Spec {
        Spec::new("abandoned_transfers", Scope::Host).scan_every(TRANSFERS_INTERVAL).cancellation(Cancellation::Never)
    }

    fn keys(&self) -> Vec<MachineKey> {
        // A transfer that a restart has interrupted gets the time to continue.
        if self.host.started.elapsed() < TRANSFERS_INTERVAL {
            return Vec::new();
        }
        self.running.all().iter().map(|machine| MachineKey(machine.group.id)).collect()
    }

    async fn reconcile(&self, key: &MachineKey, _progress: &Progress) -> anyhow::Result<Next> {
        let Some(machine) = self.running.by_group(key.0) else { return Ok(Next::AtNextScan) };
        let cleared = in_folder(&machine, SnapshotFolder::clear_abandoned_incoming).await;
        unless_stopped(&machine, cleared).context("a partial snapshot cannot be removed")?;
        Ok(Next::AtNextScan)
    }
}
