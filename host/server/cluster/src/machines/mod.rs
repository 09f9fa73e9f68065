//! The machines that have a replica on this host, and the directory. Owns which replicas run: starts and stops them as
//! the directory says, tells the features, and finds machines for calls.
//!
//! | file | owns |
//! |---|---|
//! | `running` | the replicas that run, by name and by group |
//! | `machine` | one machine, with what its calls need |
//! | `hold` | what a copy of a machine may do before its release |
//! | `per_machine`, `problems` | a feature's state of each machine; what it reports to operators |
//! | `follow`, `remote_machines`, `group_members` | starts and stops as the directory changes; machines that have no replica here, and their members |
//! | `failover` | when a forwarded call goes to another replica |
//! | `resolved`, `sealing` | a machine that a call has found by its name; how a machine loses its name |
//! | `calls`, `call_recorder`, `methods` | the checks that every write and read passes, and what is recorded of it; which methods the active module has |
//! | `setup`, `template_services` | how a new machine gets its template's module; the methods that it will have |
//! | `initial_config`, `limits` | what a new machine begins with; limits |
//! | `settings`, `inheritance` | operators' changes of settings; how a machine takes those of its prefixes, and their limits |
//! | `restores`, `copies` | the backups from which machines are being created; the voters that these have so far |
//! | `rebuild`, `resume`, `orders`, `space_recovery`, `engines` | replicas that start again: after damage, by an operator's order, with more disk space, with another engine |
//! | `chunk_search`, `advice` | the chunks that a rebuild takes from other hosts and from backups; what to run if it fails |
//! | `directory_data`, `directory_log` | the directory's file and log |
//! | `directory_handle`, `duties` | the directory's current state, and its answers to commands; which controllers run here |
//! | `directory_publisher`, `quarantine` | a directory that is too old, or quarantined |
//! | `applied_log`, `checks` | a log as it was applied; the checks of `/readyz`, and of logs after damage |
//! | `startup` | how far the replicas have come since this host's start |
//! | `for_peers` | what other hosts ask about replicas |

mod advice;
mod applied_log;
mod call_recorder;
pub mod calls;
mod checks;
pub mod chunk_search;
pub mod copies;
pub mod directory_data;
mod directory_handle;
pub mod directory_log;
mod directory_publisher;
mod duties;
pub mod engines;
pub mod failover;
pub mod follow;
pub mod for_peers;
pub mod group_members;
pub mod hold;
pub mod inheritance;
pub mod initial_config;
pub mod limits;
mod machine;
mod methods;
mod orders;
pub mod per_machine;
pub mod problems;
mod quarantine;
pub mod rebuild;
mod remote_machines;
pub mod resolved;
pub mod restores;
pub mod resume;
mod running;
pub mod sealing;
pub mod settings;
mod setup;
mod space_recovery;
pub mod startup;
mod template_services;

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64},
    },
    time::Duration,
};

use anyhow::{Context as _, ensure};
use futures::future::BoxFuture;
use telegraft_directory::{DIRECTORY_GROUP, MAIN_GROUP, MAIN_NAME, ModuleFiles, State, StoredReplica, has_replica};
use telegraft_log::{MemoryStore, Store};
use telegraft_machine::SnapshotFolder;
use telegraft_ports::{FaultKind, LogReader, Machine as _, MachineFault, WaitReason, chain};
use telegraft_proto::internal::MachineRecord;
use telegraft_raft::Index;
use telegraft_server_base::{
    process::{
        faults::{Faults, spawn_task},
        thread_safe::thread_safe,
    },
    refusal::{Cause, Refusal},
    telemetry::page::{Page, Row},
};
use telegraft_server_controllers::{Controllers, Ownership};
use telegraft_server_replica::{
    Replica, ReplicaServices, ReplicaSetup,
    given_up::{self, RemovedReplica},
    integrity::{checkpoints, exchange},
    machine_time,
    process::{blame::Blame, crashes::Work},
    routing::reads::{ReadRouter, ReadThreads},
    start::{self, MACHINES_FOLDER},
};
use telegraft_wasm::Compiler;
use tokio::{sync::OwnedMutexGuard, task::spawn_blocking};

use self::{
    chunk_search::{ChunkSearch, ChunkSource},
    directory_publisher::DirectoryPublisher,
    hold::Hold,
    inheritance::SettingsSync,
    problems::{Problems, ReportScope},
    template_services::TemplateServices,
};
pub use self::{directory_handle::DirectoryHandle, machine::Machine, running::RunningMachines};
use crate::modules::{
    readiness::Readiness,
    stored::DirectoryModules,
    trials::{TrialWorkspace, Trials},
};

/// Maximum time for which a replica that stops waits for the work in its folder. That may hang, and other machines wait
/// meanwhile.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// The logs of all groups.
pub enum Logs {
    /// In RocksDB, on disk.
    Durable(Store),
    /// In memory. They are lost when the process ends.
    Memory(MemoryStore),
}

/// What runs on top of the replicas of a host, such as backups or webhooks. A feature owns its state, and is told what
/// happens to the machines. It keeps no `Machines` in that state, which would keep both alive.
pub trait Feature: Send + Sync {
    /// Starts the feature's tasks, once the directory runs.
    fn start(self: Arc<Self>, _machines: &Arc<Machines>) {}

    /// A machine's replica has started, and calls cannot find it yet. Tasks that end with it go to
    /// [`Replica::add_task`], and its group's `watch_leadership` tells them when it leads.
    fn replica_starts(&self, _machine: &Arc<Machine>, _faults: &Faults) {}

    /// A machine's replica is about to be removed from this host, with its data. That waits for the result.
    fn before_removal<'a>(&'a self, _machines: &'a Machines, _record: &'a MachineRecord) -> BoxFuture<'a, ()> {
        Box::pin(std::future::ready(()))
    }

    /// Calls no longer find a machine's replica, and its tasks are about to end.
    fn replica_stops(&self, _machine: &Machine) {}

    /// The index after which the feature still needs a machine's log. Compaction waits for that, but not without bound.
    fn needs_log_after(&self, _machine: &Machine) -> Option<Index> {
        None
    }

    /// The feature's copies of the machines' data, from which a rebuild may take the chunks that it lacks.
    fn chunk_source(self: Arc<Self>) -> Option<Arc<dyn ChunkSource>> {
        None
    }

    /// Adds what an operator should know of a subject now. Runs on an I/O thread, and for each machine that is shown,
    /// so it must be cheap.
    fn report(&self, _machines: &Machines, _subject: ReportScope<'_>, _problems: &mut Problems) {}

    /// Adds the feature's metrics of the whole host.
    fn metrics(&self, _machines: &Machines, _page: &mut Page) {}

    /// The feature's metrics of one machine. All machines must have the same rows.
    fn machine_metrics(&self, _machine: &Machine) -> Vec<Row> {
        Vec::new()
    }
}

/// All machines that run on this host, and what they share.
pub struct Machines {
    pub(crate) shared: ReplicaServices,
    logs: Logs,
    compiler: Compiler,
    pub(crate) modules: Arc<DirectoryModules>,
    read_threads: ReadThreads,
    /// The slot and the folder for trials, in which backups are prepared too.
    pub trial_workspace: Arc<TrialWorkspace>,
    /// Lets only one task at a time take or remove snapshots, or compact a log.
    snapshot_lock: Arc<tokio::sync::Mutex<()>>,
    checkpoint_turn: checkpoints::CheckpointThrottle,
    /// The cluster's directory.
    pub directory: DirectoryHandle,
    /// The replicas that run on this host.
    pub running: Arc<RunningMachines>,
    /// The runtime of background work.
    pub controllers: Controllers,
    /// The runtime has only a weak reference to this.
    _duties: Arc<dyn Ownership>,
    /// Whether some machines up to the group `last_examined_group` have no replica on this host.
    some_are_elsewhere: AtomicBool,
    /// The directory's newest group that `follow` has examined.
    last_examined_group: AtomicU64,
    /// How far the replicas have come since this host's start.
    pub startup: tokio::sync::watch::Sender<startup::StartupPhase>,
    pub(crate) template_services: TemplateServices,
    features: Vec<Arc<dyn Feature>>,
}

thread_safe!(
    Machines: shared, logs, compiler, modules, read_threads, trial_workspace, snapshot_lock,
    checkpoint_turn, directory, running, some_are_elsewhere, last_examined_group, controllers, _duties, startup, template_services, features
);

impl Machines {
    /// Starts the directory, the machine `main` if the directory already knows it, and the features. Must be called
    /// within the runtime.
    ///
    /// # Errors
    ///
    /// Fails if data is damaged, or if the system lacks a resource.
    pub fn start(
        shared: ReplicaServices,
        logs: Logs,
        compiler: Compiler,
        controllers: Controllers,
        features: Vec<Arc<dyn Feature>>,
    ) -> anyhow::Result<Arc<Self>> {
        let read_threads = ReadThreads::start(&shared.host, &shared.faults)?;
        let trial_room = Arc::new(TrialWorkspace::new(&shared.host, compiler.clone())?);
        compiler.clear_leftovers();
        let files = start::module_files(&shared.host.settings.data_dir);
        let modules = DirectoryModules { files, directory: shared.host.directory.subscribe() };
        let withheld = Arc::default();
        let directory = Arc::new(start_directory(&shared, &logs, &withheld)?);
        let running = Arc::new(RunningMachines::new(&shared, directory.clone()));
        let directory = DirectoryHandle::new(shared.host.clone(), directory, withheld);
        let duties: Arc<dyn Ownership> = Arc::new(duties::DirectoryDuties::new(directory.clone(), running.clone()));
        controllers.set_ownership(&duties);
        let machines = Self {
            shared,
            logs,
            compiler,
            modules: Arc::new(modules),
            read_threads,
            trial_workspace: trial_room,
            snapshot_lock: Arc::default(),
            checkpoint_turn: checkpoints::CheckpointThrottle::default(),
            directory,
            running,
            controllers,
            _duties: duties,
            some_are_elsewhere: AtomicBool::new(false),
            last_examined_group: AtomicU64::new(0),
            startup: Default::default(),
            template_services: TemplateServices::default(),
            features,
        };
        let state = machines.shared.host.directory.current();
        machines.clear_dropped(&state)?;
        // The host is ready once `main` runs, so that is started here, and `follow_directory` starts the other
        // machines. If modules must be fetched first, `follow_directory` starts `main` too.
        let has_all_modules =
            || state.modules.iter().all(|(digest, module)| machines.modules.files.has(digest, module));
        if let Some(main) = state.machine(MAIN_NAME)
            && has_all_modules()
            && let Err(error) = machines.start_one(main)
        {
            // A damaged module is set aside when it is read, so it is missing now, and will be fetched. The host also
            // keeps running if it has other machines to serve, or only lacks disk space.
            let may_continue =
                !has_all_modules() || machines.running.has_others_than_main() || is_lack_of_space(&error);
            ensure!(may_continue, error);
            machines.running.set_failed(main, chain(&*error));
        }
        let machines = Arc::new(machines);
        machines.features.iter().for_each(|feature| feature.clone().start(&machines));
        Ok(machines)
    }

    /// Runs `prepare`, and then starts a machine, both on a thread that may block. Returns whether the machine runs.
    async fn prepare_and_start(
        self: &Arc<Self>,
        record: Arc<MachineRecord>,
        prepare: impl FnOnce(&Self, &MachineRecord) -> anyhow::Result<()> + Send + 'static,
    ) -> bool {
        let machines = self.clone();
        let own_record = record.clone();
        let started =
            spawn_blocking(move || prepare(&machines, &own_record).and_then(|()| machines.start_one(&own_record)));
        let Err(error) = started.await.unwrap_or_else(|panic| Err(panic.into())) else { return true };
        self.running.set_failed(&record, chain(&*error));
        false
    }

    /// Starts a machine that does not run. If this host had begun to give up its replica, finishes that first.
    fn start_one(&self, record: &MachineRecord) -> anyhow::Result<()> {
        let given_up = RemovedReplica::read(&self.shared.host.settings.data_dir, record.group)?;
        if let Some(given_up) = given_up.filter(|given_up| !given_up.is_removed) {
            self.remove_given_up(record.group, given_up)?;
        }
        let started = match &self.logs {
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
        let folder = self.machine_folder(record.group);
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
        let options = self.options_for(record, log.last_index())?;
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
        let turn = self.checkpoint_turn.clone();
        let checkpoints = checkpoints::propose_checkpoints(host.clone(), group, reader, writes, turn);
        replica.add_task(spawn_task("checkpoint", faults.clone(), checkpoints));
        self.running.clear_start_failure(record.group);
        let machine = Arc::new(machine);
        self.features.iter().for_each(|feature| feature.replica_starts(&machine, faults));
        if lacks_data {
            let sources = self.features.iter().filter_map(|feature| feature.clone().chunk_source()).collect();
            let search = ChunkSearch::new(machine.clone()).run(sources, self.shared.damage.clone());
            replica.add_task(spawn_task("chunk search", faults.clone(), search));
        }
        self.running.insert(machine);
        Ok(())
    }

    /// Lets the features finish with a replica that is about to be removed, if the machine's record is known.
    async fn before_removal(&self, record: Option<Arc<MachineRecord>>) {
        let Some(record) = record else { return };
        for feature in &self.features {
            feature.before_removal(self, &record).await;
        }
    }

    /// Stops a machine that was dropped, and removes its data.
    fn drop_one(&self, group: u64) {
        self.stop_one(group);
        self.remove_data(group);
        tracing::info!(group, "the machine was dropped");
    }

    /// Stops a machine's replica if it runs, and forgets that its start has failed. Keeps its data. Blocks.
    fn stop_one(&self, group: u64) {
        self.shared.groups.forget(group);
        let running = self.running.remove(group);
        self.running.clear_start_failure(group);
        if let Some(machine) = running {
            self.features.iter().for_each(|feature| feature.replica_stops(&machine));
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

    /// Removes the data of a stopped replica whose machine is now on other hosts. Its promises are kept.
    fn give_up(&self, group: u64) -> anyhow::Result<()> {
        let data_dir = &self.shared.host.settings.data_dir;
        let earlier = RemovedReplica::read(data_dir, group)?;
        let given_up = match &self.logs {
            Logs::Durable(logs) => RemovedReplica::from_log(&logs.group(group)?, earlier)?,
            Logs::Memory(logs) => RemovedReplica::from_log(&logs.group(group), earlier)?,
        };
        given_up.write(data_dir, group)?;
        self.remove_given_up(group, given_up)?;
        tracing::info!(group, "the machine's replica on this host was removed: others have it now");
        Ok(())
    }

    /// Removes the log and the folder of a replica whose promises are recorded in `given_up`, and then records that
    /// they are gone.
    fn remove_given_up(&self, group: u64, given_up: RemovedReplica) -> anyhow::Result<()> {
        ensure!(self.shared.log.remove(group), "the host is stopping");
        remove_folder(&self.machine_folder(group))?;
        RemovedReplica { is_removed: true, ..given_up }.write(&self.shared.host.settings.data_dir, group)
    }

    /// What this host has of a machine, which may be on other hosts now.
    pub fn stored_on_host(&self, group: u64) -> StoredReplica {
        tokio::task::block_in_place(|| {
            let given_up = RemovedReplica::read(&self.shared.host.settings.data_dir, group);
            if self.machine_folder(group).is_dir() {
                return StoredReplica::Data;
            }
            match given_up {
                Ok(None) => StoredReplica::Nothing,
                // A record that cannot be read may have promises too.
                Ok(Some(_)) | Err(_) => StoredReplica::Promises,
            }
        })
    }

    fn machines_folder(&self) -> PathBuf {
        telegraft_ports::anchor::resolve(&self.shared.host.settings.data_dir.join(MACHINES_FOLDER))
    }

    fn machine_folder(&self, group: u64) -> PathBuf {
        self.machines_folder().join(group.to_string())
    }

    /// Removes the data of a dropped machine that has been stopped.
    pub fn remove_data(&self, group: u64) {
        self.shared.log.remove(group);
        if let Err(error) = remove_folder(&self.machine_folder(group)) {
            // The next start of the host tries again.
            tracing::warn!(error = %chain(&*error), "the data of a dropped machine cannot be removed");
        }
        given_up::forget(&self.shared.host.settings.data_dir, group);
    }

    /// Removes the data of machines that were dropped while this host was down or could not remove it.
    fn clear_dropped(&self, state: &State) -> anyhow::Result<()> {
        let is_dropped =
            |group: &u64| (MAIN_GROUP..=state.last_group).contains(group) && !state.machines.contains_key(group);
        let mut groups: Vec<u64> = match &self.logs {
            Logs::Durable(logs) => logs.groups()?,
            Logs::Memory(_) => Vec::new(),
        };
        if let Ok(folders) = fs::read_dir(self.machines_folder()) {
            groups.extend(folders.flatten().filter_map(|folder| folder.file_name().to_str()?.parse::<u64>().ok()));
        }
        groups.extend(given_up::groups(&self.shared.host.settings.data_dir));
        groups.sort_unstable();
        groups.dedup();
        groups.into_iter().filter(is_dropped).for_each(|group| self.remove_data(group));
        Ok(())
    }

    /// Waits for the lock on snapshots. Until the result is dropped, no other task takes or removes a snapshot, or
    /// compacts a log.
    pub async fn lock_snapshots(&self) -> OwnedMutexGuard<()> {
        self.snapshot_lock.clone().lock_owned().await
    }

    /// The machine of a record. After a start of the host, waits until it runs here.
    async fn wait_for_machine(&self, record: &MachineRecord) -> Result<Arc<Machine>, Refusal> {
        if !has_replica(record, self.shared.host.id()) && self.running.replica(record.group).is_none() {
            return Err(self.refuse_elsewhere(record));
        }
        self.running.until_running(record.group).await.ok_or_else(|| {
            let message = match self.running.start_failure(record.group) {
                Some(why) => format!("this host cannot start a machine; ask another host ({why})"),
                None => format!("the machine {} is starting on this host: try again, or ask another host", record.name),
            };
            Refusal::new(Cause::StartingOrStopping, message)
        })
    }

    /// The parts that all groups of this host share.
    pub fn shared(&self) -> &ReplicaServices {
        &self.shared
    }

    /// What runs on top of the replicas.
    pub fn features(&self) -> &[Arc<dyn Feature>] {
        &self.features
    }

    /// What the features report of a subject now.
    pub fn problems(&self, subject: ReportScope<'_>) -> Problems {
        let mut problems = Problems::default();
        self.features.iter().for_each(|feature| feature.report(self, subject, &mut problems));
        problems
    }

    /// The compiler of this host.
    pub fn compiler(&self) -> &Compiler {
        &self.compiler
    }

    /// The files of the directory's modules.
    pub fn module_files(&self) -> &ModuleFiles {
        &self.modules.files
    }
}

/// Opens the directory, and starts its replica. The first voter of its group is the host that has founded the cluster.
fn start_directory(
    shared: &ReplicaServices,
    logs: &Logs,
    withheld: &Arc<DirectoryPublisher>,
) -> anyhow::Result<Replica> {
    let founder = [shared.host.member.founder];
    match logs {
        Logs::Durable(logs) => {
            let log = logs.group(DIRECTORY_GROUP)?;
            let directory = Box::new(Machines::open_directory(shared, withheld, &log)?);
            directory.recover_modules_from_log(&log)?;
            Replica::start(shared, ReplicaSetup::for_directory(&founder), log, directory)
        }
        Logs::Memory(logs) => {
            let log = logs.group(DIRECTORY_GROUP);
            let directory = Box::new(Machines::open_directory(shared, withheld, &log)?);
            Replica::start(shared, ReplicaSetup::for_directory(&founder), log, directory)
        }
    }
}

/// Removes a machine's folder, if it exists.
fn remove_folder(folder: &Path) -> anyhow::Result<()> {
    match fs::remove_dir_all(folder) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("cannot remove {}", folder.display()))
        }
        _ => Ok(()),
    }
}

/// Whether a machine could not be started only because the disk has no room for it. The host then runs, and tries
/// again.
fn is_lack_of_space(error: &anyhow::Error) -> bool {
    error.downcast_ref::<MachineFault>().is_some_and(|fault| fault.kind == FaultKind::NoSpace)
}
