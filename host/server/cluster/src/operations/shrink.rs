//! Gives the free pages of this host's replica back to the disk, while it serves. Owns when that may run, the pause of
//! the machine, and the new snapshot afterwards. [`Trial::shrink`] makes the copy.

use std::{
    path::Path,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use telegraft_directory::ClusterFeature;
use telegraft_machine::trial::{FileSizes, Trial, TrialError, file_bytes};
use telegraft_ports::Cancellation;
use telegraft_proto::v1::{MachineFiles, ShrunkMachine};
use telegraft_raft::Index;
use telegraft_server_base::{
    refusal::{Cause, Refusal},
    telemetry::histogram::micros,
};
use tokio::{runtime::Handle, task::spawn_blocking, time::timeout};

use crate::{
    levels::check_feature,
    machines::{Machine, Machines, resolved::ResolvedMachine},
    modules::trials::CancelOnDrop,
    snapshots::take,
};

/// How long to wait for the machine to pause. It does so after the entry that it is applying.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The waits before the attempts to replace the database, in milliseconds. A long read makes one fail, and each pauses
/// the machine for a moment. The host takes no snapshots meanwhile.
const WAITS_MS: [u64; 7] = [0, 250, 1_000, 2_000, 4_000, 8_000, 16_000];

/// Shrinks this host's replica. It has every write that was acknowledged before, so their deleted rows are gone from
/// its files.
///
/// # Errors
///
/// If the replica does not run, the disk has no room for the copy, or the database stays in use. Nothing is lost then.
pub async fn shrink(
    machines: &Arc<Machines>,
    machine: ResolvedMachine,
    deadline: Instant,
) -> Result<ShrunkMachine, Refusal> {
    check_feature(ClusterFeature::Shrinking, machine.host.directory.current().level, "shrinking a machine")?;
    machine.check_not_halted()?;
    machine.until_current(deadline).await?;
    let (folder, slot) = machines.trial_workspace.acquire().await?;
    // While this lock is held, the log is not compacted, and so keeps the entries that the copy needs to catch up.
    let snapshot_lock = machines.snapshot_locks.lock(machine.group.id).await;
    machine.group.status.check_sound()?;
    let machines = machines.clone();
    let gone = Cancellation::default();
    let runtime = Handle::current();
    let _caller = CancelOnDrop(gone.clone());
    let run = move || {
        let _slot = slot;
        let _snapshot_lock = snapshot_lock;
        let started_at = Instant::now();
        let before = file_sizes(&machine);
        let (index, pause) = replace_database(&machines, &machine, folder.path(), &gone)?;
        let no_snapshot =
            || Refusal::new(Cause::ReadFailed, "the database is shrunk, but not its snapshots: try again");
        if !runtime.block_on(take::replace_all(&machines, &machine)).map_err(|fault| no_snapshot().caused_by(fault))? {
            return Err(no_snapshot());
        }
        let after = file_sizes(&machine);
        let pause_us = micros(pause);
        let from_bytes = before.database_bytes;
        let to_bytes = after.database_bytes;
        tracing::info!(group = machine.group.id, index, from_bytes, to_bytes, pause_us, "the machine was shrunk");
        let host_id = machine.host.id();
        let duration_ms = micros(started_at.elapsed()) / 1_000;
        Ok(ShrunkMachine { host_id, index, before: Some(before), after: Some(after), pause_us, duration_ms })
    };
    spawn_blocking(run).await.map_err(|error| Refusal::panicked("shrinking the machine", error))?
}

/// Replaces the database by a compact copy. Returns the index that both had at that moment, and the longest pause of
/// the machine.
fn replace_database(
    machines: &Machines,
    machine: &ResolvedMachine,
    folder: &Path,
    gone: &Cancellation,
) -> Result<(Index, Duration), Refusal> {
    let host = &machine.host;
    let group = &machine.group;
    let stop = &|| gone.is_canceled() || host.leading.is_stopping() || group.folder.is_closed();
    let trial = Trial { compiler: &machines.compiler, live: &machine.reader, folder, stop };
    let mut copy = trial.shrink(host.reserve_bytes_for_copies()).map_err(refusal_for)?;
    let mut longest = Duration::ZERO;
    for wait in WAITS_MS {
        thread::sleep(Duration::from_millis(wait));
        if stop() {
            return Err(refusal_for(TrialError::Stopped));
        }
        copy.catch_up(&trial, &*machine.log).map_err(refusal_for)?;
        let paused_at = Instant::now();
        let paused = Handle::current().block_on(async { timeout(PAUSE_TIMEOUT, group.files.pause()).await });
        group.status.check_sound()?;
        machine.check_not_halted()?;
        let Ok(Some(paused)) = paused else { continue };
        let replaced = copy.replace(&trial, &*machine.log);
        drop(paused);
        longest = longest.max(paused_at.elapsed());
        if let Some(replaced) = replaced.map_err(refusal_for)? {
            return Ok((replaced.index, longest));
        }
    }
    let message = "the machine was not shrunk, because its database stayed in use: by a long read such as an export, by a \
                   migration, or by another process. Try again when that has ended";
    Err(Refusal::new(Cause::PreconditionFailed, message))
}

/// The refusal that a client gets for a failed shrink. Shrinking reports its failures as those of a trial.
fn refusal_for(error: TrialError) -> Refusal {
    match error {
        TrialError::Stopped => {
            let message =
                "the machine was not shrunk, because this host is stopping or has replaced its data: try again";
            Refusal::new(Cause::PreconditionFailed, message)
        }
        error => {
            Refusal::new(Cause::PreconditionFailed, "the machine was not shrunk, and nothing is lost").caused_by(error)
        }
    }
}

/// The sizes of a machine's database, kept states and snapshots on this host.
fn file_sizes(machine: &Machine) -> MachineFiles {
    let FileSizes { database_bytes, kept_bytes } = file_bytes(&machine.reader);
    let snapshots = machine.snapshots.list().unwrap_or_default();
    // Below feature level 12, the first file is a whole database, and the others are links to the kept states.
    let whole = snapshots.iter().filter(|info| info.database_bytes == 0).filter_map(|info| info.files.first());
    let snapshot_bytes =
        whole.map(|file| file.bytes).sum::<u64>() + machine.snapshots.store().disk_bytes().saturating_sub(kept_bytes);
    MachineFiles { database_bytes, kept_bytes, snapshot_bytes }
}
