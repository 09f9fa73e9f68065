//! Whether this host's disk has room for an activation: for the state that it keeps, and for the writes of its
//! migration. A replica without it would halt at the entry, and since hosts have similar disks, all of them would.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use telegraft_directory::ClusterFeature;
use telegraft_machine::{MachineReader, trial::SpaceDemand};
use telegraft_ports::{chain, free_bytes};
use telegraft_proto::internal::{ConditionRequest, MigrationSize};
use telegraft_server_base::{disk::MACHINES_FOLDER, process::simulated::SimulatedConditions};
use telegraft_server_member::host::state::HostState;
use telegraft_server_replica::start::database_bytes;
use tokio::task::spawn_blocking;

/// What a machine's need includes besides its state, in bytes.
const MARGIN_BYTES: u64 = 32 << 20;
/// An activation that writes up to so many bytes may take a host below `disk.free_min`, as a write may.
const SMALL_BYTES: u64 = 1 << 20;
/// A migration that is not measured is presumed to need so many times the size of the database. That is enough to write
/// all data twice, both to the write-ahead log and to the database file.
const PRESUMED_COPIES: u64 = 4;
/// What must be free besides for such a migration, in bytes, because even that of an empty machine may create data.
const PRESUMED_MARGIN_BYTES: u64 = 256 << 20;
/// Bytes per second at which a slow host reads or stores a state.
const BYTES_PER_SECOND: u64 = 16 << 20;
/// The time that such a host may take for the smallest state.
const TIME_MIN: Duration = Duration::from_secs(5);

/// By group, the activations that were admitted. A rollout migrates many machines at once.
static RESERVATIONS: Mutex<BTreeMap<u64, Reservation>> = Mutex::new(BTreeMap::new());

/// The disk space of an activation that the disk may not show yet.
struct Reservation {
    /// The bytes that it is known to need.
    bytes: u64,
    /// The bytes that its migration is only presumed to need. They make other migrations be measured, and hold up none.
    presumed_bytes: u64,
    until: Instant,
}

/// The free bytes that an activation needs, and those that there are. If they are equal, the activation must wait for
/// the migrations of other machines.
#[derive(Clone, Copy, Debug, Default)]
pub struct Shortage {
    pub needed_bytes: u64,
    pub free_bytes: u64,
}

/// How long a host may take to read or store so many bytes.
pub fn time_for(bytes: u64) -> Duration {
    TIME_MIN + Duration::from_secs(bytes / BYTES_PER_SECOND)
}

/// The bytes that the activations of other machines are known to need soon.
pub fn reserved_by_others(group: u64) -> u64 {
    sum_of_others(&RESERVATIONS.lock(), group, false)
}

/// What this host lacks for the activation in a request. `None` if it has room, or if that is unknown.
///
/// If the request has the module's digest, the need replaces the machine's reservation.
pub async fn shortage(host: &HostState, machine: &MachineReader, request: &ConditionRequest) -> Option<Shortage> {
    let group = request.group;
    let folder = host.settings.data_dir.join(MACHINES_FOLDER).join(group.to_string());
    let settings = host.settings.clone();
    let shares_chunks = host.directory.current().supports(ClusterFeature::ChunkedStates);
    let machine = machine.clone();
    let request = request.clone();
    let examine = move || -> anyhow::Result<Option<Shortage>> {
        let disk = Disk {
            free_bytes: SimulatedConditions::now().free_bytes.map_or_else(|| free_bytes(&folder), Ok)?,
            free_min: settings.disk.free_min,
            database_bytes: database_bytes(&settings, group),
            shares_chunks,
        };
        disk.shortage(&machine, &request)
    };
    spawn_blocking(examine).await.ok()?.unwrap_or_else(|error| {
        tracing::warn!(group, error = %chain(&*error), "the disk space that an activation needs is unknown");
        None
    })
}

/// The disk of one replica.
struct Disk {
    free_bytes: u64,
    free_min: u64,
    /// The size of the replica's database file.
    database_bytes: u64,
    shares_chunks: bool,
}

impl Disk {
    /// What this disk lacks for the activation in a request; `None` if it has room. If the request has the module's
    /// digest and there is room, also reserves the space, in the place of the machine's earlier reservation.
    fn shortage(&self, machine: &MachineReader, request: &ConditionRequest) -> anyhow::Result<Option<Shortage>> {
        let group = request.group;
        let reserves = !request.module.is_empty();
        if reserves {
            let now = Instant::now();
            RESERVATIONS.lock().retain(|other, reservation| *other != group && reservation.until > now);
        }
        let room = self.free_bytes.saturating_sub(self.free_min).saturating_sub(reserved_by_others(group));
        // The estimate counts all data as changed if that fits into the given room. Only half of the room is offered,
        // so that such a generous estimate leaves some for the next machine.
        let state_with_margin = machine.bytes_to_activate(&request.module_name, request.module_schema, room / 2)?;
        let Some(state_bytes) = state_with_margin.checked_sub(MARGIN_BYTES) else { return Ok(None) };
        let measured_bytes = request.migration.map_or(0, |size| self.needed_by(size));
        let mut presumed_bytes = 0;
        let mut must_stay_free_bytes = MARGIN_BYTES;
        if request.presumes_migration {
            presumed_bytes = self.database_bytes.max(machine.data_bytes()).saturating_mul(PRESUMED_COPIES);
            must_stay_free_bytes = self.free_min.saturating_add(PRESUMED_MARGIN_BYTES);
        } else if state_bytes.saturating_add(measured_bytes) > SMALL_BYTES {
            must_stay_free_bytes = self.free_min.max(MARGIN_BYTES);
        }
        let migration_bytes = measured_bytes.saturating_add(presumed_bytes);
        let needed_bytes = must_stay_free_bytes.saturating_add(state_bytes).saturating_add(migration_bytes);
        // The state that is kept shares its unchanged chunks with earlier ones, so the reservation can be smaller than
        // the estimate.
        let changed_bytes = if self.shares_chunks { machine.changed_bytes() } else { None };
        let stored_bytes = changed_bytes.map_or(state_bytes, |changed| changed.min(state_bytes));
        let bytes_to_reserve = stored_bytes.saturating_add(measured_bytes);

        let mut reservations = RESERVATIONS.lock();
        let reserved_by_other_machines =
            if reserves { sum_of_others(&reservations, group, request.presumes_migration) } else { 0 };
        // The migrations of other machines may be using space at this moment that they will give back. If the need
        // exceeds even that, waiting cannot help.
        if needed_bytes > self.free_bytes.saturating_add(reserved_by_other_machines) {
            return Ok(Some(Shortage { needed_bytes, free_bytes: self.free_bytes }));
        }
        let needed_with_others = must_stay_free_bytes
            .saturating_add(reserved_by_other_machines)
            .saturating_add(bytes_to_reserve)
            .saturating_add(presumed_bytes);
        // The activation would fit alone, but not beside the others. Equal numbers tell the caller to wait for them.
        if needed_bytes.max(needed_with_others) > self.free_bytes {
            return Ok(Some(Shortage { needed_bytes, free_bytes: needed_bytes }));
        }
        if reserves && bytes_to_reserve.saturating_add(presumed_bytes) > SMALL_BYTES {
            let until = Instant::now() + time_for(bytes_to_reserve.max(presumed_bytes / PRESUMED_COPIES));
            let bytes_to_reserve = if bytes_to_reserve > SMALL_BYTES { bytes_to_reserve } else { 0 };
            reservations.insert(group, Reservation { bytes: bytes_to_reserve, presumed_bytes, until });
        }
        Ok(None)
    }

    /// The bytes that this replica needs for a migration that was measured on any replica. Its file may have fewer free
    /// pages than that one's, but cannot grow by more than the pages that are written.
    fn needed_by(&self, size: MigrationSize) -> u64 {
        let demand = SpaceDemand {
            wal_bytes: size.wal_bytes,
            temporary_bytes: size.temporary_bytes,
            database_bytes: size.database_bytes.min(self.database_bytes.saturating_add(size.wal_bytes)),
            is_complete: true,
        };
        demand.needed_bytes(self.database_bytes)
    }
}

/// The bytes that other machines than that of `group` are about to store.
fn sum_of_others(reservations: &BTreeMap<u64, Reservation>, group: u64, counts_presumed: bool) -> u64 {
    let now = Instant::now();
    let others = reservations.iter().filter(|(other, reservation)| **other != group && reservation.until > now);
    let bytes_of =
        |reservation: &Reservation| reservation.bytes + if counts_presumed { reservation.presumed_bytes } else { 0 };
    others.map(|(_, reservation)| bytes_of(reservation)).sum()
}
