//! Makes a table equal to that of a kept state, and writes only the rows that differ. It reads all rows of both:
//! replicas have the same rows, but not the same pages, so pages must decide nothing.
//!
//! Foreign keys must be off, and the table must have no triggers.

use rusqlite::{Connection, Row, Statement, config::DbConfig, types::ValueRef};
use telegraft_sqlite::{is_guest_error, is_without_rowid, quote, suspend_unique_checks};

const ROWID_NAMES: [&str; 3] = ["rowid", "_rowid_", "oid"];
/// A temporary name for the first value that a row stores beyond the columns of the kept definition.
const PROBE_COLUMN: &str = "_telegraft_surplus";

fn query_texts(conn: &Connection, select: &str, table: &str) -> rusqlite::Result<Vec<String>> {
    conn.prepare(select)?.query_map([table], |row| row.get(0))?.collect()
}

fn all_columns(conn: &Connection, table: &str) -> rusqlite::Result<Vec<String>> {
    query_texts(conn, "SELECT name FROM pragma_table_xinfo(?1)", table)
}

/// A name of the table's row id; `None` if it has no row ids, or columns hide all their names.
fn rowid_name(conn: &Connection, table: &str) -> rusqlite::Result<Option<&'static str>> {
    let all = all_columns(conn, table)?;
    let has_ids = !is_without_rowid(conn, table)?;
    Ok(ROWID_NAMES.into_iter().find(|rowid| has_ids && !all.iter().any(|name| name.eq_ignore_ascii_case(rowid))))
}

/// The quoted columns that make up a row, after its row id if SQL can name that. An alias of the row id gets the same
/// value.
pub(super) fn written_columns(conn: &Connection, table: &str) -> rusqlite::Result<Vec<String>> {
    let columns = query_texts(conn, "SELECT name FROM pragma_table_xinfo(?1) WHERE hidden = 0", table)?;
    let rowid = rowid_name(conn, table)?.map(quote);
    Ok(rowid.into_iter().chain(columns.iter().map(|name| quote(name))).collect())
}

/// A table that a rollback restores in place, by writing only the rows that differ, instead of dropping and refilling
/// it.
pub(super) struct InPlaceTable<'a> {
    pub name: &'a str,
    /// Its definition in the kept state.
    sql: &'a str,
    /// Empty unless columns were added since the state was kept. Otherwise two definitions, each the kept one plus the
    /// column [`PROBE_COLUMN`]: the first with the default 0, the second with the default 1. See [`Self::restore`].
    probes: Vec<String>,
}

impl<'a> InPlaceTable<'a> {
    /// Compares a table's definition `sql` in the kept state with the one that it has `current_sql`. Returns `None` if
    /// they differ by more than added columns, or if SQL cannot name its rows.
    pub(super) fn if_possible(
        kept: &Connection,
        name: &'a str,
        sql: &'a str,
        current_sql: &str,
    ) -> rusqlite::Result<Option<Self>> {
        if rowid_name(kept, name)?.is_none() && !is_without_rowid(kept, name)? {
            return Ok(None);
        }
        let table = InPlaceTable { name, sql, probes: Vec::new() };
        if sql == current_sql {
            return Ok(Some(table));
        }
        match table.with_probes(current_sql, all_columns(kept, name)?.len()) {
            Err(error) if is_deterministic_error(&error) => Ok(None),
            result => result,
        }
    }

    /// Checks that the definition `current_sql` is the kept one with added columns, and if so, builds the `probes`.
    /// Returns `None` if it is not.
    ///
    /// SQLite decides, on an empty table in memory: dropping all but the first `kept_columns` must give exactly the
    /// kept definition. SQLite refuses to drop a column of a key, so a changed key fails this test.
    fn with_probes(mut self, current_sql: &str, kept_columns: usize) -> rusqlite::Result<Option<Self>> {
        let empty = Connection::open_in_memory()?;
        empty.execute_batch(current_sql)?;
        let table = self.name;
        let alter = |how: String| empty.execute_batch(format!("ALTER TABLE {} {how}", quote(table)));
        let definition = || query_texts(&empty, "SELECT sql FROM sqlite_schema WHERE name = ?1", table);
        for added in all_columns(&empty, table)?.iter().skip(kept_columns).rev() {
            // An index may use such a word, which means something else without the column.
            if ROWID_NAMES.iter().chain(&["true", "false"]).any(|word| word.eq_ignore_ascii_case(added)) {
                return Ok(None);
            }
            alter(format!("DROP COLUMN {}", quote(added)))?;
        }
        if definition()? != [self.sql] {
            return Ok(None);
        }
        for default in 0..2 {
            alter(format!("ADD COLUMN {PROBE_COLUMN} ANY DEFAULT {default}"))?;
            self.probes.extend(definition()?);
            alter(format!("DROP COLUMN {PROBE_COLUMN}"))?;
        }
        Ok(Some(self))
    }

    /// Restores the definition and the rows. The table must have no index that the kept state lacks.
    pub(super) fn restore(&self, kept: &Connection, conn: &Connection) -> rusqlite::Result<()> {
        let table = format!("main.{}", quote(self.name));
        let define = |sql: &str| {
            let update = "UPDATE sqlite_schema SET sql = ?1 WHERE type = 'table' AND name = ?2";
            edit_schema(conn, || conn.execute(update, [sql, self.name]).map(drop))
        };
        // Added columns are removed by editing the definition, because DROP COLUMN would rewrite all rows. But a row
        // that stores a value for an added column must go, or a column that is added later would show that value. A row
        // without such a value shows the probe column's default, whichever that is. A stored value cannot equal both 0
        // and 1, so the two probes find every such row. The rows are inserted again below.
        for (default, probe) in self.probes.iter().enumerate() {
            define(probe)?;
            suspend_unique_checks(conn)?;
            conn.execute_batch(format!("DELETE FROM {table} WHERE {PROBE_COLUMN} IS NOT {default}"))?;
        }
        if !self.probes.is_empty() {
            define(self.sql)?;
        }
        suspend_unique_checks(conn)?;
        let columns = written_columns(kept, self.name)?;
        let key = self.key_condition(kept, &columns)?;
        let list = columns.join(", ");
        let all = format!("SELECT {list} FROM {table} NOT INDEXED");
        // All deletions come first, so that no restored row meets its unique value in another one. A query's current
        // row may be deleted (<https://www.sqlite.org/isolation.html>).
        let mut find = kept.prepare(format!("{all} WHERE {key}"))?;
        let mut delete = conn.prepare(format!("DELETE FROM {table} WHERE {key}"))?;
        for_each_row(conn, &all, |row| {
            bind(&mut find, row)?;
            let is_kept = find.raw_query().next()?.map_or(Ok(false), |old| are_same(old, row, columns.len()))?;
            if is_kept { Ok(()) } else { execute_with_row(&mut delete, row) }
        })?;
        let places = vec!["?"; columns.len()].join(", ");
        let mut find = conn.prepare(format!("SELECT 1 FROM {table} WHERE {key}"))?;
        let mut insert = conn.prepare(format!("INSERT OR ABORT INTO {table}({list}) VALUES ({places})"))?;
        for_each_row(kept, &all, |row| {
            bind(&mut find, row)?;
            let is_there = find.raw_query().next()?.is_some();
            if is_there { Ok(()) } else { execute_with_row(&mut insert, row) }
        })
    }

    /// The condition that finds one row, if the values of its `columns` are the parameters.
    fn key_condition(&self, kept: &Connection, columns: &[String]) -> rusqlite::Result<String> {
        if let Some(rowid) = rowid_name(kept, self.name)? {
            return Ok(format!("{rowid} = ?1"));
        }
        // The key may have another collation than its column.
        let mut select = kept.prepare("SELECT name, coll FROM pragma_index_xinfo(?1) WHERE key")?;
        let parts = select.query_map([self.name], |row| {
            let name = quote(&row.get::<_, String>(0)?);
            let collation = quote(&row.get::<_, String>(1)?);
            let place = columns.iter().position(|column| *column == name).ok_or(rusqlite::Error::InvalidQuery)?;
            Ok(format!("{name} = ?{} COLLATE {collation}", place + 1))
        })?;
        Ok(parts.collect::<rusqlite::Result<Vec<_>>>()?.join(" AND "))
    }
}

/// Whether the statement itself is the cause of the error, so that every replica gets the same one.
fn is_deterministic_error(error: &rusqlite::Error) -> bool {
    matches!(error, rusqlite::Error::SqlInputError { .. }) || error.sqlite_error_code().is_some_and(is_guest_error)
}

/// Lets `edit` write to `sqlite_schema` (<https://www.sqlite.org/lang_altertable.html#otheralter>).
pub(super) fn edit_schema(conn: &Connection, edit: impl FnOnce() -> rusqlite::Result<()>) -> rusqlite::Result<()> {
    conn.set_db_config(DbConfig::SQLITE_DBCONFIG_DEFENSIVE, false)?;
    let edited = conn.execute_batch("PRAGMA writable_schema = ON").and_then(|()| edit());
    let reset = conn.execute_batch("PRAGMA writable_schema = RESET");
    conn.set_db_config(DbConfig::SQLITE_DBCONFIG_DEFENSIVE, true)?;
    // A failure may have ended the transaction, so nothing is written after one.
    edited.and(reset)?;
    // Only real DDL makes other connections read the schema again, and this connection too if the entry is undone. So a
    // view is created and dropped.
    conn.execute_batch("CREATE VIEW _telegraft_once AS SELECT 1; DROP VIEW _telegraft_once")
}

/// Whether the first `columns` values of two rows are identical. Unlike SQL's `=`, this tells 1 from 1.0, and 0.0 from
/// -0.0.
fn are_same(one: &Row<'_>, other: &Row<'_>, columns: usize) -> rusqlite::Result<bool> {
    for column in 0..columns {
        let is_same = match (one.get_ref(column)?, other.get_ref(column)?) {
            (ValueRef::Real(one), ValueRef::Real(other)) => one.to_bits() == other.to_bits(),
            (one, other) => one == other,
        };
        if !is_same {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Runs the query `select`, which has no parameters, and calls `visit` for each row. Stops at the first error.
pub(super) fn for_each_row(
    conn: &Connection,
    select: &str,
    mut visit: impl FnMut(&Row<'_>) -> rusqlite::Result<()>,
) -> rusqlite::Result<()> {
    let mut select = conn.prepare(select)?;
    let mut rows = select.query([])?;
    while let Some(row) = rows.next()? {
        visit(row)?;
    }
    Ok(())
}

/// Binds the first values of `row` to the parameters of `statement`.
fn bind(statement: &mut Statement<'_>, row: &Row<'_>) -> rusqlite::Result<()> {
    for column in 0..statement.parameter_count() {
        statement.raw_bind_parameter(column + 1, row.get_ref(column)?)?;
    }
    Ok(())
}

/// Runs a statement whose parameters are the first values of a row.
pub(super) fn execute_with_row(statement: &mut Statement<'_>, row: &Row<'_>) -> rusqlite::Result<()> {
    bind(statement, row)?;
    statement.raw_execute().map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_written_after_a_failed_edit_of_the_schema() {
        let folder = tempfile::tempdir().unwrap();
        let database = telegraft_sqlite::Database::open_writer(&folder.path().join("machine.db")).unwrap();
        let conn = database.host();
        let version = || conn.query_row("PRAGMA schema_version", [], |row| row.get::<_, i64>(0)).unwrap();
        let before = version();
        assert!(edit_schema(conn, || Err(rusqlite::Error::InvalidQuery)).is_err());
        assert_eq!(version(), before);
        edit_schema(conn, || Ok(())).unwrap();
        assert!(version() > before);
    }
}
