//! Whether this host's disk has room for the state that an activation keeps. A replica without it would halt at the entry, and
//! since hosts have similar disks, all of them would.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use telegraft_machine::MachineReader;
use telegraft_ports::{chain, free_bytes};
use telegraft_server_base::process::simulated::Simulated;
use telegraft_server_member::host::state::HostState;
use tokio::task::spawn_blocking;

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
pub async fn shortage(
    host: &HostState,
    (group, machine): (u64, &MachineReader),
    (name, schema): (String, u32),
) -> Option<(u64, u64)> {
    let (machine, folder, free_min) = (machine.clone(), host.settings.data_dir.clone(), host.settings.disk.free_min);
    let look = move || -> anyhow::Result<Option<(u64, u64)>> {
        let free = Simulated::now().free_bytes.map_or_else(|| free_bytes(&folder), Ok)?;
        let room = free.saturating_sub(free_min).saturating_sub(of_others(&mut ADMITTED.lock(), group));
        // All data counts as changed if it fits. Such an estimate must leave room for the next machine.
        let Some(state) = machine.bytes_to_activate((&name, schema), room / 2)?.checked_sub(MARGIN_BYTES) else {
            return Ok(None);
        };
        let mut admitted = ADMITTED.lock();
        let left = if state > SMALL_BYTES { free_min.max(MARGIN_BYTES) } else { MARGIN_BYTES };
        let needed = left.saturating_add(state).saturating_add(of_others(&mut admitted, group));
        if needed > free {
            return Ok(Some((needed, free)));
        }
        if state > SMALL_BYTES {
            admitted.insert(group, (state, Instant::now() + time_for(state)));
        }
        Ok(None)
    };
    spawn_blocking(look).await.ok()?.unwrap_or_else(|error| {
        tracing::warn!(group, error = %chain(&*error), "the disk space that an activation needs is unknown");
        None
    })
}

/// The bytes that other machines than that of `group` are about to store.
fn of_others(admitted: &mut BTreeMap<u64, (u64, Instant)>, group: u64) -> u64 {
    let now = Instant::now();
    admitted.retain(|other, (_, until)| *other != group && *until > now);
    admitted.values().map(|(bytes, _)| bytes).sum()
}
