//! The database of a snapshot beside the machine's own. [`super::restore`] replaces the machine's state by it.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
};

use prost::Message;
use rusqlite::{Connection, params};
use telegraft_ports::{MachineFault, conf_state};
use telegraft_raft::{Index, Snapshot, SnapshotMeta};
use telegraft_sqlite::{
    Database, fault,
    files::{file_fault, remove_database, sync_dir},
};

use super::{arrival, files};

/// Name of the file in which a snapshot is prepared for its restoration.
const STAGED_FILE: &str = "machine.restoring";

/// Removes the files that an interrupted restoration left in `dir`.
pub(crate) fn clear_leftovers(dir: &Path) -> Result<(), MachineFault> {
    remove_database(&dir.join(STAGED_FILE))?;
    arrival::clear_arrived(dir, Index::MAX)
}

/// The database of a snapshot, in a file beside the machine's own: checked, marked with its origin, and synced. The
/// file is removed on drop, unless it was [installed](StagedDatabase::install).
pub(crate) struct StagedDatabase {
    path: PathBuf,
}

impl StagedDatabase {
    /// Moves the snapshot's database into `dir`, checks that it is a machine's state at the snapshot's index, and
    /// returns what `load` reads from it.
    pub(crate) fn write<T>(
        dir: &Path,
        snapshot: &Snapshot,
        load: impl FnOnce(&Database) -> Result<T, MachineFault>,
    ) -> Result<(StagedDatabase, T), MachineFault> {
        let Some(info) = files::decode_snapshot_info(&snapshot.data) else {
            return Err(MachineFault::new(format!(
                "the snapshot at index {} is refused: its data describes no files. The old state is kept, and a snapshot \
                 must be sent again",
                snapshot.meta.index
            )));
        };
        let path = dir.join(STAGED_FILE);
        remove_database(&path)?;
        let beside = StagedDatabase { path };
        arrival::move_arrived(dir, info.index, &beside.path)?;
        let database = files::open_checked(&beside.path, snapshot.meta.index)?;
        mark_restored_from(database.host(), &snapshot.meta)?;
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

impl Drop for StagedDatabase {
    fn drop(&mut self) {
        // After an installation there is no file of this name. A file that cannot be removed now is removed when the
        // machine is opened again.
        let _ = remove_database(&self.path);
    }
}

/// Records the snapshot that the state is restored from.
pub(super) fn mark_restored_from(conn: &Connection, meta: &SnapshotMeta) -> Result<(), MachineFault> {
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
