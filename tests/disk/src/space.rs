//! How much of a disk a data folder takes, and how much of a write fits into the rest. Files take whole blocks, and a
//! file with several names counts once.

use std::{
    collections::BTreeSet,
    fs::{self, Metadata},
    os::unix::fs::MetadataExt as _,
    path::Path,
};

/// The unit in which files take space.
pub const BLOCK_BYTES: u64 = 4096;
/// The `f_fsid` with which `statvfs` describes a disk that has a capacity. Other preloaded libraries recognize it.
pub const FILE_SYSTEM_ID: u64 = 0x7467_6469_736b;
/// The unit of `st_blocks`.
const STAT_BLOCK_BYTES: u64 = 512;

/// The space that a file takes. Holes take none, and neither does space that is reserved beyond the file's end.
pub fn file_bytes(file: &Metadata) -> u64 {
    file.len().min(file.blocks() * STAT_BLOCK_BYTES).next_multiple_of(BLOCK_BYTES)
}

/// How many bytes can be written into a file at `offset` while the disk has `free_bytes`.
pub fn writable_bytes(file: &Metadata, offset: u64, free_bytes: u64) -> u64 {
    let first_block = offset - offset % BLOCK_BYTES;
    let file_end = file.len().next_multiple_of(BLOCK_BYTES);
    // The places of a file's holes are unknown, so each block of such a file may be a new one.
    let has_holes = file_bytes(file) < file_end;
    let first_new_block = if has_holes { first_block } else { first_block.max(file_end) };
    first_new_block.saturating_add(free_bytes - free_bytes % BLOCK_BYTES).saturating_sub(offset)
}

/// The space that the files in a data folder take. The host may be running, so files that vanish are skipped.
pub(crate) fn folder_bytes(data: &Path) -> u64 {
    let mut folders = vec![data.to_owned()];
    let mut seen_inodes = BTreeSet::new();
    let mut total_bytes = 0;
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
            let path = entry.path();
            let Ok(metadata) = entry.metadata() else { continue };
            if !path.strip_prefix(data).is_ok_and(takes_space) {
                continue;
            }
            if metadata.is_dir() {
                folders.push(path);
            } else if metadata.is_file() && seen_inodes.insert(metadata.ino()) {
                total_bytes += file_bytes(&metadata);
            }
        }
    }
    total_bytes
}

/// The space of the files that this process has removed from a data folder and still has open, such as SQLite's
/// temporary files.
pub(crate) fn removed_bytes(data: &Path) -> u64 {
    let descriptors = fs::read_dir("/proc/self/fd").into_iter().flatten().flatten().map(|entry| entry.path());
    let in_folder = descriptors.filter(|link| fs::read_link(link).is_ok_and(|path| path.starts_with(data)));
    let mut seen_inodes = BTreeSet::new();
    in_folder
        .filter_map(|link| fs::metadata(link).ok())
        .filter(|file| file.is_file() && file.nlink() == 0 && seen_inodes.insert(file.ino()))
        .map(|file| file_bytes(&file))
        .sum()
}

/// Whether a path within the data folder counts. Other processes write the cache of compiled modules. The length of
/// RocksDB's text log depends on process ids, so it would make two runs of a seed differ.
pub(crate) fn takes_space(path: &Path) -> bool {
    !path.starts_with("modules") && !path.to_string_lossy().starts_with("log/LOG")
}

#[cfg(test)]
mod tests {
    use std::{fs::File, io};

    use super::*;

    #[test]
    fn a_folder_takes_the_blocks_of_its_files_once_and_without_their_holes() -> io::Result<()> {
        let folder = tempfile::tempdir()?;
        let data = folder.path().canonicalize()?;
        fs::create_dir(data.join("log"))?;
        fs::write(data.join("log/LOG"), "does not count")?;
        fs::write(data.join("log/1.log"), [1; 5_000])?;
        fs::hard_link(data.join("log/1.log"), data.join("link"))?;
        File::create(data.join("holes"))?.set_len(1 << 20)?;
        assert_eq!(folder_bytes(&data), 2 * BLOCK_BYTES);
        Ok(())
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn a_removed_file_takes_space_until_it_is_closed() -> io::Result<()> {
        let folder = tempfile::tempdir()?;
        let data = folder.path().canonicalize()?;
        fs::write(data.join("sort"), [1; 5_000])?;
        let file = File::open(data.join("sort"))?;
        assert_eq!(removed_bytes(&data), 0);
        fs::remove_file(data.join("sort"))?;
        assert_eq!(removed_bytes(&data), 2 * BLOCK_BYTES);
        drop(file);
        assert_eq!(removed_bytes(&data), 0);
        Ok(())
    }

    #[test]
    fn a_full_disk_takes_only_writes_into_the_blocks_that_a_file_has() -> io::Result<()> {
        let file = tempfile::NamedTempFile::new()?;
        fs::write(&file, [1; 5_000])?;
        let metadata = fs::metadata(&file)?;
        assert_eq!(writable_bytes(&metadata, 0, 0), 8_192);
        assert_eq!(writable_bytes(&metadata, 5_000, 0), 3_192);
        assert_eq!(writable_bytes(&metadata, 8_192, BLOCK_BYTES - 1), 0);
        assert_eq!(writable_bytes(&metadata, 81_920, BLOCK_BYTES), BLOCK_BYTES);
        Ok(())
    }
}
