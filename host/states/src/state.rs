//! [`State`]: reads the chunks of a list, checks each against its hash, and mends one.

use std::{
    fs::File,
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::PathBuf,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
};

use parking_lot::Mutex;
use telegraft_ports::MachineFault;
use telegraft_sqlite::{CHUNK_BYTES, Image, files::file_fault};

use crate::{
    chunk::{self, ChunkId},
    images::read_by_chunks,
    list::{ChunkList, ListId, damaged_file, read_fault, read_with_retries},
};

/// A database as of one commit. Its chunks stay while this exists, even if its file is removed.
pub struct State {
    pub(crate) list: ChunkList,
    pub(crate) id: ListId,
    /// The file of chunks, and its path.
    file: File,
    path: PathBuf,
    /// The chunk that was read last, with its number. SQLite reads a page at a time.
    cached_chunk: Mutex<Option<(usize, Vec<u8>)>>,
    /// The store's flag that asks for a sweep. A sweep puts it here if no list on the disk names this state any more,
    /// so that its chunks were kept only because it is open. Dropping the state then raises the flag.
    pub(crate) garbage_flag: OnceLock<Arc<AtomicBool>>,
    /// Keeps the store alive. Only the store knows that this state is open, and a new one would free its chunks.
    _store: Arc<dyn Send + Sync>,
}

impl State {
    /// Opens the file of chunks at `path`, for the state with this list and checksum.
    pub(crate) fn new(
        list: ChunkList,
        id: ListId,
        path: PathBuf,
        store: Arc<dyn Send + Sync>,
    ) -> Result<State, MachineFault> {
        let file = File::options().read(true).write(true).open(&path).map_err(|e| read_fault(&path, e))?;
        Ok(State { list, id, file, path, cached_chunk: Mutex::default(), garbage_flag: OnceLock::new(), _store: store })
    }

    /// Whether its file of chunks still has a name.
    pub(crate) fn has_file(&self) -> bool {
        self.file.metadata().is_ok_and(|file| file.nlink() > 0)
    }

    pub(crate) fn read_stored(&self, offset: u64, to: &mut [u8]) -> Result<(), MachineFault> {
        read_with_retries(&self.path, || self.file.read_exact_at(to, offset))
    }

    /// What a chunk should contain; `None` beyond the end of the database.
    pub(crate) fn chunk_id(&self, number: usize) -> Option<ChunkId> {
        let hash = self.list.places.get(number)?.hash;
        let bytes_left = self.list.bytes.saturating_sub(number as u64 * CHUNK_BYTES as u64);
        Some(ChunkId { number, bytes: bytes_left.min(CHUNK_BYTES as u64) as usize, hash })
    }

    /// Whether a chunk has this content.
    pub(crate) fn has_content(&self, number: usize, chunk: &[u8]) -> bool {
        self.list.places.get(number).is_some_and(|place| place.hash == chunk::hash(chunk))
    }

    /// What is stored for a chunk, even if that does not fit its hash; `None` if it cannot be read or decompressed.
    pub(crate) fn unchecked_chunk(&self, number: usize) -> Option<Vec<u8>> {
        let place = self.list.places.get(number)?;
        let mut stored = vec![0; place.bytes as usize];
        self.file.read_exact_at(&mut stored, place.offset).ok()?;
        chunk::unpack_unchecked(&stored)
    }

    /// Whether both states read a chunk from the same bytes of the disk.
    pub(crate) fn shares_chunk(&self, other: &State, number: usize) -> bool {
        self.path == other.path && self.list.places.get(number) == other.list.places.get(number)
    }

    /// Overwrites a damaged chunk in place, which mends all states that share it. `chunk` must be the
    /// [right content](State::has_content). Returns false, and writes nothing, if it compresses to another size than
    /// the original did, as it may with another version of Zstandard.
    pub(crate) fn mend(&self, number: usize, chunk: &[u8]) -> Result<bool, MachineFault> {
        let stored = chunk::pack(chunk)?;
        let Some(place) = self.list.places.get(number).filter(|place| place.bytes as usize == stored.len()) else {
            return Ok(false);
        };
        self.file.write_all_at(&stored, place.offset).map_err(|e| file_fault("write", &self.path, e))?;
        Ok(true)
    }

    pub(crate) fn sync(&self) -> Result<(), MachineFault> {
        self.file.sync_data().map_err(|e| file_fault("sync", &self.path, e))
    }
}

impl Image for State {
    fn bytes(&self) -> u64 {
        self.list.bytes
    }

    fn chunk(&self, number: usize) -> Result<Vec<u8>, MachineFault> {
        let Some(place) = self.list.places.get(number) else { return Ok(Vec::new()) };
        let mut stored = vec![0; place.bytes as usize];
        self.read_stored(place.offset, &mut stored)?;
        let why = || damaged_file(&self.path, &format!("the chunk at byte {} does not fit its checksum", place.offset));
        chunk::unpack(&stored, &place.hash).ok_or_else(why)
    }

    fn read(&self, offset: u64, to: &mut [u8]) -> Result<(), MachineFault> {
        let mut last = self.cached_chunk.lock();
        read_by_chunks(offset, to, |number, within, part| {
            let chunk = match last.take() {
                Some((cached_number, chunk)) if cached_number == number => chunk,
                _ => self.chunk(number)?,
            };
            let (_, chunk) = last.insert((number, chunk));
            let bytes = chunk.get(within..within + part.len());
            part.copy_from_slice(
                bytes.ok_or_else(|| damaged_file(&self.path, "a page lies beyond the end of a state"))?,
            );
            Ok(())
        })
    }
}

impl Drop for State {
    fn drop(&mut self) {
        if let Some(has_garbage) = self.garbage_flag.get() {
            has_garbage.store(true, SeqCst);
        }
    }
}
