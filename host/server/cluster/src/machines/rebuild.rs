//! Rebuilds the data of a machine that is damaged or lost on this host: from a snapshot and the log, or from another
//! host's state. The log, which has what this host has promised, stays as it is.

use std::{
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use telegraft_directory::{DIRECTORY_GROUP, has_replica};
use telegraft_log::OpenError;
use telegraft_machine::{MachineOptions, MachineReader, SnapshotFolder, SqliteMachine, open_or_rebuild};
use telegraft_ports::WaitReason;
use telegraft_proto::internal::MachineRecord;
use telegraft_raft::{Index, Storage};
use telegraft_server_base::{
    disk::space::Space,
    refusal::{Cause, Refusal},
};
use telegraft_server_replica::{group::status::ReplicaStatus, integrity::damaged_log};
use tokio::task::spawn_blocking;

use super::{Logs, Machines, advice::restore_advice};

/// Maximum time for which a client waits until data has been copied.
pub(crate) const COPY_TIME_MAX: Duration = Duration::from_secs(24 * 3600);
/// Interval at which a request looks whether the data has been rebuilt.
const INTERVAL: Duration = Duration::from_millis(10);

impl Machines {
    /// Opens the machine of a group with this log. If its data is damaged or lost, rebuilds it. Without a
    /// usable snapshot, the machine waits for another host's state.
    pub(super) fn open_or_rebuild(
        &self,
        group: u64,
        folder: &Path,
        log: &dyn Storage,
        options: &MachineOptions,
    ) -> anyhow::Result<(SqliteMachine, MachineReader)> {
        // A database that is missing because it was set aside as damaged has been reported already.
        let is_lost =
            log.last_index() > 0 && !SnapshotFolder::new(folder).has_database() && !folder.join("damaged").exists();
        if is_lost {
            tracing::error!(folder = %folder.display(), "the machine's database is missing or empty, and is rebuilt");
        }
        let (machine, reader, was_damaged) = open_or_rebuild(&self.compiler, folder, log.first_index(), options)
            .with_context(|| format!("cannot open the machine in {}", folder.display()))?;
        if was_damaged || is_lost {
            self.shared.damage.repaired(group);
        }
        Ok((machine, reader))
    }

    /// Rebuilds the data of a machine that was found to be damaged while it ran, or as an operator has asked. Returns
    /// whether the machine runs again.
    pub(super) async fn rebuild(self: Arc<Self>, record: Arc<MachineRecord>) -> bool {
        let group = record.group;
        let Some(trusted) = self.shared.damage.begin_rebuild(group) else { return true };
        if let Some(replica) = self.running.replica(group) {
            // Reads that have begun must not be answered from older data.
            replica.group.status.halt_for_data(|| "the machine's data is being rebuilt on request".to_owned());
            replica.transfers.transfer_before_stop().await;
        }
        let _snapshot_lock = self.lock_snapshots().await;
        let replace = move |machines: &Self, record: &MachineRecord| {
            // After a failed attempt nothing runs. Stopping would forget its reason, which would then be logged again
            // and again.
            if machines.running.replica(group).is_some() || machines.running.start_failure(group).is_none() {
                machines.stop_one(group);
            }
            machines.replace_data(record, trusted).inspect_err(|_| machines.shared.damage.retry_rebuild(group, trusted))
        };
        self.prepare_and_start(record, replace).await
    }

    /// Replaces the data of a machine that does not run by that of a snapshot up to the index `trusted`. Without one,
    /// the machine begins empty. The old data and the other snapshots are kept until the machine's next snapshot: they
    /// may have the only sound copy of a chunk, and the other hosts may have the same problem.
    fn replace_data(&self, record: &MachineRecord, trusted: Index) -> anyhow::Result<()> {
        let reserve_bytes = Space::reserve_bytes_for_transactions(&self.shared.host.settings.disk);
        let snapshots = SnapshotFolder::new(&self.machine_folder(record.group)).with_reserve(reserve_bytes);
        // The only replica has no better source than its own snapshots, so it may use any of them.
        snapshots.set_data_aside(if record.voters.len() > 1 { trusted } else { Index::MAX })?;
        snapshots.rebuild(self.first_index(record.group)?)?;
        Ok(())
    }

    /// Describes damage to this host's log, which cannot be rebuilt; `None` if none is known.
    pub(crate) async fn describe_log_damage(self: &Arc<Self>) -> Option<String> {
        if self.shared.damage.log_table_damage().is_some() {
            return Some("a table of its log is damaged".to_owned());
        }
        let quarantined = self.running.replicas().into_iter().filter(|replica| replica.group.status.has_forked());
        let quarantined: Vec<u64> = quarantined.map(|it| it.group.id).collect();
        let failed = self.running.start_failures();
        if quarantined.is_empty() && failed.is_empty() {
            return None;
        }
        let machines = self.clone();
        let search = spawn_blocking(move || {
            let Logs::Durable(logs) = &machines.logs else { return None };
            let data_dir = &machines.shared.host.settings.data_dir;
            let is_recorded = |group: &u64| data_dir.join(format!("{}{group}", damaged_log::RECORD_PREFIX)).exists();
            let is_corrupt = |group: &u64| matches!(logs.group_lazily(*group), Err(OpenError::Corrupt { .. }));
            quarantined.into_iter().find(is_recorded).or_else(|| failed.into_keys().find(is_corrupt))
        });
        Some(match search.await.ok()?? {
            DIRECTORY_GROUP => "its log of the directory is damaged".to_owned(),
            group => format!("its log of the machine {} is damaged", self.shared.host.machine_name(group)),
        })
    }

    /// Index of the oldest entry in the log of a group.
    fn first_index(&self, group: u64) -> anyhow::Result<Index> {
        Ok(match &self.logs {
            Logs::Durable(logs) => logs.group(group)?.first_index(),
            Logs::Memory(logs) => logs.group(group).first_index(),
        })
    }
}

/// Rebuilds the data of a machine on this host because an operator has asked for it. Returns the index of the newest
/// entry that it has then.
///
/// # Errors
///
/// Fails if the machine has no replica on this host, if it cannot be rebuilt, or if that is not done in time.
pub async fn rebuild_on_request(
    machines: &Arc<Machines>,
    name: &str,
    timeout: Option<Duration>,
) -> Result<Index, Refusal> {
    let host = &machines.shared.host;
    // Copying takes longer than the calls that the settings limit.
    let deadline = Instant::now() + timeout.unwrap_or(host.settings.requests.timeout).min(COPY_TIME_MAX);
    let directory = host.directory.current();
    let record = directory.machine(name).ok_or_else(|| host.unknown_machine(name))?;
    let group = record.group;
    if !has_replica(record, host.id()) {
        return Err(machines.refuse_elsewhere(record));
    }
    let before = machines.running.by_group(group).map(|machine| machine.group.clone());
    let checking = machines.clone();
    let own_record = record.clone();
    let trusted = spawn_blocking(move || check_rebuild(&checking, &own_record)).await;
    let trusted = trusted.map_err(|e| Refusal::defect("the check of the snapshots panicked").caused_by(e))??;
    if let Some(machine) = machines.running.by_group(group)
        && matches!(machine.group.status.current(), ReplicaStatus::Halted(_))
        && record.voters.len() > 1
        && machine.replica.transfers.runs_elsewhere().await != Some(true)
    {
        let message = "no other host answers whose replica runs, so this one may have the only good data: start the hosts \
                       that are down, or see docs/operating/repair/halted-machine.md";
        return Err(Refusal::new(Cause::PreconditionFailed, message));
    }
    machines.shared.damage.request_rebuild(group, trusted);
    loop {
        let rebuilt = machines.running.by_group(group).filter(|machine| {
            let is_new = before.as_ref().is_none_or(|before| !Arc::ptr_eq(before, &machine.group));
            is_new
                && !machines.shared.damage.needs_rebuild(group)
                && machine.group.status.waits_for() != Some(WaitReason::Data)
        });
        if let Some(machine) = rebuilt {
            return Ok(machine.group.applied_index());
        }
        if !host.directory.current().machines.contains_key(&group) {
            return Err(Refusal::new(Cause::NoSuchTarget, format!("the machine {name} was dropped meanwhile")));
        }
        if Instant::now() >= deadline {
            let why = machines.running.start_failure(group).unwrap_or_else(|| "see `telegraft status`".to_owned());
            return Err(Refusal::new(Cause::Deadline, format!("the data is not rebuilt yet: {why}")));
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Checks that a machine's data can be rebuilt. Returns the index of the newest snapshot that may be used, which is
/// `Index::MAX` if all are trusted.
fn check_rebuild(machines: &Machines, record: &MachineRecord) -> Result<Index, Refusal> {
    let refuse = |message: String| Err(Refusal::new(Cause::PreconditionFailed, message));
    let failed = |error: anyhow::Error| {
        Refusal::new(Cause::ReadFailed, "the log and the snapshots cannot be read").caused_by(error)
    };
    let reserve_bytes = Space::reserve_bytes_for_transactions(&machines.shared.host.settings.disk);
    let snapshots = SnapshotFolder::new(&machines.machine_folder(record.group)).with_reserve(reserve_bytes);
    let first_index = machines.first_index(record.group).map_err(failed)?;
    // The replica would be stopped, and could not start again.
    if let Some(needed_bytes) = snapshots.space_needed_for_rebuild(first_index).map_err(|e| failed(e.into()))? {
        return refuse(format!(
            "rebuilding the machine's data needs {} MiB of free disk space, because the old data is kept: free some, and try \
             again (docs/operating/repair/full-disk.md)",
            needed_bytes.div_ceil(1 << 20)
        ));
    }
    let machine = machines.running.by_group(record.group);
    let live = machine.as_ref().map(|machine| &machine.reader);
    let has_snapshot = || snapshots.can_rebuild(live, first_index).map_err(|e| failed(e.into()));
    if record.voters == [machines.shared.host.id()] && first_index > 1 && !has_snapshot()? {
        let advice = restore_advice(&machines.shared.host.settings.backups.folder, &record.name);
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
