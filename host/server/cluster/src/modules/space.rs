//! Whether this host's disk has room for the state that an activation keeps. A replica without it would halt at the entry, and
//! since hosts have similar disks, all of them would.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use telegraft_machine::MachineReader;
use telegraft_ports::{chain, free_bytes};
use telegraft_server_base::{disk::MACHINES_FOLDER, process::simulated::Simulated};
use telegraft_server_member::host::state::HostState;
use tokio::task::spawn_blocking;

use crate::levels::CHUNKS_LEVEL;

/// What a machine's need includes besides its state, in bytes.
const MARGIN_BYTES: u64 = 32 << 20;
/// A state of up to so many bytes may take a host below `disk.free_min`, as a write may.
const SMALL_BYTES: u64 = 1 << 20;
/// Bytes per second at which a slow host reads or stores a state, and the time that it may take for the smallest one.
const BYTES_PER_SECOND: u64 = 16 << 20;
const TIME_MIN: Duration = Duration::from_secs(5);

/// By group, the bytes of the states that were admitted, and until when the disk may not show them. A rollout migrates many
/// machines at once.
static ADMITTED: Mutex<BTreeMap<u64, (u64, Instant)>> = Mutex::new(BTreeMap::new());

/// How long a host may take to read or store so many bytes.
pub fn time_for(bytes: u64) -> Duration {
    TIME_MIN + Duration::from_secs(bytes / BYTES_PER_SECOND)
}

/// The free bytes that activating a module with this name and schema version needs, and those that there are. `None` if they
/// suffice, or are unknown.
///
/// With `reserves`, the need replaces the machine's reservation. If only those of other machines are in the way, the result
/// needs no more than is free.
pub async fn shortage(
    host: &HostState,
    (group, machine): (u64, &MachineReader),
    (name, schema): (String, u32),
    reserves: bool,
) -> Option<(u64, u64)> {
    let folder = host.settings.data_dir.join(MACHINES_FOLDER).join(group.to_string());
    let (machine, free_min) = (machine.clone(), host.settings.disk.free_min);
    let shares_chunks = host.directory.current().level >= CHUNKS_LEVEL;
    let look = move || -> anyhow::Result<Option<(u64, u64)>> {
        let free = Simulated::now().free_bytes.map_or_else(|| free_bytes(&folder), Ok)?;
        let reserved = if reserves { of_others(&mut ADMITTED.lock(), group) } else { 0 };
        let room = free.saturating_sub(free_min).saturating_sub(reserved);
        // All data counts as changed if it fits. Such an estimate must leave room for the next machine.
        let Some(state) = machine.bytes_to_activate((&name, schema), room / 2)?.checked_sub(MARGIN_BYTES) else {
            return Ok(None);
        };
        let left = if state > SMALL_BYTES { free_min.max(MARGIN_BYTES) } else { MARGIN_BYTES };
        let needed = left.saturating_add(state);
        let changed = machine.changed_bytes().filter(|_| shares_chunks).map_or(state, |changed| changed.min(state));
        let fits = needed <= free && (!reserves || reserve(&mut ADMITTED.lock(), group, changed, free - left));
        Ok((!fits).then_some((needed, free)))
    };
    spawn_blocking(look).await.ok()?.unwrap_or_else(|error| {
        tracing::warn!(group, error = %chain(&*error), "the disk space that an activation needs is unknown");
        None
    })
}

/// Reserves `bytes` for a group, if the reservations of others leave them of `room`.
fn reserve(admitted: &mut BTreeMap<u64, (u64, Instant)>, group: u64, bytes: u64, room: u64) -> bool {
    let fits = of_others(admitted, group).saturating_add(bytes) <= room;
    if fits && bytes > SMALL_BYTES {
        admitted.insert(group, (bytes, Instant::now() + time_for(bytes)));
    }
    fits
}

/// Ends the reservation of `group`, and returns the bytes that other machines are about to store.
fn of_others(admitted: &mut BTreeMap<u64, (u64, Instant)>, group: u64) -> u64 {
    let now = Instant::now();
    admitted.retain(|other, (_, until)| *other != group && *until > now);
    admitted.values().map(|(bytes, _)| bytes).sum()
}
