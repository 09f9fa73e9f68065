//! [`StateKeeper`] owns a machine's earlier states: its pinned commits, and the states that are kept for rollbacks.
//!
//! An activation does not wait until its state is written. It pins the last commit, and syncs that commit's position to
//! a [file](kept_files). A queued job then takes the state, and removes the file. The pin keeps all later commits in
//! the WAL, so after a crash the database still has the state, and it is pinned again before anything else opens the
//! database.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use parking_lot::{Condvar, Mutex, MutexGuard};
use telegraft_ports::{FaultKind, MachineFault, chain};
use telegraft_raft::Index;
use telegraft_sqlite::{
    BackgroundWork, Database, WalPosition, checksums, fault,
    files::{file_fault, remove_database, sync_dir},
    on_large_stack,
};
use telegraft_states::{EXTENSION, FileImage, Image, IoThrottle, OpenedImage, PinnedCommit, Store, WatchedFile, fork};

use super::{
    kept_files::{self, PINNED},
    queue::JobQueue,
    schema::{self, DATABASE_FILE},
};
use crate::options::MachineOptions;

/// Bytes that must stay free in addition to a kept state, for what the activation and the log write meanwhile.
pub(crate) const SPACE_MARGIN_BYTES: u64 = 32 << 20;
/// Folder of the paths at which SQLite reads earlier states.
const OPENED_FOLDER: &str = "opened";
/// Pause before another attempt to write a state, unless the last one took longer.
const RETRY_PAUSE: Duration = Duration::from_secs(5);
/// Time without progress in writing a state after which operators get a warning.
const STEP_TIME_MAX: Duration = Duration::from_secs(20);
/// Threads that write states. So many that a few large or stalled machines hold up no others.
const THREADS_MAX: usize = 32;
/// While this many threads are busy, an activation writes a state of up to [`SMALL_BYTES`] itself, instead of queuing
/// it. Each pin holds a connection with its open files, and a rollout over thousands of small machines would otherwise
/// add pins faster than they end.
const SMALL_THREADS_MAX: usize = 4;
const SMALL_BYTES: u64 = 4 << 20;

/// Has one valid job for each machine with unwritten states.
static QUEUE: JobQueue = JobQueue::new("tg-keep", THREADS_MAX);

/// Owns one machine's pinned commits, and writes and finds the states that it keeps for rollbacks.
pub(crate) struct StateKeeper {
    dir: PathBuf,
    file: Arc<WatchedFile>,
    store: Arc<Store>,
    pins: Mutex<Vec<Weak<PinnedCommit>>>,
    unwritten: Mutex<UnwrittenStates>,
    changed: Condvar,
    /// A kept state that the last snapshot had to give up.
    pub lost: Mutex<Option<Index>>,
    /// Whether the host has given up the machine, so that its files may go.
    pub is_retired: Mutex<bool>,
    /// The kept states of a trial's overlay, which get no files.
    forks: Mutex<BTreeMap<Index, Arc<dyn Image>>>,
}

/// The kept states that are only pinned yet.
#[derive(Default)]
struct UnwrittenStates {
    states: BTreeMap<Index, Arc<PinnedCommit>>,
    /// The number of the newest job in [`QUEUE`]. Earlier ones do nothing.
    job: u64,
    /// Bytes of the disk that must stay free.
    reserve_bytes: u64,
    /// The state that a thread is writing.
    writing: Option<Index>,
    /// Why the last attempt at the first state has failed.
    failure: Option<MachineFault>,
    /// When that thread has last ended a step.
    last_progress_at: Option<Instant>,
}

/// Ends a machine's pins when it is dropped. It must be dropped after the writer's connection. When the last connection
/// closes, SQLite copies the WAL into the database, over the unwritten states, unless that connection is read-only, as
/// a pin's is.
pub(crate) struct PinGuard(pub Arc<StateKeeper>);

impl Drop for PinGuard {
    fn drop(&mut self) {
        self.0.end_pins();
    }
}

/// Opening, and pins.
impl StateKeeper {
    /// The keeper of the machine in `dir`, which is created if it is missing.
    pub(crate) fn new(dir: &Path) -> Result<Arc<StateKeeper>, MachineFault> {
        fs::create_dir_all(dir).map_err(|e| file_fault("make the folder", dir, e))?;
        // What a crash has left there has no data.
        let _ = fs::remove_dir_all(dir.join(OPENED_FOLDER));
        Ok(StateKeeper::from_parts(dir, WatchedFile::new(&dir.join(DATABASE_FILE))?, BTreeMap::new()))
    }

    /// The keeper of a trial's machine, whose database in `dir` is an overlay over `base`.
    pub(crate) fn for_overlay(
        dir: &Path,
        base: Arc<dyn Image>,
        kept: BTreeMap<Index, Arc<dyn Image>>,
    ) -> Result<Arc<StateKeeper>, MachineFault> {
        Ok(StateKeeper::from_parts(dir, WatchedFile::create_overlay(&dir.join(DATABASE_FILE), base)?, kept))
    }

    /// Creates the keeper of the machine in the folder `dir`, with these `forks` and with nothing pinned or waiting to
    /// be written.
    fn from_parts(dir: &Path, file: Arc<WatchedFile>, forks: BTreeMap<Index, Arc<dyn Image>>) -> Arc<StateKeeper> {
        let (pins, unwritten, changed, lost, is_retired) = Default::default();
        Arc::new(StateKeeper {
            dir: dir.to_owned(),
            file,
            store: Store::for_machine(dir),
            pins,
            unwritten,
            changed,
            lost,
            is_retired,
            forks: Mutex::new(forks),
        })
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(crate) fn file(&self) -> &WatchedFile {
        &self.file
    }

    pub(crate) fn store(&self) -> &Arc<Store> {
        &self.store
    }

    /// Pins the newest commit. The database must not be replaced during this call.
    pub(crate) fn pin(&self) -> Result<Arc<PinnedCommit>, MachineFault> {
        PinnedCommit::newest(&self.file).map(|pinned| self.register(pinned))
    }

    /// Remembers a pin, so that [`Self::end_pins`] can end it.
    fn register(&self, pinned: PinnedCommit) -> Arc<PinnedCommit> {
        let pinned = Arc::new(pinned);
        let mut pins = self.pins.lock();
        pins.retain(|pin| pin.strong_count() > 0);
        pins.push(Arc::downgrade(&pinned));
        pinned
    }

    pub(crate) fn has_pins(&self) -> bool {
        self.pins.lock().iter().any(|pin| pin.strong_count() > 0)
    }

    /// Ends all pins, and waits until no thread writes. It does not wait for a job that is only queued.
    pub(crate) fn end_pins(&self) {
        let mut unwritten = self.unwritten.lock();
        self.pins.lock().drain(..).filter_map(|pin| pin.upgrade()).for_each(|pin| pin.end());
        unwritten.states.clear();
        unwritten.failure = None;
        self.changed.notify_all();
        self.changed.wait_while(&mut unwritten, |unwritten| unwritten.writing.is_some());
    }
}

/// Writing kept states.
impl StateKeeper {
    /// An upper bound on the disk space that keeping the commit `pinned` takes, in bytes. That is the database's size.
    /// Only if this exceeds `room`, and states share chunks, is the tighter bound computed from the chunks that have
    /// changed. A trial's overlay needs no space.
    pub(crate) fn bytes_to_keep(
        &self,
        pinned: &PinnedCommit,
        options: &MachineOptions,
        room: u64,
    ) -> Result<u64, MachineFault> {
        let database_bytes = pinned.bytes();
        if self.file.base().is_some() {
            Ok(0)
        } else if database_bytes <= room || !options.shares_chunks() {
            Ok(database_bytes)
        } else {
            self.store.bytes_to_take(pinned)
        }
    }

    /// The most disk space that the first state which is only pinned still needs, in bytes.
    pub(crate) fn unwritten_bytes(&self, options: &MachineOptions) -> u64 {
        let first = self.unwritten.lock().states.values().next().cloned();
        first.map_or(0, |pinned| self.bytes_to_keep(&pinned, options, 0).unwrap_or_else(|_| pinned.bytes()))
    }

    /// Keeps the last commit as the state before the activation at `at`. Usually this only pins the commit, and queues
    /// a job that writes it.
    pub(crate) fn keep(self: &Arc<Self>, at: Index, options: &MachineOptions) -> Result<(), MachineFault> {
        let keep = || {
            let pinned = self.pin()?;
            let path = kept_files::path(&self.dir, at);
            // A trial's overlay writes no files for its kept states.
            if self.file.base().is_some() {
                self.forks.lock().insert(at, fork(&pinned, &mut IoThrottle::unthrottled())?);
                return Ok(());
            }
            kept_files::remove(&self.dir, at)?;
            if !options.shares_chunks() {
                return FileImage::write(&*pinned, &path, &mut IoThrottle::unthrottled());
            }
            if options.host.is_none() || (pinned.bytes() <= SMALL_BYTES && QUEUE.busy_threads() >= SMALL_THREADS_MAX) {
                return self.write(at, &pinned, &mut IoThrottle::unthrottled());
            }
            // The position is durable before the activation goes on, so that the state can be pinned again after a
            // crash.
            let path = path.with_extension(PINNED);
            let written = fs::write(&path, pinned.position().encode()).and_then(|()| File::open(&path)?.sync_all());
            written.map_err(|e| file_fault("write", &path, e))?;
            sync_dir(&self.dir)?;
            self.write_later(at, pinned, options)
        };
        // The state is pinned already if the activation's transaction was aborted, and the entry is being applied
        // again.
        if self.unwritten.lock().states.contains_key(&at) {
            return Ok(());
        }
        keep().map_err(|failed| {
            let what =
                format!("the state before the activation at index {at} cannot be kept in {}", self.dir.display());
            MachineFault::new(what).with_kind(failed.kind).caused_by(failed)
        })
    }

    /// Continues with the states that were unwritten when the machine was last open. Call this before its writer is
    /// opened.
    pub(crate) fn resume(self: &Arc<Self>, options: &MachineOptions) -> Result<(), MachineFault> {
        let files = kept_files::all_in(&self.dir)?.into_iter();
        for (at, path) in files.filter(|(_, path)| path.extension().is_some_and(|extension| extension == PINNED)) {
            match self.pin_again(at, &path)? {
                Some(pinned) if options.host.is_some() => self.write_later(at, pinned, options)?,
                Some(pinned) => self.write(at, &pinned, &mut IoThrottle::unthrottled())?,
                None => remove_database(&path)?,
            }
        }
        Ok(())
    }

    /// Pins the state before the activation at `at` again, from the position in the file `path`. `None` if the state is
    /// written already, or is lost, or if a power loss has undone its activation.
    fn pin_again(&self, at: Index, path: &Path) -> Result<Option<Arc<PinnedCommit>>, MachineFault> {
        let position = WalPosition::decode(&fs::read(path).map_err(|e| file_fault("read", path, e))?);
        let is_written = kept_files::in_either_form(kept_files::path(&self.dir, at)).exists();
        let Some(position) = position else { return Ok(None) };
        if is_written || !self.file.path().exists() {
            return Ok(None);
        }
        let Some(pinned) = PinnedCommit::again(&self.file, position)?.map(|pinned| self.register(pinned)) else {
            return Ok(None);
        };
        if pinned.query(|database| schema::read_meta(database.host()))?.applied < at {
            return Ok(None);
        }
        match self.check_index(at, pinned.clone()) {
            Err(fault) if fault.kind == FaultKind::Damaged => Ok(None),
            checked => checked.map(|()| Some(pinned)),
        }
    }

    /// Stores a pinned commit as the kept state of the activation `at`, and removes the file with its position.
    fn write(&self, at: Index, pinned: &PinnedCommit, effort: &mut IoThrottle<'_>) -> Result<(), MachineFault> {
        let path = kept_files::path(&self.dir, at);
        self.store.take(pinned, Some(&path.with_extension(EXTENSION)), effort)?;
        remove_database(&path.with_extension(PINNED))
    }

    /// Queues a job that writes the pinned state of the activation `at` in the background.
    fn write_later(
        self: &Arc<Self>,
        at: Index,
        pinned: Arc<PinnedCommit>,
        options: &MachineOptions,
    ) -> Result<(), MachineFault> {
        // The state may use most of the reserve: until it is written, the WAL only grows.
        let reserve_bytes =
            options.host.as_ref().map_or(0, |host| host.trial_reserve_bytes() / 4).max(SPACE_MARGIN_BYTES / 2);
        let keeper = Arc::downgrade(self);
        let mut unwritten = self.unwritten.lock();
        let job = unwritten.job + 1;
        unwritten.states.insert(at, pinned);
        unwritten.reserve_bytes = reserve_bytes;
        let no_thread = |e| MachineFault::new("no thread can be started").with_kind(FaultKind::Exhausted).caused_by(e);
        QUEUE.add(move || keeper.upgrade()?.run_job(job)).map_err(no_thread)?;
        unwritten.job = job;
        Ok(())
    }

    /// Runs the queue's job with the number `job`, unless a newer job has replaced it. Returns the pause before the job
    /// must run again; `None` if no states are left for it.
    fn run_job(&self, job: u64) -> Option<Duration> {
        let started_at = Instant::now();
        let mut unwritten = self.unwritten.lock();
        if unwritten.job != job {
            return None;
        }
        self.write_all(&mut unwritten);
        (!unwritten.states.is_empty()).then(|| RETRY_PAUSE.max(started_at.elapsed()))
    }

    /// Writes states until none is left or one fails, unless another thread is doing so.
    fn write_all(&self, unwritten: &mut MutexGuard<'_, UnwrittenStates>) {
        while unwritten.writing.is_none()
            && let Some((at, pinned)) = unwritten.states.first_key_value().map(|(at, pinned)| (*at, pinned.clone()))
        {
            let reserve_bytes = unwritten.reserve_bytes;
            let stop = || {
                self.unwritten.lock().last_progress_at = Some(Instant::now());
                pinned.has_ended()
            };
            let write = || self.write(at, &pinned, &mut IoThrottle::in_background(reserve_bytes, &stop));
            unwritten.writing = Some(at);
            // A state whose pin has ended is no longer wanted, so its failure does not count.
            let failure = match MutexGuard::unlocked(unwritten, write) {
                Err(fault) if !pinned.has_ended() => Some(fault),
                _ => None,
            };
            unwritten.writing = None;
            unwritten.last_progress_at = None;
            self.changed.notify_all();
            if let Some(fault) = &failure {
                tracing::warn!(dir = %self.dir.display(), at, error = %chain(fault), "a state cannot be kept for a rollback yet");
            }
            // A damaged state is given up instead of retried. The next snapshot then finds it missing, and the machine
            // is rebuilt.
            unwritten.failure = failure.filter(|fault| fault.kind != FaultKind::Damaged || self.give_up(at).is_err());
            if unwritten.failure.is_some() {
                return;
            }
            if unwritten.states.remove(&at).is_some() && pinned.has_ended() {
                // The state is no longer wanted, but may just have got its file. If the removal fails, the next start
                // removes the file.
                let _ = kept_files::remove(&self.dir, at);
                self.store.note_garbage();
            }
        }
    }

    /// Removes the file with a state's position in the WAL. That file must not outlive the pin while the writer is
    /// open, or the next start would pin a state into which later pages are mixed.
    fn give_up(&self, at: Index) -> Result<(), MachineFault> {
        remove_database(&kept_files::path(&self.dir, at).with_extension(PINNED))?;
        sync_dir(&self.dir)
    }

    /// Before the database is replaced: waits for the unwritten states, and gives up those that cannot be written.
    pub(crate) fn finish(&self) -> Result<(), MachineFault> {
        self.wait_until_written().or_else(|_| self.unwritten.lock().states.keys().try_for_each(|at| self.give_up(*at)))
    }

    /// Why a state cannot be written, or which one is lost, for operators. Never waits for the disk.
    pub(crate) fn warning(&self) -> Option<String> {
        let unwritten = self.unwritten.try_lock()?;
        let is_stalled = unwritten.last_progress_at.is_some_and(|at| at.elapsed() > STEP_TIME_MAX);
        let failure = unwritten.failure.as_ref().map(|fault| chain(fault));
        let Some(why) = failure.or(is_stalled.then(|| "the disk does not answer".to_owned())) else {
            return self.lost.lock().map(|at| {
                format!("the state for a rollback of the activation at index {at} was damaged, and is lost")
            });
        };
        Some(format!("the state for a rollback cannot be written yet, so the database's write-ahead log grows: {why}"))
    }

    /// Waits until all kept states have their files, or one cannot be written. Writes those that are only queued, so it
    /// never waits for other machines.
    pub(crate) fn wait_until_written(&self) -> Result<(), MachineFault> {
        let mut unwritten = self.unwritten.lock();
        self.changed.wait_while(&mut unwritten, |unwritten| unwritten.writing.is_some() && unwritten.failure.is_none());
        if unwritten.failure.is_none() {
            self.write_all(&mut unwritten);
        }
        unwritten.failure.clone().map_or(Ok(()), Err)
    }

    /// Whether there are files for activations other than `wanted`.
    pub(crate) fn has_others(&self, wanted: &[Index]) -> Result<bool, MachineFault> {
        Ok(kept_files::all_in(&self.dir)?.iter().any(|(at, _)| !wanted.contains(at)))
    }

    /// Removes the kept states of all activations but `wanted`. Their chunks are freed later.
    pub(crate) fn remove_others(&self, wanted: &[Index]) -> Result<(), MachineFault> {
        let mut unwritten = self.unwritten.lock();
        unwritten.states.iter().filter(|(at, _)| !wanted.contains(at)).for_each(|(_, pinned)| pinned.end());
        if unwritten.states.keys().next().is_some_and(|first| !wanted.contains(first)) {
            unwritten.failure = None;
        }
        // The thread that writes a state removes it.
        let writing = unwritten.writing;
        unwritten.states.retain(|at, _| wanted.contains(at) || writing == Some(*at));
        drop(unwritten);
        let mut others = kept_files::all_in(&self.dir)?.into_iter().filter(|(at, _)| !wanted.contains(at));
        others.try_for_each(|(_, path)| remove_database(&path)).inspect(|()| self.store.note_garbage())
    }
}

/// Reading kept states. One that is missing or lost counts as damaged.
impl StateKeeper {
    /// The state before the activation at `at`.
    pub(crate) fn image(&self, at: Index) -> Result<Arc<dyn Image>, MachineFault> {
        let pinned = self.unwritten.lock().states.get(&at).map(|pinned| pinned.clone() as Arc<dyn Image>);
        let held = pinned.or_else(|| self.forks.lock().get(&at).cloned());
        held.map_or_else(|| kept_files::open(&self.store, &kept_files::path(&self.dir, at)), Ok)
    }

    /// Gives an image a path for SQLite.
    pub(crate) fn open(&self, image: Arc<dyn Image>) -> Result<OpenedImage, MachineFault> {
        OpenedImage::new(image, &self.dir.join(OPENED_FOLDER))
    }

    /// Checks that an image is the state before the activation at `at`. Reads all of it only if it is small.
    pub(crate) fn check_index(&self, at: Index, image: Arc<dyn Image>) -> Result<(), MachineFault> {
        let bytes = image.bytes();
        let opened = self.open(image)?;
        on_large_stack(|| {
            // With a module's SQL functions: the check computes generated columns, which may use them.
            let kept = Database::open_reader(opened.path())?;
            let checked = schema::check(&kept, bytes).map_err(|error| fault("cannot check a kept state", error))?;
            if checked.is_ok() && schema::read_meta(kept.host())?.applied == at.saturating_sub(1) {
                return Ok(());
            }
            let path = kept_files::in_either_form(kept_files::path(&self.dir, at));
            Err(kept_files::damaged(&path, "it is not the state before that activation"))
        })
    }

    /// Like [`StateKeeper::image`], after reading all of it in the background.
    pub(crate) fn verified_image(&self, at: Index) -> Result<Arc<dyn Image>, MachineFault> {
        let image = self.image(at)?;
        let plain = kept_files::path(&self.dir, at);
        if let Ok(file) = File::open(&plain) {
            check_pages(file, &plain)?;
        } else {
            let mut effort = IoThrottle::in_background(0, &|| false);
            (0..image.chunks()).try_for_each(|number| effort.record_read(image.chunk(number)?.len()))?;
        }
        self.check_index(at, image.clone()).map(|()| image)
    }
}

/// Checks each page of a whole database.
fn check_pages(file: File, path: &Path) -> Result<(), MachineFault> {
    let mut background = BackgroundWork::begin();
    match checksums::first_damaged_page(file, || background.pause()) {
        Ok(None) => Ok(()),
        Ok(Some(page)) => {
            Err(kept_files::damaged(path, &format!("page {page} is missing or does not fit its checksum")))
        }
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(kept_files::damaged(path, "it is too short")),
        Err(error) => Err(file_fault("read", path, error)),
    }
}
