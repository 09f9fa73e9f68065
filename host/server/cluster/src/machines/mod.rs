//! The machines that have a replica on this host, and the directory. Owns which replicas run: starts and stops them as
//! the directory says, tells the features, and finds machines for calls.
//!
//! | file | owns |
//! |---|---|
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
//! | `confirm` | the directory's current state, and its answers to commands |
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
mod confirm;
pub mod copies;
pub mod directory_data;
pub mod directory_log;
mod directory_publisher;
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
pub mod sealing;
pub mod settings;
mod setup;
mod space_recovery;
pub mod startup;
mod template_services;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64},
    },
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use futures::future::BoxFuture;
use parking_lot::{Mutex, RwLock};
use telegraft_directory::{DIRECTORY_GROUP, MAIN_GROUP, MAIN_NAME, ModuleFiles, State, StoredReplica, has_replica};
use telegraft_log::{MemoryStore, Store};
use telegraft_machine::{ActiveModule, SnapshotFolder};
use telegraft_ports::{FaultKind, LogReader, Machine as _, MachineFault, WaitReason, chain};
use telegraft_proto::internal::{MachineRecord, SnapshotInfo};
use telegraft_raft::Index;
use telegraft_server_base::{
    process::{
        faults::{Faults, spawn_task},
        thread_safe::thread_safe,
    },
    refusal::{Cause, Refusal},
    telemetry::page::{Page, Row},
};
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

pub use self::machine::Machine;
use self::{
    chunk_search::{ChunkSearch, ChunkSource},
    directory_publisher::DirectoryPublisher,
    hold::Hold,
    inheritance::SettingsSync,
    problems::{Problems, Subject},
    template_services::TemplateServices,
};
use crate::modules::{
    readiness::Readiness,
    stored::DirectoryModules,
    trials::{TrialWorkspace, Trials},
};

/// Maximum time for which a call waits until its machine runs.
const START_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval at which such a call checks whether the machine runs.
const START_INTERVAL: Duration = Duration::from_millis(5);

/// Maximum time for which a replica that stops waits for the work in its folder. That may hang, and other machines wait
/// meanwhile.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Number of machines that a periodic task looks at in its usual interval.
const SCANNED_PER_INTERVAL: usize = 1_250;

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
    fn report(&self, _machines: &Machines, _subject: Subject<'_>, _problems: &mut Problems) {}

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
    /// The directory's replica, which runs as long as the host.
    pub(crate) directory: Arc<Replica>,
    running: RwLock<BTreeMap<u64, Arc<Machine>>>,
    /// Whether some machines up to the group `last_examined_group` have no replica on this host.
    some_are_elsewhere: AtomicBool,
    /// The directory's newest group that `follow` has examined.
    last_examined_group: AtomicU64,
    /// Why machines could not be started on this host, by group.
    start_failures: Mutex<BTreeMap<u64, String>>,
    withheld: Arc<DirectoryPublisher>,
    /// How far the replicas have come since this host's start.
    pub startup: tokio::sync::watch::Sender<startup::StartupPhase>,
    pub(crate) template_services: TemplateServices,
    features: Vec<Arc<dyn Feature>>,
}

thread_safe!(
    Machines: shared, logs, compiler, modules, read_threads, trial_workspace, snapshot_lock,
    checkpoint_turn, directory, running, some_are_elsewhere, last_examined_group, start_failures, withheld, startup, template_services, features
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
        features: Vec<Arc<dyn Feature>>,
    ) -> anyhow::Result<Arc<Self>> {
        let read_threads = ReadThreads::start(&shared.host, &shared.faults)?;
        let trial_room = Arc::new(TrialWorkspace::new(&shared.host, compiler.clone())?);
        compiler.clear_leftovers();
        let files = start::module_files(&shared.host.settings.data_dir);
        let modules = DirectoryModules { files, directory: shared.host.directory.subscribe() };
        let withheld = Arc::default();
        let directory = Arc::new(start_directory(&shared, &logs, &withheld)?);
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
            running: RwLock::default(),
            some_are_elsewhere: AtomicBool::new(false),
            last_examined_group: AtomicU64::new(0),
            start_failures: Mutex::default(),
            withheld,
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
            let may_continue = !has_all_modules() || machines.has_others_than_main() || is_lack_of_space(&error);
            ensure!(may_continue, error);
            machines.set_failed(main, chain(&*error));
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
        self.set_failed(&record, chain(&*error));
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

    /// Records why a machine does not run on this host.
    fn set_failed(&self, record: &MachineRecord, why: String) {
        let group = record.group;
        self.shared.groups.forget(group);
        let mut failed = self.start_failures.lock();
        if failed.get(&group) != Some(&why) {
            tracing::error!("a machine cannot be started on this host, which will try again: {why}");
        }
        failed.insert(group, why);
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
        self.start_failures.lock().remove(&record.group);
        let machine = Arc::new(machine);
        self.features.iter().for_each(|feature| feature.replica_starts(&machine, faults));
        if lacks_data {
            let sources = self.features.iter().filter_map(|feature| feature.clone().chunk_source()).collect();
            let search = ChunkSearch::new(machine.clone()).run(sources, self.shared.damage.clone());
            replica.add_task(spawn_task("chunk search", faults.clone(), search));
        }
        self.running.write().insert(record.group, machine);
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
        let running = self.running.write().remove(&group);
        self.start_failures.lock().remove(&group);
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

    /// The size of a machine's database on this host.
    pub fn database_bytes(&self, group: u64) -> u64 {
        start::database_bytes(&self.shared.host.settings, group)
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

    /// All machines that run on this host, without the directory.
    pub fn all(&self) -> Vec<Arc<Machine>> {
        self.running.read().values().cloned().collect()
    }

    /// The interval of a task that looks at all machines: `usual`, or longer if there are thousands, so that idle ones
    /// cost little.
    pub fn scan_interval(&self, usual: Duration) -> Duration {
        let running = self.running.read().len();
        usual * u32::try_from(1 + running / SCANNED_PER_INTERVAL).unwrap_or(1)
    }

    /// The active modules of all machines that run on this host, each once, with that of `main` first.
    pub fn active_modules(&self, includes_group: impl Fn(u64) -> bool) -> Vec<Arc<ActiveModule>> {
        let mut digests = BTreeSet::new();
        let machines = self.all().into_iter().filter(|machine| includes_group(machine.group.id));
        let active = machines.filter_map(|machine| machine.reader.active());
        active.filter(|active| digests.insert(active.record.digest)).collect()
    }

    /// All groups that run on this host, with the directory's.
    pub fn replicas(&self) -> Vec<Arc<Replica>> {
        let running = self.running.read();
        [&self.directory].into_iter().chain(running.values().map(|machine| &machine.replica)).cloned().collect()
    }

    /// The replica of one group, if it runs on this host.
    pub fn replica(&self, group: u64) -> Option<Arc<Replica>> {
        match group {
            DIRECTORY_GROUP => Some(self.directory.clone()),
            _ => self.running.read().get(&group).map(|machine| machine.replica.clone()),
        }
    }

    /// The directory's replica.
    pub fn directory(&self) -> &Arc<Replica> {
        &self.directory
    }

    /// The machine `main`, which every cluster has. `None` until this host has learned of it.
    pub fn main(&self) -> Option<Arc<Machine>> {
        self.by_name(MAIN_NAME)
    }

    /// The group of the machine `main`.
    pub fn main_group(&self) -> Option<u64> {
        self.shared.host.directory.current().machine(MAIN_NAME).map(|main| main.group)
    }

    /// The machine with this name, if it runs on this host now.
    pub fn by_name(&self, name: &str) -> Option<Arc<Machine>> {
        self.by_group(self.shared.host.directory.current().machine(name)?.group)
    }

    /// The machine of a group, if it runs on this host.
    pub fn by_group(&self, group: u64) -> Option<Arc<Machine>> {
        self.running.read().get(&group).cloned()
    }

    /// Moves the complete files of another host's snapshot to a machine, and checks them.
    ///
    /// # Errors
    ///
    /// Fails if the machine does not run here, or cannot continue with this state.
    pub fn accept_snapshot(&self, group: u64, info: &SnapshotInfo, files: &[PathBuf]) -> Result<(), MachineFault> {
        let machine = self.by_group(group).ok_or_else(|| MachineFault::new("the machine has stopped"))?;
        machine.snapshots.accept(&machine.reader, info, files)
    }

    /// The machine of a record. After a start of the host, waits until it runs here.
    async fn wait_for_machine(&self, record: &MachineRecord) -> Result<Arc<Machine>, Refusal> {
        if !has_replica(record, self.shared.host.id()) && self.replica(record.group).is_none() {
            return Err(self.refuse_elsewhere(record));
        }
        self.until_running(record.group).await.ok_or_else(|| {
            let message = match self.start_failure(record.group) {
                Some(why) => format!("this host cannot start a machine; ask another host ({why})"),
                None => format!("the machine {} is starting on this host: try again, or ask another host", record.name),
            };
            Refusal::new(Cause::StartingOrStopping, message)
        })
    }

    /// The replica of a group. After a start of the host, waits until it runs.
    pub async fn wait_for_replica(&self, group: u64) -> Option<Arc<Replica>> {
        match group {
            DIRECTORY_GROUP => Some(self.directory.clone()),
            _ => self.until_running(group).await.map(|machine| machine.replica.clone()),
        }
    }

    /// The machine of a group, as soon as it runs on this host. `None` if it cannot be started, or not soon.
    async fn until_running(&self, group: u64) -> Option<Arc<Machine>> {
        let started_at = Instant::now();
        loop {
            if let Some(machine) = self.by_group(group) {
                return Some(machine);
            }
            if !self.will_run(group) || started_at.elapsed() > START_TIMEOUT {
                return None;
            }
            // This puts the group's start ahead of the other machines that wait for theirs.
            self.shared.groups.request_start(group, None);
            tokio::time::sleep(START_INTERVAL).await;
        }
    }

    /// Why the machine `main` could not be started on this host.
    pub fn main_start_failure(&self) -> Option<String> {
        self.start_failure(self.main_group()?)
    }

    /// Whether this host has a replica of another machine than `main`.
    pub fn has_others_than_main(&self) -> bool {
        let directory = self.shared.host.directory.current();
        let own = self.shared.host.id();
        let is_other = |record: &MachineRecord| record.group != DIRECTORY_GROUP && record.name != MAIN_NAME;
        directory.machines.values().any(|record| is_other(record) && has_replica(record, own))
    }

    /// Describes the machines that could not be started on this host. `None` if there are none.
    pub fn start_failures_summary(&self) -> Option<String> {
        let failed = self.start_failures.lock();
        let why = failed.values().next()?;
        Some(format!(
            "{} of this host's machines cannot be started, among them {why}; see docs/operating/repair/halted-machine.md",
            failed.len()
        ))
    }

    /// The machines that could not be started on this host: their groups, and why.
    pub fn start_failures(&self) -> BTreeMap<u64, String> {
        self.start_failures.lock().clone()
    }

    /// Why a machine could not be started on this host.
    pub fn start_failure(&self, group: u64) -> Option<String> {
        self.start_failures.lock().get(&group).cloned()
    }

    /// Whether a group runs on this host, or is about to.
    pub fn will_run(&self, group: u64) -> bool {
        let has_failed = self.start_failures.lock().contains_key(&group);
        let directory = self.shared.host.directory.current();
        let own = self.shared.host.id();
        !has_failed && directory.machines.get(&group).is_some_and(|record| has_replica(record, own))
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
    pub fn problems(&self, subject: Subject<'_>) -> Problems {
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
