//! Trials of modules (dry runs and rehearsals), and reads of older states. Owns who may run one and when, and how slowly
//! its caller may read.
//! [`telegraft_machine::trial`] runs the trial itself, and `api` formats its reports.
//!
//! A host runs one trial at a time, on a thread of its own, so that a trial takes only CPU time and disk from the
//! machine. A caller gets the slot before its module is received, so that the modules of waiting callers take no
//! memory. A trial ends when its caller is gone or stops reading the reports.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use anyhow::Context as _;
use parking_lot::{Mutex, MutexGuard};
use telegraft_machine::{
    MachineReader, free_bytes,
    trial::{self, Candidate, DryRun, Rehearsal, RehearsalEvent, Trial, TrialError, TrialFolder},
};
use telegraft_ports::{Cancellation, MachineFault};
use telegraft_raft::{Index, Storage};
use telegraft_wasm::Compiler;
use tokio::{
    runtime::Handle,
    sync::{
        OwnedSemaphorePermit, Semaphore,
        mpsc::{self, error::SendTimeoutError},
    },
    task::JoinError,
};

use crate::{
    host::state::HostState,
    refusal::{Cause, Refusal},
};

/// Time limit for receiving the caller's module.
const RECEIVE_TIME_MAX: Duration = Duration::from_secs(60);
/// Maximum number of a rehearsal's reports that wait for the caller.
const REPORTS_WAITING_MAX: usize = 16;
/// How long a report, or a part of a backup, may wait for a place in the queue. A caller that reads nothing for this long
/// blocks all other trials.
pub const READ_TIME_MAX: Duration = Duration::from_secs(30);
/// Number of copies of the state that a dry run may need space for: its own, those that activations keep for a
/// rollback, and what an `init` adds.
const DRY_RUN_COPIES: u64 = 3;
/// Number of copies of the state that a rehearsal may need space for: twice those of a dry run.
const REHEARSAL_COPIES: u64 = 6;
/// Number of copies of the state that an older state may need space for: its own, and one that an activation in the log keeps.
const PAST_COPIES: u64 = 2;

/// A message of a running rehearsal.
pub enum Report {
    /// Progress, or a difference between answers.
    Event(RehearsalEvent),
    /// The result. It is the last report.
    Done(Box<Rehearsal>),
}

/// Runs trials on copies of one machine's state. Cheap to clone.
#[derive(Clone)]
pub struct Trials {
    inner: Arc<Inner>,
    slot: Arc<Semaphore>,
}

struct Inner {
    host: Arc<HostState>,
    compiler: Compiler,
    machine: MachineReader,
    log: Arc<dyn Storage + Send + Sync>,
    /// The machine's folder.
    state: PathBuf,
    room: TrialRoom,
}

/// The host's only slot for trials, with the folder that they use. All machines share it.
#[derive(Clone)]
pub struct TrialRoom {
    folder: PathBuf,
    slot: Arc<Semaphore>,
    /// All machines, by group. The compiled forms of their modules are kept when a trial cleans up.
    machines: Arc<Mutex<BTreeMap<u64, MachineReader>>>,
    /// Whether these are all machines of this host. Otherwise a trial cannot tell which compiled modules are needed.
    all_run: Arc<AtomicBool>,
}

impl TrialRoom {
    /// Creates the slot, and removes the files that trials of an earlier process left.
    ///
    /// # Errors
    ///
    /// Fails if these files cannot be removed.
    pub fn new(host: &HostState) -> anyhow::Result<Self> {
        let folder = host.settings.data_dir.join("trials");
        TrialFolder::clear_leftovers(&folder)
            .with_context(|| format!("cannot remove {}, left by a trial", folder.display()))?;
        Ok(Self { folder, slot: Arc::new(Semaphore::new(1)), machines: Arc::default(), all_run: Arc::default() })
    }
}

impl TrialRoom {
    fn machines(&self) -> MutexGuard<'_, BTreeMap<u64, MachineReader>> {
        self.machines.lock()
    }

    /// Checks that no trial is running.
    ///
    /// # Errors
    ///
    /// Returns a refusal if one is.
    pub fn check_free(&self) -> Result<(), Refusal> {
        if self.slot.available_permits() == 0 { Err(busy()) } else { Ok(()) }
    }

    /// Takes the slot for something else that copies a machine's state, with a folder for the copy. The folder is removed on
    /// drop, or at the host's next start.
    ///
    /// # Errors
    ///
    /// If a trial or another copy is running, or the folder cannot be created.
    pub async fn enter(&self) -> Result<(TrialFolder, OwnedSemaphorePermit), Refusal> {
        self.with_folder(self.slot.clone().try_acquire_owned().map_err(|_| busy())?).await
    }

    async fn with_folder(&self, slot: OwnedSemaphorePermit) -> Result<(TrialFolder, OwnedSemaphorePermit), Refusal> {
        let failed = |e| Refusal::new(Cause::ReadFailed, "the machine's state cannot be copied").caused_by(e);
        let folder = self.folder.clone();
        let create = move || Ok((TrialFolder::new(&folder).map_err(failed)?, slot));
        tokio::task::spawn_blocking(create).await.map_err(panicked)?
    }

    /// Like [`TrialRoom::enter`], but waits until nothing else is running.
    ///
    /// # Errors
    ///
    /// If the folder cannot be created.
    pub async fn enter_soon(&self) -> Result<(TrialFolder, OwnedSemaphorePermit), Refusal> {
        let slot = self.slot.clone().acquire_owned().await;
        self.with_folder(slot.map_err(|e| Refusal::defect("the place for trials is gone").caused_by(e))?).await
    }

    /// Sets whether all machines of this host run.
    pub fn set_all_run(&self, all_run: bool) {
        self.all_run.store(all_run, Relaxed);
    }

    /// Removes a machine that was dropped.
    pub fn forget(&self, group: u64) {
        self.machines().remove(&group);
    }
}

impl Trials {
    /// Creates the trials of one machine, with its group and its folder.
    pub fn new(
        room: &TrialRoom,
        host: Arc<HostState>,
        compiler: Compiler,
        machine: MachineReader,
        log: Arc<dyn Storage + Send + Sync>,
        (group, state): (u64, PathBuf),
    ) -> Self {
        room.machines().insert(group, machine.clone());
        let inner = Inner { host, compiler, machine, log, state, room: room.clone() };
        Self { inner: Arc::new(inner), slot: room.slot.clone() }
    }

    /// Tries an activation and reports what it would do. `candidate` is awaited when the trial has the slot.
    ///
    /// # Errors
    ///
    /// Returns the refusal to send to the client, or the error of `candidate`.
    pub async fn dry_run<E: From<Refusal>>(
        &self,
        candidate: impl Future<Output = Result<Candidate, E>>,
    ) -> Result<DryRun, E> {
        let (candidate, permit) = self.admit(DRY_RUN_COPIES, candidate).await?;
        let gone = Cancellation::default();
        // Dropped with this call's future when the caller is gone.
        let _gone = CancelOnDrop(gone.clone());
        let inner = self.inner.clone();
        let run = move || {
            let _permit = permit;
            inner.trial(&|| gone.is_canceled()).dry_run(&candidate)
        };
        let report = tokio::task::spawn_blocking(run).await.map_err(panicked)?.map_err(refused)?;
        Ok(report)
    }

    /// Calls `read` with the state after the entry at `index`, which is rebuilt. The cancellation is that of the caller.
    ///
    /// # Errors
    ///
    /// Returns the refusal to send to the client.
    pub async fn at<T: Send + 'static>(
        &self,
        index: Index,
        read: impl FnOnce(&MachineReader, &Cancellation) -> Result<T, MachineFault> + Send + 'static,
    ) -> Result<T, Refusal> {
        let ((), permit) = self.admit(PAST_COPIES, async { Ok::<_, Refusal>(()) }).await?;
        let canceled = Cancellation::default();
        // Dropped with this call's future when the caller is gone.
        let _gone = CancelOnDrop(canceled.clone());
        let inner = self.inner.clone();
        let run = move || {
            let _permit = permit;
            inner.trial(&|| canceled.is_canceled()).at(&*inner.log, index, |reader| read(reader, &canceled))
        };
        tokio::task::spawn_blocking(run).await.map_err(panicked)?.map_err(refused)
    }

    /// Writes a backup of the machine `name` with its log applied up to `through`, whether that is committed or not.
    ///
    /// # Errors
    ///
    /// Returns the refusal to send to the client.
    pub async fn salvage(
        &self,
        (name, through): (String, Index),
        to: impl std::io::Write + Send + 'static,
        is_gone: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Result<(), Refusal> {
        let ((), permit) = self.admit(PAST_COPIES, async { Ok::<_, Refusal>(()) }).await?;
        let inner = self.inner.clone();
        let run = move || {
            let (_permit, host) = (permit, &inner.host);
            let names = (&*host.member.cluster, &*name);
            inner.trial(&is_gone).salvage((&*inner.log, through), host.left_by_copies(), names, to).map(drop)
        };
        tokio::task::spawn_blocking(run).await.map_err(panicked)?.map_err(refused)
    }

    /// Replays the newest writes with another module, and compares the results. `asked`, which gives the module and
    /// the number of writes, is awaited when the trial has the slot. Each report passes through `render` on the
    /// trial's thread, and then through the returned queue. If the rehearsal ends early, the queue's last item is a
    /// refusal.
    ///
    /// # Errors
    ///
    /// Returns the refusal to send to the client, or the error of `asked`.
    pub async fn rehearse<T: Send + 'static, E: From<Refusal>>(
        &self,
        asked: impl Future<Output = Result<(Candidate, u64), E>>,
        render: impl Fn(Result<Report, Refusal>) -> T + Clone + Send + 'static,
    ) -> Result<mpsc::Receiver<T>, E> {
        let ((candidate, last), permit) = self.admit(REHEARSAL_COPIES, asked).await?;
        let (reports, queue) = mpsc::channel(REPORTS_WAITING_MAX);
        let (inner, last_word, end) = (self.inner.clone(), reports.clone(), render.clone());
        let listener = Listener::new(reports, READ_TIME_MAX);
        let run = move || {
            let _permit = permit;
            let on = &mut |event| listener.tell(render(Ok(Report::Event(event))));
            let rehearsed = inner.trial(&|| listener.is_gone()).rehearse(&candidate, &*inner.log, last, on);
            match rehearsed {
                Ok(rehearsal) => listener.tell(render(Ok(Report::Done(Box::new(rehearsal))))),
                Err(_) if listener.does_not_read() => {}
                Err(error) => return Err(refused(error)),
            }
            if listener.does_not_read() { Err(not_read()) } else { Ok(()) }
        };
        let running = tokio::task::spawn_blocking(run);
        tokio::spawn(async move {
            let refusal = match running.await {
                Ok(Ok(())) => return,
                Ok(Err(refusal)) => refusal,
                Err(error) => panicked(error),
            };
            // The slot is free by now. This waits for the caller, and is dropped with it.
            let _ = last_word.send(end(Err(refusal))).await;
        });
        Ok(queue)
    }

    /// Takes the host's slot, then receives the caller's input. The trial needs disk space for `copies` of the state.
    async fn admit<T, E: From<Refusal>>(
        &self,
        copies: u64,
        sent: impl Future<Output = Result<T, E>>,
    ) -> Result<(T, OwnedSemaphorePermit), E> {
        let permit = self.slot.clone().try_acquire_owned().map_err(|_| busy())?;
        let inner = self.inner.clone();
        tokio::task::spawn_blocking(move || inner.check_space(copies)).await.map_err(panicked)??;
        let sent = tokio::time::timeout(RECEIVE_TIME_MAX, sent).await;
        let sent = sent.map_err(|_| {
            let message = format!("the module did not arrive within {} s", RECEIVE_TIME_MAX.as_secs());
            Refusal::new(Cause::Deadline, message)
        })??;
        Ok((sent, permit))
    }
}

impl Inner {
    /// Creates a trial. Removes the compiled modules of earlier trials that were not uploaded; they are kept until now
    /// because a module is often uploaded right after its trial.
    fn trial<'a>(&'a self, stop: trial::Stop<'a>) -> Trial<'a> {
        if self.room.all_run.load(Relaxed) {
            let machines: Vec<MachineReader> = self.room.machines().values().cloned().collect();
            let modules: Vec<_> = machines.iter().map(MachineReader::module_digests).collect();
            self.compiler.keep_only(&modules.iter().flat_map(|of_one| of_one.iter().copied()).collect::<Vec<_>>());
        }
        Trial { compiler: &self.compiler, live: &self.machine, folder: &self.room.folder, stop }
    }

    /// Refuses a trial that could fill the machine's disk.
    fn check_space(&self, copies: u64) -> Result<(), Refusal> {
        let data_dir = &self.host.settings.data_dir;
        let failed = |what: String| Refusal::new(Cause::TrialFailed, what);
        let state = bytes_in(&self.state)
            .map_err(|error| failed("the size of the state cannot be read".to_owned()).caused_by(error))?;
        let free = free_bytes(data_dir).map_err(|error| {
            failed(format!("the free space of {} cannot be read", data_dir.display())).caused_by(error)
        })?;
        let needed = state.saturating_mul(copies).saturating_add(self.host.left_by_copies());
        if free >= needed {
            return Ok(());
        }
        let message = format!(
            "the trial needs {} MiB of free disk space in {} ({copies} times the state, plus a reserve), but there \
             are {} MiB: free some, or ask another host",
            needed >> 20,
            data_dir.display(),
            free >> 20
        );
        Err(Refusal::new(Cause::TrialNoSpace, message))
    }
}

/// Total size of the files in a folder, in bytes.
fn bytes_in(folder: &Path) -> std::io::Result<u64> {
    let mut bytes = 0;
    for file in fs::read_dir(folder)? {
        // A file that was removed in the meantime needs no space.
        bytes += file?.metadata().map_or(0, |metadata| metadata.len());
    }
    Ok(bytes)
}

/// The connection between a rehearsal's thread and its caller.
struct Listener<T> {
    reports: mpsc::Sender<T>,
    read_time_max: Duration,
    does_not_read: AtomicBool,
    runtime: Handle,
}

impl<T> Listener<T> {
    /// Creates the connection. Must be called within the runtime, which measures `read_time_max`.
    fn new(reports: mpsc::Sender<T>, read_time_max: Duration) -> Self {
        Self { reports, read_time_max, does_not_read: AtomicBool::new(false), runtime: Handle::current() }
    }

    /// Sends a report. If the queue is full, waits at most `read_time_max` for a place. Must be called on a thread
    /// outside of the runtime. Once the caller is gone, [`Self::is_gone`] ends the trial.
    fn tell(&self, report: T) {
        if self.is_gone() {
            return;
        }
        let sent = self.runtime.block_on(self.reports.send_timeout(report, self.read_time_max));
        if matches!(sent, Err(SendTimeoutError::Timeout(_))) {
            tracing::warn!("a rehearsal's caller did not read for {} s", self.read_time_max.as_secs());
            self.does_not_read.store(true, Relaxed);
        }
    }

    /// Whether the trial was ended because its caller reads nothing.
    fn does_not_read(&self) -> bool {
        self.does_not_read.load(Relaxed)
    }

    /// Whether the caller is gone or was given up.
    fn is_gone(&self) -> bool {
        self.does_not_read() || self.reports.is_closed()
    }
}

/// Cancels a trial when its call has ended or was canceled.
struct CancelOnDrop(Cancellation);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

fn busy() -> Refusal {
    let message = "another trial is running on this host, which runs one at a time to leave resources to the \
                   machine: wait until it has ended, or ask another host";
    Refusal::new(Cause::Overloaded, message)
}

fn not_read() -> Refusal {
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

fn refused(error: TrialError) -> Refusal {
    let cause = match &error {
        TrialError::Module(_) => Cause::BadModule,
        TrialError::NoModule => Cause::NoModule,
        TrialError::Halted(_)
        | TrialError::Stalled { .. }
        | TrialError::Compacted { .. }
        | TrialError::NotKept { .. }
        | TrialError::NoSnapshot { .. }
        | TrialError::Damaged { .. }
        | TrialError::NoCommands { .. } => Cause::TrialNotPossible,
        TrialError::Log(_) | TrialError::Fault(_) => Cause::TrialFailed,
        TrialError::Stopped => Cause::TrialStopped,
    };
    match error {
        TrialError::Module(bad) => Refusal::new(cause, "the module is refused").caused_by(bad),
        TrialError::Log(_) | TrialError::Fault(_) => {
            Refusal::new(cause, "the trial failed, the machine is untouched").caused_by(error)
        }
        other => Refusal::new(cause, other.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_caller_that_does_not_read_is_waited_for_once_and_then_gone() {
        let (reports, mut queue) = mpsc::channel(1);
        let listener = Arc::new(Listener::new(reports, Duration::from_millis(50)));
        let told = listener.clone();
        let thread = tokio::task::spawn_blocking(move || {
            told.tell(0);
            let read = !told.is_gone();
            (1..=1_000).for_each(|number| told.tell(number));
            read
        });
        // A thousand times the wait would be 50 s.
        let read = tokio::time::timeout(Duration::from_secs(20), thread).await;
        assert!(read.expect("it waits again and again").expect("a panic"), "there was room for the first");
        assert!(listener.is_gone() && listener.does_not_read());
        // Reports that were already queued are kept.
        assert!(queue.recv().await.is_some() && queue.try_recv().is_err());
    }

    #[tokio::test]
    async fn a_caller_that_reads_is_told_everything_and_one_that_left_is_gone() {
        let (reports, mut queue) = mpsc::channel(1);
        let listener = Arc::new(Listener::new(reports, Duration::from_secs(60)));
        let told = listener.clone();
        let thread = tokio::task::spawn_blocking(move || (0..100).for_each(|number| told.tell(number)));
        for number in 0..100 {
            assert_eq!(queue.recv().await, Some(number));
        }
        thread.await.expect("a panic");
        assert!(!listener.is_gone());
        drop(queue);
        assert!(listener.is_gone() && !listener.does_not_read());
    }
}
