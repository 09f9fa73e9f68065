//! The rows of the files that users upload, and their totals. Machines and the store of native tests share this. The
//! first upload creates the tables, so other machines have the file and the digests that they always had.
//!
//! ```text
//! Reserved ─▶ Uploaded ─▶ Attached ◀─▶ Kept
//!     └───────────┴───────────┴─────────┴──▶ Deleted
//! ```

use std::fmt;

use rusqlite::{Connection, OptionalExtension as _, Result, Row, params};

use crate::outputs::Output;

/// The tables. The totals have a row for each state that a file has had.
pub const TABLES: &str = "
CREATE TABLE _telegraft_files(
    id TEXT NOT NULL PRIMARY KEY,
    state INTEGER NOT NULL,
    time_us INTEGER NOT NULL,
    at INTEGER NOT NULL,
    reserved_at INTEGER NOT NULL,
    attached_at INTEGER NOT NULL,
    size INTEGER NOT NULL,
    name TEXT NOT NULL,
    content_type TEXT NOT NULL,
    sha256 TEXT NOT NULL,
    uploader TEXT NOT NULL,
    location TEXT NOT NULL
) STRICT;
CREATE INDEX _telegraft_files_state ON _telegraft_files(state, time_us, id);
CREATE TABLE _telegraft_file_totals(state INTEGER PRIMARY KEY, files INTEGER NOT NULL, bytes INTEGER NOT NULL) STRICT;
";

/// The name under which guests and exports list the attached files.
pub const FILE_LIST: &str = "_telegraft_files";
/// What guests see of the files, as a subquery. Its length decides results.
pub const ATTACHED_FILES: &str = "(SELECT id, name, content_type, size, sha256, uploader, time_us AS attached_us \
                                  FROM _telegraft_files WHERE state = 2)";

/// How far a file has come. The numbers are stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FileState {
    /// Its bytes are on their way.
    #[default]
    Reserved = 0,
    /// Its bytes are stored, and a write may attach it.
    Uploaded = 1,
    /// It stays until the module deletes it.
    Attached = 2,
    /// The module has deleted it, but a rollback to a kept state would attach it again.
    Kept = 3,
    /// No later state of this machine needs its bytes. Backups and copies may.
    Deleted = 4,
}

impl FileState {
    /// All states, by their numbers.
    pub const ALL: [Self; 5] = [Self::Reserved, Self::Uploaded, Self::Attached, Self::Kept, Self::Deleted];
}

/// The row of a file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredFile {
    /// Chosen by the host that took the upload.
    pub id: String,
    /// How far it has come.
    pub state: FileState,
    /// When it got that state; if it is reserved or uploaded, when it expires. In microseconds since the Unix epoch.
    pub time_us: u64,
    /// The entry that gave it that state.
    pub index: u64,
    /// The entry that reserved it.
    pub reserved_index: u64,
    /// The entry that attached it; 0 if none has.
    pub attached_index: u64,
    /// In bytes.
    pub size: u64,
    /// As the user has given it.
    pub name: String,
    /// Its media type.
    pub content_type: String,
    /// In hexadecimal; empty until it is uploaded.
    pub sha256: String,
    /// The principal that has uploaded it.
    pub uploader: String,
    /// Where its bytes are. No module sees this.
    pub location: String,
}

impl StoredFile {
    /// The file with the state that it gets from the entry with this index. `time_us` becomes [`StoredFile::time_us`].
    #[must_use]
    pub fn with_state(self, state: FileState, index: u64, time_us: u64) -> Self {
        Self { state, time_us, index, ..self }
    }

    /// Whether a file that is [`FileState::Kept`] was attached right before one of these entries.
    #[must_use]
    pub fn was_attached_before(&self, entries: &[u64]) -> bool {
        self.attached_index > 0 && entries.iter().any(|&at| self.attached_index < at && at <= self.index)
    }
}

/// Whether a database has the [`TABLES`]. All other functions need them.
pub fn has_tables(conn: &Connection) -> Result<bool> {
    let sql = "SELECT EXISTS (SELECT 1 FROM sqlite_schema WHERE name = '_telegraft_files')";
    conn.prepare_cached(sql)?.query_row([], |row| row.get(0))
}

/// The file with this id.
pub fn get(conn: &Connection, id: &str) -> Result<Option<StoredFile>> {
    conn.prepare_cached("SELECT * FROM _telegraft_files WHERE id = ?1")?.query_row([id], file_from_row).optional()
}

/// At most `limit` files of all states, by their ids, after the given one.
pub fn list_all(conn: &Connection, after: &str, limit: usize) -> Result<Vec<StoredFile>> {
    let mut select = conn.prepare_cached("SELECT * FROM _telegraft_files WHERE id > ?1 ORDER BY id")?;
    select.query_map([after], file_from_row)?.take(limit).collect()
}

/// At most `limit` files of a state, ordered by their times and ids, after the one with `after_time_us` and `after_id`.
pub fn list(
    conn: &Connection,
    state: FileState,
    after_time_us: u64,
    after_id: &str,
    limit: usize,
) -> Result<Vec<StoredFile>> {
    let sql = "SELECT * FROM _telegraft_files WHERE state = ?1 AND (time_us, id) > (?2, ?3) ORDER BY time_us, id";
    let mut select = conn.prepare_cached(sql)?;
    select
        .query_map(params![state as i64, sortable_time(after_time_us), after_id], file_from_row)?
        .take(limit)
        .collect()
}

/// The number and the bytes of the files of a state.
pub fn total(conn: &Connection, state: FileState) -> Result<(u64, u64)> {
    let mut select = conn.prepare_cached("SELECT files, bytes FROM _telegraft_file_totals WHERE state = ?1")?;
    let found = select.query_row([state as i64], |row| Ok((number(row, 0)?, number(row, 1)?)));
    found.optional().map(Option::unwrap_or_default)
}

/// Adds a file, or replaces the one with its id.
pub fn put(conn: &Connection, file: &StoredFile) -> Result<()> {
    remove(conn, &file.id)?;
    let StoredFile { id, name, content_type, sha256, uploader, location, .. } = file;
    let state = file.state as i64;
    let time_us = sortable_time(file.time_us);
    let [at, reserved, attached, size] =
        [file.index, file.reserved_index, file.attached_index, file.size].map(u64::cast_signed);
    let values =
        params![id, state, time_us, at, reserved, attached, size, name, content_type, sha256, uploader, location];
    conn.prepare_cached("INSERT INTO _telegraft_files VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)")?.execute(values)?;
    update_totals(conn, file, u64::saturating_add)
}

/// Removes the row with this id, if there is one.
pub fn remove(conn: &Connection, id: &str) -> Result<()> {
    let Some(file) = get(conn, id)? else { return Ok(()) };
    conn.prepare_cached("DELETE FROM _telegraft_files WHERE id = ?1")?.execute([id])?;
    update_totals(conn, &file, u64::saturating_sub)
}

/// Stores the changes of files among the outputs of the entry with this index and time. `kept` are the entries whose
/// earlier states a rollback can restore.
pub fn store(conn: &Connection, outputs: &[Output], index: u64, time_us: u64, kept: &[u64]) -> Result<()> {
    for output in outputs {
        let Output::File { id, is_attached } = output else { continue };
        let Some(file) = get(conn, id)? else { continue };
        let mut file = file.with_state(FileState::Kept, index, time_us);
        if *is_attached {
            file.state = FileState::Attached;
            file.attached_index = file.index;
        } else if !file.was_attached_before(kept) {
            file.state = FileState::Deleted;
        }
        put(conn, &file)?;
    }
    Ok(())
}

fn update_totals(conn: &Connection, file: &StoredFile, change: fn(u64, u64) -> u64) -> Result<()> {
    let (files, bytes) = total(conn, file.state)?;
    let values = [file.state as u64, change(files, 1), change(bytes, file.size)].map(u64::cast_signed);
    conn.prepare_cached("REPLACE INTO _telegraft_file_totals VALUES (?1, ?2, ?3)")?.execute(values).map(drop)
}

/// A time as SQLite sorts it.
fn sortable_time(time_us: u64) -> i64 {
    i64::try_from(time_us).unwrap_or(i64::MAX)
}

fn number(row: &Row<'_>, column: usize) -> Result<u64> {
    row.get(column).map(i64::cast_unsigned)
}

/// Reads a stored file from a row whose columns are in the order of the fields below. An unknown state is read as
/// `Kept`.
fn file_from_row(row: &Row<'_>) -> Result<StoredFile> {
    let state = number(row, 1)?;
    Ok(StoredFile {
        id: row.get(0)?,
        // A backup may have any number. This state neither shows the file nor gives up its bytes.
        state: FileState::ALL.into_iter().find(|known| *known as u64 == state).unwrap_or(FileState::Kept),
        time_us: number(row, 2)?,
        index: number(row, 3)?,
        reserved_index: number(row, 4)?,
        attached_index: number(row, 5)?,
        size: number(row, 6)?,
        name: row.get(7)?,
        content_type: row.get(8)?,
        sha256: row.get(9)?,
        uploader: row.get(10)?,
        location: row.get(11)?,
    })
}

/// Makes the links to one machine's files. Its functions must not block.
pub trait Linker: fmt::Debug + Send + Sync {
    /// The link to an attached file; `None` if this host cannot serve it.
    fn link(&self, file: &StoredFile, is_download: bool) -> Option<String>;

    /// A number that changes when live reads need new links, well before the old ones expire.
    fn period(&self) -> u64;
}
