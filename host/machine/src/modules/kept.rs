//! Returns to a kept state: the database from before a module with another schema version was activated.
//!
//! Which activations have a kept state is replicated, and each host's [keeper](crate::state::keeper) stores them. A rollback
//! restores the guest's tables, views, indexes and triggers, and the schema versions of all module names, which describe these
//! tables, and the alarms. It removes the events. The host's other tables stay unchanged.

use std::path::Path;

use rusqlite::{Connection, OpenFlags, limits::Limit, types::ValueRef};
use telegraft_ports::{Cause, Ended};
use telegraft_sqlite::{SQL_BYTES_MAX, copy_offsets, fault, is_guests, is_without_rowid, quote};

/// SQLite's own maximum length of a statement's text, in bytes.
pub(crate) const SQL_BYTES_HOST: i32 = 1_000_000_000;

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
        Err(error) => Err(fault("cannot restore the kept state", error).into()),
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
