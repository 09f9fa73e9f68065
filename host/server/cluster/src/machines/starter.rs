//! Starts the replica of one machine: opens its data, starts its tasks, and lets calls find it.

use std::{path::Path, sync::Arc};

use anyhow::{Context as _, ensure};
use telegraft_directory::{MAIN_NAME, State, has_replica};
use telegraft_machine::{MachineOptions, MachineReader, SnapshotFolder, SqliteMachine, open_or_rebuild};
use telegraft_ports::{FaultKind, LogReader, Machine as _, MachineFault, WaitReason, chain};
use telegraft_proto::internal::MachineRecord;
use telegraft_raft::Storage;
use telegraft_server_base::process::{faults::spawn_task, thread_safe::thread_safe};
use telegraft_server_replica::{
    Replica, ReplicaServices, ReplicaSetup,
    given_up::RemovedReplica,
    integrity::{
        checkpoints::{self, CheckpointThrottle},
        exchange,
    },
    machine_time,
    process::{blame::Blame, crashes::Work},
    routing::reads::{ReadRouter, ReadThreads},
};
use telegraft_wasm::Compiler;

use super::{
    applied_log,
    chunk_search::ChunkSearch,
    hold::Hold,
    inheritance::SettingsSync,
    machine::Machine,
    observer::ReplicaObserver,
    orders, restores,
    running::RunningMachines,
    storage::{Logs, ReplicaStorage, remove_folder},
};
use crate::modules::{
    readiness::Readiness,
    stored::DirectoryModules,
    trials::{TrialWorkspace, Trials},
};

/// Everything that the replicas of machines are made from. Its methods block.
pub(super) struct ReplicaStarter {
    pub(super) shared: ReplicaServices,
    pub(super) storage: ReplicaStorage,
    pub(super) running: Arc<RunningMachines>,
    pub(super) compiler: Compiler,
    pub(super) modules: Arc<DirectoryModules>,
    pub(super) read_threads: ReadThreads,
    pub(super) trial_workspace: Arc<TrialWorkspace>,
    pub(super) checkpoint_throttle: CheckpointThrottle,
    pub(super) features: Arc<dyn ReplicaObserver>,
}

thread_safe!(
    ReplicaStarter: shared, storage, running, compiler, modules, read_threads, trial_workspace, checkpoint_throttle, features
);

impl ReplicaStarter {
    /// Starts the machine `main` at the host's start, because the host is ready once that runs. If the directory does not
    /// know it yet, or modules must be fetched first, `follow` starts it later, like the other machines.
    pub(super) fn start_main(&self, state: &State) -> anyhow::Result<()> {
        let has_all_modules = || state.modules.iter().all(|(digest, module)| self.modules.files.has(digest, module));
        if let Some(main) = state.machine(MAIN_NAME)
            && has_all_modules()
            && let Err(error) = self.start(main)
        {
            // A damaged module is set aside when it is read, so it is missing now, and will be fetched. The host also
            // keeps running if it has other machines to serve, or only lacks disk space.
            let may_continue = !has_all_modules() || self.running.has_others_than_main() || is_lack_of_space(&error);
            ensure!(may_continue, error);
            self.running.set_failed(main, chain(&*error));
        }
        Ok(())
    }

    /// Starts a machine that does not run. If this host had begun to give up its replica, finishes that first.
    pub(super) fn start(&self, record: &MachineRecord) -> anyhow::Result<()> {
        let given_up = RemovedReplica::read(&self.shared.host.settings.data_dir, record.group)?;
        if let Some(given_up) = given_up.filter(|given_up| !given_up.is_removed) {
            self.storage.remove_given_up(record.group, given_up)?;
        }
        let started = match &*self.storage.logs {
            Logs::Durable(logs) => logs
                .group_lazily(record.group)
                .map_err(anyhow::Error::from)
                .and_then(|log| self.start_machine(record, given_up, log)),
            Logs::Memory(logs) => self.start_machine(record, given_up, logs.group(record.group)),
        };
        started.with_context(|| format!("the machine {}", record.name))
    }

    /// Opens a machine's data, starts its replica and its tasks, tells the features, and lets calls find it. `given_up`
    /// has the promises of an earlier replica of the machine on this host.
    fn start_machine<S: LogReader>(
        &self,
        record: &MachineRecord,
        given_up: Option<RemovedReplica>,
        log: S,
    ) -> anyhow::Result<()> {
        let host = &self.shared.host;
        let faults = &self.shared.faults;
        let folder = self.storage.machine_folder(record.group);
        if given_up.is_some() && log.last_index() == 0 {
            // The new replica begins empty, but a snapshot may have arrived in the folder while the earlier replica
            // stopped.
            remove_folder(&folder)?;
            if !has_replica(record, host.id()) {
                return Ok(());
            }
        } else if !record.restored.is_empty() && record.first_voters == [host.id()] && log.last_index() == 0 {
            // This is the first start of a machine that was restored from a backup on this host.
            restores::move_into_place(host, record, &folder)?;
        }
        let blame = Blame::begin(record.group, record.resumed(), Work::Open);
        let options = orders::options_for(&self.shared, &self.modules, record, log.last_index())?;
        let (machine, reader) = self.open_or_rebuild(record.group, &folder, &log, &options)?;
        drop(blame);
        let lacks_data = machine.waits_for() == Some(WaitReason::Data);
        let setup = ReplicaSetup {
            group_id: record.group,
            first_voters: &record.first_voters,
            given_up,
            resumption: record.resumption.clone(),
        };
        let replica = Replica::start(&self.shared, setup, log.clone(), Box::new(machine))?;
        let replica = Arc::new(replica);
        let group = replica.group.clone();
        let node = replica.node.clone();
        let writes = replica.writes.clone();
        let reads =
            ReadRouter::new(host.clone(), group.clone(), node.clone(), reader.clone(), self.read_threads.clone());
        let log = Arc::new(applied_log::AppliedLog { storage: log, group: group.clone() });
        let readiness = Readiness::new(host.clone(), group.clone(), self.compiler.clone());
        let settings_sync = SettingsSync {
            host: host.clone(),
            group: group.clone(),
            reader: reader.clone(),
            node: node.clone(),
            writes: writes.clone(),
            readiness: readiness.clone(),
        };
        replica.add_task(spawn_task("settings", faults.clone(), settings_sync.run()));
        let machine = Machine {
            host: host.clone(),
            group: group.clone(),
            origin: host.origin(record.group),
            reads,
            hold: Hold::from_record(host, record),
            renaming: tokio::sync::Mutex::default(),
            snapshots: SnapshotFolder::new(&folder),
            node,
            log: log.clone(),
            replica: replica.clone(),
            trials: Trials::new(self.trial_workspace.clone(), host.clone(), reader.clone(), log, record.group),
            readiness,
            writes: writes.clone(),
            reader: reader.clone(),
        };

        let digests = exchange::share_digests(host.clone(), group.clone(), reader.clone());
        replica.add_task(spawn_task("digests", faults.clone(), digests));
        let clock = machine_time::watch(reader.clone(), group.watch_applied());
        replica.add_task(spawn_task("clock", faults.clone(), clock));
        let turn = self.checkpoint_throttle.clone();
        let checkpoints = checkpoints::propose_checkpoints(host.clone(), group, reader, writes, turn);
        replica.add_task(spawn_task("checkpoint", faults.clone(), checkpoints));
        self.running.clear_start_failure(record.group);
        let machine = Arc::new(machine);
        self.features.replica_starts(&machine, faults);
        if lacks_data {
            let sources = self.features.chunk_sources();
            let search = ChunkSearch::new(machine.clone()).run(sources, self.shared.damage.clone());
            replica.add_task(spawn_task("chunk search", faults.clone(), search));
        }
        self.running.insert(machine);
        Ok(())
    }

    /// Opens the machine of a group with this log. If its data is damaged or lost, rebuilds it. Without a
    /// usable snapshot, the machine waits for another host's state.
    fn open_or_rebuild(
        &self,
        group: u64,
        folder: &Path,
        log: &dyn Storage,
        options: &MachineOptions,
    ) -> anyhow::Result<(SqliteMachine, MachineReader)> {
        // A database that is missing because it was set aside as damaged has been reported already.
        let is_lost =
            log.last_index() > 0 && !SnapshotFolder::new(folder).has_database() && !folder.join("damaged").exists();
        if is_lost {
            tracing::error!(folder = %folder.display(), "the machine's database is missing or empty, and is rebuilt");
        }
        let (machine, reader, was_damaged) = open_or_rebuild(&self.compiler, folder, log.first_index(), options)
            .with_context(|| format!("cannot open the machine in {}", folder.display()))?;
        if was_damaged || is_lost {
            self.shared.damage.repaired(group);
        }
        Ok((machine, reader))
    }
}

/// Whether a machine could not be started only because the disk has no room for it. The host then runs, and tries
/// again.
fn is_lack_of_space(error: &anyhow::Error) -> bool {
    error.downcast_ref::<MachineFault>().is_some_and(|fault| fault.kind == FaultKind::NoSpace)
}
