//! Starts the background work of this folder, and gives each job the handles that it needs.

use telegraft_server_base::process::faults::spawn_task;
use telegraft_server_controllers::Trigger;
use telegraft_server_replica::snapshots::fetch::SnapshotFetcher;
use tokio::sync::mpsc;

use super::{
    Machines,
    abandoned_seals::AbandonedSeals,
    copies::RestoredVoters,
    damaged_table::DamagedTable,
    directory_data::DirectoryCatchUp,
    directory_log::DirectoryCompaction,
    engines::{EngineProposals, StateFetches},
    follow::ReplicaReconciler,
    restore_cleanup::RestoreCleanup,
    space_recovery::SpaceRecovery,
};

/// Starts the controllers, and the two tasks that the host cannot serve without. Must be called before the host takes
/// requests.
pub fn start(machines: &Machines, fetcher: SnapshotFetcher) {
    let Machines { shared, controllers, directory, running, storage, .. } = machines;
    let (restarts, space_restarts) = mpsc::unbounded_channel();
    let proposals = Trigger::default();

    controllers.start(DirectoryCatchUp { directory: directory.clone(), storage: storage.clone() });
    controllers.start(DirectoryCompaction { directory: directory.clone(), log: shared.log.clone() });
    controllers.start(AbandonedSeals::new(directory.clone()));
    controllers.start(RestoreCleanup::new(directory.clone()));
    controllers.start(RestoredVoters::new(directory.clone(), running.clone()));
    controllers.start(EngineProposals { running: running.clone(), trigger: proposals.clone() });
    controllers.start(StateFetches { running: running.clone(), resumer: machines.resumer.clone(), fetcher, proposals });
    controllers.start(SpaceRecovery::new(storage.clone(), restarts));
    controllers.start(DamagedTable::new(shared.clone(), running.clone()));

    let reconciler = ReplicaReconciler::new(
        machines.jobs.clone(),
        directory.clone(),
        machines.forwarding.clone(),
        machines.stuck_jobs.clone(),
    );
    spawn_task("machines", shared.faults.clone(), reconciler.run(space_restarts));
    spawn_task("confirmations", shared.faults.clone(), directory.clone().serve_confirmations());
}
