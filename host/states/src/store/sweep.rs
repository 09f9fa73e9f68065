//! Frees the chunks that no state uses. While the disk cannot read one of the lists, it is unknown which chunks those
//! are. Then nothing is freed, and new chunks go to the end of their file.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::{Path, PathBuf},
    sync::{Weak, atomic::Ordering::SeqCst},
};

use telegraft_ports::MachineFault;
use telegraft_sqlite::{
    CHUNK_BYTES,
    files::{file_fault, sync_dir},
};

use super::{EXTENSION, GapsByFile, Store, sorted_entries};
use crate::{
    gaps::{Gaps, UsedRanges, erase},
    list::{ChunkList, ListId, LoadResult},
    throttle::IoThrottle,
};

/// What a sweep must keep: the chunks of all lists in the machine's folder, and those of the open states.
#[derive(Default)]
struct LiveSet {
    /// By the number of a file of chunks.
    used: BTreeMap<u64, UsedRanges>,
    /// The lists that were read from the disk.
    lists: BTreeSet<ListId>,
    /// The folders from which lists may have been removed.
    folders: Vec<PathBuf>,
    /// Why a list could not be read.
    unreadable: Option<MachineFault>,
}

/// How a sweep has ended. In both cases the store knows afterwards where new chunks may be written.
pub(super) enum SweepOutcome {
    Complete,
    /// It has freed nothing, because a list could not be read.
    Skipped(MachineFault),
}

impl LiveSet {
    /// Adds the lists in a folder and in its subfolders. A list with several names is decoded only once.
    fn add_folder(&mut self, folder: &Path) -> Result<(), MachineFault> {
        self.folders.push(folder.to_owned());
        for entry in sorted_entries(folder)? {
            let path = entry.path();
            let kind = entry.file_type().map_err(|e| file_fault("list", folder, e))?;
            if kind.is_dir() || (kind.is_symlink() && path.is_dir()) {
                self.add_folder(&path)?;
            } else if path.extension().is_some_and(|extension| extension == EXTENSION)
                && !read_list_id(&path).is_some_and(|id| self.lists.contains(&id))
            {
                match ChunkList::try_load(&path)? {
                    LoadResult::Sound(list, id) => {
                        self.lists.insert(id);
                        self.used.entry(list.file).or_default().add(&list);
                    }
                    // Nothing can read a damaged list, so it needs no chunks.
                    LoadResult::Damaged => {}
                    LoadResult::Unreadable(fault) => self.unreadable = Some(fault),
                }
            }
        }
        Ok(())
    }

    /// Makes the removal of lists durable; later calls do nothing. This must precede the freeing of their chunks: a
    /// removed list that came back after a power loss would point to places that hold other chunks by then.
    fn sync_folders(&mut self) -> Result<(), MachineFault> {
        // A folder that is removed meanwhile is covered by its parent, which comes later.
        self.folders
            .drain(..)
            .rev()
            .try_for_each(|folder| sync_dir(&folder).or_else(|fault| if folder.exists() { Err(fault) } else { Ok(()) }))
    }
}

/// Reads only the checksum at the end of a list's file, to recognize a list that was seen under another name.
fn read_list_id(path: &Path) -> Option<ListId> {
    let file = File::open(path).ok()?;
    let mut id = ListId::default();
    file.read_exact_at(&mut id, file.metadata().ok()?.size().checked_sub(size_of::<ListId>() as u64)?).ok()?;
    Some(id)
}

impl Store {
    /// Frees the chunks that no state uses.
    ///
    /// # Errors
    ///
    /// If a file cannot be read or written.
    pub fn sweep(&self, throttle: &mut IoThrottle<'_>) -> Result<(), MachineFault> {
        match self.sweep_locked(&mut *self.lock_files(throttle)?, throttle)? {
            SweepOutcome::Complete => Ok(()),
            SweepOutcome::Skipped(fault) => Err(fault),
        }
    }

    /// Whether chunks are being written or freed, so that a sweep would have to wait.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        self.files.is_locked()
    }

    /// Sweeps, with the store's lock held. An unreadable list is not an error here, and does not ask for another sweep,
    /// because it must not hold up the new snapshot that replaces it.
    pub(super) fn sweep_locked(
        &self,
        files: &mut GapsByFile,
        throttle: &mut IoThrottle<'_>,
    ) -> Result<SweepOutcome, MachineFault> {
        self.has_garbage.store(false, SeqCst);
        let outcome = self.find_live_set().and_then(|mut live_set| match live_set.unreadable.take() {
            None => self.free_unused(live_set, files, throttle).map(|()| SweepOutcome::Complete),
            Some(fault) => self.mark_all_used(live_set, files).map(|()| SweepOutcome::Skipped(fault)),
        });
        outcome.inspect_err(|_| self.note_garbage())
    }

    /// Treats every byte of every file of chunks as used, so that new chunks are only appended.
    fn mark_all_used(&self, live_set: LiveSet, files: &mut GapsByFile) -> Result<(), MachineFault> {
        let mut ends: BTreeMap<u64, u64> =
            live_set.used.into_iter().map(|(number, used)| (number, used.into_gaps().end)).collect();
        for number in self.chunk_file_numbers()? {
            let path = self.chunks_path(number);
            let bytes = fs::metadata(&path).map_err(|e| file_fault("read the size of", &path, e))?.len();
            let end = ends.entry(number).or_default();
            *end = bytes.max(*end);
        }
        *files = ends.into_iter().map(|(number, end)| (number, Gaps::none_before(end))).collect();
        Ok(())
    }

    /// Finds the chunks that a sweep must keep: those of the lists in the machine's folder, and those of states that
    /// are still open. It holds the lock on names, so that no list moves during the search and is missed.
    fn find_live_set(&self) -> Result<LiveSet, MachineFault> {
        let _nothing_moves = self.names.write();
        let mut live_set = LiveSet::default();
        live_set.add_folder(&self.machine_folder)?;
        let open: Vec<_> = self.open.lock().iter().filter_map(Weak::upgrade).collect();
        // An open state keeps its chunks although its list is gone. Dropping it asks for the next sweep.
        for state in open.iter().filter(|state| !live_set.lists.contains(&state.id)) {
            state.garbage_flag.get_or_init(|| self.has_garbage.clone());
            live_set.used.entry(state.list.file).or_default().add(&state.list);
        }
        Ok(live_set)
    }

    /// Removes the files that no state uses, and erases the new gaps of the others. `files` has the gaps that earlier
    /// sweeps erased, and gets the present ones.
    fn free_unused(
        &self,
        mut live_set: LiveSet,
        files: &mut GapsByFile,
        throttle: &mut IoThrottle<'_>,
    ) -> Result<(), MachineFault> {
        let mut erased = std::mem::take(files);
        let used: GapsByFile =
            std::mem::take(&mut live_set.used).into_iter().map(|(file, used)| (file, used.into_gaps())).collect();
        for number in self.chunk_file_numbers()? {
            let path = self.chunks_path(number);
            let failed = |error| file_fault("free space in", &path, error);
            let Some(gaps) = used.get(&number) else {
                live_set.sync_folders()?;
                fs::remove_file(&path).map_err(failed)?;
                continue;
            };
            let file = File::options().write(true).open(&path).map_err(failed)?;
            let bytes = file.metadata().map_err(failed)?.len();
            for range in gaps.ranges_to_erase(&erased.remove(&number).unwrap_or_default(), bytes) {
                live_set.sync_folders()?;
                let is_tail = range.start == gaps.end;
                if is_tail {
                    file.set_len(gaps.end).map_err(failed)?;
                } else {
                    erase(&file, &range).map_err(failed)?;
                }
                // Nothing was read. Counting a chunk lets the work pause and be canceled.
                throttle.record_read(CHUNK_BYTES)?;
            }
        }
        *files = used;
        Ok(())
    }
}
