//! Database files and the files that SQLite keeps next to them: removal and syncing.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use telegraft_ports::{ErrorWithAdvice, FaultKind, MachineFault};

/// Suffixes of the files that SQLite may leave next to a database file.
const SUFFIXES: [&str; 4] = ["", "-wal", "-shm", "-journal"];

/// Removes a database file and the files that SQLite keeps next to it, if they exist.
pub fn remove_database(path: &Path) -> Result<(), MachineFault> {
    SUFFIXES.iter().try_for_each(|suffix| remove(&with_suffix(path, suffix)))
}

/// Removes a file, if it exists.
fn remove(path: &Path) -> Result<(), MachineFault> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(file_fault("remove", path, error)),
        _ => Ok(()),
    }
}

/// `path` with a suffix appended to its name.
pub fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    PathBuf::from(name)
}

/// Syncs a folder, so that renamed and removed files in it survive a power loss.
pub fn sync_dir(dir: &Path) -> Result<(), MachineFault> {
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(|e| file_fault("sync", dir, e))
}

/// The fault for a file that could not be used.
pub fn file_fault(doing: &str, path: &Path, error: io::Error) -> MachineFault {
    let advice = "Check the disk's free space, its health and this user's permissions";
    let is_full = matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded);
    // A failed sync may have lost earlier writes, so waiting for space would not be enough.
    let kind = if is_full && doing != "sync" { FaultKind::NoSpace } else { FaultKind::Other };
    MachineFault::new(format!("cannot {doing} {}", path.display()))
        .with_kind(kind)
        .caused_by(ErrorWithAdvice::new(error, advice))
}
