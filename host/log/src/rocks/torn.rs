//! Cuts off what a power loss has left of unsynced writes, before RocksDB reads its files. Damage is refused instead.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

use super::{
    manifest,
    records::Flaw,
    synced::{SyncPosition, write_ahead_files},
    wal,
};
use crate::OpenError;

/// The torn end of a file.
pub(super) struct TornEnd {
    file: PathBuf,
    offset: u64,
    bytes: Vec<u8>,
}

impl TornEnd {
    /// The part of a file's `bytes` from `offset` on; `None` if that is empty.
    fn from_offset(file: PathBuf, mut bytes: Vec<u8>, offset: usize) -> Option<Self> {
        (offset < bytes.len()).then(|| Self { file, offset: offset as u64, bytes: bytes.split_off(offset) })
    }

    /// Removes the end from its file, durably.
    pub(super) fn cut_off(&self) -> io::Result<()> {
        let offset = self.offset;
        let bytes = self.bytes.len();
        tracing::warn!(file = %self.file.display(), offset, bytes, "an incomplete write at the end of the log is dropped");
        let file = File::options().write(true).open(&self.file)?;
        file.set_len(offset)?;
        file.sync_all()
    }

    /// Undoes [`Self::cut_off`].
    pub(super) fn put_back(&self) -> io::Result<()> {
        File::options().write(true).open(&self.file)?.write_all_at(&self.bytes, self.offset)
    }
}

/// Finds the torn ends of the files in a database's folder, and changes nothing. They must be cut off in the order of
/// the result, newest first: if that is interrupted, no write is left without the writes before it.
pub(super) fn find(folder: &Path) -> Result<Vec<TornEnd>, OpenError> {
    let unreadable = |source| OpenError::Io { path: folder.into(), action: "reading its files", source };
    // Their size is limited by `Options::wal_bytes_max`, in practice to a few memtables.
    let read = |(number, path): (u64, PathBuf)| fs::read(&path).map(|bytes| wal::WalFile { number, path, bytes });
    let files = write_ahead_files(folder).and_then(|files| files.into_iter().map(read).collect::<io::Result<Vec<_>>>());
    let files = files.map_err(unreadable)?;
    let synced = SyncPosition::read(folder).map_err(unreadable)?;
    let manifest = manifest::current_number(folder);
    let oldest = files.first().map(|file| file.number);

    let records_syncs = manifest == Some(synced.manifest);
    let lengths = wal::lengths_to_keep(&files, synced, records_syncs);
    let lengths = lengths.map_err(|damage| OpenError::corrupt(folder, damage))?;
    let newest_first = files.into_iter().zip(lengths).rev();
    let mut ends: Vec<_> =
        newest_first.filter_map(|(file, kept)| TornEnd::from_offset(file.path, file.bytes, kept)).collect();

    // If the manifest cannot be read, RocksDB reports that when it opens the database.
    if let Some(path) = manifest.map(|number| manifest::path(folder, number))
        && let Ok(bytes) = fs::read(&path)
    {
        let kept = manifest::length_to_keep(&bytes, oldest).map_err(|Flaw { offset, reason, .. }| {
            let name = path.file_name().unwrap_or_default().display();
            OpenError::corrupt(folder, format!("the list of files, {name}, at byte {offset}: {reason}"))
        })?;
        ends.extend(TornEnd::from_offset(path, bytes, kept));
    }
    Ok(ends)
}
