//! The replicas that run on this host, and those that could not be started. Only finds them: the rest of this folder
//! starts and stops them.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use parking_lot::{Mutex, RwLock};
use telegraft_directory::{DIRECTORY_GROUP, MAIN_NAME, has_replica};
use telegraft_machine::ActiveModule;
use telegraft_ports::MachineFault;
use telegraft_proto::internal::{MachineRecord, SnapshotInfo};
use telegraft_server_base::process::thread_safe::thread_safe;
use telegraft_server_member::host::state::HostState;
use telegraft_server_replica::{Replica, ReplicaServices, group::groups::Groups, start};
use tokio::{sync::watch, time::timeout};

use super::machine::Machine;

/// Maximum time for which a call waits until its machine runs.
const START_TIMEOUT: Duration = Duration::from_secs(2);

/// Number of machines that a periodic task looks at in its usual interval.
const SCANNED_PER_INTERVAL: usize = 1_250;

/// The replicas that run on this host.
pub struct RunningMachines {
    pub(crate) host: Arc<HostState>,
    groups: Groups,
    /// The directory's replica, which runs as long as the host.
    directory: Arc<Replica>,
    machines: RwLock<BTreeMap<u64, Arc<Machine>>>,
    /// Why machines could not be started on this host, by group.
    start_failures: Mutex<BTreeMap<u64, String>>,
    /// Reports each machine that has started, or has failed to.
    starts: watch::Sender<()>,
}

thread_safe!(RunningMachines: host, groups, directory, machines, start_failures, starts);

impl RunningMachines {
    /// The replicas of a host on which only the directory runs yet.
    pub(super) fn new(shared: &ReplicaServices, directory: Arc<Replica>) -> Self {
        Self {
            host: shared.host.clone(),
            groups: shared.groups.clone(),
            directory,
            machines: RwLock::default(),
            start_failures: Mutex::default(),
            starts: watch::Sender::default(),
        }
    }

    /// Lets calls find a machine that has started.
    pub(super) fn insert(&self, machine: Arc<Machine>) {
        self.machines.write().insert(machine.group.id, machine);
        self.starts.send_replace(());
    }

    /// Reports whenever a machine has started on this host, or its start has failed.
    pub fn watch_starts(&self) -> watch::Receiver<()> {
        self.starts.subscribe()
    }

    /// Hides a machine that is about to stop from calls, and returns it.
    pub(super) fn remove(&self, group: u64) -> Option<Arc<Machine>> {
        self.machines.write().remove(&group)
    }

    /// Forgets that a machine could not be started.
    pub(super) fn clear_start_failure(&self, group: u64) {
        self.start_failures.lock().remove(&group);
    }

    /// Whether any machine could not be started on this host.
    pub fn has_start_failures(&self) -> bool {
        !self.start_failures.lock().is_empty()
    }

    /// All machines that run on this host, without the directory.
    pub fn all(&self) -> Vec<Arc<Machine>> {
        self.machines.read().values().cloned().collect()
    }

    /// The interval of a task that looks at all machines: `usual`, or longer if there are thousands, so that idle ones
    /// cost little.
    pub fn scan_interval(&self, usual: Duration) -> Duration {
        usual * self.scan_stretch()
    }

    /// The factor of [`Self::scan_interval`], for a controller's `scan_stretch`.
    pub fn scan_stretch(&self) -> u32 {
        u32::try_from(1 + self.machines.read().len() / SCANNED_PER_INTERVAL).unwrap_or(1)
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
        let running = self.machines.read();
        [&self.directory].into_iter().chain(running.values().map(|machine| &machine.replica)).cloned().collect()
    }

    /// The replica of one group, if it runs on this host.
    pub fn replica(&self, group: u64) -> Option<Arc<Replica>> {
        match group {
            DIRECTORY_GROUP => Some(self.directory.clone()),
            _ => self.machines.read().get(&group).map(|machine| machine.replica.clone()),
        }
    }

    /// The machine `main`, which every cluster has. `None` until this host has learned of it.
    pub fn main(&self) -> Option<Arc<Machine>> {
        self.by_name(MAIN_NAME)
    }

    /// The group of the machine `main`.
    pub fn main_group(&self) -> Option<u64> {
        self.host.directory.current().machine(MAIN_NAME).map(|main| main.group)
    }

    /// The machine with this name, if it runs on this host now.
    pub fn by_name(&self, name: &str) -> Option<Arc<Machine>> {
        self.by_group(self.host.directory.current().machine(name)?.group)
    }

    /// The machine of a group, if it runs on this host.
    pub fn by_group(&self, group: u64) -> Option<Arc<Machine>> {
        self.machines.read().get(&group).cloned()
    }

    /// The size of a machine's database on this host.
    pub fn database_bytes(&self, group: u64) -> u64 {
        start::database_bytes(&self.host.settings, group)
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

    /// The replica of a group. After a start of the host, waits until it runs.
    pub async fn wait_for_replica(&self, group: u64) -> Option<Arc<Replica>> {
        match group {
            DIRECTORY_GROUP => Some(self.directory.clone()),
            _ => self.until_running(group).await.map(|machine| machine.replica.clone()),
        }
    }

    /// The machine of a group, as soon as it runs on this host. `None` if it cannot be started, or not soon.
    pub(super) async fn until_running(&self, group: u64) -> Option<Arc<Machine>> {
        if let Some(machine) = self.by_group(group) {
            return Some(machine);
        }
        // Boxed, because every call of a machine has this future, and few of them wait.
        Box::pin(timeout(START_TIMEOUT, self.until_started(group))).await.ok()?
    }

    /// Like [`Self::until_running`], without a time limit.
    async fn until_started(&self, group: u64) -> Option<Arc<Machine>> {
        let mut starts = self.watch_starts();
        let mut directory = self.host.directory.subscribe();
        loop {
            if let Some(machine) = self.by_group(group) {
                return Some(machine);
            }
            if !self.will_run(group) {
                return None;
            }
            // This puts the group's start ahead of the other machines that wait for theirs.
            self.groups.request_start(group, None);
            tokio::select! {
                changed = starts.changed() => changed.ok()?,
                changed = directory.changed() => changed.ok()?,
            }
        }
    }

    /// Why the machine `main` could not be started on this host.
    pub fn main_start_failure(&self) -> Option<String> {
        self.start_failure(self.main_group()?)
    }

    /// Whether this host has a replica of another machine than `main`.
    pub fn has_others_than_main(&self) -> bool {
        let directory = self.host.directory.current();
        let own = self.host.id();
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
        let directory = self.host.directory.current();
        let own = self.host.id();
        !has_failed && directory.machines.get(&group).is_some_and(|record| has_replica(record, own))
    }

    /// Records why a machine does not run on this host.
    pub(super) fn set_failed(&self, record: &MachineRecord, why: String) {
        let group = record.group;
        self.groups.forget(group);
        let mut failed = self.start_failures.lock();
        if failed.get(&group) != Some(&why) {
            tracing::error!("a machine cannot be started on this host, which will try again: {why}");
        }
        failed.insert(group, why);
        self.starts.send_replace(());
    }
}
