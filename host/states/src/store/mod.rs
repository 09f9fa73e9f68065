//! [`Store`]: the states of one machine. A state's list is a file `*.state` anywhere in the machine's folder. It may be
//! linked, moved and removed like a copy of the database. The folder `states` has the rest:
//!
//! | file | what |
//! |---|---|
//! | `chunks-N` | chunks, one after the other. A state that is compared with no other begins a new file |
//! | `newest.state` | the state with which the next one is compared |
//!
//! Nothing counts references. A *sweep* reads all lists, and frees what neither they nor the open states use. Chunks
//! are synced before their list gets its name, and a list's removal is synced before its chunks are freed. So a crash
//! only leaves garbage.

mod copies;
mod missing;
mod scrub;
mod sweep;
mod write;

use std::{
    collections::BTreeMap,
    fmt, fs, io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::Duration,
};

use parking_lot::{Mutex, MutexGuard, RecursiveRwLock};
use telegraft_ports::MachineFault;
use telegraft_sqlite::{
    PinMarker,
    files::{file_fault, remove_database, sync_dir},
};

pub use self::scrub::ScrubReport;
use crate::{
    gaps::Gaps,
    list::{ChunkList, ListId, none_if_damaged},
    state::State,
    throttle::IoThrottle,
};

/// The extension of a state's file.
pub const EXTENSION: &str = "state";

const FOLDER: &str = "states";
const CHUNKS_PREFIX: &str = "chunks-";
const NEWEST_FILE: &str = "newest.state";
/// Interval at which work that waits for the store's lock checks whether it is canceled.
const STOP_INTERVAL: Duration = Duration::from_millis(50);

/// The stores of this process, by their machines' folders.
static OPEN_STORES: Mutex<BTreeMap<PathBuf, Weak<Store>>> = Mutex::new(BTreeMap::new());

/// The erased gaps of each file of chunks that is in use.
type GapsByFile = BTreeMap<u64, Gaps>;

/// The last commit that was compared with a state, or stored as one.
struct LastComparison {
    state: ListId,
    commit: PinMarker,
    /// The chunks in which they differ.
    differing: Vec<usize>,
}

/// The states of one machine. It has no file until the first one is taken, and keeps none open.
pub struct Store {
    machine_folder: PathBuf,
    /// Locked while chunks are written or freed.
    files: Mutex<GapsByFile>,
    /// Locked for writing while a sweep looks for lists, and for reading while one is opened or gets another name.
    names: RecursiveRwLock<()>,
    /// The states that are open. A sweep keeps their chunks, even if their lists are removed.
    open: Mutex<Vec<Weak<State>>>,
    last_comparison: Mutex<Option<LastComparison>>,
    /// Whether a sweep may find something to free.
    has_garbage: Arc<AtomicBool>,
}

impl Store {
    /// Returns the one store of the machine in this folder. Stores are looked up by path, so a process must always
    /// spell the path in the same way.
    #[must_use]
    pub fn for_machine(machine: &Path) -> Arc<Store> {
        let mut all = OPEN_STORES.lock();
        all.get(machine).and_then(Weak::upgrade).unwrap_or_else(|| {
            let store = Arc::new(Store {
                machine_folder: machine.to_owned(),
                files: Mutex::default(),
                names: RecursiveRwLock::default(),
                open: Mutex::default(),
                last_comparison: Mutex::default(),
                has_garbage: Arc::default(),
            });
            all.insert(machine.to_owned(), Arc::downgrade(&store));
            store
        })
    }

    /// Opens the state with the list at `path`. Reads none of its chunks.
    ///
    /// # Errors
    ///
    /// If it cannot be read. A missing one counts as damaged.
    pub fn open(self: &Arc<Self>, path: &Path) -> Result<Arc<State>, MachineFault> {
        self.while_moving_lists(|| {
            let (list, id) = ChunkList::load(path)?;
            // Most lists have several names, and a large one takes megabytes of memory. So an open one is reused.
            let already_open =
                self.open.lock().iter().filter_map(Weak::upgrade).find(|state| state.id == id && state.has_file());
            already_open.map_or_else(|| self.register(list, id), Ok)
        })
    }

    /// Opens the state of a list, and records it as open, so that sweeps keep its chunks.
    fn register(self: &Arc<Self>, list: ChunkList, id: ListId) -> Result<Arc<State>, MachineFault> {
        let path = self.chunks_path(list.file);
        let state = Arc::new(State::new(list, id, path, self.clone())?);
        let mut open = self.open.lock();
        open.retain(|state| state.strong_count() > 0);
        open.push(Arc::downgrade(&state));
        Ok(state)
    }

    /// Runs code that links or renames lists, or their folders, while no sweep searches for lists. A sweep could
    /// otherwise miss a list in both its old and its new place, and free its chunks.
    pub fn while_moving_lists<T>(&self, run: impl FnOnce() -> T) -> T {
        let _no_sweep = self.names.read();
        run()
    }

    /// Renames the list at `path` to `newest.state`, so that the next state is compared with it and shares its chunks.
    ///
    /// # Errors
    ///
    /// If it cannot be moved.
    pub fn continue_from(&self, path: &Path) -> Result<(), MachineFault> {
        let moved = self.while_moving_lists(|| fs::rename(path, self.newest_path()));
        self.note_garbage();
        moved.map_err(|e| file_fault("rename", path, e))
    }

    /// Forgets the newest state, so that the next one begins a new file, and shares no chunk with earlier states.
    ///
    /// # Errors
    ///
    /// If a file cannot be removed.
    pub fn stop_sharing_chunks(&self) -> Result<(), MachineFault> {
        let _files = self.files.lock();
        *self.last_comparison.lock() = None;
        remove_database(&self.newest_path()).inspect(|()| self.note_garbage())
    }

    /// Records that a list was removed.
    pub fn note_garbage(&self) {
        self.has_garbage.store(true, SeqCst);
    }

    /// Whether a [sweep](Store::sweep) may free something. Cheap.
    #[must_use]
    pub fn has_garbage(&self) -> bool {
        self.has_garbage.load(SeqCst)
    }

    /// The disk space of all chunks.
    #[must_use]
    pub fn disk_bytes(&self) -> u64 {
        let files = self
            .chunk_file_numbers()
            .unwrap_or_default()
            .into_iter()
            .flat_map(|number| fs::metadata(self.chunks_path(number)));
        files.map(|file| file.len().min(file.blocks() * 512)).sum()
    }

    fn newest(self: &Arc<Self>) -> Result<Option<Arc<State>>, MachineFault> {
        none_if_damaged(self.open(&self.newest_path()))
    }

    fn folder(&self) -> PathBuf {
        self.machine_folder.join(FOLDER)
    }

    fn create_folder(&self) -> Result<(), MachineFault> {
        match fs::create_dir(self.folder()) {
            Ok(()) => sync_dir(&self.machine_folder),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            Err(error) => Err(file_fault("make the folder", &self.folder(), error)),
        }
    }

    fn newest_path(&self) -> PathBuf {
        self.folder().join(NEWEST_FILE)
    }

    fn chunks_path(&self, number: u64) -> PathBuf {
        self.folder().join(format!("{CHUNKS_PREFIX}{number}"))
    }

    /// The numbers of the files of chunks.
    fn chunk_file_numbers(&self) -> Result<Vec<u64>, MachineFault> {
        let number = |entry: fs::DirEntry| entry.file_name().to_str()?.strip_prefix(CHUNKS_PREFIX)?.parse().ok();
        Ok(sorted_entries(&self.folder())?.into_iter().filter_map(number).collect())
    }

    /// Waits for the lock on the files of chunks. Fails if the work is canceled meanwhile.
    fn lock_files(&self, throttle: &IoThrottle<'_>) -> Result<MutexGuard<'_, GapsByFile>, MachineFault> {
        loop {
            throttle.check_stop()?;
            if let Some(files) = self.files.try_lock_for(STOP_INTERVAL) {
                return Ok(files);
            }
        }
    }
}

/// The entries of a folder, sorted by name. A missing folder has none.
fn sorted_entries(folder: &Path) -> Result<Vec<fs::DirEntry>, MachineFault> {
    let mut entries: Vec<_> = match fs::read_dir(folder).and_then(Iterator::collect) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        entries => entries.map_err(|e| file_fault("list", folder, e))?,
    };
    entries.sort_by_key(fs::DirEntry::file_name);
    Ok(entries)
}

impl Drop for Store {
    fn drop(&mut self) {
        let mut all = OPEN_STORES.lock();
        if all.get(&self.machine_folder).is_some_and(|store| store.strong_count() == 0) {
            all.remove(&self.machine_folder);
        }
    }
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Store").field(&self.machine_folder).finish()
    }
}
