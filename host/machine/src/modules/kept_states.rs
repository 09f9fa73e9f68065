//! Returns to a kept state: the database from before a module with another schema version was activated.
//!
//! Which activations have a kept state is replicated, and each host's [keeper](crate::state::keeper) stores them. A
//! rollback restores the guest's tables, views, indexes and triggers, and the schema versions of all module names,
//! which describe these tables, and the alarms. It removes the events. The host's other tables stay unchanged.
//!
//! The kept state may come from an earlier engine. So none of its indexes is read, and its rows may share UNIQUE keys.

use std::path::Path;

use rusqlite::{Connection, ErrorCode, OpenFlags, limits::Limit};
use telegraft_ports::{CallAbort, Cause};
use telegraft_sqlite::{
    SQL_BYTES_MAX, copy_offsets, fault, is_guest_error, quote, resume_unique_checks, suspend_unique_checks,
};

use super::differences::{InPlaceTable, edit_schema, execute_with_row, for_each_row, written_columns};

/// SQLite's own maximum length of a statement's text, in bytes.
pub(crate) const SQL_BYTES_HOST: i32 = 1_000_000_000;

/// Replaces the guest's tables in `conn`, and the schema versions of all module names, by those of the file `from`, in
/// the open transaction. Foreign keys must be off. With `compares`, tables and indexes stay in place where they can,
/// and only their [differences](super::differences) are written. After a success, the caller must
/// [record the duplicates](telegraft_sqlite::Database::record_duplicates).
///
/// If a table's rows cannot be written again (a generated column cannot be computed), the cause is the guest's schema,
/// the same on every replica, so it is a rejection.
pub(crate) fn restore_guest_data(conn: &Connection, from: &Path, compares: bool) -> Result<(), CallAbort> {
    let put_back = || -> rusqlite::Result<()> {
        // The constraints held when the rows were written. Those that depend on the time may not hold now.
        conn.pragma_update(None, "ignore_check_constraints", true)?;
        // A definition may have grown beyond the length that a guest may write in one statement.
        conn.set_limit(Limit::SQLITE_LIMIT_SQL_LENGTH, SQL_BYTES_HOST)?;
        let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        let kept = Connection::open_with_flags(from, flags)?;
        // Otherwise each lookup would lock the file.
        kept.execute_batch("BEGIN")?;
        let kept_objects = schema_objects(&kept)?;
        let present = schema_objects(conn)?;
        let staying = if compares { in_place_tables(&kept, &kept_objects, &present)? } else { Vec::new() };
        // A table that is restored in place stays, with those of its indexes that are the same in both states.
        let stays = |object: &SchemaObject| {
            let is_same_index = || object.kind == "index" && kept_objects.contains(object) && present.contains(object);
            staying.iter().any(|table| table.name == object.table) && (object.kind == "table" || is_same_index())
        };
        drop_all(conn, &Vec::from_iter(present.iter().filter(|object| !stays(object))))?;
        staying.iter().try_for_each(|table| table.restore(&kept, conn))?;
        for SchemaObject { name, sql, .. } in
            kept_objects.iter().filter(|object| object.kind == "table" && !stays(object))
        {
            conn.execute_batch(sql.as_str())?;
            suspend_unique_checks(conn)?;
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
            for object in kept_objects.iter().filter(|object| object.kind == kind && !stays(object)) {
                create_despite_duplicates(conn, object)?;
            }
        }
        if compares { edit_schema(conn, || put_in_order(conn, &kept_objects)) } else { Ok(()) }
    };
    let restored = put_back();
    // The connection's settings are reset even if the restore has failed.
    let settings_reset = conn
        .pragma_update(None, "ignore_check_constraints", false)
        .and_then(|()| conn.set_limit(Limit::SQLITE_LIMIT_SQL_LENGTH, SQL_BYTES_MAX));
    let checks_resumed = if restored.is_err() { resume_unique_checks(conn) } else { Ok(()) };
    match checks_resumed.and(restored).and(settings_reset.map(drop)) {
        Ok(()) => Ok(()),
        Err(error) if error.sqlite_error_code().is_some_and(is_guest_error) => {
            Err(Cause::KeptStateRefused { details: error.to_string() }.into())
        }
        Err(error) => Err(fault("cannot restore the kept state", error).into()),
    }
}

/// Creates an index, a view or a trigger. A UNIQUE index over duplicates is built as an ordinary one, which has the same
/// entries, and then gets its definition.
fn create_despite_duplicates(conn: &Connection, SchemaObject { name, sql, .. }: &SchemaObject) -> rusqlite::Result<()> {
    match (conn.execute_batch(sql.as_str()), sql.strip_prefix("CREATE UNIQUE ")) {
        (Err(error), Some(rest)) if error.sqlite_error_code() == Some(ErrorCode::ConstraintViolation) => {
            conn.execute_batch(format!("CREATE {rest}"))?;
            let update = "UPDATE sqlite_schema SET sql = ?1 WHERE type = 'index' AND name = ?2";
            edit_schema(conn, || conn.execute(update, [sql, name]).map(drop))
        }
        (created, _) => created,
    }
}

/// A table, index, view or trigger.
#[derive(PartialEq)]
pub(crate) struct SchemaObject {
    pub kind: String,
    pub name: String,
    pub sql: String,
    /// The table or view that it is, or belongs to.
    pub table: String,
}

/// The definitions of the guest's schema, in the order in which they were made.
pub(crate) fn schema_objects(conn: &Connection) -> rusqlite::Result<Vec<SchemaObject>> {
    let mut statement = conn.prepare(
        "SELECT type, name, sql, tbl_name FROM sqlite_schema WHERE sql IS NOT NULL AND substr(name, 1, 7) <> 'sqlite_' \
         AND substr(name, 1, 11) <> '_telegraft_' AND substr(tbl_name, 1, 11) <> '_telegraft_' ORDER BY rowid",
    )?;
    let rows = statement.query_map([], |row| {
        Ok(SchemaObject { kind: row.get(0)?, name: row.get(1)?, sql: row.get(2)?, table: row.get(3)? })
    })?;
    rows.collect()
}

/// The tables among the kept `objects` that can be restored in place.
fn in_place_tables<'a>(
    kept: &Connection,
    objects: &'a [SchemaObject],
    present: &[SchemaObject],
) -> rusqlite::Result<Vec<InPlaceTable<'a>>> {
    let mut staying = Vec::new();
    for SchemaObject { name, sql, .. } in objects.iter().filter(|object| object.kind == "table") {
        if let Some(now) = present.iter().find(|now| now.kind == "table" && now.name == *name) {
            staying.extend(InPlaceTable::if_possible(kept, name, sql, &now.sql)?);
        }
    }
    Ok(staying)
}

/// Gives the rows of `sqlite_schema` the order of `objects`. That order affects results: it decides between equally
/// good indexes, and which foreign key acts first.
fn put_in_order(conn: &Connection, objects: &[SchemaObject]) -> rusqlite::Result<()> {
    // A table is followed by the indexes of its constraints.
    let mut select = conn.prepare(
        "SELECT rowid FROM sqlite_schema WHERE (type = ?1 AND name = ?2) OR (?1 = 'table' AND tbl_name = ?2 AND sql IS NULL) \
         ORDER BY rowid",
    )?;
    let mut to_end =
        conn.prepare("UPDATE sqlite_schema SET rowid = (SELECT max(rowid) + 1 FROM sqlite_schema) WHERE rowid = ?1")?;
    for SchemaObject { kind, name, .. } in objects {
        let rows: Vec<i64> = select.query_map([kind, name], |row| row.get(0))?.collect::<Result<_, _>>()?;
        rows.into_iter().try_for_each(|row| to_end.execute([row]).map(drop))?;
    }
    Ok(())
}

/// Drops these objects, and clears the counters of AUTOINCREMENT.
fn drop_all(conn: &Connection, objects: &[&SchemaObject]) -> rusqlite::Result<()> {
    // Drop triggers and views first: they may name tables. An index may be gone with its table.
    for kind in ["trigger", "view", "table", "index"] {
        for object in objects.iter().filter(|object| object.kind == kind) {
            conn.execute_batch(format!("DROP {kind} IF EXISTS main.{}", quote(&object.name)))?;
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

/// Replaces the counters of AUTOINCREMENT in `to` by those in `from`, if that has any.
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
    let columns = written_columns(from, table)?;
    let names = columns.join(", ");
    let places = (1..=columns.len()).map(|i| format!("?{i}")).collect::<Vec<_>>().join(", ");
    let table = quote(table);
    copy_all(
        from,
        to,
        &format!("SELECT {names} FROM main.{table} NOT INDEXED"),
        // The table's own ON CONFLICT clause could drop a row.
        &format!("INSERT OR ABORT INTO main.{table}({names}) VALUES ({places})"),
    )
}

/// Runs the statement `insert` in `to` for each row of the query `select` in `from`.
fn copy_all(from: &Connection, to: &Connection, select: &str, insert: &str) -> rusqlite::Result<()> {
    let mut insert = to.prepare(insert)?;
    for_each_row(from, select, |row| execute_with_row(&mut insert, row))
}
