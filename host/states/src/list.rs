//! The file of a state: the list of its chunks. Numbers are little-endian.
//!
//! | bytes | what |
//! |---|---|
//! | 8 | `TGSTATE1` |
//! | 8 | the number of the file that has its chunks |
//! | 8 | the size of the database |
//! | 32 for each chunk | its [hash](crate::chunk::Hash), and the offset (8) and size (4) of its stored form |
//! | 32 | the BLAKE3 of all before |

use std::{
    fs::{self, File},
    io::{self, Read, Write},
    ops::Range,
    path::Path,
    thread,
    time::Duration,
};

use nix::errno::Errno;
use telegraft_ports::{FaultKind, MachineFault};
use telegraft_sqlite::{
    CHUNK_BYTES,
    files::{file_fault, sync_dir, with_suffix},
    sync_in_steps,
};

use crate::chunk::{Hash, STORED_BYTES_MAX};

const MAGIC: [u8; 8] = *b"TGSTATE1";
const HEAD_BYTES: usize = 24;
const PLACE_BYTES: usize = 32;
/// Number of places that are read or written at a time.
const PLACES_PER_STEP: usize = 2_048;
/// No file is larger.
const OFFSET_MAX: u64 = 1 << 60;

/// The checksum of a list, which also serves as its identity.
pub(crate) type ListId = [u8; 32];

/// Where a chunk is stored.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct ChunkLocation {
    pub hash: Hash,
    pub offset: u64,
    pub bytes: u32,
}

impl ChunkLocation {
    pub(crate) fn range(&self) -> Range<u64> {
        self.offset..self.offset + u64::from(self.bytes)
    }

    /// Decodes a chunk's hash, offset and stored size. `None` if `encoded` is too short, or if the offset or the size
    /// is beyond what a store can have.
    fn decode(encoded: &[u8]) -> Option<ChunkLocation> {
        let (hash, rest) = encoded.split_first_chunk()?;
        let offset = u64::from_le_bytes(*rest.first_chunk()?);
        let bytes = u32::from_le_bytes(*rest.last_chunk()?);
        (offset < OFFSET_MAX && bytes as usize <= STORED_BYTES_MAX).then_some(ChunkLocation {
            hash: *hash,
            offset,
            bytes,
        })
    }
}

/// The content of a state's file.
pub(crate) struct ChunkList {
    /// The number of the file that has the chunks. In a bundle, the state's label.
    pub file: u64,
    /// The size of the database.
    pub bytes: u64,
    /// The place of each chunk, by its number.
    pub places: Vec<ChunkLocation>,
}

/// The result of reading a list's file.
pub(crate) enum LoadResult {
    Sound(ChunkList, ListId),
    /// It is missing, or has wrong bytes.
    Damaged,
    /// The disk has failed to read it, and may succeed later.
    Unreadable(MachineFault),
}

impl ChunkList {
    pub(crate) fn encoded_bytes(&self) -> u64 {
        (HEAD_BYTES + self.places.len() * PLACE_BYTES + size_of::<ListId>()) as u64
    }

    /// Writes the list in pieces of bounded size, and returns its checksum.
    pub(crate) fn encode(&self, to: &mut impl Write) -> io::Result<ListId> {
        let mut hasher = blake3::Hasher::new();
        let mut buffer = [MAGIC, self.file.to_le_bytes(), self.bytes.to_le_bytes()].concat();
        for place in &self.places {
            buffer.extend_from_slice(&place.hash);
            buffer.extend_from_slice(&place.offset.to_le_bytes());
            buffer.extend_from_slice(&place.bytes.to_le_bytes());
            if buffer.len() >= PLACES_PER_STEP * PLACE_BYTES {
                hasher.update(&buffer);
                to.write_all(&buffer)?;
                buffer.clear();
            }
        }
        let id = *hasher.update(&buffer).finalize().as_bytes();
        buffer.extend_from_slice(&id);
        to.write_all(&buffer).map(|()| id)
    }

    /// Reads a list, and nothing after it.
    pub(crate) fn decode(from: &mut impl Read) -> io::Result<(ChunkList, ListId)> {
        let mut hasher = blake3::Hasher::new();
        let mut head = [[0; 8]; HEAD_BYTES / 8];
        from.read_exact(head.as_flattened_mut())?;
        hasher.update(head.as_flattened());
        let mut list =
            ChunkList { file: u64::from_le_bytes(head[1]), bytes: u64::from_le_bytes(head[2]), places: Vec::new() };
        let count = list.bytes.div_ceil(CHUNK_BYTES as u64) as usize;
        while head[0] == MAGIC && list.places.len() < count {
            let mut buffer = vec![0; (count - list.places.len()).min(PLACES_PER_STEP) * PLACE_BYTES];
            from.read_exact(&mut buffer)?;
            hasher.update(&buffer);
            for encoded in buffer.chunks(PLACE_BYTES) {
                list.places.push(ChunkLocation::decode(encoded).ok_or(io::ErrorKind::InvalidData)?);
            }
        }
        let mut id = ListId::default();
        from.read_exact(&mut id)?;
        if head[0] == MAGIC && hasher.finalize() == id {
            Ok((list, id))
        } else {
            Err(io::ErrorKind::InvalidData.into())
        }
    }

    pub(crate) fn load(path: &Path) -> Result<(ChunkList, ListId), MachineFault> {
        read_with_retries(path, || ChunkList::decode(&mut File::open(path)?))
    }

    /// Like [`ChunkList::load`], but tells a list that the disk cannot read from one that is damaged or missing.
    pub(crate) fn try_load(path: &Path) -> Result<LoadResult, MachineFault> {
        match with_retries(|| ChunkList::decode(&mut File::open(path)?)) {
            Ok((list, id)) => Ok(LoadResult::Sound(list, id)),
            Err(error) if is_disk_error(&error) => Ok(LoadResult::Unreadable(file_fault("read", path, error))),
            Err(error) => none_if_damaged::<()>(Err(read_fault(path, error))).map(|_| LoadResult::Damaged),
        }
    }

    /// Replaces the file at `path`, durably.
    pub(crate) fn save(&self, path: &Path) -> Result<ListId, MachineFault> {
        let new = with_suffix(path, ".new");
        let save = || {
            let id = self.encode(&mut File::create(&new)?)?;
            sync_in_steps(&new)?;
            fs::rename(&new, path).map(|()| id)
        };
        let id = save().map_err(|e| file_fault("write", path, e))?;
        sync_dir(path.parent().unwrap_or(path)).map(|()| id)
    }
}

pub(crate) fn damaged_file(path: &Path, why: &str) -> MachineFault {
    MachineFault::new(format!("{} is damaged: {why}", path.display())).with_kind(FaultKind::Damaged)
}

/// Converts an error of reading a file that a state needs. A missing, short or corrupt file counts as damaged.
pub(crate) fn read_fault(path: &Path, error: io::Error) -> MachineFault {
    match error.kind() {
        io::ErrorKind::NotFound => damaged_file(path, "it is missing"),
        io::ErrorKind::UnexpectedEof => damaged_file(path, "it is too short"),
        io::ErrorKind::InvalidData => damaged_file(path, "it does not fit its checksum"),
        _ => file_fault("read", path, error),
    }
}

/// Reads from a file that a state needs, with retries after `EIO`. If the third attempt fails with `EIO` too, the file
/// counts as damaged, as by a bad sector.
pub(crate) fn read_with_retries<T>(path: &Path, read: impl FnMut() -> io::Result<T>) -> Result<T, MachineFault> {
    with_retries(read).map_err(|error| {
        if is_disk_error(&error) { damaged_file(path, "the disk cannot read it") } else { read_fault(path, error) }
    })
}

fn with_retries<T>(mut read: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    for pause_ms in [100, 1_000] {
        match read() {
            Err(error) if is_disk_error(&error) => thread::sleep(Duration::from_millis(pause_ms)),
            result => return result,
        }
    }
    read()
}

fn is_disk_error(error: &io::Error) -> bool {
    error.raw_os_error() == Some(Errno::EIO as i32)
}

/// Turns the fault of a damaged or missing file into `Ok(None)`. Other faults remain errors.
pub(crate) fn none_if_damaged<T>(read: Result<T, MachineFault>) -> Result<Option<T>, MachineFault> {
    match read {
        Err(fault) if fault.kind == FaultKind::Damaged => Ok(None),
        read => read.map(Some),
    }
}
