//! Rebuilds the data of a machine that is damaged or lost on this host: from a snapshot and the log, or from another
//! host's state. The log, which has what this host has promised, stays as it is.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use telegraft_directory::has_replica;
use telegraft_machine::SnapshotFolder;
use telegraft_ports::WaitReason;
use telegraft_proto::internal::MachineRecord;
use telegraft_raft::Index;
use telegraft_retry::Backoff;
use telegraft_server_base::{
    disk::space::Space,
    refusal::{Cause, Refusal},
};
use telegraft_server_replica::group::status::ReplicaStatus;
use tokio::task::spawn_blocking;

use super::{advice::restore_advice, forwarding::refuse_elsewhere, storage::ReplicaStorage};

/// Maximum time for which a client waits until data has been copied.
pub(crate) const COPY_TIME_MAX: Duration = Duration::from_secs(24 * 3600);
/// Pauses between the looks of a request at whether the data has been rebuilt.
const POLL_PAUSES: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(200));

/// Replaces the data of a machine that does not run by that of a snapshot up to the index `trusted`. Without one,
/// the machine begins empty. The old data and the other snapshots are kept until the machine's next snapshot: they
/// may have the only sound copy of a chunk, and the other hosts may have the same problem.
pub(super) fn replace_data(storage: &ReplicaStorage, record: &MachineRecord, trusted: Index) -> anyhow::Result<()> {
    let reserve_bytes = Space::reserve_bytes_for_transactions(&storage.shared.host.settings.disk);
    let snapshots = SnapshotFolder::new(&storage.machine_folder(record.group)).with_reserve(reserve_bytes);
    // The only replica has no better source than its own snapshots, so it may use any of them.
    snapshots.set_data_aside(if record.voters.len() > 1 { trusted } else { Index::MAX })?;
    snapshots.rebuild(storage.first_index(record.group)?)?;
    Ok(())
}

/// Undoes [`replace_data`] for a machine that does not run, as far as its old files are still there.
pub(super) fn take_back_data(storage: &ReplicaStorage, group: u64) -> anyhow::Result<()> {
    Ok(SnapshotFolder::new(&storage.machine_folder(group)).take_back_data(storage.first_index(group)?)?)
}

/// Rebuilds the data of a machine on this host because an operator has asked for it. Returns the index of the newest
/// entry that it has then.
///
/// # Errors
///
/// Fails if the machine has no replica on this host, if it cannot be rebuilt, or if that is not done in time.
pub async fn rebuild_on_request(
    storage: &ReplicaStorage,
    name: &str,
    timeout: Option<Duration>,
) -> Result<Index, Refusal> {
    let host = &storage.shared.host;
    // Copying takes longer than the calls that the settings limit.
    let deadline = Instant::now() + timeout.unwrap_or(host.settings.requests.timeout).min(COPY_TIME_MAX);
    let directory = host.directory.current();
    let record = directory.machine(name).ok_or_else(|| host.unknown_machine(name))?;
    let group = record.group;
    if !has_replica(record, host.id()) {
        return Err(refuse_elsewhere(host, record));
    }
    let before = storage.running.by_group(group).map(|machine| machine.group.clone());
    let checking = storage.clone();
    let own_record = record.clone();
    let trusted = spawn_blocking(move || check_rebuild(&checking, &own_record)).await;
    let trusted = trusted.map_err(|e| Refusal::defect("the check of the snapshots panicked").caused_by(e))??;
    if let Some(machine) = storage.running.by_group(group)
        && matches!(machine.group.status.current(), ReplicaStatus::Halted(_))
        && record.voters.len() > 1
        && machine.replica.transfers.runs_elsewhere().await != Some(true)
    {
        let message = "no other host answers whose replica runs, so this one may have the only good data: start the hosts \
                       that are down, or see docs/operating/repair/halted-machine.md";
        return Err(Refusal::new(Cause::PreconditionFailed, message));
    }
    storage.shared.damage.request_rebuild(group, trusted);
    let mut backoff = POLL_PAUSES;
    loop {
        let rebuilt = storage.running.by_group(group).filter(|machine| {
            let is_new = before.as_ref().is_none_or(|before| !Arc::ptr_eq(before, &machine.group));
            is_new
                && !storage.shared.damage.needs_rebuild(group)
                && machine.group.status.waits_for() != Some(WaitReason::Data)
        });
        if let Some(machine) = rebuilt {
            return Ok(machine.group.applied_index());
        }
        if !host.directory.current().machines.contains_key(&group) {
            return Err(Refusal::new(Cause::NoSuchTarget, format!("the machine {name} was dropped meanwhile")));
        }
        if Instant::now() >= deadline {
            let why = storage.running.start_failure(group).unwrap_or_else(|| "see `telegraft status`".to_owned());
            return Err(Refusal::new(Cause::Deadline, format!("the data is not rebuilt yet: {why}")));
        }
        tokio::time::sleep(backoff.next_pause()).await;
    }
}

/// Checks that a machine's data can be rebuilt. Returns the index of the newest snapshot that may be used, which is
/// `Index::MAX` if all are trusted.
fn check_rebuild(storage: &ReplicaStorage, record: &MachineRecord) -> Result<Index, Refusal> {
    let refuse = |message: String| Err(Refusal::new(Cause::PreconditionFailed, message));
    let failed = |error: anyhow::Error| {
        Refusal::new(Cause::ReadFailed, "the log and the snapshots cannot be read").caused_by(error)
    };
    let reserve_bytes = Space::reserve_bytes_for_transactions(&storage.shared.host.settings.disk);
    let snapshots = SnapshotFolder::new(&storage.machine_folder(record.group)).with_reserve(reserve_bytes);
    let first_index = storage.first_index(record.group).map_err(failed)?;
    // The replica would be stopped, and could not start again.
    if let Some(needed_bytes) = snapshots.space_needed_for_rebuild(first_index).map_err(|e| failed(e.into()))? {
        return refuse(format!(
            "rebuilding the machine's data needs {} MiB of free disk space, because the old data is kept: free some, and try \
             again (docs/operating/repair/full-disk.md)",
            needed_bytes.div_ceil(1 << 20)
        ));
    }
    let machine = storage.running.by_group(record.group);
    let live = machine.as_ref().map(|machine| &machine.reader);
    let has_snapshot = || snapshots.can_rebuild(live, first_index).map_err(|e| failed(e.into()));
    if record.voters == [storage.shared.host.id()] && first_index > 1 && !has_snapshot()? {
        let advice = restore_advice(&storage.shared.host.live_settings().backups.folder, &record.name);
        return refuse(format!(
            "this host has the only replica, and no usable snapshot: its data cannot be rebuilt. As a last resort, {advice}"
        ));
    }
    let Some(machine) = &machine else { return Ok(Index::MAX) };
    match machine.group.status.current() {
        // An earlier rebuild has failed, and the missing chunks have turned up since.
        ReplicaStatus::Waits(WaitReason::Data, _) if !machine.group.status.has_forked() && has_snapshot()? => {
            Ok(Index::MAX)
        }
        ReplicaStatus::Waits(WaitReason::FailedEntry(_), _) => Ok(Index::MAX),
        ReplicaStatus::Waits(wait, _) => refuse(format!("new data would not help: {wait}")),
        ReplicaStatus::Forked(_) => {
            let why = "the log of this host has forked or is damaged, so its data cannot be rebuilt. While the host \
                       still runs, save the machines that have no other replica with `telegraft backup FILE --machine \
                       NAME`. Only then stop the host, and replace it with `telegraft host repair --replace`; \
                       docs/operating/repair/damaged-log.md has the steps";
            refuse(why.to_owned())
        }
        // A machine that differs from the others may have done so before its newest snapshots.
        ReplicaStatus::Halted(_) if record.voters.len() > 1 => {
            Ok(machine.group.digests.verified_index(&machine.reader))
        }
        _ => Ok(Index::MAX),
    }
}
