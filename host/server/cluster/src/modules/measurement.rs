//! Measures what a machine's next migration writes, with a dry run on this host. That is done only if some replica's
//! disk may be too small for it, because the dry run takes as long as the migration.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use telegraft_directory::ClusterFeature;
use telegraft_machine::{
    MachineReader,
    trial::{Candidate, SpaceDemand, Trial, TrialError},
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
const RESULT_TTL: Duration = Duration::from_secs(600);
/// A result is outdated when the size of the machine's data has changed by this part: a sixteenth.
const SIZE_CHANGE_DIVISOR: u64 = 16;
/// The disk space that a dry run leaves free above `disk.free_min`, in bytes, so that it never ends clients' writes.
const CLEARANCE_BYTES: u64 = 4 << 20;

/// A host runs one such dry run at a time, because they would take each other's space.
static DRY_RUN_PERMIT: Semaphore = Semaphore::const_new(1);

/// Measures the migrations of one machine. Cheap to clone.
#[derive(Clone)]
pub(super) struct Measurer {
    host: Arc<HostState>,
    compiler: Compiler,
    /// Locked while a dry run is under way, even if its caller is gone.
    newest: Arc<Mutex<Option<Measurement>>>,
}

/// The migration that a dry run measures.
#[derive(Clone, Copy)]
struct Migration {
    module: Digest,
    /// The index of the activation that is active before it.
    activated: Option<u64>,
    data_bytes: u64,
}

struct Measurement {
    migration: Migration,
    ended_at: Instant,
    /// `None` if the dry run has failed for another reason than disk space.
    demand: Option<SpaceDemand>,
    /// Whether a caller has got this result.
    is_delivered: bool,
}

impl Measurement {
    /// Whether this is the result for a migration. Callers wait only briefly and then ask again, so each result is
    /// delivered at least once. Otherwise a long dry run would be repeated forever if it fails, or if the data grows
    /// meanwhile.
    fn is_valid_for(&self, migration: Migration) -> bool {
        let measured = self.migration;
        let is_same = measured.module == migration.module && measured.activated == migration.activated;
        // After a dry run without room, the next caller may have made some.
        let is_reusable = self.demand.is_some_and(|demand| demand.is_complete)
            && measured.data_bytes.abs_diff(migration.data_bytes) <= measured.data_bytes / SIZE_CHANGE_DIVISOR;
        is_same && self.ended_at.elapsed() < RESULT_TTL && (is_reusable || !self.is_delivered)
    }
}

impl Measurer {
    pub(super) fn new(host: Arc<HostState>, compiler: Compiler) -> Self {
        Self { host, compiler, newest: Arc::default() }
    }

    /// What activating a module writes; `None` if the dry run fails for another reason than disk space. The dry run
    /// continues if this future is dropped, and the next call gets its result.
    pub(super) async fn measure(&self, group: u64, machine: &MachineReader, module: Digest) -> Option<SpaceDemand> {
        let mut newest = Arc::clone(&self.newest).lock_owned().await;
        let migration = Migration {
            module,
            activated: machine.active().map(|active| active.record.activated_index),
            data_bytes: machine.data_bytes(),
        };
        if !newest.as_ref().is_some_and(|measurement| measurement.is_valid_for(migration)) {
            let permit = DRY_RUN_PERMIT.acquire().await.ok()?;
            let measurer = self.clone();
            let machine = machine.clone();
            let run = move || {
                let _permit = permit;
                let measured = measurer.dry_run(group, &machine, module).inspect_err(|error| {
                    tracing::warn!(group, error = %chain(error), "the disk space that a migration needs is unknown");
                });
                let demand = measured.ok();
                *newest = Some(Measurement { migration, ended_at: Instant::now(), demand, is_delivered: false });
                newest
            };
            newest = spawn_blocking(run).await.ok()?;
        }
        let measurement = newest.as_mut()?;
        measurement.is_delivered = true;
        measurement.demand
    }

    /// Runs the migration to `module` on a copy of the machine, and returns how much it has written. Blocks.
    fn dry_run(&self, group: u64, machine: &MachineReader, module: Digest) -> Result<SpaceDemand, TrialError> {
        let host = &self.host;
        let candidate = Candidate {
            bytes: Bytes::from(machine.module_bytes(&module)?),
            limits_grow: host.directory.current().supports(ClusterFeature::Calls),
            time_us: host.clock.now_us(),
            entropy: (rand::random(), rand::random()),
            ..Candidate::default()
        };
        let folder = host.settings.data_dir.join(TRIALS_FOLDER);
        let trial = Trial { compiler: &self.compiler, live: machine, folder: &folder, stop: &|| false };
        let reserve_bytes =
            host.settings.disk.free_min.saturating_add(CLEARANCE_BYTES + space::reserved_by_others(group));
        let demand = trial.migration_size(&candidate, reserve_bytes)?;
        tracing::info!(group, ?demand, "a dry run has measured the disk space of a migration");
        Ok(demand)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_result_is_delivered_once_and_only_a_complete_one_for_the_same_data_again() {
        let migration = Migration { module: Digest::of(b"next"), activated: Some(7), data_bytes: 1_600 };
        let grown = Migration { data_bytes: 1_800, ..migration };
        let another = Migration { module: Digest::of(b"another"), ..migration };
        let complete = SpaceDemand { is_complete: true, ..SpaceDemand::default() };
        for (demand, is_reusable) in [(Some(complete), true), (Some(SpaceDemand::default()), false), (None, false)] {
            let mut measurement = Measurement { migration, ended_at: Instant::now(), demand, is_delivered: false };
            assert!(measurement.is_valid_for(migration) && measurement.is_valid_for(grown), "{demand:?}");
            assert!(!measurement.is_valid_for(another), "{demand:?}");
            measurement.is_delivered = true;
            assert_eq!(measurement.is_valid_for(migration), is_reusable, "{demand:?}");
            assert!(!measurement.is_valid_for(grown), "{demand:?}");
        }
    }
}
