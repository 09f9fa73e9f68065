//! Kept states: when a module with another schema version is activated, the whole database is copied to a file of its
//! own, so that an operator can return to this state.
//!
//! The file is made from the last commit before the activation, and synced before the activation commits. Which
//! activations have a kept state is replicated. A host whose disk has no room for the copy halts before the activation:
//! it can neither apply it nor reject it alone. A rollback restores the guest's tables, views, indexes and triggers,
//! and the schema versions of all module names, which describe these tables, and the alarms. It removes the
//! events. The host's other tables stay unchanged.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use rusqlite::{Connection, OpenFlags, limits::Limit, types::ValueRef};
use telegraft_ports::{Cause, Ended, FaultKind, MachineFault};
use telegraft_raft::Index;
use telegraft_sqlite::{
    Background, CopyOptions, Database, SQL_BYTES_MAX, checksums, copy, copy_offsets, fault,
    files::{file_fault, remove_database, sync_dir},
    is_guests, is_without_rowid, on_large_stack, quote, sync_in_steps,
};

use crate::state::schema;

/// SQLite's own maximum length of a statement's text, in bytes.
pub(crate) const SQL_BYTES_HOST: i32 = 1_000_000_000;

/// The parts of a file's name before and after the index of the activation.
const NAME: (&str, &str) = ("kept-", ".db");

/// The content of a file that stands for a lost state.
pub(crate) const LOST: &[u8] = b"This kept state was damaged, and is lost.\n";

/// Bytes that must stay free in addition to a kept state, for what the activation and the log write meanwhile.
const SPACE_LEFT_BYTES: u64 = 32 << 20;

/// Free disk space, in bytes, that is needed to keep the committed state of `conn` for the activation at `at`.
pub(crate) fn space_needed(conn: &Connection, dir: &Path, at: Index) -> Result<u64, MachineFault> {
    let pragma = |name| conn.pragma_query_value(None, name, |row| row.get::<_, i64>(0));
    let copy = pragma("page_count").and_then(|pages| Ok(pages.saturating_mul(pragma("page_size")?)));
    let copy = copy.map_err(|e| fault("cannot ask for the size of the database", e))?.unsigned_abs();
    // The file of an interrupted attempt is overwritten.
    let left = fs::metadata(path(dir, at)).map_or(0, |file| file.len());
    Ok(copy.saturating_sub(left).saturating_add(SPACE_LEFT_BYTES))
}

/// The file of the state that is kept for the activation at `at`.
pub(crate) fn path(dir: &Path, at: Index) -> PathBuf {
    dir.join(name(at))
}

/// The name of that file.
pub(crate) fn name(at: Index) -> String {
    format!("{}{at}{}", NAME.0, NAME.1)
}

/// The index of the activation whose state is kept in a file of this name; `None` if the name is another one.
pub(crate) fn index_of(name: &str) -> Option<Index> {
    name.strip_prefix(NAME.0)?.strip_suffix(NAME.1)?.parse().ok()
}

/// Whether the file exists, is undamaged, and holds the state from before the activation at `at`.
pub(crate) fn is_sound(dir: &Path, at: Index) -> bool {
    has_state_before(&path(dir, at), at).unwrap_or(false)
}

/// Whether the file at `path` is undamaged, and has the state from before the activation at `at`. Fails if the check cannot
/// run, for example for lack of file descriptors.
fn has_state_before(path: &Path, at: Index) -> Result<bool, MachineFault> {
    let bytes = fs::metadata(path).map_err(|error| file_fault("read", path, error))?.len();
    // Open it with a module's SQL functions: the check computes generated columns, which may use them.
    let kept = Database::open_reader(path)?;
    let checked =
        schema::check(&kept, bytes).map_err(|error| telegraft_sqlite::fault("cannot check a kept state", error))?;
    Ok(checked.is_ok() && schema::read_meta(kept.host())?.applied == at.saturating_sub(1))
}

/// Whether the file at `path` stands for a state that was [lost](mark_lost).
pub(crate) fn is_lost(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|file| file.len() == LOST.len() as u64)
        && fs::read(path).is_ok_and(|text| text == LOST)
}

/// Checks that the file is undamaged, page by page and in the background, or stands for a state that was [lost](mark_lost).
pub(crate) fn check(dir: &Path, at: Index) -> Result<(), MachineFault> {
    let path = path(dir, at);
    if is_lost(&path) {
        return Ok(());
    }
    let mut background = Background::begin();
    let found = fs::File::open(&path).and_then(|file| checksums::first_damaged(file, || background.pause()));
    let why = match found {
        Ok(None) if on_large_stack(|| has_state_before(&path, at))? => return Ok(()),
        Ok(None) => "it is not the state before that activation".to_owned(),
        Ok(Some(page)) => format!("page {page} is missing or does not fit its checksum"),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => "it is too short".to_owned(),
        Err(error) => return Err(file_fault("read", &path, error)),
    };
    Err(damaged(&path, &why))
}

/// The fault of a kept state's file.
pub(crate) fn damaged(path: &Path, why: &str) -> MachineFault {
    MachineFault::new(format!("the kept state {} is damaged: {why}", path.display())).of_kind(FaultKind::Damaged)
}

/// Writes a file that stands for a kept state that no host has any more. Unlike a missing one, it does not count as damage, which
/// each host would try to repair from the others.
pub(crate) fn mark_lost(dir: &Path, at: Index) -> Result<(), MachineFault> {
    let path = path(dir, at);
    // It may be a link to the damaged file.
    remove_database(&path)?;
    fs::write(&path, LOST).map_err(|e| file_fault("write", &path, e))
}

/// Copies the last committed state of the database at `from`, for the activation at `at`.
pub(crate) fn keep(dir: &Path, from: &Path, at: Index) -> Result<(), MachineFault> {
    let to = path(dir, at);
    remove_database(&to)?;
    // A separate connection does not see uncommitted changes.
    let reader = Database::open_reader(from)?;
    copy(&reader, &to, &CopyOptions::at_once("a snapshot")).map_err(|failed| {
        let what = format!("the state before the activation at index {at} cannot be kept in {}", to.display());
        MachineFault::new(what).caused_by(failed)
    })?;
    reader.close()?;
    sync_in_steps(&to).map_err(|e| file_fault("sync", &to, e))?;
    sync_dir(dir)
}

/// Whether there are kept states of activations other than `wanted`.
pub(crate) fn has_others(dir: &Path, wanted: &[Index]) -> Result<bool, MachineFault> {
    Ok(!others(dir, wanted)?.is_empty())
}

/// Removes the kept states of all activations but `wanted`.
pub(crate) fn remove_others(dir: &Path, wanted: &[Index]) -> Result<(), MachineFault> {
    others(dir, wanted)?.iter().try_for_each(|path| remove_database(path))
}

fn others(dir: &Path, wanted: &[Index]) -> Result<Vec<PathBuf>, MachineFault> {
    let mut others = Vec::new();
    let entries = fs::read_dir(dir).map_err(|e| file_fault("list", dir, e))?;
    for entry in entries {
        let entry = entry.map_err(|e| file_fault("list", dir, e))?;
        let index = entry.file_name().to_str().and_then(index_of);
        if index.is_some_and(|index| !wanted.contains(&index)) {
            others.push(entry.path());
        }
    }
    Ok(others)
}

/// Replaces the guest's tables in `conn`, and the schema versions of all module names, by those of the file `from`, in
/// the open transaction. Foreign keys must be off.
///
/// If a table's rows cannot be written again (a generated column cannot be computed), the cause is the guest's schema,
/// the same on every replica, so it is a rejection.
pub(crate) fn put_back(conn: &Connection, from: &Path) -> Result<(), Ended> {
    let put_back = || -> rusqlite::Result<()> {
        // The constraints held when the rows were written. Those that depend on the time may not hold now.
        conn.pragma_update(None, "ignore_check_constraints", true)?;
        // A definition may have grown beyond the length that a guest may write in one statement.
        conn.set_limit(Limit::SQLITE_LIMIT_SQL_LENGTH, SQL_BYTES_HOST)?;
        let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        let kept = Connection::open_with_flags(from, flags)?;
        drop_all(conn)?;
        let objects = objects(&kept)?;
        for Object { name, sql, .. } in objects.iter().filter(|object| object.kind == "table") {
            conn.execute_batch(sql)?;
            copy_rows(&kept, conn, name)?;
        }
        copy_sequences(&kept, conn)?;
        copy_offsets(&kept, conn)?;
        conn.execute_batch("DELETE FROM _telegraft_layouts")?;
        copy_all(
            &kept,
            conn,
            "SELECT name, schema FROM _telegraft_layouts ORDER BY name",
            "INSERT INTO _telegraft_layouts(name, schema) VALUES (?1, ?2)",
        )?;
        // Create indexes, views and triggers after the rows: this is faster, and no trigger acts on restored rows.
        for kind in ["index", "view", "trigger"] {
            for Object { sql, .. } in objects.iter().filter(|object| object.kind == kind) {
                conn.execute_batch(sql)?;
            }
        }
        Ok(())
    };
    let done = put_back();
    let again = conn
        .pragma_update(None, "ignore_check_constraints", false)
        .and_then(|()| conn.set_limit(Limit::SQLITE_LIMIT_SQL_LENGTH, SQL_BYTES_MAX));
    match done.and(again.map(drop)) {
        Ok(()) => Ok(()),
        Err(error) if error.sqlite_error_code().is_some_and(is_guests) => {
            Err(Cause::KeptStateRefused { details: error.to_string() }.into())
        }
        Err(error) => Err(fault(&format!("cannot restore the kept state {}", from.display()), error).into()),
    }
}

/// A table, index, view or trigger.
pub(crate) struct Object {
    pub kind: String,
    pub name: String,
    pub sql: String,
}

/// The definitions of the guest's schema, in the order in which they were made.
pub(crate) fn objects(conn: &Connection) -> rusqlite::Result<Vec<Object>> {
    let mut statement = conn.prepare(
        "SELECT type, name, sql FROM sqlite_schema WHERE sql IS NOT NULL AND substr(name, 1, 7) <> 'sqlite_' \
         AND substr(name, 1, 11) <> '_telegraft_' AND substr(tbl_name, 1, 11) <> '_telegraft_' ORDER BY rowid",
    )?;
    let rows = statement.query_map([], |row| Ok(Object { kind: row.get(0)?, name: row.get(1)?, sql: row.get(2)? }))?;
    rows.collect()
}

fn drop_all(conn: &Connection) -> rusqlite::Result<()> {
    let objects = objects(conn)?;
    // Drop triggers and views first: they may name tables. Indexes are dropped with their tables.
    for kind in ["trigger", "view", "table"] {
        for Object { name, .. } in objects.iter().filter(|object| object.kind == kind) {
            conn.execute_batch(&format!("DROP {kind} main.{}", quote(name)))?;
        }
    }
    if has_sequences(conn)? {
        conn.execute_batch("DELETE FROM sqlite_sequence")?;
    }
    Ok(())
}

pub(crate) fn has_sequences(conn: &Connection) -> rusqlite::Result<bool> {
    conn.query_row("SELECT EXISTS (SELECT 1 FROM sqlite_schema WHERE name = 'sqlite_sequence')", [], |row| row.get(0))
}

pub(crate) fn copy_sequences(from: &Connection, to: &Connection) -> rusqlite::Result<()> {
    if !has_sequences(from)? {
        return Ok(());
    }
    to.execute_batch("DELETE FROM sqlite_sequence")?;
    copy_all(
        from,
        to,
        "SELECT name, seq FROM sqlite_sequence ORDER BY rowid",
        "INSERT INTO sqlite_sequence(name, seq) VALUES (?1, ?2)",
    )
}

/// Copies the rows of one table, with their row ids where SQL can name these.
pub(crate) fn copy_rows(from: &Connection, to: &Connection, table: &str) -> rusqlite::Result<()> {
    let mut columns: Vec<String> = {
        let mut statement = from.prepare("SELECT name FROM pragma_table_xinfo(?1) WHERE hidden = 0")?;
        let rows = statement.query_map([table], |row| row.get(0))?;
        rows.collect::<Result<_, _>>()?
    };
    let without_rowid = is_without_rowid(from, table)?;
    let mut all: Vec<String> = {
        let mut statement = from.prepare("SELECT name FROM pragma_table_xinfo(?1)")?;
        let rows = statement.query_map([table], |row| row.get(0))?;
        rows.collect::<Result<_, _>>()?
    };
    all.retain(|name| ["rowid", "_rowid_", "oid"].iter().any(|rowid| rowid.eq_ignore_ascii_case(name)));
    let free =
        ["rowid", "_rowid_", "oid"].into_iter().find(|rowid| !all.iter().any(|name| name.eq_ignore_ascii_case(rowid)));
    // This includes tables in which a column is an alias of the row id: both get the same value.
    if let (false, Some(rowid)) = (without_rowid, free) {
        columns.insert(0, rowid.to_owned());
    }
    let names = columns.iter().map(|name| quote(name)).collect::<Vec<_>>().join(", ");
    let places = (1..=columns.len()).map(|i| format!("?{i}")).collect::<Vec<_>>().join(", ");
    let table = quote(table);
    copy_all(
        from,
        to,
        &format!("SELECT {names} FROM main.{table}"),
        &format!("INSERT INTO main.{table}({names}) VALUES ({places})"),
    )
}

fn copy_all(from: &Connection, to: &Connection, select: &str, insert: &str) -> rusqlite::Result<()> {
    let mut select = from.prepare(select)?;
    let columns = select.column_count();
    let mut insert = to.prepare(insert)?;
    let mut rows = select.query([])?;
    while let Some(row) = rows.next()? {
        for column in 0..columns {
            match row.get_ref(column)? {
                ValueRef::Null => insert.raw_bind_parameter(column + 1, rusqlite::types::Null)?,
                ValueRef::Integer(i) => insert.raw_bind_parameter(column + 1, i)?,
                ValueRef::Real(r) => insert.raw_bind_parameter(column + 1, r)?,
                text @ ValueRef::Text(_) => {
                    insert.raw_bind_parameter(column + 1, rusqlite::types::ToSqlOutput::Borrowed(text))?
                }
                ValueRef::Blob(b) => insert.raw_bind_parameter(column + 1, b)?,
            }
        }
        insert.raw_execute()?;
    }
    Ok(())
}
