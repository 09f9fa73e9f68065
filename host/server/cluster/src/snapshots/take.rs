//! Takes snapshots of the machines, one at a time, and compacts their logs behind them. Two snapshots of each machine
//! are kept. The log begins after the older one, so that a follower that is a little behind needs no snapshot, and a
//! rehearsal can begin there. It begins earlier while its archive lacks entries.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use telegraft_config::settings::SnapshotSettings;
use telegraft_directory::ClusterFeature;
use telegraft_machine::{IoThrottle, SnapshotFolder, encode_snapshot_info};
use telegraft_ports::{FaultKind, MachineFault, WaitReason, chain, conf_state};
use telegraft_proto::internal::SnapshotInfo;
use telegraft_raft::{Index, Snapshot, SnapshotMeta};
use telegraft_server_base::{
    disk::space::Level,
    process::periodic,
    refusal::{Cause, Refusal},
};
use telegraft_server_replica::group::{state::GroupState, status::ReplicaStatus};
use tokio::task::spawn_blocking;

use crate::{
    activations::module_collector,
    machines::{Machine, Machines},
};

/// Interval at which the machines are checked.
const INTERVAL: Duration = Duration::from_secs(1);
/// Pause before another attempt to take a snapshot that could not be taken.
const RETRY_PAUSE: Duration = Duration::from_secs(60);
/// How long to wait until a machine has made its state durable. After that, the log is compacted with the next
/// snapshot.
const SAVE_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which to look whether it has.
const SAVE_INTERVAL: Duration = Duration::from_millis(20);
/// Number of attempts to take a snapshot that a client has asked for.
const ATTEMPTS_MAX: usize = 3;
/// Size of the changes above which `snapshots.entries` grows in proportion to them, in bytes.
const ENTRIES_DATA_BYTES: u64 = 32 << 20;
/// The same for `snapshots.log_bytes`. This is that setting's default.
const LOG_DATA_BYTES: u64 = 256 << 20;
/// The most changes that count, so that a new replica applies at most five times `snapshots.entries`.
const CHANGED_BYTES_MAX: u64 = 5 * ENTRIES_DATA_BYTES;
/// Number of snapshots that are kept of each machine, if there is disk space.
const SNAPSHOTS_KEPT: usize = 2;
/// The most snapshots in one pass that only release modules. A rollout makes those of all machines due together, and
/// long logs must not wait for them.
const RELEASING_MAX: usize = 8;
/// Interval at which the files of abandoned transfers are looked for.
const CLEARING_INTERVAL: Duration = Duration::from_secs(600);
/// How long the data that a rebuild has replaced stays for an operator to examine, if the disk has space and no
/// snapshot is due.
const REPLACED_DATA_KEPT: Duration = Duration::from_secs(24 * 3_600);

/// Takes snapshots when they are due, and compacts the logs behind them, as long as the host runs. Also frees the space
/// of old states.
pub async fn run_snapshot_task(machines: Arc<Machines>) {
    // By group: when its last attempt has failed. It gets no other before `RETRY_PAUSE` has passed.
    let mut failed_at = BTreeMap::<u64, Instant>::new();
    // By group: the replica whose newest stored snapshot has been published.
    let mut published = BTreeMap::new();
    let mut cleared_at = Instant::now();
    // The groups that may have data which a rebuild has replaced. A rebuild always starts its machine again.
    let mut rebuilt = BTreeSet::new();
    loop {
        periodic::wait(machines.running.scan_interval(INTERVAL)).await;
        if cleared_at.elapsed() >= CLEARING_INTERVAL {
            clear_abandoned_transfers(&machines).await;
            cleared_at = Instant::now();
        }
        failed_at.retain(|_, at| at.elapsed() < RETRY_PAUSE);
        let mut releasing_count = 0;
        for machine in machines.running.all() {
            let group = machine.group.id;
            // The machine may have stopped and started since the last pass. The new replica has not published its
            // snapshot yet.
            let this_replica = Arc::downgrade(&machine.group);
            let previous_replica: Option<Weak<GroupState>> = published.insert(group, this_replica.clone());
            let has_started = !previous_replica.is_some_and(|previous_replica| previous_replica.ptr_eq(&this_replica));
            if has_started
                && let Err(error) = publish_newest(&machine).await
                && !machine.group.folder.is_closed()
            {
                tracing::warn!(group, error = %chain(&error), "the machine's snapshots cannot be read");
            }
            run_pending_compaction(&machines, &machine);
            let store = machine.snapshots.store();
            if store.has_garbage()
                && !store.is_busy()
                && !failed_at.contains_key(&group)
                && let Err(error) = sweep(&machine).await
                && !machine.group.folder.is_closed()
            {
                tracing::warn!(group, error = %chain(&error), "the space of old states cannot be freed");
                failed_at.insert(group, Instant::now());
            }
            let mut frees_replaced_data = false;
            if has_started || rebuilt.contains(&group) {
                match age_of_replaced_data(&machine).await {
                    Some(age) => {
                        rebuilt.insert(group);
                        frees_replaced_data = is_replaced_data_due(&machine, age);
                    }
                    None => {
                        rebuilt.remove(&group);
                    }
                }
            }
            // A snapshot has one of four reasons: an operator has removed modules that the log still needs, the data
            // from before a rebuild can go, the log is long, or activations have pruned many modules. Only the last
            // reason can wait.
            let must_forget_modules = machine.group.snapshots.take_full_compaction_request();
            let is_pressing = must_forget_modules || frees_replaced_data || is_snapshot_due(&machines, &machine);
            let only_releases_modules =
                !is_pressing && releasing_count < RELEASING_MAX && is_due_for_pruned_modules(&machine);
            if !(is_pressing || only_releases_modules) || failed_at.contains_key(&group) {
                continue;
            }
            releasing_count += usize::from(only_releases_modules);
            let _snapshot_lock = machines.lock_snapshots().await;
            let taken = if must_forget_modules {
                forget_modules(&machines, &machine).await
            } else if frees_replaced_data || is_snapshot_due(&machines, &machine) || is_due_for_pruned_modules(&machine)
            {
                take_and_compact(&machines, &machine).await.map(drop)
            } else {
                // While this task waited for the lock, a client has had a snapshot taken.
                Ok(())
            };
            if let Err(error) = taken
                && !machine.group.folder.is_closed()
            {
                tracing::warn!(group, error = %chain(&error), "no snapshot could be taken: the log keeps growing");
                failed_at.insert(group, Instant::now());
            }
        }
    }
}

/// How long ago a rebuild has replaced the machine's data. `None` if no such data is kept, or if the folder cannot be
/// read.
async fn age_of_replaced_data(machine: &Machine) -> Option<Duration> {
    in_folder(machine, |folder| Ok(folder.age_of_replaced_data())).await.ok().flatten()
}

/// Whether a snapshot is to be taken only because it removes the data that a rebuild has replaced so long ago. The
/// rebuild has succeeded when the replica has applied all that its leader has committed.
fn is_replaced_data_due(machine: &Machine, age: Duration) -> bool {
    let group = &machine.group;
    let has_caught_up = group.status.current() == ReplicaStatus::Runs
        && group.leader() != 0
        && group.applied_index() >= group.positions.commit.get().max(1);
    has_caught_up && (age >= REPLACED_DATA_KEPT || machine.host.space.level() >= Level::Low)
}

/// Removes the partial files of snapshots whose transfer to this host was abandoned.
async fn clear_abandoned_transfers(machines: &Machines) {
    for machine in machines.running.all() {
        if let Err(error) = in_folder(&machine, SnapshotFolder::clear_abandoned_incoming).await
            && !machine.group.folder.is_closed()
        {
            tracing::warn!(group = machine.group.id, error = %chain(&error), "a partial snapshot cannot be removed");
        }
    }
}

/// Takes a snapshot of a machine now, unless the newest one is at the applied index already. Returns the snapshot, and
/// `true` if it is that existing one.
///
/// # Errors
///
/// If the machine's state must not be used, or the snapshot cannot be taken.
pub async fn take_now(machines: &Arc<Machines>, machine: Arc<Machine>) -> Result<(SnapshotInfo, bool), Refusal> {
    let snapshot_lock = machines.lock_snapshots().await;
    machine.group.status.check_sound()?;
    let machines = machines.clone();
    // Spawned, so that a client that disconnects cannot release the lock while the snapshot is still being written.
    let taking = tokio::spawn(async move {
        let _snapshot_lock = snapshot_lock;
        let newest = in_folder(&machine, SnapshotFolder::list).await?.pop();
        if let Some(info) = newest.filter(|info| info.index == machine.group.applied_index())
            // Data from before a rebuild is removed only by a new snapshot.
            && age_of_replaced_data(&machine).await.is_none()
        {
            return Ok(Some((info, true)));
        }
        for _ in 0..ATTEMPTS_MAX {
            if let Some(info) = take_and_compact(&machines, &machine).await? {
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

/// Compacts the log up to a snapshot that is newer than the removal of modules, so that the machine no longer needs
/// them. Gives up the older snapshot.
async fn forget_modules(machines: &Arc<Machines>, machine: &Machine) -> Result<(), MachineFault> {
    if machine.group.status.current() == ReplicaStatus::Runs
        && (machine.group.snapshots.index() >= machine.reader.modules_removed()
            || take_and_compact(machines, machine).await?.is_some())
    {
        compact(machines, machine, 1).await?;
    }
    Ok(())
}

/// Replaces all snapshots of a machine by a new one, and compacts the log up to it. The caller must hold the lock on
/// snapshots. Returns false if that was not possible at this moment.
///
/// # Errors
///
/// If the snapshot cannot be taken.
pub async fn replace_all(machines: &Arc<Machines>, machine: &Machine) -> Result<bool, MachineFault> {
    in_folder(machine, |folder| folder.store().stop_sharing_chunks()).await?;
    for _ in 0..ATTEMPTS_MAX {
        if take_and_compact(machines, machine).await?.is_some() {
            compact(machines, machine, 1).await?;
            return sweep(machine).await.map(|()| true);
        }
    }
    Ok(false)
}

/// Frees the chunks that no state of a machine needs any more.
async fn sweep(machine: &Machine) -> Result<(), MachineFault> {
    let group = machine.group.clone();
    in_folder(machine, move |folder| {
        folder.store().sweep(&mut IoThrottle::in_background(0, &|| group.folder.is_closed()))
    })
    .await
}

/// Takes a snapshot, and removes what is not needed after it. Returns `None` if that was not possible at this moment.
async fn take_and_compact(machines: &Arc<Machines>, machine: &Machine) -> Result<Option<SnapshotInfo>, MachineFault> {
    let taken = match take_snapshot(machine, machines.running.database_bytes(machine.group.id)).await {
        Ok(Some(info)) => compact(machines, machine, SNAPSHOTS_KEPT).await.map(|()| Some(info)),
        taken => taken,
    };
    if let Some(error) = taken.as_ref().err().filter(|error| error.kind == FaultKind::Damaged) {
        machine.group.report_damage(error);
    }
    let group = machine.group.id;
    if !machines.shared().host.directory.current().machines.contains_key(&group) {
        // It was dropped meanwhile. A replica that still runs needs its data, which goes when it has stopped.
        if machine.group.status.has_stopped()
            && !machine.group.folder.is_used()
            && machines.running.replica(group).is_none()
        {
            let machines = machines.clone();
            let _ = spawn_blocking(move || machines.remove_data(group)).await;
        }
        return Ok(None);
    }
    taken
}

/// Publishes the newest snapshot that a machine has had since before this host's start.
async fn publish_newest(machine: &Machine) -> Result<(), MachineFault> {
    if let Some(info) = in_folder(machine, SnapshotFolder::list).await?.pop() {
        machine.group.snapshots.publish(snapshot_of(&info), 0);
    }
    Ok(())
}

/// Whether activations have pruned so many modules that a snapshot is worth taking, after which the log no longer needs
/// them.
fn is_due_for_pruned_modules(machine: &Machine) -> bool {
    machine.group.status.current() == ReplicaStatus::Runs && module_collector::is_snapshot_due(machine)
}

/// Whether a machine needs a snapshot: one is wanted for another host, the log lacks the entries after the newest one,
/// or the log has grown long since.
fn is_snapshot_due(machines: &Machines, machine: &Machine) -> bool {
    let host = &machine.host;
    let group = &machine.group;
    match group.status.current() {
        ReplicaStatus::Runs => {}
        // Hosts of the next engine continue from the last state of this one.
        ReplicaStatus::Waits(WaitReason::Named(_), _) => return group.snapshots.is_wanted(),
        _ => return false,
    }
    let settings = &host.settings.snapshots;
    let snapshots = &group.snapshots;
    let entries = group.applied_index().saturating_sub(snapshots.index());
    let applied_bytes = group.positions.applied_bytes.get();
    let earlier = earlier_bytes(entries, group.positions.entries_applied.get(), applied_bytes);
    let bytes = snapshots.bytes_since(applied_bytes).saturating_add(earlier);
    // A host that got its state from another one has a log without the beginning.
    let first = group.positions.first.get();
    let is_missing = first > 1 && snapshots.index() + 1 < first;
    let is_long = |data_bytes| is_log_long(settings, data_bytes, entries, bytes);
    let data_bytes = || {
        let changed = machine.reader.changed_bytes().unwrap_or_else(|| machines.running.database_bytes(group.id));
        if host.directory.current().supports(ClusterFeature::ChunkedStates) {
            changed.min(CHANGED_BYTES_MAX)
        } else {
            changed
        }
    };
    // The first check spares most machines a look at their files.
    snapshots.is_wanted() || is_missing || (is_long(0) && is_long(data_bytes()))
}

/// Estimates the size of those of the newest `entries` that were applied before the host's start, from the number and
/// the size of those that were `applied` since.
fn earlier_bytes(entries: u64, applied: u64, applied_bytes: u64) -> u64 {
    /// With fewer entries, a single large one would decide the estimate.
    const SAMPLE_MIN: u64 = 100;
    entries.saturating_sub(applied).saturating_mul(applied_bytes / applied.max(SAMPLE_MIN))
}

/// Whether a snapshot is due after so many `entries`, with so many `bytes`, if it would have to read `data_bytes` of
/// changed data.
///
/// Each limit of the settings holds up to a certain amount of changed data, and grows in proportion beyond it. For
/// example, with twice [`ENTRIES_DATA_BYTES`], twice `snapshots.entries` are allowed. The later a snapshot is taken,
/// the more writes share the cost of a chunk.
fn is_log_long(settings: &SnapshotSettings, data_bytes: u64, entries: u64, bytes: u64) -> bool {
    // `value >= limit * max(data_bytes / up_to, 1)`, without a division.
    let reaches = |value: u64, limit: u64, up_to: u64| {
        u128::from(value) * u128::from(up_to) >= u128::from(limit) * u128::from(data_bytes.max(up_to))
    };
    reaches(entries, settings.entries, ENTRIES_DATA_BYTES)
        || (entries > 0 && reaches(bytes, settings.log_bytes, LOG_DATA_BYTES))
}

fn bytes_of(info: &SnapshotInfo) -> u64 {
    info.files.iter().map(|file| file.bytes).sum()
}

/// Takes a snapshot and publishes it. Returns `None` if that was not possible at this moment.
async fn take_snapshot(machine: &Machine, database_bytes: u64) -> Result<Option<SnapshotInfo>, MachineFault> {
    let reader = machine.reader.clone();
    let group = machine.group.clone();
    let reserve_bytes = machine.host.reserve_bytes_for_copies();
    let applied_bytes = machine.group.positions.applied_bytes.get();
    let started_at = Instant::now();
    let taken = in_folder(machine, move |folder| {
        // Older snapshots go first. Another host may have needed one until now, and the disk may have no room for a
        // further one.
        let bytes = reader.changed_bytes().unwrap_or(database_bytes);
        let kept = if folder.check_space(bytes, reserve_bytes).is_ok() { SNAPSHOTS_KEPT } else { 1 };
        keep_newest(folder, &group, kept)?;
        folder.take(&reader, reserve_bytes)
    });
    let taken = match taken.await {
        Err(fault) if fault.kind == FaultKind::Damaged => match machine.replica.transfers.runs_elsewhere().await {
            Some(true) => Err(fault),
            // If only a kept state is damaged, the machine is better off without it than without its data.
            Some(false) => {
                let reader = machine.reader.clone();
                in_folder(machine, move |folder| folder.take_undamaged(&reader, reserve_bytes)).await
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

/// Removes all but the `kept` newest snapshots, and the log's entries before them.
async fn compact(machines: &Machines, machine: &Machine, kept: usize) -> Result<(), MachineFault> {
    let group = machine.group.clone();
    let Some(through) = in_folder(machine, move |folder| keep_newest(folder, &group, kept)).await? else {
        return Ok(());
    };
    let group = &machine.group;
    // After a power loss, the machine may need the entries that it has applied since it was last made durable. A
    // busy one is far enough already, and its writes do not have to wait for a sync.
    let started_at = Instant::now();
    while group.positions.durable.get() < through {
        if started_at.elapsed() > SAVE_TIMEOUT || group.folder.is_closed() {
            return Ok(());
        }
        group.files.ask_to_save();
        tokio::time::sleep(SAVE_INTERVAL).await;
    }
    group.snapshots.compactions.request(through);
    run_pending_compaction(machines, machine);
    Ok(())
}

/// Carries out a waiting compaction of the log, as far as features such as the archive of backups no longer need its
/// entries.
fn run_pending_compaction(machines: &Machines, machine: &Machine) {
    let host = &machine.host;
    let group = &machine.group;
    let compactions = &group.snapshots.compactions;
    if !compactions.are_waiting() {
        return;
    }
    let needed_after = machines.features().iter().filter_map(|feature| feature.needs_log_after(machine)).min();
    // On a disk that is getting full, the compaction does not wait for them.
    let held_after = if host.space.level() < Level::Low { needed_after } else { None };
    let Some(through) = compactions.take(held_after) else { return };
    // The machine may have applied entries that this host's node does not know to be committed yet. The node may still
    // replace its own entries at those indexes, so the compaction waits.
    if through > group.positions.commit.get() {
        compactions.request(through);
        return;
    }
    if needed_after.is_some_and(|after| through > after) {
        tracing::warn!(group = group.id, through, "the log cannot wait for its archive, which may get a gap");
    }
    // The machine may have left this host meanwhile, and returned with a new log.
    if machines.running.by_group(group.id).is_some_and(|now| std::ptr::eq(Arc::as_ptr(&now), machine)) {
        machines.shared().log.compact(group.id, through, Some(machine.log.clone()));
        group.positions.compacted(through);
    }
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

/// Works on a machine's snapshots, on a thread that may wait for the disk.
async fn in_folder<T: Send + 'static>(
    machine: &Machine,
    run: impl FnOnce(&SnapshotFolder) -> Result<T, MachineFault> + Send + 'static,
) -> Result<T, MachineFault> {
    let group = machine.group.clone();
    let folder = machine.snapshots.clone();
    let ended = spawn_blocking(move || group.folder.run(|| run(&folder))).await;
    ended.map_err(|error| MachineFault::new("the thread for a snapshot has ended").caused_by(error))?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_changes_postpone_a_snapshot_only_so_far() {
        let settings = telegraft_config::settings::Settings::default().snapshots;
        let is_long = |(entries, bytes)| is_log_long(&settings, CHANGED_BYTES_MAX, entries, bytes);
        assert_eq!([(499_999, 0), (500_000, 0), (1, 256 << 20)].map(is_long), [false, true, true]);
    }

    #[test]
    fn entries_from_before_a_restart_count_with_the_size_of_later_ones() {
        assert_eq!(earlier_bytes(5_000, 1_000, 10_000_000), 40_000_000);
        assert_eq!(earlier_bytes(500, 1_000, 10_000_000), 0, "the snapshot was taken since");
        assert_eq!(earlier_bytes(5_000, 0, 0), 0);
        assert!(earlier_bytes(5_000, 1, 1 << 20) < 64 << 20, "one large entry says little");
    }

    #[test]
    fn the_limits_apply_unchanged_to_small_databases() {
        let settings = SnapshotSettings { entries: 50, log_bytes: 1_000, send_rate_max: 1 };
        let is_long = |(entries, bytes)| is_log_long(&settings, 32 << 20, entries, bytes);
        assert_eq!([(49, 999), (50, 0), (1, 1_000), (0, 1_000)].map(is_long), [false, true, true, false]);
    }
}
