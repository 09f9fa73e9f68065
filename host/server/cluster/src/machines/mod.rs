//! The machines that have a replica on this host, and the directory. Owns which replicas run: starts and stops them as
//! the directory says, tells the features, and finds machines for calls.
//!
//! [`Machines`] has one handle for each of these jobs. Code that does one job takes only the handles that it needs.
//!
//! | file | owns |
//! |---|---|
//! | `machine`, `running` | one machine, with what its calls need; the replicas that run, by name and by group |
//! | `per_machine`, `problems`, `observer` | a feature's state of each machine; what it reports; what it is told |
//! | `background`, `duties` | the start of this folder's controllers; which controllers run on this host |
//! | **calls** | |
//! | `resolved`, `first_write` | a machine that a call has found by its name; the machine that a write creates |
//! | `forwarding`, `failover` | the host that answers a call in this one's place; when the call goes to another |
//! | `calls`, `call_recorder`, `methods` | the checks that every write and read passes, and what is recorded of it; which methods the active module has |
//! | `sealing`, `abandoned_seals` | how a machine loses its name; how it keeps it if that is interrupted |
//! | `hold` | what a copy of a machine may do before its release |
//! | **replicas** | |
//! | `follow`, `replica_jobs`, `stuck_jobs` | which replicas must change as the directory does; those changes; the ones that hang |
//! | `starter`, `storage`, `snapshot_locks` | the start of one replica; its log and its folder; who may change its snapshots |
//! | `rebuild`, `resume`, `orders`, `space_recovery`, `engines` | replicas that start again: after damage, by an operator's order, with more disk space, with another engine |
//! | `chunk_search`, `advice` | the chunks that a rebuild takes from other hosts and from backups; what to run if it fails |
//! | `applied_log`, `damaged_table` | a log as it was applied; the checks of logs after damage |
//! | `checks`, `startup` | the checks of `/readyz`; how far the replicas have come since this host's start |
//! | `group_members`, `for_peers` | the members of all groups; what other hosts ask about replicas |
//! | **new machines and settings** | |
//! | `setup`, `template_services` | how a new machine gets its template's module; the methods that it will have |
//! | `initial_config`, `limits` | what a new machine begins with; limits |
//! | `settings`, `inheritance` | operators' changes of settings; how a machine takes those of its prefixes, and their limits |
//! | `restores`, `restore_cleanup`, `copies` | the backups from which machines are being created; those that are left over; the voters that the machines have so far |
//! | **the directory** | |
//! | `directory_handle` | the directory's current state, and its answers to commands |
//! | `directory_data`, `directory_log` | the directory's file and log |
//! | `directory_publisher`, `quarantine` | a directory that is too old, or quarantined |

mod abandoned_seals;
mod advice;
mod applied_log;
pub mod background;
mod call_recorder;
pub mod calls;
mod checks;
pub mod chunk_search;
mod copies;
mod damaged_table;
pub mod directory_data;
mod directory_handle;
mod directory_log;
mod directory_publisher;
mod duties;
pub mod engines;
pub mod failover;
pub mod first_write;
mod follow;
pub mod for_peers;
mod forwarding;
pub mod group_members;
pub mod hold;
pub mod inheritance;
pub mod initial_config;
pub mod limits;
mod machine;
mod methods;
mod observer;
mod orders;
pub mod per_machine;
pub mod problems;
mod quarantine;
pub mod rebuild;
mod replica_jobs;
pub mod resolved;
mod restore_cleanup;
pub mod restores;
pub mod resume;
mod running;
pub mod sealing;
pub mod settings;
mod setup;
mod snapshot_locks;
mod space_recovery;
mod starter;
pub mod startup;
mod storage;
pub mod stream_steps;
mod stuck_jobs;
mod template_services;

use std::sync::Arc;

use futures::future::BoxFuture;
use telegraft_proto::internal::MachineRecord;
use telegraft_raft::Index;
use telegraft_server_base::{
    process::{faults::Faults, thread_safe::thread_safe},
    telemetry::page::{Page, Row},
};
use telegraft_server_controllers::{Controllers, Ownership};
use telegraft_server_member::host::state::HostState;
use telegraft_server_replica::{
    ReplicaServices, integrity::checkpoints::CheckpointThrottle, routing::reads::ReadThreads, start,
};
use telegraft_wasm::Compiler;

pub use self::{
    checks::ReadinessChecks,
    directory_handle::DirectoryHandle,
    first_write::FirstWrites,
    forwarding::Forwarding,
    group_members::MemberLookup,
    machine::Machine,
    resolved::MachineResolver,
    resume::Resumer,
    running::RunningMachines,
    snapshot_locks::SnapshotLocks,
    storage::{Logs, ReplicaStorage},
};
use self::{
    chunk_search::ChunkSource,
    duties::DirectoryDuties,
    observer::ReplicaObserver,
    problems::{Problems, ReportScope},
    replica_jobs::ReplicaJobs,
    starter::ReplicaStarter,
    stuck_jobs::StuckJobs,
    template_services::TemplateServices,
};
use crate::modules::{stored::DirectoryModules, trials::TrialWorkspace};

/// What runs on top of the replicas of a host, such as backups or webhooks. A feature owns its state, and is told what
/// happens to the machines. It keeps no `Machines` in that state, which would keep both alive.
pub trait Feature: Send + Sync {
    /// Starts the feature's controllers, once the directory runs. Each gets the handles that it needs from `machines`.
    fn start(self: Arc<Self>, _machines: &Arc<Machines>) {}

    /// A machine's replica has started, and calls cannot find it yet. Tasks that end with it go to
    /// [`Replica::add_task`](telegraft_server_replica::Replica::add_task), and its group's `watch_leadership` tells
    /// them when it leads.
    fn replica_starts(&self, _machine: &Arc<Machine>, _faults: &Faults) {}

    /// A machine's replica is about to be removed from this host, with its data. That waits for the result.
    fn before_removal<'a>(&'a self, _record: &'a MachineRecord) -> BoxFuture<'a, ()> {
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

/// All features of this host. Cheap to clone.
#[derive(Clone)]
pub struct FeatureList(Arc<[Arc<dyn Feature>]>);

impl FeatureList {
    /// Each feature.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<dyn Feature>> {
        self.0.iter()
    }

    /// The index after which any feature still needs a machine's log.
    pub fn needs_log_after(&self, machine: &Machine) -> Option<Index> {
        self.iter().filter_map(|feature| feature.needs_log_after(machine)).min()
    }
}

impl ReplicaObserver for FeatureList {
    fn replica_starts(&self, machine: &Arc<Machine>, faults: &Faults) {
        self.iter().for_each(|feature| feature.replica_starts(machine, faults));
    }

    fn before_removal<'a>(&'a self, record: &'a MachineRecord) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            for feature in &*self.0 {
                feature.before_removal(record).await;
            }
        })
    }

    fn replica_stops(&self, machine: &Machine) {
        self.iter().for_each(|feature| feature.replica_stops(machine));
    }

    fn chunk_sources(&self) -> Vec<Arc<dyn ChunkSource>> {
        self.iter().filter_map(|feature| feature.clone().chunk_source()).collect()
    }
}

/// The handles of everything that concerns this host's machines. Each is cheap to clone. The code that assembles a host,
/// its features and its API has all of them, and passes on only those that a job needs.
pub struct Machines {
    /// This host.
    pub host: Arc<HostState>,
    /// The parts that all groups of this host share.
    pub shared: ReplicaServices,
    /// The runtime of background work.
    pub controllers: Controllers,
    /// The cluster's directory.
    pub directory: DirectoryHandle,
    /// The replicas that run on this host.
    pub running: Arc<RunningMachines>,
    /// Finds the machines of calls.
    pub resolver: MachineResolver,
    /// Finds the hosts to which calls are forwarded.
    pub forwarding: Forwarding,
    /// Creates machines for their first writes.
    pub first_writes: FirstWrites,
    /// Finds the members of groups.
    pub members: MemberLookup,
    /// The logs and folders of the replicas.
    pub storage: ReplicaStorage,
    /// The locks on the machines' snapshots.
    pub snapshot_locks: SnapshotLocks,
    /// Resumes halted machines.
    pub resumer: Resumer,
    /// Says whether this host is ready.
    pub checks: ReadinessChecks,
    /// Compiles modules.
    pub compiler: Compiler,
    /// The directory's modules.
    pub modules: Arc<DirectoryModules>,
    /// The slot and the folder for trials, in which backups are prepared too.
    pub trial_workspace: Arc<TrialWorkspace>,
    /// What runs on top of the replicas.
    pub features: FeatureList,
    jobs: Arc<ReplicaJobs>,
    stuck_jobs: Arc<StuckJobs>,
    /// The runtime of controllers has only a weak reference to this.
    _duties: Arc<dyn Ownership>,
}

thread_safe!(
    Machines: host, shared, controllers, directory, running, resolver, forwarding, first_writes, members, storage,
    snapshot_locks, resumer, checks, compiler, modules, trial_workspace, features, jobs, stuck_jobs, _duties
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
        let host = shared.host.clone();
        let read_threads = ReadThreads::start(&host, &shared.faults)?;
        let trial_workspace = Arc::new(TrialWorkspace::new(&host, compiler.clone())?);
        compiler.clear_leftovers();
        let files = start::module_files(&host.settings.data_dir);
        let template_services = TemplateServices::new(compiler.clone(), files.clone());
        let modules = Arc::new(DirectoryModules { files, directory: host.directory.subscribe() });

        let publisher = Arc::default();
        let directory_replica = Arc::new(directory_data::start_directory(&shared, &logs, &publisher)?);
        let running = Arc::new(RunningMachines::new(&shared, directory_replica.clone()));
        let directory = DirectoryHandle::new(host.clone(), directory_replica, publisher);
        let duties: Arc<dyn Ownership> = Arc::new(DirectoryDuties::new(directory.clone(), running.clone()));
        controllers.set_ownership(&duties);

        let features = FeatureList(features.into());
        let storage = ReplicaStorage { shared: shared.clone(), logs: Arc::new(logs), running: running.clone() };
        let starter = ReplicaStarter {
            shared: shared.clone(),
            storage: storage.clone(),
            running: running.clone(),
            compiler: compiler.clone(),
            modules: modules.clone(),
            read_threads,
            trial_workspace: trial_workspace.clone(),
            checkpoint_throttle: CheckpointThrottle::default(),
            features: Arc::new(features.clone()),
        };
        let state = host.directory.current();
        storage.clear_dropped(&state)?;
        starter.start_main(&state)?;

        let snapshot_locks = SnapshotLocks::default();
        let machines = Arc::new(Self {
            resolver: MachineResolver::new(directory.clone(), running.clone()),
            forwarding: Forwarding::new(directory.clone(), running.clone()),
            first_writes: FirstWrites::new(directory.clone(), template_services),
            members: MemberLookup::new(directory.clone(), running.clone()),
            resumer: Resumer::new(directory.clone(), running.clone(), shared.crashes.clone()),
            checks: ReadinessChecks::new(directory.clone(), running.clone()),
            jobs: Arc::new(ReplicaJobs::new(starter, snapshot_locks.clone())),
            stuck_jobs: Arc::default(),
            _duties: duties,
            host,
            shared,
            controllers,
            directory,
            running,
            storage,
            snapshot_locks,
            compiler,
            modules,
            trial_workspace,
            features,
        });
        machines.features.iter().for_each(|feature| feature.clone().start(&machines));
        Ok(machines)
    }

    /// What the features report of a subject now. The host's own problems include the replicas that it cannot change.
    pub fn problems(&self, subject: ReportScope<'_>) -> Problems {
        let mut problems = Problems::default();
        if matches!(subject, ReportScope::Host) {
            self.stuck_jobs.conditions().into_iter().for_each(|condition| problems.add(condition));
        }
        self.features.iter().for_each(|feature| feature.report(self, subject, &mut problems));
        problems
    }
}
