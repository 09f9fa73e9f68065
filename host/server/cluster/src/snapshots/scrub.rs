//! Reads the database, the snapshots and the kept states of one machine at a bounded rate, and has their damage
//! repaired.

use std::{ops::Range, sync::Arc, time::Duration};

use telegraft_machine::CHUNK_BYTES;
use telegraft_ports::{FaultKind, MachineFault, chain};
use telegraft_server_controllers::Progress;
use telegraft_server_replica::group::status::ReplicaStatus;
use tokio::{task::spawn_blocking, time::sleep};

use crate::machines::Machine;

/// Minimum number of chunks that are checked at a time: 64 MiB.
const PART_CHUNKS_MIN: usize = 4_096;
/// A large machine is checked in about so many parts and not more, because each part reads the states' lists of chunks
/// again.
const PARTS_MAX: usize = 32;

/// Checks a machine in which other work has met damage. If that check fails, the scrubber's next one takes its place.
pub async fn scrub_now(machine: Arc<Machine>, rate: u64) {
    let group = machine.group.id;
    if let Err(fault) = scrub_machine(machine, rate, &Progress::default()).await {
        tracing::info!(group, error = %chain(&fault), "the check of stored states was interrupted");
    }
}

/// Checks all of a machine, as long as it runs, at a rate in bytes per second.
///
/// # Errors
///
/// Fails if the check cannot be made. Damage is no error: it is reported to the replica, which repairs it.
pub(super) async fn scrub_machine(machine: Arc<Machine>, rate: u64, progress: &Progress) -> Result<(), MachineFault> {
    // Between two parts only a weak reference is held, so that a long scrub does not keep a stopped machine alive.
    let running = Arc::downgrade(&machine);
    let mut part = 0..PART_CHUNKS_MIN;
    drop(machine);
    while !part.is_empty()
        && let Some(machine) = running.upgrade().filter(|it| it.group.status.current() == ReplicaStatus::Runs)
    {
        let chunk_count = {
            let chunks = part.clone();
            let progress = progress.clone();
            let checked = spawn_blocking(move || scrub_part(&machine, chunks, &progress)).await;
            checked.map_err(|error| MachineFault::new("the thread for a check has ended").caused_by(error))??
        };
        let read_bytes = part.end.min(chunk_count).saturating_sub(part.start) * CHUNK_BYTES;
        sleep(Duration::from_secs_f64(read_bytes as f64 / rate.max(1) as f64)).await;
        part = part.end..chunk_count.min(part.end + PART_CHUNKS_MIN.max(chunk_count / PARTS_MAX));
    }
    Ok(())
}

/// Checks some chunks of a machine. Returns the machine's total number of chunks; 0 if nothing more is to be checked.
/// Blocks.
fn scrub_part(machine: &Machine, chunks: Range<usize>, progress: &Progress) -> Result<usize, MachineFault> {
    let group = &machine.group;
    let store = machine.snapshots.store();
    if group.snapshots.index() == 0 && store.disk_bytes() == 0 {
        return Ok(0);
    }
    // A crash may have left chunks that no state needs, so a sweep is asked to look for them.
    store.note_garbage();
    let is_stopping = || machine.host.leading.is_stopping() || group.folder.is_closed();
    let should_stop = || {
        progress.advance();
        is_stopping()
    };
    match group.folder.run(|| machine.snapshots.scrub(&machine.reader, chunks, &should_stop)) {
        Ok(part) => {
            if part.needs_snapshot {
                group.snapshots.renew();
            }
            Ok(part.chunks)
        }
        Err(fault) if fault.kind == FaultKind::Damaged => {
            group.report_damage(&fault);
            Ok(0)
        }
        Err(_) if is_stopping() => Ok(0),
        Err(fault) => Err(fault),
    }
}
