//! Logs of format 2, which the release 21d23c1 wrote. Such a database has one group, and differs from format 3 only in
//! its format record, which names that group:
//!
//! ```text
//! key    b"format"
//! value  b"TGLG" | version u32 | group u64 | crc u32                    20 bytes
//! ```
//!
//! So the conversion replaces that record, in one atomic write. From then on the release refuses the log.

use std::{
    fs::{self, File, TryLockError},
    io,
    os::unix::fs::symlink,
    path::Path,
};

use super::{Options, RocksReader, database::Database};
use crate::{
    OpenError,
    codec::{self, FORMAT_KEY},
};

/// The release locks this file while it has the log open.
const LOCK_FILE: &str = "telegraft.lock";

/// The group that all such logs have.
pub const GROUP: u64 = 1;

/// Reads and verifies all of a log of format 2, without changing any of its files. RocksDB rewrites files when it opens
/// them, so this converts a copy in the new folder `copy`, which has links instead of the tables. Returns `None` if the
/// log has the current format.
///
/// # Errors
///
/// As for [`open`](super::open), and [`Store::group`](super::Store::group).
pub fn read(path: &Path, copy: &Path) -> Result<Option<RocksReader>, OpenError> {
    let failed = |action| move |source| OpenError::Io { path: path.into(), action, source };
    let lock = File::open(path.join(LOCK_FILE)).ok();
    if let Some(Err(TryLockError::WouldBlock)) = lock.as_ref().map(File::try_lock) {
        return Err(OpenError::Locked { path: path.into() });
    }
    copy_files(path, copy).map_err(failed("copying its files for a check"))?;
    let convert_and_open = || {
        if !convert(copy)? {
            return Ok(None);
        }
        let (store, _writer) = super::open(copy, Options::default())?;
        store.group(GROUP).map(Some)
    };
    // Damage is reported for the original folder, which is the one that the operator knows.
    convert_and_open().map_err(|error| match error {
        OpenError::Corrupt { source, .. } => OpenError::Corrupt { path: path.into(), source },
        other => other,
    })
}

/// Gives a log of format 2 the current format, durably. Returns `false` if it had that already.
///
/// # Errors
///
/// As for [`open`](super::open).
pub fn convert(path: &Path) -> Result<bool, OpenError> {
    let database = Database::open_any_format(path, &Options::default())?;
    let record = database.read_record(FORMAT_KEY)?.unwrap_or_default();
    if codec::decode_format(&record) != Ok(2) {
        return database.check_format().map(|()| false);
    }
    if record != format_record() {
        return Err(OpenError::corrupt(path, "the format record has a wrong checksum or group"));
    }
    database.write_format_record().map(|()| true)
}

/// The format record that every log of format 2 has.
fn format_record() -> Vec<u8> {
    let value = [&b"TGLG"[..], &2_u32.to_be_bytes(), &GROUP.to_be_bytes()].concat();
    let crc = crc32c::crc32c_append(crc32c::crc32c(FORMAT_KEY), &value);
    [&value[..], &crc.to_be_bytes()].concat()
}

/// Copies a log's files into the new folder `to`. Tables, which may be large, become symbolic links.
fn copy_files(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir(to)?;
    for item in fs::read_dir(from)? {
        let item = item?;
        let file = item.path();
        let new = to.join(item.file_name());
        if file.extension().is_some_and(|ending| ending == "sst") {
            // RocksDB never changes a table. A hard link would fail if the log has a disk of its own.
            // The link's target is the ordinary path, because an anchor would not outlast this process.
            symlink(std::path::absolute(telegraft_ports::anchor::name_of(&file))?, new)?;
        } else if file.is_file() {
            fs::copy(file, new)?;
        }
    }
    Ok(())
}
