//! The scrubber: reads the databases, snapshots and kept states of all machines once a day, at a bounded rate, and has
//! their damage repaired.

use std::{ops::Range, sync::Arc, time::Duration};

use rand::seq::SliceRandom as _;
use telegraft_machine::CHUNK_BYTES;
use telegraft_ports::{FaultKind, chain};
use telegraft_server_base::process::simulated::SimulatedConditions;
use telegraft_server_replica::group::status::ReplicaStatus;
use tokio::{task::spawn_blocking, time::sleep};

use crate::machines::{Machine, Machines};

/// Pause between two rounds.
const INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// Time from the host's start to the first one.
const FIRST_DELAY: Duration = Duration::from_secs(3600);
/// Average rate, in bytes of a database per second.
const RATE: u64 = 8 << 20;
/// Minimum number of chunks that are checked at a time: 64 MiB.
const PART_CHUNKS_MIN: usize = 4_096;
/// A large machine is checked in about so many parts and not more, because each part reads the states' lists of chunks
/// again.
const PARTS_MAX: usize = 32;

/// Checks all machines that have stored states, as long as the host runs.
pub async fn run_scrubber(machines: Arc<Machines>) {
    let simulated = SimulatedConditions::at_start().check_interval_ms.map(Duration::from_millis);
    sleep(simulated.unwrap_or(FIRST_DELAY)).await;
    loop {
        let mut groups: Vec<u64> = machines.running.all().iter().map(|machine| machine.group.id).collect();
        // A random order gives each machine its chance, even on a host that always restarts before a round ends.
        groups.shuffle(&mut rand::rng());
        for machine in groups.into_iter().filter_map(|group| machines.running.by_group(group)) {
            scrub_machine(machine, RATE).await;
        }
        sleep(simulated.unwrap_or(INTERVAL)).await;
    }
}

/// Checks all of a machine, as long as it runs, at a rate in bytes per second.
pub async fn scrub_machine(machine: Arc<Machine>, rate: u64) {
    // Between two parts only a weak reference is held, so that a long scrub does not keep a stopped machine alive.
    let running = Arc::downgrade(&machine);
    let mut part = 0..PART_CHUNKS_MIN;
    drop(machine);
    while !part.is_empty()
        && let Some(machine) = running.upgrade().filter(|it| it.group.status.current() == ReplicaStatus::Runs)
    {
        let chunk_count = scrub_part(machine, part.clone()).await;
        let read_bytes = part.end.min(chunk_count).saturating_sub(part.start) * CHUNK_BYTES;
        sleep(Duration::from_secs_f64(read_bytes as f64 / rate.max(1) as f64)).await;
        part = part.end..chunk_count.min(part.end + PART_CHUNKS_MIN.max(chunk_count / PARTS_MAX));
    }
}

/// Checks some chunks of a machine. Returns the machine's total number of chunks; 0 if it has no stored state, or
/// cannot be checked now.
async fn scrub_part(machine: Arc<Machine>, chunks: Range<usize>) -> usize {
    let check = move || {
        let group = &machine.group;
        let store = machine.snapshots.store();
        if group.snapshots.index() == 0 && store.disk_bytes() == 0 {
            return 0;
        }
        // A crash may have left chunks that no state needs, so the snapshot task is asked to look for them.
        store.note_garbage();
        let stop = || machine.host.leading.is_stopping() || group.folder.is_closed();
        match group.folder.run(|| machine.snapshots.scrub(&machine.reader, chunks, &stop)) {
            Ok(part) if !part.needs_snapshot => return part.chunks,
            Ok(part) => {
                group.snapshots.renew();
                return part.chunks;
            }
            Err(fault) if fault.kind == FaultKind::Damaged => group.report_damage(&fault),
            Err(fault) => {
                tracing::info!(group = group.id, error = %chain(&fault), "the check of stored states was interrupted")
            }
        }
        0
    };
    spawn_blocking(check).await.unwrap_or(0)
}
