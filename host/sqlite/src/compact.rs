//! Copies a database without its free space, so that the copy has no byte of a deleted row: neither in free pages nor
//! within pages. No statement can tell the copy from the original, by its results or by its charges.
//!
//! VACUUM INTO (<https://www.sqlite.org/lang_vacuum.html>) writes each record unchanged into new pages. This file adds
//! what it lacks for that promise:
//!
//! | VACUUM INTO | here |
//! |---|---|
//! | keeps the row ids of tables without a key, but only where it transfers records (`xferOptimization` in SQLite's `insert.c`) | a row that it inserts in any other way ends the copy |
//! | lists tables first, then indexes, then the rest; the order of `sqlite_schema` can decide plans and steps | that table gets the original's rows |
//! | leaves out `sqlite_sequence` if no table uses it any more | it is created |
//! | writes the header last | the file's name asks for [`checksums`] from the first page on |

use std::{
    collections::BTreeMap,
    ffi::{c_int, c_void},
    fs::File,
    io,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use rusqlite::{Connection, config::DbConfig, ffi, limits::Limit, params};
use telegraft_ports::MachineFault;

use crate::{
    background::BackgroundWork,
    checksums,
    connection::Database,
    errors::{fault, is_guest_error},
    files::{file_fault, remove_database},
    stack::on_large_stack,
};

/// Number of SQLite's steps between two looks at the clock. A row takes about four.
const STEPS_PER_CLOCK_CHECK: c_int = 100;
/// How long the copy works between two pauses.
const STEP_TIME: Duration = Duration::from_millis(2);
/// Maximum number of attempts. One fails only if the schema changes in the moment at which it begins.
const ATTEMPTS_MAX: usize = 10;

/// How a compact copy has ended. Unless it is done, there is no file.
#[derive(Debug, PartialEq, Eq)]
pub enum CompactionOutcome {
    /// The file is complete, but not synced.
    Done,
    /// It was told to stop.
    Stopped,
    /// SQLite cannot make such a copy of this database, for this reason.
    Impossible(String),
}

/// A row of `sqlite_schema`, without its root page.
struct Definition {
    rowid: i64,
    kind: String,
    name: String,
    table: String,
    sql: Option<String>,
}

/// Copies the newest commit of the database at `from` to the file `to`, as [`BackgroundWork`] work, while others may
/// write.
///
/// # Errors
///
/// If a page cannot be read or written.
pub fn compact(from: &Path, to: &Path, stop: &dyn Fn() -> bool) -> Result<CompactionOutcome, MachineFault> {
    let mut outcome = Ok(None);
    for _ in 0..ATTEMPTS_MAX {
        remove_database(to)?;
        outcome = on_large_stack(|| try_compact(from, to, stop));
        let has_schema_changed = matches!(outcome, Ok(None));
        if !has_schema_changed {
            break;
        }
    }
    if !matches!(outcome, Ok(Some(CompactionOutcome::Done))) {
        remove_database(to)?;
    }
    Ok(outcome?.unwrap_or_else(|| CompactionOutcome::Impossible("its schema changes all the time".to_owned())))
}

/// Makes the copy. Returns `None` if the schema has changed before it began.
fn try_compact(from: &Path, to: &Path, stop: &dyn Fn() -> bool) -> Result<Option<CompactionOutcome>, MachineFault> {
    // With a module's SQL functions, which the definitions may use.
    let mut source = Database::open_reader(from)?;
    let file = File::create(to).map_err(|error| file_fault("create", to, error))?;
    let mut pace = CopyPacer { file, background: BackgroundWork::begin(), stop, interruption: None };
    let copied = read_definitions(source.host()).and_then(|(version, definitions)| {
        if !vacuum(&mut source.conn, to, &mut pace)? {
            return Ok(Some(CompactionOutcome::Impossible("SQLite would give its rows other ids".to_owned())));
        }
        Ok(restore_definitions(to, version, &definitions)?.then_some(CompactionOutcome::Done))
    });
    match (copied, pace.interruption) {
        (_, Some(Ok(()))) => Ok(Some(CompactionOutcome::Stopped)),
        (_, Some(Err(error))) => Err(file_fault("write", to, error)),
        (Err(error), None) if error.sqlite_error_code().is_some_and(is_guest_error) => {
            Ok(Some(CompactionOutcome::Impossible(error.to_string())))
        }
        (copied, None) => copied.map_err(|error| fault("cannot copy the database without its free space", error)),
    }
}

fn schema_version(conn: &Connection) -> rusqlite::Result<i32> {
    conn.pragma_query_value(None, "schema_version", |row| row.get(0))
}

/// The schema's version, and its definitions.
fn read_definitions(conn: &Connection) -> rusqlite::Result<(i32, Vec<Definition>)> {
    // A definition may have grown beyond the length that a guest may write in one statement.
    conn.set_limit(Limit::SQLITE_LIMIT_SQL_LENGTH, i32::MAX)?;
    // The version is read first, so that a change of the schema between the two reads is noticed like a later one.
    let version = schema_version(conn)?;
    let mut statement = conn.prepare("SELECT rowid, type, name, tbl_name, sql FROM sqlite_schema")?;
    let rows = statement.query_map([], |row| {
        Ok(Definition {
            rowid: row.get(0)?,
            kind: row.get(1)?,
            name: row.get(2)?,
            table: row.get(3)?,
            sql: row.get(4)?,
        })
    })?;
    Ok((version, rows.collect::<Result<_, _>>()?))
}

/// Runs VACUUM INTO. Returns whether all rows have kept their ids.
fn vacuum(conn: &mut Connection, to: &Path, pace: &mut CopyPacer<'_>) -> rusqlite::Result<bool> {
    // The target inherits these. Without the last one, a page that is freed at once would never be written, and have no
    // checksum.
    conn.execute_batch("PRAGMA query_only = OFF; PRAGMA synchronous = OFF; PRAGMA secure_delete = ON")?;
    conn.set_limit(Limit::SQLITE_LIMIT_ATTACHED, 1)?;
    // The update hook does not see rows that are transferred with their ids. So any row that it sees was inserted with
    // a new id.
    let inserted = Arc::new(AtomicBool::new(false));
    let seen = Arc::clone(&inserted);
    let on_row = move |_, _: &str, table: &str, _| {
        seen.fetch_or(table != "sqlite_master", Relaxed);
    };
    #[allow(unsafe_code, reason = "rusqlite cannot check what a hook does")]
    // SAFETY: the hook only sets a flag.
    unsafe {
        conn.update_hook(Some(on_row))?;
    }
    let escaped: String = to.as_os_str().as_encoded_bytes().iter().map(|byte| format!("%{byte:02x}")).collect();
    let query = if checksums::are_enabled(conn) { checksums::query_of_new_file() } else { String::new() };
    pace.during(conn, || conn.execute("VACUUM INTO ?1", [format!("file:{escaped}{query}")]))?;
    Ok(!inserted.load(Relaxed))
}

/// Gives the copy the `definitions` of the original. Returns false if it was made from another `version` of the schema.
fn restore_definitions(copy: &Path, version: i32, definitions: &[Definition]) -> rusqlite::Result<bool> {
    let database = Database::open_replacement(copy)?;
    let conn = database.host();
    conn.set_limit(Limit::SQLITE_LIMIT_SQL_LENGTH, i32::MAX)?;
    // VACUUM gives the copy the original's schema version plus one.
    if schema_version(conn)? != version.wrapping_add(1) {
        return Ok(false);
    }
    conn.set_db_config(DbConfig::SQLITE_DBCONFIG_DEFENSIVE, false)?;
    conn.execute_batch("PRAGMA synchronous = OFF; BEGIN")?;
    // SQLite creates `sqlite_sequence` with the first AUTOINCREMENT table, and keeps it when that table is dropped.
    if definitions.iter().any(|definition| definition.name == "sqlite_sequence") {
        conn.execute_batch(
            "CREATE TABLE _telegraft_once(id INTEGER PRIMARY KEY AUTOINCREMENT); DROP TABLE _telegraft_once",
        )?;
    }
    let roots: BTreeMap<(String, String), i64> = conn
        .prepare("SELECT type, name, rootpage FROM sqlite_schema")?
        .query_map([], |row| Ok(((row.get(0)?, row.get(1)?), row.get(2)?)))?
        .collect::<Result<_, _>>()?;
    conn.execute_batch("PRAGMA writable_schema = ON; DELETE FROM sqlite_schema")?;
    let mut insert = conn.prepare(
        "INSERT INTO sqlite_schema(rowid, type, name, tbl_name, rootpage, sql) VALUES (?1, ?2, ?3, ?4, ?5, ?6)",
    )?;
    for Definition { rowid, kind, name, table, sql } in definitions {
        let root = roots.get(&(kind.clone(), name.clone())).ok_or_else(|| {
            rusqlite::Error::SqliteFailure(
                ffi::Error::new(ffi::SQLITE_ERROR),
                Some(format!("SQLite leaves out the {kind} {name}")),
            )
        })?;
        insert.execute(params![rowid, kind, name, table, root, sql])?;
    }
    conn.execute_batch("COMMIT")?;
    Ok(true)
}

/// Divides a statement into steps. After each, its pages are written to the disk, and it pauses.
struct CopyPacer<'a> {
    /// The file that the statement writes.
    file: File,
    background: BackgroundWork,
    stop: &'a dyn Fn() -> bool,
    /// Why the statement was interrupted: it was told to stop, or the file cannot be written.
    interruption: Option<io::Result<()>>,
}

#[allow(unsafe_code, reason = "rusqlite's progress handler cannot borrow, and must be `Send`")]
impl CopyPacer<'_> {
    /// Paces the statements that `run` runs on `conn`, which has no progress handler afterwards.
    fn during<T>(&mut self, conn: &Connection, run: impl FnOnce() -> T) -> T {
        unsafe extern "C" fn on_progress(pace: *mut c_void) -> c_int {
            // SAFETY: this is the pointer from below, and SQLite calls its handler on the thread of the statement.
            unsafe { &mut *pace.cast::<CopyPacer<'_>>() }.must_end().into()
        }
        let pace = std::ptr::from_mut(self).cast();
        // SAFETY: the handle is that of an open connection. Nothing else uses `self` until the handler is removed.
        unsafe { ffi::sqlite3_progress_handler(conn.handle(), STEPS_PER_CLOCK_CHECK, Some(on_progress), pace) };
        let result = run();
        // SAFETY: the handle is that of an open connection.
        unsafe { ffi::sqlite3_progress_handler(conn.handle(), 0, None, std::ptr::null_mut()) };
        result
    }

    /// Pauses if a step is over. Returns whether the statement must be interrupted, and then records why.
    fn must_end(&mut self) -> bool {
        if (self.stop)() {
            self.interruption = Some(Ok(()));
        } else if self.background.step_time() >= STEP_TIME {
            match BackgroundWork::write_back(&self.file) {
                Ok(()) => self.background.pause(),
                failed => self.interruption = Some(failed),
            }
        }
        self.interruption.is_some()
    }
}
