//! [`Checkpointer`] keeps the write-ahead log (WAL) short while the writer hardly waits for the disk. A thread with a
//! connection of its own copies most pages into the database file. The writer copies only those of its last
//! transaction, and can then begin the WAL from its start: SQLite does that only in a transaction that began with all
//! pages copied and no reader in the WAL.
//!
//! That transaction should be small. The one that is open when the thread ends is as large as any, so a second thread
//! copies it, and the writer is left with what it writes during that short time.
//!
//! The state changes after a commit of the writer:
//!
//! | from | to | when |
//! |---|---|---|
//! | idle, blocked, finishing | copying | the WAL has grown by [`CheckpointSizes::begin`] |
//! | copying | copying | the first thread has ended, and the commit has left more than [`CheckpointSizes::step`] |
//! | copying | finishing | otherwise, the thread has ended, or the WAL has grown by [`CheckpointSizes::max`] and the writer has waited for it |
//! | copying | blocked | the same, but a read has kept the thread from getting further than the last attempt |
//! | finishing | blocked | reads have kept the WAL from beginning at its start for [`FINISHING_COMMITS`] |
//! | finishing, blocked | idle | the WAL has begun from its start |
//!
//! Without commits, [`Checkpointer::shrink`] has a thread copy the pages, and then empties the WAL's file.
//!
//! If no thread can be had, the writer goes on to finishing at [`CheckpointSizes::max`], and so copies all pages
//! itself.
//!
//! No state is needed after a crash: until the WAL begins from its start it has every page that was copied, and SQLite
//! syncs the database file before that. The writer runs a checkpoint only after it has joined the thread, so it never
//! reports as durable what the thread has not synced, or has failed to sync.

use std::{
    mem,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    thread::{self, JoinHandle},
};

use rusqlite::Connection;
use telegraft_ports::MachineFault;

use crate::{
    stack::THREAD_STACK_BYTES,
    wal::{CheckpointJob, CheckpointSizes, CheckpointStatus, WalLength, checkpoint},
};

/// Number of further commits after which the writer copies its pages if the WAL has not begun from its start.
const FINISHING_COMMITS: u32 = 32;

/// Maximum number of threads of this process that copy pages. Each has three open files. Only half of them pause: the
/// others end soon, so that further writers get a thread too.
const THREADS_MAX: usize = 4;

/// Number of threads that copy pages.
static THREADS: AtomicUsize = AtomicUsize::new(0);

/// How many of the WAL's pages a thread has left in the database file; `None` if it could not open that file.
type CopyResult = Result<Option<i64>, MachineFault>;

/// Opens another connection to a database file, and runs the job on it.
pub(crate) type RunJob = fn(&Path, &CheckpointJob) -> CopyResult;

enum State {
    /// The WAL is short.
    Idle,
    /// A thread copies pages, or has ended and waits for the next commit. The attempt is the previous one, if the WAL
    /// has not begun from its start since then.
    Copying(Copier, Option<Attempt>),
    /// The writer copies the pages of each commit, until the WAL begins from its start.
    Finishing { attempt: Attempt, commits_left: u32 },
    /// A reader still needs an older state of the database, as a snapshot does, so the later pages cannot be copied.
    /// They are left to the next thread. Otherwise the writer would have to copy all of them at once when the read
    /// ends.
    Blocked(Attempt),
}

/// An attempt to empty the WAL. It is kept until the WAL begins from its start.
#[derive(Clone, Copy)]
struct Attempt {
    /// Number of pages in the WAL when the writer took over from the thread.
    pages: i64,
    /// Number of pages that are in the database file.
    copied: i64,
}

impl State {
    fn attempt(&self) -> Option<Attempt> {
        match *self {
            State::Idle => None,
            State::Copying(_, attempt) => attempt,
            State::Finishing { attempt, .. } | State::Blocked(attempt) => Some(attempt),
        }
    }

    /// Separates the thread from the state that is left without it.
    fn without_copier(self) -> (State, Option<Copier>) {
        match self {
            State::Copying(copier, attempt) => (attempt.map_or(State::Idle, State::Blocked), Some(copier)),
            other => (other, None),
        }
    }
}

/// Runs the WAL checkpoints of a writing connection.
pub(crate) struct Checkpointer {
    state: State,
    sizes: CheckpointSizes,
    length: WalLength,
    run_job: RunJob,
    /// Whether the last thread was too slow for the writer. Then the next one does not pause at all.
    was_outrun: bool,
}

impl Checkpointer {
    /// Replaces SQLite's own checkpoints on this connection. The result must live until the connection is closed.
    pub(crate) fn new(conn: &Connection, checkpoint_bytes: u64, run_job: RunJob) -> Checkpointer {
        let sizes = CheckpointSizes::from_bytes(checkpoint_bytes);
        let length = WalLength::watch(conn);
        Checkpointer { state: State::Idle, sizes, length, run_job, was_outrun: false }
    }

    /// Advances the state after a commit. Returns whether all pages are in the database file and synced, which makes
    /// all commits durable.
    ///
    /// # Errors
    ///
    /// If this step or the thread has failed: what it should have synced may be lost.
    pub(crate) fn after_commit(&mut self, conn: &Connection) -> Result<bool, MachineFault> {
        let pages = self.length.pages();
        if self.state.attempt().is_some_and(|attempt| pages <= attempt.pages) {
            // The WAL only grows otherwise, so it has begun from its start.
            match &mut self.state {
                State::Copying(_, attempt) => *attempt = None,
                state => *state = State::Idle,
            }
        }
        let last_attempt = self.state.attempt();
        let new_pages = pages - last_attempt.map_or(0, |attempt| attempt.pages);
        match &self.state {
            State::Copying(copier, _) => {
                // A thread that also has to copy the pages behind a long read gets more time.
                let uncopied_pages = last_attempt.map_or(0, |attempt| attempt.pages - attempt.copied);
                let is_full = new_pages >= self.sizes.max().max(uncopied_pages / 2);
                if copier.has_ended() || is_full {
                    let may_repeat = copier.is_first && !is_full;
                    return self.take_over(conn, pages, new_pages, may_repeat);
                }
                if new_pages >= self.sizes.hurry() {
                    copier.hurry();
                }
            }
            // One large transaction, such as a migration. If the writer copied its pages at once, the log's syncs would
            // wait.
            State::Idle if new_pages >= self.sizes.max() => match self.start_copier(conn, 0) {
                Some(copier) => self.state = State::Copying(copier, Some(Attempt { pages, copied: 0 })),
                None => return self.take_over(conn, pages, new_pages, false),
            },
            _ if new_pages >= self.sizes.max() => return self.take_over(conn, pages, new_pages, false),
            _ if new_pages >= self.sizes.begin => {
                self.state = match self.start_copier(conn, new_pages) {
                    Some(copier) => State::Copying(copier, last_attempt),
                    None => last_attempt.map_or(State::Idle, State::Blocked),
                };
            }
            &State::Finishing { attempt, commits_left } => return self.finish(conn, attempt.pages, commits_left - 1),
            State::Idle | State::Blocked(_) => {}
        }
        Ok(false)
    }

    /// Takes the next step toward an empty WAL while the writer is idle. Returns whether the WAL is empty, which makes
    /// all commits durable. `conn` must not wait for locks.
    ///
    /// # Errors
    ///
    /// As for [`Self::after_commit`].
    pub(crate) fn shrink(&mut self, conn: &Connection) -> Result<bool, MachineFault> {
        if matches!(&self.state, State::Copying(copier, _) if !copier.has_ended()) {
            return Ok(false);
        }
        self.wait()?;
        let CheckpointStatus { wal_frames: pages, copied_frames: copied, .. } = checkpoint(conn, "NOOP")?;
        if pages - copied > self.sizes.step() {
            if let Some(copier) = self.start_copier(conn, 0) {
                self.state = State::Copying(copier, Some(Attempt { pages, copied }));
            }
            return Ok(false);
        }
        let status = checkpoint(conn, "TRUNCATE")?;
        let is_empty = !status.is_blocked && status.wal_frames == 0;
        if is_empty {
            self.state = State::Idle;
        }
        Ok(is_empty)
    }

    /// Whether the thread has ended. The sooner the writer commits then, the fewer pages it has to copy itself.
    pub(crate) fn awaits_commit(&self) -> bool {
        matches!(&self.state, State::Copying(copier, _) if copier.has_ended())
    }

    /// Waits until no pages are being copied, because SQLite runs only one WAL checkpoint at a time. Returns the
    /// thread's result, or `Ok(None)` if there was no thread.
    pub(crate) fn wait(&mut self) -> CopyResult {
        let (state, copier) = mem::replace(&mut self.state, State::Idle).without_copier();
        self.state = state;
        copier.map_or(Ok(None), Copier::join)
    }

    /// Starts a thread that copies pages; `None` if there are too many such threads, or if it cannot be started. The
    /// WAL has grown by `new_pages` since the last attempt.
    fn start_copier(&self, conn: &Connection, new_pages: i64) -> Option<Copier> {
        let path = PathBuf::from(conn.path()?);
        let slot = ThreadSlot::take()?;
        let hurries = self.was_outrun || new_pages >= self.sizes.hurry() || !slot.may_pause;
        let hurry = Arc::new(AtomicBool::new(hurries));
        let run_job = self.run_job;
        let job = CheckpointJob { sizes: self.sizes, length: self.length.clone(), hurry: hurry.clone() };
        // The connection reads the guest's schema, which needs a large stack.
        let thread = thread::Builder::new().name("tg-checkpoint".to_owned()).stack_size(THREAD_STACK_BYTES);
        let thread = thread.spawn(move || {
            let _slot = slot;
            telegraft_ports::overdue::watch_databases_of_this_thread();
            run_job(&path, &job)
        });
        Some(Copier { thread: thread.ok()?, hurry, is_first: true })
    }

    /// Waits for the thread, if there is one, and decides who copies the remaining pages: a second thread if
    /// `may_repeat` is set and many are left, and otherwise the writer. `new_pages` of the WAL's `pages` came after the
    /// last attempt. Returns whether all commits are durable.
    fn take_over(
        &mut self,
        conn: &Connection,
        pages: i64,
        new_pages: i64,
        may_repeat: bool,
    ) -> Result<bool, MachineFault> {
        let copied = self.wait()?;
        self.was_outrun = new_pages >= self.sizes.hurry();
        let last_attempt = self.state.attempt();
        if let Some(last_attempt) = last_attempt
            && copied == Some(last_attempt.copied)
        {
            // The thread got no further than the last attempt, so a reader is in the way.
            self.state = State::Blocked(Attempt { pages, ..last_attempt });
        } else if may_repeat
            && copied.is_some_and(|copied| pages - copied > self.sizes.step())
            && let Some(copier) = self.start_copier(conn, new_pages)
        {
            self.state = State::Copying(Copier { is_first: false, ..copier }, last_attempt);
        } else {
            return self.finish(conn, pages, FINISHING_COMMITS);
        }
        Ok(false)
    }

    /// Copies the remaining pages on the writer's connection, for the attempt that began at `pages`. Returns whether
    /// all commits are durable.
    fn finish(&mut self, conn: &Connection, pages: i64, commits_left: u32) -> Result<bool, MachineFault> {
        let status = checkpoint(conn, "PASSIVE")?;
        let attempt = Attempt { pages, copied: status.copied_frames };
        self.state =
            if commits_left > 0 { State::Finishing { attempt, commits_left } } else { State::Blocked(attempt) };
        Ok(status.is_complete())
    }
}

impl Drop for Checkpointer {
    fn drop(&mut self) {
        // The file may be replaced next.
        let _ = self.wait();
    }
}

/// A thread that runs a [`CheckpointJob`].
struct Copier {
    thread: JoinHandle<CopyResult>,
    hurry: Arc<AtomicBool>,
    /// Whether a second thread may follow it.
    is_first: bool,
}

impl Copier {
    fn has_ended(&self) -> bool {
        self.thread.is_finished()
    }

    /// Ends its pauses.
    fn hurry(&self) {
        self.hurry.store(true, Relaxed);
    }

    fn join(self) -> CopyResult {
        self.hurry();
        let panicked = |_| Err(MachineFault::new("the thread that shortens the write-ahead log panicked"));
        self.thread.join().unwrap_or_else(panicked)
    }
}

/// Counts a thread among the [`THREADS`] until it is dropped.
struct ThreadSlot {
    may_pause: bool,
}

impl ThreadSlot {
    fn take() -> Option<ThreadSlot> {
        let others = THREADS.try_update(Relaxed, Relaxed, |now| (now < THREADS_MAX).then_some(now + 1)).ok()?;
        Some(ThreadSlot { may_pause: others < THREADS_MAX / 2 })
    }
}

impl Drop for ThreadSlot {
    fn drop(&mut self) {
        THREADS.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
pub(crate) mod tests;
