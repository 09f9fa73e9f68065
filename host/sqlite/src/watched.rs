//! [`WatchedFile`]: when this process has last written each chunk of a database file. The [layer](crate::checksums) under
//! SQLite reports the writes. These come from WAL checkpoints, so a commit costs nothing here. Nothing of it outlives
//! the process.
//!
//! An *overlay* is a watched file that begins as one hole. The chunks that were never written are read from an
//! [`Image`].

use std::{
    collections::BTreeMap,
    fs::{self, File},
    ops::Range,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
};

use parking_lot::Mutex;
use telegraft_ports::MachineFault;

use crate::{
    files::{file_fault, remove_database},
    image::{CHUNK_BYTES, Image},
    space::SpaceGuard,
};

/// The watched files, by the names that SQLite gives them.
static WATCHED_FILES: Mutex<BTreeMap<PathBuf, Weak<WatchedFile>>> = Mutex::new(BTreeMap::new());
/// A logical clock that orders writes and [ticks](tick). It is never 0, which stands for "never written".
static CLOCK: AtomicU64 = AtomicU64::new(1);

/// A time that is later than all writes so far.
pub(crate) fn tick() -> u64 {
    CLOCK.fetch_add(1, SeqCst) + 1
}

/// The chunks that have these bytes of a file.
pub(crate) fn chunks_of(offset: u64, bytes: usize) -> Range<usize> {
    (offset / CHUNK_BYTES as u64) as usize..(offset + bytes as u64).div_ceil(CHUNK_BYTES as u64) as usize
}

/// A database file whose writes are recorded, by all connections that are opened while this exists.
pub struct WatchedFile {
    path: PathBuf,
    base: Option<Arc<dyn Image>>,
    writes: Mutex<Writes>,
    room: Arc<SpaceGuard>,
    /// Locked while a commit is pinned, so that a later pin has a later time.
    pub(crate) pinning: Mutex<()>,
}

#[derive(Default)]
struct Writes {
    /// The time of each chunk's last write, or 0.
    times: Vec<u64>,
    /// Before this time, the file may have changed in other ways.
    known_since: u64,
    inode: Option<u64>,
}

impl WatchedFile {
    /// Watches a file in a folder that exists. What has changed before is unknown.
    ///
    /// # Errors
    ///
    /// If the folder cannot be found.
    pub fn new(path: &Path) -> Result<Arc<WatchedFile>, MachineFault> {
        let path = resolved(path)?;
        let watched = WatchedFile::find(&path).unwrap_or_else(|| WatchedFile::register(path, None));
        watched.forget_writes();
        Ok(watched)
    }

    /// Creates an overlay, in which SQLite finds the content of `base`. It is no database once the result is dropped.
    ///
    /// # Errors
    ///
    /// If the file cannot be created.
    pub fn create_overlay(path: &Path, base: Arc<dyn Image>) -> Result<Arc<WatchedFile>, MachineFault> {
        remove_database(path)?;
        File::create(path).and_then(|file| file.set_len(base.bytes())).map_err(|e| file_fault("create", path, e))?;
        Ok(WatchedFile::register(resolved(path)?, Some(base)))
    }

    /// Creates the record of the database file at `path`, and enters it in `WATCHED_FILES`, in place of any earlier
    /// one. The map's reference is weak, so the file is watched only while the result lives.
    fn register(path: PathBuf, base: Option<Arc<dyn Image>>) -> Arc<WatchedFile> {
        let watched = Arc::new(WatchedFile {
            path: path.clone(),
            base,
            writes: Mutex::default(),
            room: SpaceGuard::new(path.clone()),
            pinning: Mutex::default(),
        });
        WATCHED_FILES.lock().insert(path, Arc::downgrade(&watched));
        watched
    }

    pub(crate) fn find(path: &Path) -> Option<Arc<WatchedFile>> {
        WATCHED_FILES.lock().get(path).and_then(Weak::upgrade)
    }

    /// The file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// What an overlay lies over; `None` for another file.
    #[must_use]
    pub fn base(&self) -> Option<&Arc<dyn Image>> {
        self.base.as_ref()
    }

    /// Declares that the file may have changed unseen.
    pub fn forget_writes(&self) {
        self.writes.lock().known_since = tick();
    }

    /// The disk space that the file, its WAL and its temporary files may take.
    #[must_use]
    pub fn room(&self) -> &Arc<SpaceGuard> {
        &self.room
    }

    /// Notices whether another file has got the name. Called for each new connection.
    pub(crate) fn note_opened(&self) {
        let inode = fs::metadata(&self.path).map(|file| file.ino()).ok();
        let mut writes = self.writes.lock();
        if inode.is_none() || writes.inode != inode {
            writes.inode = inode;
            writes.known_since = tick();
        }
    }

    /// Records a write. Called before it is made.
    pub(crate) fn record(&self, chunk: usize) {
        let times = &mut self.writes.lock().times;
        if times.len() <= chunk {
            times.resize(chunk + 1, 0);
        }
        times[chunk] = CLOCK.load(SeqCst);
    }

    /// The image from which a chunk must be read, because this file is an overlay and the chunk was never written.
    /// Otherwise `None`.
    pub(crate) fn image_for_chunk(&self, chunk: usize) -> Option<&dyn Image> {
        let is_unwritten = || self.writes.lock().times.get(chunk).is_none_or(|time| *time == 0);
        self.base.as_deref().filter(|base| chunk < base.chunks() && is_unwritten())
    }

    /// For each chunk up to the last written one, whether it was written since a time; `None` if that is unknown.
    pub(crate) fn written_since(&self, since: u64) -> Option<Vec<bool>> {
        let writes = self.writes.lock();
        (since > writes.known_since).then(|| writes.times.iter().map(|time| *time >= since).collect())
    }
}

impl Drop for WatchedFile {
    fn drop(&mut self) {
        let mut all = WATCHED_FILES.lock();
        if all.get(&self.path).is_some_and(|watched| watched.strong_count() == 0) {
            all.remove(&self.path);
        }
    }
}

/// The path without symbolic links, as SQLite passes it to its layers.
fn resolved(path: &Path) -> Result<PathBuf, MachineFault> {
    if let Some(anchored) = crate::anchored::full_path(path) {
        return Ok(anchored);
    }
    let folder = path.parent().unwrap_or(path);
    let name = path.file_name().unwrap_or_default();
    let canonical = path.canonicalize().or_else(|_| folder.canonicalize().map(|folder| folder.join(name)));
    canonical.map_err(|e| file_fault("find", folder, e))
}
