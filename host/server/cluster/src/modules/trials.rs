//! Trials of modules (dry runs and rehearsals), reads of older states, and explanations of entries. Owns who may run
//! one and when, and how slowly its caller may read. [`telegraft_machine::trial`] runs the trial itself, and `api`
//! formats its reports.
//!
//! A host runs one trial at a time, on a thread of its own, so that a trial takes only CPU time and disk from the
//! machine. A caller gets the slot before its module is received, so that the modules of waiting callers take no
//! memory. A trial ends when its caller is gone or stops reading the reports.

use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use anyhow::Context as _;
use bytes::Bytes;
use parking_lot::Mutex;
use telegraft_directory::{ClusterFeature, State};
use telegraft_machine::{
    BackupLabel, MachineReader, ModuleRecord,
    trial::{
        self, CallExplanation, Candidate, CodeComparison, DryRun, EditCache, Rehearsal, RehearsalEvent, Trial,
        TrialError, TrialFolder,
    },
};
use telegraft_ports::{Cancellation, Digest, FaultKind, MachineFault, Rejection, free_bytes};
use telegraft_proto::v1::TriedRows;
use telegraft_raft::{Index, Storage};
use telegraft_server_base::{
    process::tasks::spawn_request_task,
    refusal::{Cause, Refusal},
};
use telegraft_server_member::host::state::HostState;
use telegraft_server_replica::start::module_files;
use telegraft_wasm::Compiler;
use tokio::{
    runtime::Handle,
    sync::{
        OwnedSemaphorePermit, Semaphore,
        mpsc::{self, error::SendTimeoutError},
        watch,
    },
    task::JoinError,
};

use super::dry_run_cache::DryRunCache;

/// The folder of all trials, in the data folder.
pub(super) const TRIALS_FOLDER: &str = "trials";
/// Time limit for receiving the caller's module.
const RECEIVE_TIME_MAX: Duration = Duration::from_secs(60);
/// Maximum number of a rehearsal's reports that wait for the caller.
const REPORTS_WAITING_MAX: usize = 16;
/// How long a report, or a part of a backup, may wait for a place in the queue. A caller that reads nothing for this
/// long blocks all other trials.
pub const READ_TIME_MAX: Duration = Duration::from_secs(30);
/// Disk space without which no trial begins, in bytes. It needs more for what it changes, and fails when it reaches the
/// reserve.
const SPACE_BYTES_MIN: u64 = 8 << 20;
/// Maximum number of exports at a time. Each may use a core.
const EXPORTS_MAX: usize = 2;

/// A message of a running rehearsal.
pub enum Report {
    /// Progress, or a difference between answers.
    Event(RehearsalEvent),
    /// The result. It is the last report.
    Done(Box<Rehearsal>),
}

/// Runs trials on copies of one machine's state.
pub struct Trials {
    host: Arc<HostState>,
    machine: MachineReader,
    log: Arc<dyn Storage + Send + Sync>,
    room: Arc<TrialWorkspace>,
}

/// The host's only slot for trials, with the folder that they use. All machines share it.
pub struct TrialWorkspace {
    compiler: Compiler,
    /// The directory's newest state. The compiled forms of the modules that it keeps stay too.
    directory: watch::Receiver<Arc<State>>,
    folder: PathBuf,
    slot: Arc<Semaphore>,
    /// The slots of exports, which share only the folder: one may take long, and must delay no trial or backup.
    exports: Arc<Semaphore>,
    /// All machines, by group. The compiled forms of their modules are kept when a trial cleans up.
    machines: Mutex<BTreeMap<u64, MachineReader>>,
    /// Whether these are all machines of this host. Otherwise a trial cannot tell which compiled modules are needed.
    all_machines_run: AtomicBool,
    /// The module that is being tried on many machines.
    pub dry_run_cache: DryRunCache,
    edit_cache: EditCache,
}

impl TrialWorkspace {
    /// Creates the slot, and removes the files that trials of an earlier process left.
    pub fn new(host: &HostState, compiler: Compiler) -> anyhow::Result<Self> {
        let folder = host.settings.data_dir.join(TRIALS_FOLDER);
        TrialFolder::clear_leftovers(&folder)
            .with_context(|| format!("cannot remove {}, left by a trial", folder.display()))?;
        let slot = Arc::new(Semaphore::new(1));
        Ok(Self {
            compiler,
            directory: host.directory.subscribe(),
            folder,
            slot,
            exports: Arc::new(Semaphore::new(EXPORTS_MAX)),
            machines: Mutex::default(),
            all_machines_run: AtomicBool::new(false),
            dry_run_cache: DryRunCache::default(),
            edit_cache: EditCache::default(),
        })
    }

    /// Refuses if a trial is running.
    pub fn check_free(&self) -> Result<(), Refusal> {
        if self.slot.available_permits() == 0 { Err(busy()) } else { Ok(()) }
    }

    /// Takes the slot for something else that copies a machine's state, with a folder for the copy. The folder is
    /// removed on drop, or at the host's next start.
    ///
    /// # Errors
    ///
    /// If a trial or another copy is running, or the folder cannot be created.
    pub async fn try_acquire(&self) -> Result<(TrialFolder, OwnedSemaphorePermit), Refusal> {
        self.with_folder(self.slot.clone().try_acquire_owned().map_err(|_| busy())?).await
    }

    /// Creates a temporary folder for the holder of a slot, and returns both.
    async fn with_folder(&self, slot: OwnedSemaphorePermit) -> Result<(TrialFolder, OwnedSemaphorePermit), Refusal> {
        let failed = |e| Refusal::new(Cause::ReadFailed, "the machine's state cannot be copied").caused_by(e);
        let folder = self.folder.clone();
        let create = move || Ok((TrialFolder::new(&folder).map_err(failed)?, slot));
        tokio::task::spawn_blocking(create).await.map_err(panicked)?
    }

    /// Like [`TrialWorkspace::try_acquire`], but waits until nothing else is running.
    pub async fn acquire(&self) -> Result<(TrialFolder, OwnedSemaphorePermit), Refusal> {
        let slot = self.slot.clone().acquire_owned().await;
        self.with_folder(slot.map_err(|e| Refusal::defect("the place for trials is gone").caused_by(e))?).await
    }

    /// Waits for a slot for an export, and makes a folder for its file.
    pub async fn acquire_for_export(&self) -> Result<(TrialFolder, OwnedSemaphorePermit), Refusal> {
        let slot = self.exports.clone().acquire_owned().await;
        self.with_folder(slot.map_err(|e| Refusal::defect("the place for exports is gone").caused_by(e))?).await
    }

    /// Like [`Trials::dry_run`], on an empty database.
    pub async fn dry_run_on_empty<E: From<Refusal>>(
        self: &Arc<Self>,
        host: Arc<HostState>,
        candidate: impl Future<Output = Result<Candidate, E>>,
    ) -> Result<DryRun, E> {
        let slot = self.slot.clone().try_acquire_owned().map_err(|_| busy())?;
        let room = self.clone();
        let candidate = receive(candidate).await?;
        let run = move || {
            let _slot = slot;
            check_space(&host)?;
            if room.all_machines_run.load(Relaxed) {
                room.clear_compiled();
            }
            trial::dry_run_on_empty(&room.compiler, room.folder.as_path(), host.reserve_bytes_for_copies(), &candidate)
                .map_err(refusal_for)
        };
        Ok(tokio::task::spawn_blocking(run).await.map_err(panicked)??)
    }

    /// Sets whether all machines of this host run.
    pub fn set_all_machines_run(&self, all_run: bool) {
        self.all_machines_run.store(all_run, Relaxed);
    }

    /// The machines of this host; `None` unless all of them run.
    pub fn all_machines(&self) -> Option<Vec<MachineReader>> {
        self.all_machines_run.load(Relaxed).then(|| self.machines.lock().values().cloned().collect())
    }

    /// Removes a machine that was dropped.
    pub fn forget(&self, group: u64) {
        self.machines.lock().remove(&group);
    }

    /// Removes the compiled modules that no machine has. All machines of this host must run.
    pub fn clear_compiled(&self) {
        let machines: Vec<MachineReader> = self.machines.lock().values().cloned().collect();
        let mut modules: Vec<_> = machines.iter().flat_map(|machine| machine.module_digests().to_vec()).collect();
        modules.extend(self.dry_run_cache.digest());
        let directory = self.directory.borrow().clone();
        // A module that was uploaded for a prefix stays too, because it is tried before a template or rollout keeps it.
        modules.extend(
            directory
                .modules
                .keys()
                .filter(|digest| directory.keeps_module(digest) || directory.prefixes_with(digest).next().is_some()),
        );
        self.compiler.keep_only(&modules);
    }
}

impl Trials {
    /// Creates the trials of one machine, with its group.
    pub fn new(
        room: Arc<TrialWorkspace>,
        host: Arc<HostState>,
        machine: MachineReader,
        log: Arc<dyn Storage + Send + Sync>,
        group: u64,
    ) -> Arc<Self> {
        room.machines.lock().insert(group, machine.clone());
        Arc::new(Self { host, machine, log, room })
    }

    /// Tries an activation and reports what it would do. `candidate` is awaited when the trial has the slot.
    pub async fn dry_run<E: From<Refusal>>(
        self: &Arc<Self>,
        candidate: impl Future<Output = Result<Candidate, E>>,
    ) -> Result<DryRun, E> {
        let slot = self.acquire_slot().await?;
        let candidate = receive(candidate).await?;
        let run = move |trials: &Self, gone: &Cancellation| trials.trial(&|| gone.is_canceled()).dry_run(&candidate);
        Ok(self.run(slot, run).await?)
    }

    /// Compares a module with the active one. That copies nothing, so it needs no slot.
    pub(crate) async fn compare_code(
        self: &Arc<Self>,
        module: &ModuleRecord,
        returns: bool,
    ) -> Result<Option<CodeComparison>, Refusal> {
        let trials = self.clone();
        let module = module.clone();
        let compare = move || {
            let load = || trials.module_bytes(&module.digest);
            trials.trial_without_cleanup(&|| false).compare_code(&module, returns, &trials.room.edit_cache, load)
        };
        tokio::task::spawn_blocking(compare).await.map_err(panicked)?.map_err(refusal_for)
    }

    /// Runs the migrations or downgrades to a stored module on a copy. `candidate` has no bytes yet. Waits at most
    /// `slot_wait` for the slot.
    pub(crate) async fn try_migration(
        self: &Arc<Self>,
        digest: Digest,
        candidate: Candidate,
        slot_wait: Duration,
    ) -> Result<DryRun, Refusal> {
        let slot = tokio::time::timeout(slot_wait, self.wait_for_slot()).await.map_err(|_| busy())??;
        let run = move |trials: &Self, gone: &Cancellation| {
            let candidate = Candidate { bytes: trials.module_bytes(&digest)?.into(), ..candidate };
            trials.trial_without_cleanup(&|| gone.is_canceled()).run_on_copy(&candidate)
        };
        self.run(slot, run).await
    }

    /// The bytes of a module. This host's replica may not have applied its upload yet, but then the directory has it.
    fn module_bytes(&self, digest: &Digest) -> Result<Vec<u8>, MachineFault> {
        self.machine.module_bytes(digest).or_else(|_| module_files(&self.host.settings.data_dir).bytes(digest))
    }

    /// Tries an operator's statement. It waits for the slot, since a command may try one on many machines.
    pub async fn try_statement(self: &Arc<Self>, sql: String) -> Result<Result<TriedRows, Rejection>, Refusal> {
        let slot = self.wait_for_slot().await?;
        let time_us = self.host.clock.now_us();
        let entropy = rand::random();
        let run = move |trials: &Self, gone: &Cancellation| {
            trials.trial(&|| gone.is_canceled()).dry_run_statement(&sql, time_us, entropy)
        };
        self.run(slot, run).await
    }

    /// Calls `read` with the state after the entry at `index`, which is rebuilt. The cancellation is that of the
    /// caller.
    pub async fn read_at_index<T: Send + 'static>(
        self: &Arc<Self>,
        index: Index,
        read: impl FnOnce(&MachineReader, &Cancellation) -> Result<T, MachineFault> + Send + 'static,
    ) -> Result<T, Refusal> {
        let run = move |trials: &Self, gone: &Cancellation| {
            trials.trial(&|| gone.is_canceled()).with_state_at(&*trials.log, index, |reader| read(reader, gone))
        };
        self.run(self.acquire_slot().await?, run).await
    }

    /// Applies the entry at `index` again, to the state before it, which is rebuilt. `render` runs on the trial's
    /// thread.
    pub async fn explain<T: Send + 'static>(
        self: &Arc<Self>,
        index: Index,
        render: impl FnOnce(CallExplanation) -> T + Send + 'static,
    ) -> Result<T, Refusal> {
        let run = move |trials: &Self, gone: &Cancellation| {
            trials.trial(&|| gone.is_canceled()).explain(&*trials.log, index).map(render)
        };
        self.run(self.acquire_slot().await?, run).await
    }

    /// Writes a backup of the machine `name` with its log applied up to `through`, whether that is committed or not.
    pub async fn salvage(
        self: &Arc<Self>,
        name: String,
        through: Index,
        to: impl std::io::Write + Send + 'static,
        is_gone: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Result<(), Refusal> {
        let run = move |trials: &Self, _: &Cancellation| {
            let label = BackupLabel::new(&trials.host.member.cluster, &name);
            let reserve_bytes = trials.host.reserve_bytes_for_copies();
            trials.trial(&is_gone).salvage(&*trials.log, through, reserve_bytes, label, to).map(drop)
        };
        self.run(self.acquire_slot().await?, run).await
    }

    /// Replays the newest writes with another module, and compares the results. `request`, which gives the module and
    /// the number of writes, is awaited when the trial has the slot. Each report passes through `render` on the
    /// trial's thread, and then through the returned queue. If the rehearsal ends early, the queue's last item is a
    /// refusal.
    pub async fn rehearse<T: Send + 'static, E: From<Refusal>>(
        self: &Arc<Self>,
        request: impl Future<Output = Result<(Candidate, u64), E>>,
        render: impl Fn(Result<Report, Refusal>) -> T + Clone + Send + 'static,
    ) -> Result<mpsc::Receiver<T>, E> {
        let slot = self.acquire_slot().await?;
        let (candidate, write_count) = receive(request).await?;
        let (reports, queue) = mpsc::channel(REPORTS_WAITING_MAX);
        let trials = self.clone();
        let refusal_sender = reports.clone();
        let render_refusal = render.clone();
        let sender = ReportSender::new(reports, READ_TIME_MAX);
        let run = move || {
            let _slot = slot;
            let on_event = &mut |event| sender.send(render(Ok(Report::Event(event))));
            let rehearsed =
                trials.trial(&|| sender.is_gone()).rehearse(&candidate, &*trials.log, write_count, on_event);
            match rehearsed {
                Ok(rehearsal) => sender.send(render(Ok(Report::Done(Box::new(rehearsal))))),
                Err(_) if sender.has_timed_out() => {}
                Err(error) => return Err(refusal_for(error)),
            }
            if sender.has_timed_out() { Err(reports_not_read()) } else { Ok(()) }
        };
        let running = tokio::task::spawn_blocking(run);
        spawn_request_task(async move {
            let refusal = match running.await {
                Ok(Ok(())) => return,
                Ok(Err(refusal)) => refusal,
                Err(error) => panicked(error),
            };
            // The slot is free by now. This waits for the caller, and is dropped with it.
            let _ = refusal_sender.send(render_refusal(Err(refusal))).await;
        });
        Ok(queue)
    }

    /// Takes the host's slot for a trial.
    async fn acquire_slot(self: &Arc<Self>) -> Result<OwnedSemaphorePermit, Refusal> {
        let slot = self.room.slot.clone().try_acquire_owned().map_err(|_| busy())?;
        let trials = self.clone();
        tokio::task::spawn_blocking(move || check_space(&trials.host)).await.map_err(panicked)??;
        Ok(slot)
    }

    /// Like [`Self::acquire_slot`], but waits until the slot is free.
    async fn wait_for_slot(self: &Arc<Self>) -> Result<OwnedSemaphorePermit, Refusal> {
        let slot = self.room.slot.clone().acquire_owned().await.map_err(|_| busy())?;
        let trials = self.clone();
        tokio::task::spawn_blocking(move || check_space(&trials.host)).await.map_err(panicked)??;
        Ok(slot)
    }

    /// Runs a trial on a thread of its own, which keeps the slot. The cancellation says that the caller has dropped
    /// this future.
    async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        slot: OwnedSemaphorePermit,
        trial: impl FnOnce(&Self, &Cancellation) -> Result<T, TrialError> + Send + 'static,
    ) -> Result<T, Refusal> {
        let trials = self.clone();
        let gone = Cancellation::default();
        let _caller = CancelOnDrop(gone.clone());
        let run = move || {
            let _slot = slot;
            trial(&trials, &gone)
        };
        tokio::task::spawn_blocking(run).await.map_err(panicked)?.map_err(refusal_for)
    }

    /// Creates a trial. Removes the compiled modules of earlier trials that were not uploaded; they are kept until now
    /// because a module is often uploaded right after its trial.
    fn trial<'a>(&'a self, stop: trial::StopCheck<'a>) -> Trial<'a> {
        if self.room.all_machines_run.load(Relaxed) {
            self.room.clear_compiled();
        }
        self.trial_without_cleanup(stop)
    }

    /// Creates a trial of a stored module. A rollout makes one for each machine, and a cleanup reads all machines.
    fn trial_without_cleanup<'a>(&'a self, stop: trial::StopCheck<'a>) -> Trial<'a> {
        Trial { compiler: &self.room.compiler, live: &self.machine, folder: &self.room.folder, stop }
    }
}

/// A module for a trial, with the limits, the time and the entropy of an activation now.
pub fn candidate(host: &HostState, bytes: Bytes, reuse: bool) -> Candidate {
    let limits = Some(host.initial_limits().into());
    let time_us = host.clock.now_us();
    let limits_grow = host.directory.current().supports(ClusterFeature::Calls);
    Candidate {
        bytes,
        reuse,
        limits,
        limits_grow,
        time_us,
        entropy: (rand::random(), rand::random()),
        ..Candidate::default()
    }
}

/// Refuses a trial on a disk that is nearly full.
fn check_space(host: &HostState) -> Result<(), Refusal> {
    let data_dir = &host.settings.data_dir;
    let failed = |what: String| Refusal::new(Cause::TrialFailed, what);
    let free = free_bytes(data_dir)
        .map_err(|error| failed(format!("the free space of {} cannot be read", data_dir.display())).caused_by(error))?;
    let needed = SPACE_BYTES_MIN.saturating_add(host.reserve_bytes_for_copies());
    if free >= needed {
        return Ok(());
    }
    let message = format!(
        "the trial needs {} MiB of free disk space in {} (with a reserve), but there are {} MiB: free some, or \
         ask another host",
        needed >> 20,
        telegraft_ports::anchor::name_of(data_dir).display(),
        free >> 20
    );
    Err(Refusal::new(Cause::TrialNoSpace, message))
}

/// Waits for the caller's module, for a limited time.
async fn receive<T, E: From<Refusal>>(sent: impl Future<Output = Result<T, E>>) -> Result<T, E> {
    tokio::time::timeout(RECEIVE_TIME_MAX, sent).await.map_err(|_| {
        Refusal::new(Cause::Deadline, format!("the module did not arrive within {} s", RECEIVE_TIME_MAX.as_secs()))
    })?
}

/// The connection between a rehearsal's thread and its caller.
struct ReportSender<T> {
    reports: mpsc::Sender<T>,
    read_time_max: Duration,
    has_timed_out: AtomicBool,
    runtime: Handle,
}

impl<T> ReportSender<T> {
    /// Creates the connection. Must be called within the runtime, which measures `read_time_max`.
    fn new(reports: mpsc::Sender<T>, read_time_max: Duration) -> Self {
        Self { reports, read_time_max, has_timed_out: AtomicBool::new(false), runtime: Handle::current() }
    }

    /// Sends a report. If the queue is full, waits at most `read_time_max` for a place. Must be called on a thread
    /// outside of the runtime. Once the caller is gone, [`Self::is_gone`] ends the trial.
    fn send(&self, report: T) {
        if self.is_gone() {
            return;
        }
        let sent = self.runtime.block_on(self.reports.send_timeout(report, self.read_time_max));
        if matches!(sent, Err(SendTimeoutError::Timeout(_))) {
            tracing::warn!("a rehearsal's caller did not read for {} s", self.read_time_max.as_secs());
            self.has_timed_out.store(true, Relaxed);
        }
    }

    /// Whether the trial was ended because its caller reads nothing.
    fn has_timed_out(&self) -> bool {
        self.has_timed_out.load(Relaxed)
    }

    /// Whether the caller is gone or was given up.
    fn is_gone(&self) -> bool {
        self.has_timed_out() || self.reports.is_closed()
    }
}

/// Cancels a trial when its call has ended or was canceled.
pub struct CancelOnDrop(pub Cancellation);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

fn busy() -> Refusal {
    let message = "another trial or a backup is running on this host, which runs one at a time to leave resources to \
                   the machine: wait until it has ended, or ask another host";
    Refusal::new(Cause::Overloaded, message)
}

fn reports_not_read() -> Refusal {
    let message = format!(
        "the rehearsal was canceled: none of its reports was read for {} s, and other trials may be waiting; start \
         it again, and read the reports as they arrive",
        READ_TIME_MAX.as_secs()
    );
    Refusal::new(Cause::Deadline, message)
}

fn panicked(error: JoinError) -> Refusal {
    let message = "the trial panicked: this is a bug in Telegraft; please report it, with the trace in the host's log";
    Refusal::new(Cause::TrialFailed, message).caused_by(error)
}

/// The refusal that a client gets for a failed trial. Its cause tells a bad module from a trial that this host's data
/// does not allow, and from a failure of the host.
pub(crate) fn refusal_for(error: TrialError) -> Refusal {
    match error {
        TrialError::Module(bad) => Refusal::new(Cause::BadModule, "the module is refused").caused_by(bad),
        TrialError::NoModule => Refusal::new(Cause::NoModule, error.to_string()),
        TrialError::Halted(_)
        | TrialError::Stalled { .. }
        | TrialError::Compacted { .. }
        | TrialError::NotKept { .. }
        | TrialError::EntryNotKept { .. }
        | TrialError::NoSnapshot { .. }
        | TrialError::Damaged { .. }
        | TrialError::LongMigrations { .. }
        | TrialError::NoCommands { .. } => Refusal::new(Cause::TrialNotPossible, error.to_string()),
        TrialError::Fault(fault) if fault.kind == FaultKind::NoSpace => {
            let message = "the disk has no room for the trial, the machine is untouched";
            Refusal::new(Cause::TrialNoSpace, message).caused_by(fault)
        }
        TrialError::Log(_) | TrialError::Fault(_) => {
            Refusal::new(Cause::TrialFailed, "the trial failed, the machine is untouched").caused_by(error)
        }
        TrialError::Stopped => Refusal::new(Cause::TrialStopped, error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_caller_that_does_not_read_is_waited_for_once_and_then_gone() {
        let (reports, mut queue) = mpsc::channel(1);
        let listener = Arc::new(ReportSender::new(reports, Duration::from_millis(50)));
        let told = listener.clone();
        let thread = tokio::task::spawn_blocking(move || {
            told.send(0);
            let read = !told.is_gone();
            (1..=1_000).for_each(|number| told.send(number));
            read
        });
        // A thousand times the wait would be 50 s.
        let read = tokio::time::timeout(Duration::from_secs(20), thread).await;
        assert!(read.expect("it waits again and again").expect("a panic"), "there was room for the first");
        assert!(listener.is_gone() && listener.has_timed_out());
        // Reports that were already queued are kept.
        assert!(queue.recv().await.is_some() && queue.try_recv().is_err());
    }

    #[tokio::test]
    async fn a_caller_that_reads_is_told_everything_and_one_that_left_is_gone() {
        let (reports, mut queue) = mpsc::channel(1);
        let listener = Arc::new(ReportSender::new(reports, Duration::from_secs(60)));
        let told = listener.clone();
        let thread = tokio::task::spawn_blocking(move || (0..100).for_each(|number| told.send(number)));
        for number in 0..100 {
            assert_eq!(queue.recv().await, Some(number));
        }
        thread.await.expect("a panic");
        assert!(!listener.is_gone());
        drop(queue);
        assert!(listener.is_gone() && !listener.has_timed_out());
    }
}
