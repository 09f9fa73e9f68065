//! The database connections of readers, and what they keep from one read to the next.
//!
//! As long as nothing is written, a connection keeps its read transaction, and the instance of a module whose
//! activation allows reuse ([`View`]). The writer ends all views before it begins a transaction. So a view always has
//! the newest state, and never keeps a WAL checkpoint from copying a commit.

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};
use telegraft_ports::{MachineFault, anchor::FolderId};
use telegraft_raft::Index;
use telegraft_sqlite::Database;
use telegraft_states::{EXTENSION, Image, IoThrottle, PinnedCommit};
use telegraft_wasm::Guest;

use super::{
    active::ActiveModule,
    keeper::StateKeeper,
    kept_files,
    schema::{DATABASE_FILE, Meta},
};

/// A read transaction that is open on a connection.
pub(crate) struct View {
    pub meta: Meta,
    pub active: Option<Arc<ActiveModule>>,
    /// An instance that has answered only reads of this state, so whatever it remembers is still true.
    pub instance: Option<Guest>,
}

/// A connection that a read has taken.
pub(crate) struct ConnectionLease {
    pub database: Box<Database>,
    pub view: Option<View>,
    /// The period in which the connection was taken. Its view is kept only if that period still lasts.
    pub taken_in: QuietPeriod,
}

/// Identifies a period between two transactions of the writer, by the number of commits before it. Holds `None` while
/// the writer has a transaction.
#[derive(Clone, Copy)]
pub(crate) struct QuietPeriod(Option<u64>);

#[derive(Default)]
struct IdleConnections {
    /// The one that was used last is at the end.
    connections: Vec<(Box<Database>, Option<View>)>,
    /// Number of the writer's commits.
    commits: u64,
    is_writing: bool,
}

impl IdleConnections {
    fn quiet_period(&self) -> QuietPeriod {
        QuietPeriod((!self.is_writing).then_some(self.commits))
    }
}

/// The connections of readers. The writing half shares them, to close them all when it replaces the database.
pub(crate) struct Connections {
    path: PathBuf,
    /// The folder in which the writer has opened the database; `None` if the disk did not tell.
    writers_folder: Option<FolderId>,
    keeper: Arc<StateKeeper>,
    /// Locked for reading by each read while it has a connection.
    gate: RwLock<()>,
    idle: Mutex<IdleConnections>,
    idle_max: usize,
    /// Whether none are kept open: the machine is closed.
    closed: AtomicBool,
    /// Whether the writing half waits for long reads to end.
    is_writer_waiting: AtomicBool,
}

impl Connections {
    /// Keeps up to `idle_max` idle connections to the keeper's database.
    pub(crate) fn new(keeper: Arc<StateKeeper>, idle_max: usize) -> Self {
        let (gate, idle, closed, waits) = Default::default();
        let writers_folder = FolderId::at_path(keeper.dir()).ok();
        Connections {
            path: keeper.dir().join(DATABASE_FILE),
            writers_folder,
            keeper,
            gate,
            idle,
            idle_max,
            closed,
            is_writer_waiting: waits,
        }
    }

    /// The database file.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn keeper(&self) -> &Arc<StateKeeper> {
        &self.keeper
    }

    /// Pins the newest commit, until the database is replaced.
    pub(crate) fn pin(&self) -> Result<Arc<PinnedCommit>, MachineFault> {
        let _entered = self.enter();
        self.keeper.pin()
    }

    /// The state before the activation at `at`, after checking all of it. If the check fails, tries to repair the
    /// state's chunks from the live database, and checks again.
    pub(crate) fn kept_state(&self, at: Index) -> Result<Arc<dyn Image>, MachineFault> {
        self.keeper.verified_image(at).or_else(|fault| {
            let store = self.keeper.store();
            let state =
                store.open(&kept_files::path(self.keeper.dir(), at).with_extension(EXTENSION)).map_err(|_| fault)?;
            store.scrub(&[state], Some(&*self.pin()?), 0..usize::MAX, &mut IoThrottle::in_background(0, &|| false))?;
            self.keeper.verified_image(at)
        })
    }

    /// Waits for running reads, closes all connections and pins, and blocks new reads while the guard lives.
    pub(crate) fn lock_out_readers(&self) -> RwLockWriteGuard<'_, ()> {
        self.is_writer_waiting.store(true, Relaxed);
        let alone = self.gate.write();
        self.is_writer_waiting.store(false, Relaxed);
        self.keeper.end_pins();
        self.idle().connections.clear();
        alone
    }

    /// Like [`Self::lock_out_readers`], but asks no read to end, and ends no pin. Returns `None` if the running reads
    /// take longer than `timeout`, or if a commit is pinned.
    pub(crate) fn try_lock_out_readers(&self, timeout: Duration) -> Option<RwLockWriteGuard<'_, ()>> {
        let guard = self.gate.try_write_for(timeout)?;
        if self.keeper.has_pins() {
            return None;
        }
        self.idle().connections.clear();
        Some(guard)
    }

    /// Whether the writing half waits for all reads to end.
    pub(crate) fn is_writer_waiting(&self) -> bool {
        self.is_writer_waiting.load(Relaxed)
    }

    /// Closes the idle connections, and each other one after its read.
    pub(crate) fn disable_pooling(&self) {
        self.closed.store(true, Relaxed);
        self.idle().connections.clear();
    }

    /// Keeps idle connections open from here on.
    pub(crate) fn enable_pooling(&self) {
        self.closed.store(false, Relaxed);
    }

    /// Lets a read begin. Hold the guard from before a connection is taken until after it is returned.
    pub(crate) fn enter(&self) -> RwLockReadGuard<'_, ()> {
        self.gate.read()
    }

    /// Ends all views. Called before the writer begins a transaction.
    pub(crate) fn begin_writing(&self) {
        let mut idle = self.idle();
        idle.is_writing = true;
        idle.connections.retain_mut(|(database, view)| view.take().is_none() || database.end_read().is_ok());
    }

    /// Lets connections keep their views again. Called when a commit is published.
    pub(crate) fn end_writing(&self) {
        let mut idle = self.idle();
        idle.is_writing = false;
        idle.commits += 1;
    }

    /// Takes an idle connection, or opens a new one.
    pub(crate) fn take(&self) -> Result<ConnectionLease, MachineFault> {
        let (found, since) = {
            let mut idle = self.idle();
            (idle.connections.pop(), idle.quiet_period())
        };
        let (database, view) = match found {
            Some(found) => found,
            None => (Box::new(self.open()?), None),
        };
        Ok(ConnectionLease { database, view, taken_in: since })
    }

    /// Opens a connection to the writer's database. Fails if another folder has taken the place of the machine's
    /// folder, because the connection would then read another database.
    fn open(&self) -> Result<Database, MachineFault> {
        // The first check keeps SQLite from creating files in another folder. The second one covers a change in
        // between.
        self.check_folder()?;
        let database = Database::open_reader(&self.path)?;
        self.check_folder()?;
        Ok(database)
    }

    /// Fails if the path of the machine's folder now leads to another folder than the one in which the writer has
    /// opened the database.
    fn check_folder(&self) -> Result<(), MachineFault> {
        let folder = self.keeper.dir();
        match (self.writers_folder, FolderId::at_path(folder)) {
            (Some(of_writer), Ok(reached)) if reached != of_writer => Err(MachineFault::new(format!(
                "another folder has taken the place of {} while the machine was running: put its own folder back; see \
                 docs/operating/repair/wrong-disk.md",
                folder.display()
            ))),
            _ => Ok(()),
        }
    }

    /// Returns a connection, for the next read, if the host's budget has room for it.
    /// Ends its view, unless nothing was written since it was taken.
    pub(crate) fn give_back(
        &self,
        ConnectionLease { mut database, mut view, taken_in: since }: ConnectionLease,
    ) -> Result<(), MachineFault> {
        if !database.may_idle() {
            return Ok(());
        }
        // A statement that runs out of memory ends the transaction.
        if database.host().is_autocommit() {
            view = None;
        }
        let mut idle = self.idle();
        if view.is_some() && (since.0.is_none() || since.0 != idle.quiet_period().0) {
            drop(idle);
            view = None;
            database.end_read()?;
            idle = self.idle();
        }
        if idle.connections.len() < self.idle_max && !self.closed.load(Relaxed) {
            idle.connections.push((database, view));
        }
        Ok(())
    }

    fn idle(&self) -> MutexGuard<'_, IdleConnections> {
        self.idle.lock()
    }
}
