//! Takes a snapshot of a machine, and compacts its log behind it. Two snapshots of each machine are kept. The log
//! begins after the older one, so that a follower that is a little behind needs no snapshot, and a rehearsal can begin
//! there. It begins earlier while its archive lacks entries.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use telegraft_machine::{DamagedKept, IoThrottle, SnapshotFolder, encode_snapshot_info};
use telegraft_ports::{FaultKind, MachineFault, conf_state};
use telegraft_proto::internal::SnapshotInfo;
use telegraft_raft::{Index, Snapshot, SnapshotMeta};
use telegraft_retry::Backoff;
use telegraft_server_base::{
    disk::space::Level,
    process::tasks::spawn_request_task,
    refusal::{Cause, Refusal},
};
use telegraft_server_controllers::Progress;
use telegraft_server_replica::{
    group::{state::GroupState, status::ReplicaStatus},
    tasks::log::LogThread,
};
use tokio::{sync::OwnedMutexGuard, task::spawn_blocking};

use super::folder::in_folder;
use crate::machines::{FeatureList, Machine, Machines, ReplicaStorage, RunningMachines, SnapshotLocks};

/// How long to wait until a machine has made its state durable. After that, the log is compacted with the next
/// snapshot.
const SAVE_TIMEOUT: Duration = Duration::from_secs(5);
/// The pauses between the looks whether it has.
const SAVE_PAUSES: Backoff = Backoff::new(Duration::from_millis(4), Duration::from_millis(200));
/// Number of attempts to take a snapshot that a client has asked for.
const ATTEMPTS_MAX: usize = 3;
/// Number of snapshots that are kept of each machine, if there is disk space.
const SNAPSHOTS_KEPT: usize = 2;

/// Takes a snapshot of a machine now, unless the newest one is at the applied index already. Returns the snapshot, and
/// `true` if it is that existing one.
///
/// # Errors
///
/// If the machine's state must not be used, or the snapshot cannot be taken.
pub async fn take_now(machines: &Machines, machine: Arc<Machine>) -> Result<(SnapshotInfo, bool), Refusal> {
    let taker = SnapshotTaker::new(machines);
    let snapshot_lock = taker.lock(machine.group.id).await;
    let turn = machines.snapshot_locks.requested_turn().await;
    machine.group.status.check_sound()?;
    // Spawned, so that a client that disconnects cannot release the lock while the snapshot is still being written.
    let taking = spawn_request_task(async move {
        let _snapshot_lock = snapshot_lock;
        let _turn = turn;
        let newest = in_folder(&machine, SnapshotFolder::list).await?.pop();
        if let Some(info) = newest.filter(|info| info.index == machine.group.applied_index())
            // Data from before a rebuild is removed only by a new snapshot.
            && age_of_replaced_data(&machine).await.is_none()
        {
            return Ok(Some((info, true)));
        }
        for _ in 0..ATTEMPTS_MAX {
            if let Some(info) = taker.take_and_compact(&machine, &Progress::default()).await? {
                return Ok(Some((info, false)));
            }
        }
        Ok(None)
    });
    let taken = taking.await.map_err(|e| Refusal::defect("the snapshot panicked").caused_by(e))?;
    let taken = taken.map_err(|e: MachineFault| {
        Refusal::new(Cause::ReadFailed, "no snapshot could be taken on this host").caused_by(e)
    })?;
    let changing = "no snapshot could be taken, because the members of the machine's group, or its kept states, are \
                    changing: try again in a moment";
    taken.ok_or_else(|| Refusal::new(Cause::ReadFailed, changing))
}

/// Replaces all snapshots of a machine by a new one, and compacts the log up to it. The caller must hold the machine's
/// lock on snapshots. Returns false if that was not possible at this moment.
///
/// # Errors
///
/// If the snapshot cannot be taken.
pub async fn replace_all(machines: &Machines, machine: &Machine) -> Result<bool, MachineFault> {
    let taker = SnapshotTaker::new(machines);
    let progress = Progress::default();
    in_folder(machine, |folder| folder.store().stop_sharing_chunks()).await?;
    for _ in 0..ATTEMPTS_MAX {
        if taker.take_and_compact(machine, &progress).await?.is_some() {
            taker.compact(machine, 1).await?;
            return sweep(machine, &progress).await.map(|()| true);
        }
    }
    Ok(false)
}

/// Takes snapshots and compacts logs. Cheap to clone.
#[derive(Clone)]
pub(super) struct SnapshotTaker {
    pub running: Arc<RunningMachines>,
    storage: ReplicaStorage,
    features: FeatureList,
    locks: SnapshotLocks,
    log: LogThread,
}

impl SnapshotTaker {
    pub fn new(machines: &Machines) -> Self {
        Self {
            running: machines.running.clone(),
            storage: machines.storage.clone(),
            features: machines.features.clone(),
            locks: machines.snapshot_locks.clone(),
            log: machines.shared.log.clone(),
        }
    }

    /// Waits for a machine's lock on snapshots, which whoever takes or removes one must hold.
    pub async fn lock(&self, group: u64) -> OwnedMutexGuard<()> {
        self.locks.lock(group).await
    }

    /// Takes a snapshot, and removes what is not needed after it. Returns `None` if that was not possible at this
    /// moment.
    pub async fn take_and_compact(
        &self,
        machine: &Machine,
        progress: &Progress,
    ) -> Result<Option<SnapshotInfo>, MachineFault> {
        let taken = match take_snapshot(machine, self.running.database_bytes(machine.group.id), progress).await {
            Ok(Some(info)) => self.compact(machine, SNAPSHOTS_KEPT).await.map(|()| Some(info)),
            taken => taken,
        };
        if let Some(error) = taken.as_ref().err().filter(|error| error.kind == FaultKind::Damaged) {
            machine.group.report_damage(error);
        }
        let group = machine.group.id;
        if !machine.host.directory.current().machines.contains_key(&group) {
            // It was dropped meanwhile. A replica that still runs needs its data, which goes when it has stopped.
            if machine.group.status.has_stopped()
                && !machine.group.folder.is_used()
                && self.running.replica(group).is_none()
            {
                let storage = self.storage.clone();
                let _ = spawn_blocking(move || storage.remove_data(group)).await;
            }
            return Ok(None);
        }
        taken
    }

    /// Compacts the log up to a snapshot that is newer than the removal of modules, so that the machine no longer needs
    /// them. Gives up the older snapshot.
    pub async fn forget_modules(&self, machine: &Machine, progress: &Progress) -> Result<(), MachineFault> {
        if machine.group.status.current() == ReplicaStatus::Runs
            && (machine.group.snapshots.index() >= machine.reader.modules_removed()
                || self.take_and_compact(machine, progress).await?.is_some())
        {
            self.compact(machine, 1).await?;
        }
        Ok(())
    }

    /// Removes all but the `kept` newest snapshots, and the log's entries before them.
    async fn compact(&self, machine: &Machine, kept: usize) -> Result<(), MachineFault> {
        let group = machine.group.clone();
        let outcomes = machine.reader.outcomes();
        let log_first_index = machine.log.first_index();
        let remove_files = move |folder: &SnapshotFolder| {
            // This compaction may wait for the archive, so only the outcomes of entries that are gone already are removed.
            outcomes.remove_before(log_first_index);
            keep_newest(folder, &group, kept)
        };
        let Some(through) = in_folder(machine, remove_files).await? else { return Ok(()) };
        let group = &machine.group;
        // After a power loss, the machine may need the entries that it has applied since it was last made durable. A
        // busy one is far enough already, and its writes do not have to wait for a sync.
        let started_at = Instant::now();
        let mut pauses = SAVE_PAUSES;
        while group.positions.durable.get() < through {
            if started_at.elapsed() > SAVE_TIMEOUT || group.folder.is_closed() {
                return Ok(());
            }
            group.files.ask_to_save();
            tokio::time::sleep(pauses.next_pause()).await;
        }
        group.snapshots.compactions.request(through);
        self.run_pending_compaction(machine);
        Ok(())
    }

    /// Carries out a waiting compaction of the log, as far as features such as the archive of backups no longer need
    /// its entries.
    pub fn run_pending_compaction(&self, machine: &Machine) {
        let host = &machine.host;
        let group = &machine.group;
        let compactions = &group.snapshots.compactions;
        if !compactions.are_waiting() {
            return;
        }
        let needed_after = self.features.needs_log_after(machine);
        // On a disk that is getting full, the compaction does not wait for them.
        let held_after = if host.space.level() < Level::Low { needed_after } else { None };
        let Some(through) = compactions.take(held_after) else { return };
        // The machine may have applied entries that this host's node does not know to be committed yet. The node may
        // still replace its own entries at those indexes, so the compaction waits.
        if through > group.positions.commit.get() {
            compactions.request(through);
            return;
        }
        if needed_after.is_some_and(|after| through > after) {
            tracing::warn!(group = group.id, through, "the log cannot wait for its archive, which may get a gap");
        }
        // The machine may have left this host meanwhile, and returned with a new log.
        if self.running.by_group(group.id).is_some_and(|now| std::ptr::eq(Arc::as_ptr(&now), machine)) {
            self.log.compact(group.id, through, Some(machine.log.clone()));
            group.positions.compacted(through);
        }
    }
}

/// How long ago a rebuild has replaced the machine's data. `None` if no such data is kept, or if the folder cannot be
/// read.
pub(super) async fn age_of_replaced_data(machine: &Machine) -> Option<Duration> {
    in_folder(machine, |folder| Ok(folder.age_of_replaced_data())).await.ok().flatten()
}

/// Frees the chunks that no state of a machine needs any more.
pub(super) async fn sweep(machine: &Machine, progress: &Progress) -> Result<(), MachineFault> {
    let group = machine.group.clone();
    let progress = progress.clone();
    let should_stop = move || {
        progress.advance();
        group.folder.is_closed()
    };
    in_folder(machine, move |folder| folder.store().sweep(&mut IoThrottle::in_background(0, &should_stop))).await
}

/// Publishes the newest snapshot that a machine has had since before this host's start.
pub(super) async fn publish_newest(machine: &Machine) -> Result<(), MachineFault> {
    if let Some(info) = in_folder(machine, SnapshotFolder::list).await?.pop() {
        machine.group.snapshots.publish(snapshot_of(&info), 0);
    }
    Ok(())
}

fn bytes_of(info: &SnapshotInfo) -> u64 {
    info.files.iter().map(|file| file.bytes).sum()
}

/// Takes a snapshot and publishes it. Returns `None` if that was not possible at this moment.
async fn take_snapshot(
    machine: &Machine,
    database_bytes: u64,
    progress: &Progress,
) -> Result<Option<SnapshotInfo>, MachineFault> {
    let reader = machine.reader.clone();
    let group = machine.group.clone();
    let reserve_bytes = machine.host.reserve_bytes_for_copies();
    let applied_bytes = machine.group.positions.applied_bytes.get();
    let started_at = Instant::now();
    let own_progress = progress.clone();
    let taken = in_folder(machine, move |folder| {
        // Older snapshots go first. Another host may have needed one until now, and the disk may have no room for a
        // further one.
        let bytes = reader.changed_bytes().unwrap_or(database_bytes);
        let kept = if folder.check_space(bytes, reserve_bytes).is_ok() { SNAPSHOTS_KEPT } else { 1 };
        keep_newest(folder, &group, kept)?;
        folder.take_with(&reader, reserve_bytes, DamagedKept::Fail, &|| own_progress.advance())
    });
    let taken = match taken.await {
        Err(fault) if fault.kind == FaultKind::Damaged => match machine.replica.transfers.runs_elsewhere().await {
            Some(true) => Err(fault),
            // If only a kept state is damaged, the machine is better off without it than without its data.
            Some(false) => {
                let reader = machine.reader.clone();
                let progress = progress.clone();
                in_folder(machine, move |folder| {
                    folder.take_with(&reader, reserve_bytes, DamagedKept::GiveUp, &|| progress.advance())
                })
                .await
            }
            // This host may only be cut off from sound replicas. Its log does not grow meanwhile.
            None => Ok(None),
        },
        taken => taken,
    };
    let Some(info) = taken? else { return Ok(None) };
    // The node has no metadata for the index if the group's members have changed since.
    let meta = machine.node.snapshot_meta(info.index).await;
    let usable_meta = match meta {
        Some(meta) if !machine.group.status.has_unusable_data() => Some(meta),
        _ => None,
    };
    let Some(meta) = usable_meta else {
        return in_folder(machine, move |folder| folder.remove(info.index)).await.map(|()| None);
    };
    let info = SnapshotInfo {
        term: meta.term,
        conf_state: Some(conf_state::to_proto(meta.conf_state)),
        directory_index: machine.host.directory.current().index,
        ..info
    };
    let info = in_folder(machine, move |folder| folder.complete(&info).map(|()| info)).await?;
    let bytes = bytes_of(&info);
    let milliseconds = started_at.elapsed().as_millis();
    tracing::info!(group = machine.group.id, index = info.index, bytes, milliseconds, "a snapshot was taken");
    machine.group.snapshots.publish(snapshot_of(&info), applied_bytes);
    Ok(Some(info))
}

/// Removes the snapshots that are neither among the `kept` newest nor needed by other hosts. Returns the index up to
/// which the log is no longer needed. If there are fewer than `kept` snapshots, removes nothing, and returns `None`.
fn keep_newest(folder: &SnapshotFolder, group: &GroupState, kept: usize) -> Result<Option<Index>, MachineFault> {
    let newest: Vec<Index> = folder.list()?.iter().rev().take(kept).map(|info| info.index).collect();
    let Some(&oldest) = newest.get(kept - 1) else { return Ok(None) };
    // Only the leader's log brings a host up to date after it has restored a snapshot.
    let progress_as_leader = |to| {
        let progress = group.progress(to)?;
        group.leads().then_some(progress)
    };
    let (needed, spared) = group.snapshots.needed_by_receivers(oldest, progress_as_leader);
    folder.keep_only(&[newest, needed].concat())?;
    Ok(Some(spared))
}

fn snapshot_of(info: &SnapshotInfo) -> Snapshot {
    let conf_state = conf_state::from_proto(info.conf_state.clone().unwrap_or_default());
    Snapshot { meta: SnapshotMeta { conf_state, index: info.index, term: info.term }, data: encode_snapshot_info(info) }
}
