//! Adds states to a store. A chunk is shared with an earlier state if that has the same bytes at the same offset: a
//! page's checksum depends on its number, so no other one could be equal.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use telegraft_ports::MachineFault;
use telegraft_sqlite::{
    CHUNK_BYTES, Image, PinnedCommit, WatchedFile,
    files::{file_fault, remove_database, sync_dir},
};

use super::{GapsByFile, LastComparison, Store};
use crate::{
    chunk,
    list::{ChunkList, ChunkLocation},
    state::State,
    throttle::IoThrottle,
};

/// The state with which a new one is compared.
pub(super) struct BaseState {
    pub state: Arc<State>,
    /// For each chunk of the new one, whether it may differ; `None` if all must be compared.
    changed: Option<Vec<bool>>,
}

impl BaseState {
    /// Whether a chunk is known to be the same in both states, without reading it. That never holds for the last chunk
    /// of either state, whose size may differ.
    pub(super) fn is_unchanged(&self, number: usize) -> bool {
        let is_known = |changed: &Vec<bool>| number + 1 < changed.len().min(self.state.chunks()) && !changed[number];
        self.changed.as_ref().is_some_and(is_known)
    }
}

impl Store {
    /// Stores a commit as the newest state. If `to` is given, its list gets that name too. Reads only the chunks that
    /// were written since the last state, if those are known, and writes only the chunks that differ.
    ///
    /// # Errors
    ///
    /// If the commit cannot be read, the state cannot be written, or the work is stopped.
    pub fn take(
        self: &Arc<Self>,
        pinned: &PinnedCommit,
        to: Option<&Path>,
        throttle: &mut IoThrottle<'_>,
    ) -> Result<Arc<State>, MachineFault> {
        let mut files = self.lock_files(throttle)?;
        let base = self.base_of(pinned)?;
        let list = self.write_chunks(&mut files, pinned, base, throttle)?;
        let id = match to {
            Some(to) => list.save(to).and_then(|id| self.link_newest(to).map(|()| id)),
            None => list.save(&self.newest_path()),
        }?;
        *self.last_comparison.lock() =
            Some(LastComparison { state: id, commit: pinned.marker(), differing: Vec::new() });
        self.register(list, id)
    }

    /// Makes `newest.state` another name of `list`. A link cannot replace a file, so it is made aside and renamed.
    fn link_newest(&self, list: &Path) -> Result<(), MachineFault> {
        let link = self.newest_path().with_extension("link");
        remove_database(&link)?;
        fs::hard_link(list, &link).map_err(|e| file_fault("link", list, e))?;
        self.continue_from(&link)
    }

    /// Stores any image as a state with its list at `to`. It shares what it can with `like`.
    ///
    /// # Errors
    ///
    /// As for [`Store::take`].
    pub fn add(
        self: &Arc<Self>,
        image: &dyn Image,
        like: &Arc<State>,
        to: &Path,
        throttle: &mut IoThrottle<'_>,
    ) -> Result<Arc<State>, MachineFault> {
        let mut files = self.lock_files(throttle)?;
        let list =
            self.write_chunks(&mut files, image, Some(BaseState { state: like.clone(), changed: None }), throttle)?;
        let id = list.save(to)?;
        self.register(list, id)
    }

    /// Moves a synced file with the chunks of these lists into the store, and saves each list at its path.
    pub(crate) fn adopt(&self, chunks: &Path, lists: Vec<(ChunkList, PathBuf)>) -> Result<(), MachineFault> {
        let mut files = self.files.lock();
        self.sweep_locked(&mut files, &mut IoThrottle::unthrottled())?;
        self.create_folder()?;
        self.note_garbage();
        let file = unused_file_number(&files);
        fs::rename(chunks, self.chunks_path(file)).map_err(|e| file_fault("rename", chunks, e))?;
        sync_dir(&self.folder())?;
        lists.into_iter().try_for_each(|(list, path)| ChunkList { file, ..list }.save(&path).map(drop))
    }

    /// About how many bytes of a file have changed since the last state; `None` if that is unknown. Does not use the
    /// disk.
    #[must_use]
    pub fn changed_bytes(&self, file: &WatchedFile) -> Option<u64> {
        let (commit, differing) =
            self.last_comparison.lock().as_ref().map(|last| (last.commit, last.differing.len()))?;
        Some(commit.changed_bytes(file)? + (differing * CHUNK_BYTES) as u64)
    }

    /// How many bytes [`Store::take`] would have to store, before their compression. Reads what may have
    /// changed, and remembers what has not.
    ///
    /// # Errors
    ///
    /// If the commit cannot be read.
    pub fn bytes_to_take(self: &Arc<Self>, pinned: &PinnedCommit) -> Result<u64, MachineFault> {
        let Some(base) = self.base_of(pinned)? else { return Ok(pinned.bytes()) };
        let mut differing = Vec::new();
        for number in (0..pinned.chunks()).filter(|number| !base.is_unchanged(*number)) {
            if !base.state.has_content(number, &pinned.chunk(number)?) {
                differing.push(number);
            }
        }
        let bytes = base.state.list.encoded_bytes() + (differing.len() * CHUNK_BYTES) as u64;
        // All chunks had to be read. Remember the result, so that the next comparison need not read them again.
        if base.changed.is_none() {
            *self.last_comparison.lock() =
                Some(LastComparison { state: base.state.id, commit: pinned.marker(), differing });
        }
        Ok(bytes)
    }

    /// The newest state, with the chunks in which this commit may differ from it; `None` if there is no sound state.
    pub(super) fn base_of(self: &Arc<Self>, pinned: &PinnedCommit) -> Result<Option<BaseState>, MachineFault> {
        let Some(state) = self.newest()? else { return Ok(None) };
        let changed = self.last_comparison.lock().as_ref().filter(|last| last.state == state.id).and_then(|last| {
            let mut changed = pinned.changed_since(last.commit)?;
            for number in &last.differing {
                *changed.get_mut(*number)? = true;
            }
            Some(changed)
        });
        Ok(Some(BaseState { state, changed }))
    }

    /// Writes and syncs the chunks that the base lacks. They are garbage until the list is saved.
    fn write_chunks(
        &self,
        files: &mut GapsByFile,
        image: &dyn Image,
        base: Option<BaseState>,
        throttle: &mut IoThrottle<'_>,
    ) -> Result<ChunkList, MachineFault> {
        self.sweep_locked(files, throttle)?;
        throttle.check_space(&self.machine_folder, if base.is_some() { 0 } else { image.bytes() })?;
        self.create_folder()?;
        self.note_garbage();
        let number = base.as_ref().map_or_else(|| unused_file_number(files), |base| base.state.list.file);
        let path = self.chunks_path(number);
        let gaps = files.entry(number).or_default();
        let failed = |error| file_fault("write", &path, error);
        let file = File::options().write(true).create(true).truncate(false).open(&path).map_err(failed)?;
        let file_bytes = file.metadata().map_err(failed)?.len();
        let mut places = Vec::with_capacity(image.chunks());
        for number in 0..image.chunks() {
            let base_place = base.as_ref().and_then(|base| base.state.list.places.get(number));
            // A chunk that lies beyond the end of a truncated file is lost, and must be written again.
            let base_place = base_place.filter(|place| place.range().end <= file_bytes);
            if let Some(place) = base_place
                && base.as_ref().is_some_and(|base| base.is_unchanged(number))
            {
                places.push(*place);
                continue;
            }
            let content = image.chunk(number)?;
            let hash = chunk::hash(&content);
            throttle.record_read(content.len())?;
            if let Some(place) = base_place.filter(|place| place.hash == hash) {
                places.push(*place);
                continue;
            }
            let stored = chunk::pack(&content)?;
            let offset = gaps.allocate(stored.len() as u64);
            file.write_all_at(&stored, offset).map_err(failed)?;
            throttle.record_write(&file, &path, stored.len())?;
            places.push(ChunkLocation { hash, offset, bytes: stored.len() as u32 });
        }
        file.sync_all().map_err(failed)?;
        if base.is_none() {
            sync_dir(&self.folder())?;
        }
        Ok(ChunkList { file: number, bytes: image.bytes(), places })
    }
}

/// A number for a new file of chunks. No list refers to it, not even a list whose file of chunks is lost.
fn unused_file_number(files: &GapsByFile) -> u64 {
    files.last_key_value().map_or(0, |(number, _)| *number).wrapping_add(1)
}
