//! [`LogArchiver`]: the controller that keeps each machine's segments up with its log.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant, SystemTime},
};

use anyhow::{Context as _, bail};
use telegraft_conditions::kinds::backups::ARCHIVE_FAILING;
use telegraft_raft::Index;
use telegraft_server_cluster::machines::{Machine, RunningMachines};
use telegraft_server_controllers::{Cancellation, Controller, MachineKey, Next, Progress, Scope, Spec};
use telegraft_server_member::host::state::HostState;
use telegraft_server_replica::group::status::ReplicaStatus;

use super::segments::{CatchUp, SegmentWriter};
use crate::{archive_state::ArchiveProgress, needs::ArchiveNeeds, place::MachineLocation, state::Backups};

/// Interval at which to look which machines are due.
const SCAN_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum pause after a failure, or while a machine has no backup.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(60);
/// Time for one segment after which a step counts as hanging. A bucket's client repeats a request for this long.
const STALL_LIMIT: Duration = Duration::from_mins(5);
/// Number of machines that are archived at a time. Each has a segment in memory.
const MACHINES_AT_ONCE: usize = 4;
/// Minimum time between two backups that gaps ask for, in units of `backups.log_interval`. A gap may come from
/// overload, to which each backup adds.
const GAP_BACKUP_INTERVALS: u32 = 10;

/// Writes the applied entries of this host's replicas as segments.
pub(super) struct LogArchiver {
    pub backups: Arc<Backups>,
    pub host: Arc<HostState>,
    pub running: Arc<RunningMachines>,
}

impl LogArchiver {
    /// The controller's name.
    pub const NAME: &str = "log_archive";

    /// Archives a machine's new entries, and plans the next step.
    async fn archive(
        &self,
        writer: &SegmentWriter<'_>,
        known: &mut ArchiveProgress,
        progress: &Progress,
    ) -> anyhow::Result<()> {
        let SegmentWriter { machine, needs, .. } = *writer;
        let started_at = Instant::now();
        let started_time = SystemTime::now();
        let is_first_step = known.due_at.is_none();
        known.is_working = false;
        // After a failure, the runtime's pause applies.
        known.due_at = Some(started_at);
        let outcome = writer.catch_up(known, progress).await?;
        if is_halted(machine) {
            bail!("the machine is halted on this host");
        }
        // Hosts that were started together should not write the same entries at the same moment.
        let mut pause = self.host.settings.backups.log_interval / 100 * rand::random_range(75..=100_u32);
        known.is_working = outcome == CatchUp::Done;
        if known.is_working {
            handle_gap(machine, needs, known);
        } else if !is_first_step {
            // A machine that is about to replace another one has its present name only for a moment.
            needs.ask_for_backup(1);
        }
        if known.is_working && lasting_gap(machine, known).is_none() {
            known.complete_at = Some(started_time);
        } else {
            pause = pause.min(RETRY_PAUSE_MAX);
        }
        known.due_at = Some(started_at + pause);
        Ok(())
    }
}

impl Controller for LogArchiver {
    type Key = MachineKey;

    fn spec(&self) -> Spec {
        Spec::new(Self::NAME, Scope::Host)
            .scan_every(SCAN_INTERVAL)
            .concurrency(MACHINES_AT_ONCE)
            .retry_pause_max(self.host.settings.backups.log_interval.min(RETRY_PAUSE_MAX))
            .stall_limit(STALL_LIMIT)
            // A thread that writes a draft would continue, and share the draft with the next step.
            .cancellation(Cancellation::Never)
            .fails_as(&ARCHIVE_FAILING)
    }

    fn scan_stretch(&self) -> u32 {
        self.running.scan_stretch()
    }

    fn keys(&self) -> Vec<MachineKey> {
        let directory = self.host.directory.current();
        let now = Instant::now();
        let is_due = |machine: &Machine, needs: &ArchiveNeeds| {
            let Some(record) = directory.machines.get(&machine.group.id) else { return false };
            let known = needs.progress.lock();
            let is_awaited = known.is_working && machine.group.snapshots.compactions.are_waiting();
            known.name != record.name || is_awaited || known.due_at.is_none_or(|due_at| due_at <= now)
        };
        let due = self.backups.archives.all().into_iter().filter(|(machine, needs)| is_due(machine, needs));
        due.map(|(machine, _)| MachineKey(machine.group.id)).collect()
    }

    async fn reconcile(&self, key: &MachineKey, progress: &Progress) -> anyhow::Result<Next> {
        let record = self.host.directory.current().machines.get(&key.0).cloned();
        let replica = self.backups.archives.get_by_group(key.0);
        let (Some(location), Some(record), Some((machine, needs))) = (&self.backups.archive_location, record, replica)
        else {
            return Ok(Next::AtNextScan);
        };
        let mut known = needs.progress.lock().clone();
        if known.name != record.name {
            if !known.name.is_empty() {
                needs.forget_requests();
            }
            needs.through.store(0, Relaxed);
            known = ArchiveProgress {
                name: record.name.clone(),
                complete_at: Some(SystemTime::now()),
                ..ArchiveProgress::default()
            };
            *needs.progress.lock() = known.clone();
        }
        let place = MachineLocation::of_machine(location, &self.host, &record);
        let writer = SegmentWriter {
            backups: &self.backups,
            machine: &machine,
            needs: &needs,
            draft: place.draft(self.host.id()),
            place,
        };
        let outcome = self.archive(&writer, &mut known, progress).await;
        *needs.progress.lock() = known;
        outcome.with_context(|| format!("the log archive of the machine {} could not be written", record.name))?;
        Ok(Next::AtNextScan)
    }
}

/// Whether a replica applies no further entries, so that they will not be archived here. Waiting for another host's
/// state does not count.
fn is_halted(machine: &Machine) -> bool {
    !matches!(
        machine.group.status.current(),
        ReplicaStatus::Runs | ReplicaStatus::Unsettled(_) | ReplicaStatus::Waits(..)
    )
}

/// Whether this host has applied entries that cannot be restored yet, or applies none any more.
pub(super) fn has_unarchived_entries(machine: &Machine, needs: &ArchiveNeeds) -> bool {
    let restorable_through = needs.progress.lock().restorable_through;
    is_halted(machine) || needs.through().min(restorable_through) < machine.group.newest_applied_index()
}

/// The first entry of a gap after the newest backup. A new gap does not count, because another host may still write the
/// entries.
pub(super) fn lasting_gap(machine: &Machine, known: &ArchiveProgress) -> Option<Index> {
    (known.gap_since?.elapsed() >= machine.host.settings.backups.log_interval).then_some(known.restorable_through + 1)
}

/// Notes whether the newest backup leads to the end of the archive, and asks for a backup if a gap lasts.
fn handle_gap(machine: &Machine, needs: &ArchiveNeeds, known: &mut ArchiveProgress) {
    let has_gap = known.restorable_through < needs.through();
    known.gap_since = has_gap.then(|| known.gap_since.unwrap_or_else(Instant::now));
    let Some(missing) = lasting_gap(machine, known) else { return };
    let interval = machine.host.settings.backups.log_interval;
    if known.gap_backup_requested_at.is_none_or(|asked| asked.elapsed() / GAP_BACKUP_INTERVALS >= interval) {
        known.gap_backup_requested_at = Some(Instant::now());
        needs.ask_for_backup(missing);
    }
}
