//! The file `telegraft.synced`, which says how far the write-ahead files were synced. Damage before that place concerns
//! acknowledged writes, whatever it looks like.
//!
//! ```text
//! manifest u64 | file u64 | length u64 | crc u32            big-endian; crc is CRC-32C of the bytes before it
//! ```
//!
//! It is overwritten after each sync of the log, but is itself synced only when the log is opened. So it is exact after
//! the end of a process, may be behind after a power loss, and is never ahead. Versions without this file ignore it.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

use super::manifest;

const NAME: &str = "telegraft.synced";

/// The content of the file. By default, nothing is known to be synced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct SyncPosition {
    /// The number of RocksDB's manifest when the log was opened. Each opening begins a new manifest. So if the number
    /// is out of date, a version that does not write this file has opened the log since.
    pub(super) manifest: u64,
    /// The number of a write-ahead file. All older ones are synced completely.
    pub(super) file: u64,
    /// The number of its bytes that are synced.
    pub(super) length: u64,
}

impl SyncPosition {
    /// Reads the file in a log's folder. If it is missing or damaged, nothing is known to be synced.
    pub(super) fn read(folder: &Path) -> io::Result<Self> {
        match fs::read(folder.join(NAME)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::default()),
            bytes => Ok(Self::decode(&bytes?).unwrap_or_default()),
        }
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let ([manifest, file, length], _) = bytes.as_chunks() else { return None };
        let [manifest, file, length] = [*manifest, *file, *length].map(u64::from_be_bytes);
        // Encoding the numbers again verifies the checksum and the length.
        Some(Self { manifest, file, length }).filter(|synced| synced.encode() == bytes)
    }

    fn encode(self) -> [u8; 28] {
        let mut bytes = [0; 28];
        let (numbers, crc) = bytes.split_at_mut(24);
        numbers.copy_from_slice([self.manifest, self.file, self.length].map(u64::to_be_bytes).as_flattened());
        crc.copy_from_slice(&crc32c::crc32c(numbers).to_be_bytes());
        bytes
    }
}

/// Keeps the file `telegraft.synced` up to date.
pub(super) struct SyncRecorder {
    folder: PathBuf,
    file: File,
    synced: SyncPosition,
    /// The path of the write-ahead file that `synced` names.
    newest_wal_path: PathBuf,
}

impl SyncRecorder {
    /// Begins the file for a database that was just opened, and has no unsynced writes.
    pub(super) fn begin(folder: &Path) -> io::Result<Self> {
        // The file must not name a write-ahead file that a power loss could remove.
        File::open(folder)?.sync_all()?;
        let file = File::options().write(true).create(true).truncate(true).open(folder.join(NAME))?;
        let synced =
            SyncPosition { manifest: manifest::current_number(folder).unwrap_or(0), ..SyncPosition::default() };
        let mut recorder = Self { folder: folder.into(), file, synced, newest_wal_path: PathBuf::new() };
        recorder.record()?;
        recorder.file.sync_data()?;
        Ok(recorder)
    }

    /// Records that everything in the write-ahead files is synced. Nothing may be written to them meanwhile.
    pub(super) fn record(&mut self) -> io::Result<()> {
        let mut length = fs::metadata(&self.newest_wal_path).map_or(0, |file| file.len());
        if length <= self.synced.length {
            // The known file has not grown or is gone, so RocksDB may have begun another one.
            let (number, path) = write_ahead_files(&self.folder)?.pop().ok_or(io::ErrorKind::NotFound)?;
            length = fs::metadata(&path)?.len();
            self.synced.file = number;
            self.newest_wal_path = path;
        }
        self.synced.length = length;
        self.file.write_all_at(&self.synced.encode(), 0)
    }
}

/// The numbers and paths of the write-ahead files in a database's folder, the oldest first.
pub(super) fn write_ahead_files(folder: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let mut files = Vec::new();
    for item in fs::read_dir(folder)? {
        let item = item?;
        let number = item.file_name().to_str().and_then(|name| name.strip_suffix(".log")?.parse::<u64>().ok());
        files.extend(number.map(|number| (number, item.path())));
    }
    files.sort();
    Ok(files)
}
