//! Snapshots as bytes, which are small or in a simulation, and the database of a snapshot beside the machine's own.
//! [`super::restore`] replaces a machine's state by it.
//!
//! # Format
//!
//! | bytes | what |
//! |---|---|
//! | 0 to 8 | `TGSNAP01` |
//! | 8 to 16 | applied index, little-endian |
//! | 16 to 24 | number of bytes of the database, little-endian |
//! | 24 to 56 | SHA-256 over bytes 0 to 24 and the database |
//! | from 56 | the database: a SQLite file without a WAL |
//!
//! The checksum finds damage at once, also in older databases, whose pages have none.

use std::{
    fs::{self, File},
    io::Write,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use prost::Message;
use rusqlite::{Connection, params};
use sha2::{Digest as _, Sha256};
use telegraft_ports::{MachineFault, conf_state};
use telegraft_raft::{Index, Snapshot, SnapshotMeta};
use telegraft_sqlite::{
    CopyOptions, Database, copy, fault,
    files::{file_fault, remove_database, sync_dir},
};

use super::files;

const MAGIC: &[u8; 8] = b"TGSNAP01";
const SUM_AT: usize = 24;
const HEAD: usize = SUM_AT + 32;

/// Name of the file that a new snapshot is copied into.
const TAKEN_FILE: &str = "machine.snapshot";

/// Name of the file in which a snapshot is prepared for its restoration.
const BESIDE_FILE: &str = "machine.restoring";

/// Removes the files that an interrupted snapshot or restoration left in `dir`.
pub(crate) fn clear_leftovers(dir: &Path) -> Result<(), MachineFault> {
    remove_database(&dir.join(TAKEN_FILE))?;
    remove_database(&dir.join(BESIDE_FILE))?;
    files::clear_arrived(dir, Index::MAX)
}

/// Takes a snapshot of the database as of its newest commit. SQLite's backup API copies it to a file in `dir` first,
/// because that reports errors, while `sqlite3_serialize` returns zeros for a page that it cannot read.
/// (<https://www.sqlite.org/backup.html>)
pub(crate) fn take(database: &Database, applied: Index, dir: &Path) -> Result<Bytes, MachineFault> {
    let path = dir.join(TAKEN_FILE);
    remove_database(&path)?;
    let taken = copy(database, &path, &CopyOptions::at_once("a snapshot")).and_then(|_| read(&path, applied));
    let removed = remove_database(&path);
    taken.and_then(|bytes| removed.map(|()| bytes))
}

fn read(path: &Path, applied: Index) -> Result<Bytes, MachineFault> {
    let database = fs::read(path).map_err(|e| file_fault("read", path, e))?;
    let mut bytes = Vec::with_capacity(HEAD + database.len());
    bytes.extend_from_slice(MAGIC);
    bytes.extend_from_slice(&applied.to_le_bytes());
    bytes.extend_from_slice(&(database.len() as u64).to_le_bytes());
    let sum = sum(&bytes, &database);
    bytes.extend_from_slice(&sum);
    bytes.extend_from_slice(&database);
    Ok(bytes.into())
}

fn sum(head: &[u8], database: &[u8]) -> [u8; 32] {
    Sha256::new().chain_update(head).chain_update(database).finalize().into()
}

/// Checks a snapshot's header and checksum, and returns the bytes of its database.
fn database_in(snapshot: &Snapshot) -> Result<&[u8], MachineFault> {
    let index = snapshot.meta.index;
    let refuse = |why: String| {
        MachineFault::new(format!(
            "the snapshot at index {index} is refused: {why}. The old state is kept, and the snapshot must be sent again"
        ))
    };
    let data = &*snapshot.data;
    let (Some(head), Some(given), Some(database)) = (data.get(..SUM_AT), data.get(SUM_AT..HEAD), data.get(HEAD..))
    else {
        return Err(refuse(format!("its {} bytes are too few for a machine's state", data.len())));
    };
    let word = |at: usize| head.get(at..at + 8).and_then(|w| w.try_into().ok()).map_or(0, u64::from_le_bytes);
    if !head.starts_with(MAGIC) {
        return Err(refuse("it does not have the header of a snapshot".to_owned()));
    }
    if word(16) != database.len() as u64 {
        return Err(refuse(format!("it has {} bytes of its database's {}", database.len(), word(16))));
    }
    if sum(head, database) != *given {
        return Err(refuse("its bytes are damaged (the SHA-256 differs)".to_owned()));
    }
    if word(8) != index {
        return Err(refuse(format!("its bytes are a state at index {}", word(8))));
    }
    Ok(database)
}

/// The database of a snapshot, in a file beside the machine's own: checked, marked with its origin, and synced. The
/// file is removed on drop, unless it was [installed](Beside::install).
pub(crate) struct Beside {
    path: PathBuf,
}

impl Beside {
    /// Brings the snapshot's database into `dir`, checks that it is a machine's state at the snapshot's index, and returns
    /// what `load` reads from it.
    pub(crate) fn write<T>(
        dir: &Path,
        snapshot: &Snapshot,
        load: impl FnOnce(&Database) -> Result<T, MachineFault>,
    ) -> Result<(Beside, T), MachineFault> {
        let path = dir.join(BESIDE_FILE);
        remove_database(&path)?;
        let beside = Beside { path };
        if let Some(info) = files::files_of(&snapshot.data) {
            files::move_arrived(dir, &info, &beside.path)?;
        } else {
            let content = database_in(snapshot)?;
            let write = || File::create(&beside.path)?.write_all(content);
            write().map_err(|e| file_fault("write", &beside.path, e))?;
        }
        let database = files::checked(&beside.path, snapshot.meta.index)?;
        mark(database.host(), &snapshot.meta)?;
        let loaded = load(&database)?;
        database.close()?;
        // SQLite has synced its own writes; this syncs the content written before.
        File::open(&beside.path).and_then(|file| file.sync_all()).map_err(|e| file_fault("sync", &beside.path, e))?;
        Ok((beside, loaded))
    }

    /// Renames the file to `to`, replacing the database there. That database must have no open connection and no WAL:
    /// SQLite finds a WAL by its name alone, and would apply an old one to the new file.
    /// (<https://www.sqlite.org/howtocorrupt.html>, "Unlinking or renaming a database file while in use" and
    /// "Mispairing database files and hot journals")
    pub(crate) fn install(self, to: &Path) -> Result<(), MachineFault> {
        fs::rename(&self.path, to).map_err(|e| file_fault("rename", &self.path, e))?;
        sync_dir(to.parent().unwrap_or(to))
    }
}

impl Drop for Beside {
    fn drop(&mut self) {
        // After an installation there is no file of this name. A file that cannot be removed now is removed when the
        // machine is opened again.
        let _ = remove_database(&self.path);
    }
}

/// Records the snapshot that the state is restored from.
pub(super) fn mark(conn: &Connection, meta: &SnapshotMeta) -> Result<(), MachineFault> {
    let members = conf_state::to_proto(meta.conf_state.clone());
    conn.execute(
        "INSERT OR REPLACE INTO _telegraft_restored VALUES (1, ?1, ?2, ?3)",
        params![meta.index as i64, meta.term as i64, members.encode_to_vec()],
    )
    // That another replica was halted is not part of the state.
    .and_then(|_| conn.execute("DELETE FROM _telegraft_halted", []))
    .map(drop)
    .map_err(|e| fault("cannot mark a restored state", e))
}
