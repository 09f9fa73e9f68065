//! Measures what a machine's next migration writes, with a dry run on this host. That is done only if some replica's disk may be
//! too small for it, because the dry run takes as long as the migration.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use telegraft_directory::CALLS_LEVEL;
use telegraft_machine::{
    MachineReader,
    trial::{Candidate, Demand, Trial, TrialError},
};
use telegraft_ports::{Digest, chain};
use telegraft_server_member::host::state::HostState;
use telegraft_wasm::Compiler;
use tokio::{
    sync::{Mutex, Semaphore},
    task::spawn_blocking,
};

use super::{space, trials::TRIALS_FOLDER};

/// How long a result is used, so that a caller whose time has run out gets it when it asks again.
const KEPT_TIME: Duration = Duration::from_secs(600);
/// A result is outdated when the size of the machine's data has changed by this part: a sixteenth.
const CHANGE_PART: u64 = 16;
/// The disk space that a dry run leaves free above `disk.free_min`, in bytes, so that it never ends clients' writes.
const CLEARANCE_BYTES: u64 = 4 << 20;

/// A host runs one such dry run at a time, because they would take each other's space.
static TURN: Semaphore = Semaphore::const_new(1);

/// Measures the migrations of one machine. Cheap to clone.
#[derive(Clone)]
pub(super) struct Measurer {
    host: Arc<HostState>,
    compiler: Compiler,
    /// Locked while a dry run is under way, even if its caller is gone.
    newest: Arc<Mutex<Option<Measurement>>>,
}

struct Measurement {
    module: Digest,
    /// The index of the activation that was active then.
    activated: Option<u64>,
    data_bytes: u64,
    ended_at: Instant,
    demand: Demand,
}

impl Measurement {
    fn is_current(&self, machine: &MachineReader, module: Digest) -> bool {
        self.module == module
            && self.activated == activated_index(machine)
            && self.data_bytes.abs_diff(machine.data_bytes()) <= self.data_bytes / CHANGE_PART
            && self.ended_at.elapsed() < KEPT_TIME
    }
}

impl Measurer {
    pub(super) fn new(host: Arc<HostState>, compiler: Compiler) -> Self {
        Self { host, compiler, newest: Arc::default() }
    }

    /// What activating a module writes; `None` if the dry run fails for another reason than disk space. The dry run continues if
    /// this future is dropped, and the next call gets its result.
    pub(super) async fn measure(&self, group: u64, machine: &MachineReader, module: Digest) -> Option<Demand> {
        let mut newest = Arc::clone(&self.newest).lock_owned().await;
        if !newest.as_ref().is_some_and(|measurement| measurement.is_current(machine, module)) {
            let turn = TURN.acquire().await.ok()?;
            let measurer = self.clone();
            let machine = machine.clone();
            let run = move || {
                let _turn = turn;
                let measured = measurer.dry_run(group, &machine, module).inspect_err(|error| {
                    tracing::warn!(group, error = %chain(error), "the disk space that a migration needs is unknown");
                });
                *newest = measured.ok();
                newest
            };
            newest = spawn_blocking(run).await.ok()?;
        }
        let demand = newest.as_ref()?.demand;
        if !demand.is_complete {
            // The next caller may have made room.
            *newest = None;
        }
        Some(demand)
    }

    fn dry_run(&self, group: u64, machine: &MachineReader, module: Digest) -> Result<Measurement, TrialError> {
        let host = &self.host;
        let activated = activated_index(machine);
        let data_bytes = machine.data_bytes();
        let candidate = Candidate {
            bytes: Bytes::from(machine.module_bytes(&module)?),
            limits_grow: host.directory.current().level >= CALLS_LEVEL,
            time_us: host.clock.now_us(),
            entropy: (rand::random(), rand::random()),
            ..Candidate::default()
        };
        let folder = host.settings.data_dir.join(TRIALS_FOLDER);
        let trial = Trial { compiler: &self.compiler, live: machine, folder: &folder, stop: &|| false };
        let left_bytes = host.settings.disk.free_min.saturating_add(CLEARANCE_BYTES + space::reserved_by_others(group));
        let demand = trial.migration_size(&candidate, left_bytes)?;
        tracing::info!(group, ?demand, "a dry run has measured the disk space of a migration");
        Ok(Measurement { module, activated, data_bytes, ended_at: Instant::now(), demand })
    }
}

fn activated_index(machine: &MachineReader) -> Option<u64> {
    machine.active().map(|active| active.record.activated_index)
}
