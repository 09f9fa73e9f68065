//! Frees the chunks that no state uses. While the disk cannot read one of the lists, it is unknown which chunks those are. Then
//! nothing is freed, and new chunks go to the end of their file.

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

use super::{EXTENSION, Files, Store, entries};
use crate::{
    effort::Effort,
    gaps::{Gaps, Used, erase},
    list::{Id, List, Loaded},
};

/// What states need.
#[derive(Default)]
struct Found {
    used: BTreeMap<u64, Used>,
    lists: BTreeSet<Id>,
    /// The folders from which lists may have been removed.
    folders: Vec<PathBuf>,
    /// Why a list could not be read.
    unreadable: Option<MachineFault>,
}

/// How a sweep has ended, if it has left the gaps of the files known.
pub(super) enum Swept {
    Completely,
    /// It has freed nothing, because a list could not be read.
    NotAtAll(MachineFault),
}

impl Found {
    fn add_folder(&mut self, folder: &Path) -> Result<(), MachineFault> {
        self.folders.push(folder.to_owned());
        for entry in entries(folder)? {
            let path = entry.path();
            let kind = entry.file_type().map_err(|e| file_fault("list", folder, e))?;
            if kind.is_dir() || (kind.is_symlink() && path.is_dir()) {
                self.add_folder(&path)?;
            } else if path.extension().is_some_and(|extension| extension == EXTENSION)
                && !id_of(&path).is_some_and(|id| self.lists.contains(&id))
            {
                match List::try_load(&path)? {
                    Loaded::Sound(list, id) => {
                        self.lists.insert(id);
                        self.used.entry(list.file).or_default().add(&list);
                    }
                    // Nothing can read a damaged list, so it needs no chunks.
                    Loaded::Damaged => {}
                    Loaded::Unreadable(fault) => self.unreadable = Some(fault),
                }
            }
        }
        Ok(())
    }

    /// Makes the removal of lists durable, once. One that returned after a power loss would name the places of other chunks.
    fn sync(&mut self) -> Result<(), MachineFault> {
        // A folder that is removed meanwhile is covered by its parent, which comes later.
        self.folders
            .drain(..)
            .rev()
            .try_for_each(|folder| sync_dir(&folder).or_else(|fault| if folder.exists() { Err(fault) } else { Ok(()) }))
    }
}

/// The checksum at the end of a list. Most lists have several names.
fn id_of(path: &Path) -> Option<Id> {
    let file = File::open(path).ok()?;
    let mut id = Id::default();
    file.read_exact_at(&mut id, file.metadata().ok()?.size().checked_sub(size_of::<Id>() as u64)?).ok()?;
    Some(id)
}

impl Store {
    /// Frees the chunks that no state uses.
    ///
    /// # Errors
    ///
    /// If a file cannot be read or written.
    pub fn sweep(&self, effort: &mut Effort<'_>) -> Result<(), MachineFault> {
        match self.sweep_locked(&mut *self.lock(effort)?, effort)? {
            Swept::Completely => Ok(()),
            Swept::NotAtAll(fault) => Err(fault),
        }
    }

    /// Whether chunks are being written or freed, so that a sweep would have to wait.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        self.files.is_locked()
    }

    /// An unreadable list is no error here, and does not count as garbage. It must not hold up the new snapshot that replaces it.
    pub(super) fn sweep_locked(&self, files: &mut Files, effort: &mut Effort<'_>) -> Result<Swept, MachineFault> {
        self.has_garbage.store(false, SeqCst);
        let swept = self.find().and_then(|mut found| match found.unreadable.take() {
            None => self.free(found, files, effort).map(|()| Swept::Completely),
            Some(fault) => self.spare_all(found, files).map(|()| Swept::NotAtAll(fault)),
        });
        swept.inspect_err(|_| self.note_garbage())
    }

    /// Takes all bytes of all files of chunks for used.
    fn spare_all(&self, found: Found, files: &mut Files) -> Result<(), MachineFault> {
        let mut ends: BTreeMap<u64, u64> =
            found.used.into_iter().map(|(number, used)| (number, used.into_gaps().end)).collect();
        for number in self.numbers()? {
            let path = self.chunks_path(number);
            let bytes = fs::metadata(&path).map_err(|e| file_fault("read the size of", &path, e))?.len();
            let end = ends.entry(number).or_default();
            *end = bytes.max(*end);
        }
        *files = ends.into_iter().map(|(number, end)| (number, Gaps::none_before(end))).collect();
        Ok(())
    }

    fn find(&self) -> Result<Found, MachineFault> {
        let _nothing_moves = self.names.write();
        let mut found = Found::default();
        found.add_folder(&self.machine)?;
        let open: Vec<_> = self.open.lock().iter().filter_map(Weak::upgrade).collect();
        for state in open.iter().filter(|state| !found.lists.contains(&state.id)) {
            state.spares.get_or_init(|| self.has_garbage.clone());
            found.used.entry(state.list.file).or_default().add(&state.list);
        }
        Ok(found)
    }

    fn free(&self, mut found: Found, files: &mut Files, effort: &mut Effort<'_>) -> Result<(), MachineFault> {
        let mut erased = std::mem::take(files);
        let used: Files =
            std::mem::take(&mut found.used).into_iter().map(|(file, used)| (file, used.into_gaps())).collect();
        for number in self.numbers()? {
            let path = self.chunks_path(number);
            let failed = |error| file_fault("free space in", &path, error);
            let Some(gaps) = used.get(&number) else {
                found.sync()?;
                fs::remove_file(&path).map_err(failed)?;
                continue;
            };
            let file = File::options().write(true).open(&path).map_err(failed)?;
            let bytes = file.metadata().map_err(failed)?.len();
            for range in gaps.without(&erased.remove(&number).unwrap_or_default(), bytes) {
                found.sync()?;
                if range.start == gaps.end { file.set_len(gaps.end) } else { erase(&file, &range) }.map_err(failed)?;
                effort.has_read(CHUNK_BYTES)?;
            }
        }
        *files = used;
        Ok(())
    }
}
