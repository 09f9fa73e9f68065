//! The folder `outcomes` of a machine: the [records](OutcomeRecord) of the entries that are still in its log. They are
//! on disk because an entry may be archived hours after it was applied, and after a restart of the host.
//!
//! They are not in the machine's database, because each commit would write a further page, snapshots would grow, and
//! a further table would change what SQLite charges for a change of the schema.
//!
//! A file is named by the index of its first entry, in 20 digits, and has consecutive entries. It counts only up to the
//! first entry of the next file. Numbers are big-endian.
//!
//! | bytes | what |
//! |---|---|
//! | 8 | `TGOUTCM1` |
//! | | then a block for each commit: |
//! | 4 | the length of its records |
//! | that many | a record for each entry |
//! | 8 | the beginning of the BLAKE3 of the block's first index (8 bytes) and its records |
//!
//! A block is written before its commit, so a killed host lacks no record. Nothing is synced, and no failure stops the
//! machine: a file ends at its first unsound block, and the entries after that have no records.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    ops::RangeInclusive,
    path::{Path, PathBuf},
};

use bytes::{Buf as _, BufMut as _, Bytes};
use telegraft_raft::Index;

use super::record::OutcomeRecord;

const FOLDER: &str = "outcomes";
const MAGIC: &[u8; 8] = b"TGOUTCM1";
const CHECKSUM_BYTES: usize = 8;
/// Size at which a file gets no further block, in bytes. Files are read and removed whole.
const FULL_BYTES: usize = 128 << 10;

/// The folder with the records of one machine.
#[derive(Clone, Debug)]
pub struct OutcomeFolder {
    path: PathBuf,
}

/// The sound blocks at the beginning of a file.
struct FileContent {
    records: Vec<OutcomeRecord>,
    /// The size of the file; `None` if it has anything after those blocks, or cannot be read.
    sound_bytes: Option<usize>,
}

/// The file to which a writer appends.
struct NewestFile {
    path: PathBuf,
    bytes: usize,
    /// The entry after its last one.
    next_index: Index,
}

/// Adds records to an [`OutcomeFolder`]. It keeps no file open, because a host may have thousands of machines.
pub(crate) struct OutcomeWriter {
    folder: OutcomeFolder,
    /// `None` before the first write, and after a failed one.
    newest: Option<NewestFile>,
    /// Whether the last write has failed. Only the first failure in a row is logged.
    is_failing: bool,
}

impl OutcomeFolder {
    /// The records of the machine in the folder `machine`.
    #[must_use]
    pub fn new(machine: &Path) -> Self {
        Self { path: machine.join(FOLDER) }
    }

    /// The record of each of these applied entries; `None` where this host has none.
    #[must_use]
    pub fn read(&self, entries: RangeInclusive<Index>) -> Vec<Option<OutcomeRecord>> {
        let (first, last) = entries.into_inner();
        let mut records = vec![None; (last + 1).saturating_sub(first) as usize];
        let starts = self.first_indexes();
        for (position, &start) in starts.iter().enumerate() {
            let end = starts.get(position + 1).map_or(last, |next| last.min(next - 1));
            if end < first.max(start) {
                continue;
            }
            for (index, record) in (start..=end).zip(self.read_file(start).records) {
                if let Some(place) = index.checked_sub(first).and_then(|offset| records.get_mut(offset as usize)) {
                    *place = Some(record);
                }
            }
        }
        records
    }

    /// Removes the files that have only entries before `index`. The next call removes those that this one cannot.
    pub fn remove_before(&self, index: Index) {
        for &[start, next] in self.first_indexes().array_windows() {
            if next <= index {
                let _ = fs::remove_file(self.file(start));
            }
        }
    }

    /// The first index of each file, sorted.
    fn first_indexes(&self) -> Vec<Index> {
        let files = fs::read_dir(&self.path).into_iter().flatten().flatten();
        let numbers = files.filter_map(|file| file.file_name().to_str()?.parse::<i64>().ok());
        let mut starts: Vec<Index> = numbers.filter(|start| *start > 0).map(i64::unsigned_abs).collect();
        starts.sort_unstable();
        starts
    }

    fn file(&self, start: Index) -> PathBuf {
        self.path.join(format!("{start:020}"))
    }

    fn read_file(&self, start: Index) -> FileContent {
        let mut content = FileContent { records: Vec::new(), sound_bytes: None };
        let bytes = Bytes::from(fs::read(self.file(start)).unwrap_or_default());
        if !bytes.starts_with(MAGIC) {
            return content;
        }
        let mut rest = bytes.slice(MAGIC.len()..);
        while !rest.is_empty() {
            let Some(records) = take_block(&mut rest, start + content.records.len() as u64) else { return content };
            content.records.extend(records);
        }
        content.sound_bytes = Some(bytes.len());
        content
    }

    /// The newest file, if it is sound. A restart continues it, so that an idle machine does not collect files.
    fn newest_file(&self) -> Option<NewestFile> {
        let start = *self.first_indexes().last()?;
        let FileContent { records, sound_bytes } = self.read_file(start);
        Some(NewestFile { path: self.file(start), bytes: sound_bytes?, next_index: start + records.len() as u64 })
    }

    /// Creates the file that begins at `start`. Later files are removed: their entries are being applied again, and the
    /// state from which they came may have been wrong.
    fn begin_file(&self, start: Index) -> io::Result<NewestFile> {
        match fs::create_dir(&self.path) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        for later in self.first_indexes().into_iter().filter(|other| *other > start) {
            fs::remove_file(self.file(later))?;
        }
        let path = self.file(start);
        fs::write(&path, MAGIC)?;
        Ok(NewestFile { path, bytes: MAGIC.len(), next_index: start })
    }
}

impl OutcomeWriter {
    pub fn new(folder: OutcomeFolder) -> Self {
        Self { folder, newest: None, is_failing: false }
    }

    /// Stores the records of the consecutive entries from `first` on, in the place of any earlier ones from there on.
    pub fn write(&mut self, first: Index, records: &[OutcomeRecord]) {
        let written = self.append_block(first, records);
        if let Err(error) = &written
            && !self.is_failing
        {
            tracing::warn!(index = first, %error, "the outcomes of entries cannot be recorded, so their archive will lack them");
        }
        self.is_failing = written.is_err();
    }

    fn append_block(&mut self, first: Index, records: &[OutcomeRecord]) -> io::Result<()> {
        let mut newest = match self.newest.take().or_else(|| self.folder.newest_file()) {
            Some(newest) if newest.next_index == first && newest.bytes < FULL_BYTES => newest,
            _ => self.folder.begin_file(first)?,
        };
        let block = encode_block(first, records);
        File::options().append(true).open(&newest.path)?.write_all(&block)?;
        newest.bytes += block.len();
        newest.next_index += records.len() as u64;
        self.newest = Some(newest);
        Ok(())
    }
}

fn encode_block(first: Index, records: &[OutcomeRecord]) -> Vec<u8> {
    let mut encoded = Vec::new();
    for record in records {
        OutcomeRecord::encode(Some(record), &mut encoded);
    }
    let mut block = Vec::with_capacity(size_of::<u32>() + encoded.len() + CHECKSUM_BYTES);
    block.put_u32(encoded.len() as u32);
    block.put_slice(&encoded);
    block.put_slice(&checksum(first, &encoded));
    block
}

/// Takes the block that begins at the entry `first` from the front of `rest`; `None` if it is not sound.
fn take_block(rest: &mut Bytes, first: Index) -> Option<Vec<OutcomeRecord>> {
    let length = rest.try_get_u32().ok()? as usize;
    if rest.len() < length + CHECKSUM_BYTES {
        return None;
    }
    let mut encoded = rest.split_to(length);
    if *rest.split_to(CHECKSUM_BYTES) != checksum(first, &encoded) {
        return None;
    }
    let mut records = Vec::new();
    while !encoded.is_empty() {
        records.push(OutcomeRecord::decode(&mut encoded).ok()??);
    }
    Some(records)
}

fn checksum(first: Index, encoded: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let hash = blake3::Hasher::new().update(&first.to_be_bytes()).update(encoded).finalize();
    hash.as_bytes().first_chunk().copied().unwrap_or_default()
}
