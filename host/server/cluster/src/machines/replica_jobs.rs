//! The changes that a host makes to one of its replicas: it starts, rebuilds, restarts, gives up or drops it. `follow`
//! decides which is due.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use telegraft_directory::{ReplicaAction, has_replica};
use telegraft_ports::chain;
use telegraft_proto::internal::MachineRecord;
use telegraft_server_base::process::thread_safe::thread_safe;
use telegraft_server_replica::{ReplicaServices, integrity::forks};
use tokio::task::spawn_blocking;

use super::{
    group_members::ask_peers_for_members, observer::ReplicaObserver, orders, rebuild, running::RunningMachines,
    snapshot_locks::SnapshotLocks, starter::ReplicaStarter, storage::ReplicaStorage,
};
use crate::modules::trials::TrialWorkspace;

/// Maximum time for which a replica that stops waits for the work in its folder. That may hang, and other machines wait
/// meanwhile.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for learning whether a group still counts on this host's replica.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(5);

/// What is to be done with a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Job {
    /// What the directory requires.
    Placement(ReplicaAction),
    /// Stop it, and start it with rebuilt data: the data was found to be damaged.
    Rebuild,
    /// Stop it, and start it with the directory's newest order to resume, or with the disk space that it lacked.
    Resume,
}

/// Does the jobs of this host's replicas. The caller runs only one job of a group at a time.
pub(super) struct ReplicaJobs {
    pub(super) shared: ReplicaServices,
    pub(super) running: Arc<RunningMachines>,
    pub(super) storage: ReplicaStorage,
    starter: ReplicaStarter,
    snapshot_locks: SnapshotLocks,
    pub(super) trial_workspace: Arc<TrialWorkspace>,
    features: Arc<dyn ReplicaObserver>,
}

thread_safe!(ReplicaJobs: shared, running, storage, starter, snapshot_locks, trial_workspace, features);

impl ReplicaJobs {
    pub(super) fn new(starter: ReplicaStarter, snapshot_locks: SnapshotLocks) -> Self {
        Self {
            shared: starter.shared.clone(),
            running: starter.running.clone(),
            storage: starter.storage.clone(),
            trial_workspace: starter.trial_workspace.clone(),
            features: starter.features.clone(),
            starter,
            snapshot_locks,
        }
    }

    /// Does a job. Returns whether it is done. It is not if the replica could not be started, which `running` then
    /// records, or if its group still needs it.
    ///
    /// # Errors
    ///
    /// Fails if a replica cannot be removed.
    pub(super) async fn run(
        self: Arc<Self>,
        job: Job,
        group: u64,
        record: Option<Arc<MachineRecord>>,
    ) -> anyhow::Result<bool> {
        match (job, record) {
            (Job::Placement(ReplicaAction::Start), Some(record)) => {
                let is_elsewhere = !has_replica(&record, self.shared.host.id());
                if self.prepare_and_start(record, |_, _| Ok(())).await {
                    return Ok(true);
                }
                // A replica that cannot be started, and that the directory has placed elsewhere, may be removed instead.
                Ok(is_elsewhere && self.remove_replaced_unstarted_replica(group).await?)
            }
            (Job::Rebuild, Some(record)) => Ok(self.rebuild(record).await),
            (Job::Resume, Some(record)) => Ok(self.restart(record).await),
            (Job::Placement(ReplicaAction::Start) | Job::Rebuild | Job::Resume, None) => Ok(true),
            (Job::Placement(ReplicaAction::Leave), _) => self.remove_replaced_replica(group).await,
            (Job::Placement(ReplicaAction::Drop), record) => {
                self.before_removal(record).await;
                spawn_blocking(move || self.remove_dropped(group)).await?;
                Ok(true)
            }
        }
    }

    /// Runs `prepare`, and then starts a machine, both on a thread that may block. Returns whether the machine runs.
    async fn prepare_and_start(
        self: &Arc<Self>,
        record: Arc<MachineRecord>,
        prepare: impl FnOnce(&Self, &MachineRecord) -> anyhow::Result<()> + Send + 'static,
    ) -> bool {
        let jobs = self.clone();
        let own_record = record.clone();
        let started =
            spawn_blocking(move || prepare(&jobs, &own_record).and_then(|()| jobs.starter.start(&own_record)));
        let Err(error) = started.await.unwrap_or_else(|panic| Err(panic.into())) else { return true };
        self.running.set_failed(&record, chain(&*error));
        false
    }

    /// Rebuilds the data of a machine that was found to be damaged while it ran, or as an operator has asked. Returns
    /// whether the machine runs again.
    async fn rebuild(self: Arc<Self>, record: Arc<MachineRecord>) -> bool {
        let group = record.group;
        let Some(trusted) = self.shared.damage.begin_rebuild(group) else { return true };
        if let Some(replica) = self.running.replica(group) {
            // Reads that have begun must not be answered from older data.
            replica.group.status.halt_for_data(|| "the machine's data is being rebuilt on request".to_owned());
            replica.transfers.transfer_before_stop().await;
        }
        let _snapshot_lock = self.snapshot_locks.lock(group).await;
        let replace = move |jobs: &Self, record: &MachineRecord| {
            // After a failed attempt nothing runs. Stopping would forget its reason, which would then be logged again
            // and again.
            if jobs.running.replica(group).is_some() || jobs.running.start_failure(group).is_none() {
                jobs.stop(group);
            }
            rebuild::replace_data(&jobs.storage, record, trusted)
                .inspect_err(|_| jobs.shared.damage.retry_rebuild(group, trusted))
        };
        self.prepare_and_start(record, replace).await
    }

    /// Stops a machine, and starts it with the newest order. Returns whether it runs again.
    async fn restart(self: Arc<Self>, record: Arc<MachineRecord>) -> bool {
        let _snapshot_lock = self.snapshot_locks.lock(record.group).await;
        tracing::info!(group = record.group, "the machine starts again, because it was resumed");
        let replica = self.running.replica(record.group);
        let takes_back_data = replica.is_some_and(|replica| orders::takes_back_data(&replica, &record));
        let stop = move |jobs: &Self, record: &MachineRecord| {
            jobs.stop(record.group);
            if takes_back_data {
                rebuild::take_back_data(&jobs.storage, record.group)?;
            }
            Ok(())
        };
        self.prepare_and_start(record, stop).await
    }

    /// Lets the features finish with a replica that is about to be removed, if the machine's record is known.
    async fn before_removal(&self, record: Option<Arc<MachineRecord>>) {
        if let Some(record) = record {
            self.features.before_removal(&record).await;
        }
    }

    /// Stops a machine that was dropped, and removes its data. Blocks.
    fn remove_dropped(&self, group: u64) {
        self.stop(group);
        self.storage.remove_data(group);
        tracing::info!(group, "the machine was dropped");
    }

    /// Stops a machine's replica if it runs, and forgets that its start has failed. Keeps its data. Blocks.
    fn stop(&self, group: u64) {
        self.shared.groups.forget(group);
        let running = self.running.remove(group);
        self.running.clear_start_failure(group);
        if let Some(machine) = running {
            self.features.replica_stops(&machine);
            self.shared.groups.remove(group);
            self.trial_workspace.forget(group);
            machine.group.folder.close();
            machine.reader.retire();
            machine.replica.stop();
            machine.group.folder.wait_until_unused(STOP_TIMEOUT);
            // Its last writes may still be queued, and a replica that starts again must not read its log before them.
            self.shared.log.flush();
        }
    }

    /// Removes this host's replica of a machine that the directory has placed on other hosts, if the group has already
    /// replaced this host. Otherwise returns `false`.
    ///
    /// # Errors
    ///
    /// Fails if the replica's promises cannot be written, or its data cannot be removed.
    async fn remove_replaced_replica(self: Arc<Self>, group: u64) -> anyhow::Result<bool> {
        // The log of a replica that has forked may have writes that the others lack.
        let has_forked = self.running.replica(group).is_some_and(|replica| replica.group.status.has_forked());
        if has_forked || self.is_needed(group).await {
            return Ok(false);
        }
        self.before_removal(self.shared.host.directory.current().machines.get(&group).cloned()).await;
        let jobs = self.clone();
        spawn_blocking(move || jobs.stop(group)).await?;
        // The machine may have returned just before the replica stopped. Then it is started again.
        if self.is_needed(group).await {
            return Ok(false);
        }
        spawn_blocking(move || self.storage.give_up(group)).await??;
        Ok(true)
    }

    /// Like [`Self::remove_replaced_replica`], for a replica whose start has failed. That is reported until it is
    /// removed.
    async fn remove_replaced_unstarted_replica(self: Arc<Self>, group: u64) -> anyhow::Result<bool> {
        if self.is_needed(group).await {
            return Ok(false);
        }
        let remove = move || match forks::recorded_fork(&self.shared.host.settings.data_dir, group)? {
            Some(_) => Ok(false),
            None => self.storage.give_up(group).map(|()| true),
        };
        spawn_blocking(remove).await?
    }

    /// Whether the other members of a group may count on this host, or will.
    async fn is_needed(&self, group: u64) -> bool {
        let host = &self.shared.host;
        let deadline = Instant::now() + host.majority_timeout(MEMBERS_TIMEOUT);
        let members = ask_peers_for_members(host, &[group], deadline).await;
        host.directory.current().needs_replica(host.id(), group, members.first())
    }
}
