//! Rows that share a key of a UNIQUE index. Only their owner knows which of them is right, so all of them stay, and the
//! index has an entry for each. It still refuses a further row with that key.
//!
//! SQLite does not expect such an index. If its columns are NOT NULL, SQLite finds a row's entry by the key alone, so a
//! DELETE of one row could remove the other row's entry. Therefore the host tells it to find entries by the row's id
//! too, as long as the database has duplicates. That changes the steps of statements, so it is replicated state:
//!
//! | `_telegraft_duplicates` | meaning |
//! |---|---|
//! | the table exists | some index has duplicates |
//! | its rows | one duplicated key of each such index, with a row for each of the key's values |
//!
//! With that key, one lookup after an entry shows that the index still has duplicates.
//! [`hidden_uniqueness`](super::hidden_uniqueness) lets statements find all rows of a key.

use rusqlite::{Connection, params};
use telegraft_ports::MachineFault;

use super::unique_index::UniqueIndex;
use crate::{
    connection::Database,
    errors::{fault, is_guest_error},
    internals::sys,
};

/// The definition of the host's table.
pub const DUPLICATES_TABLE: &str =
    "CREATE TABLE _telegraft_duplicates(index_name TEXT NOT NULL, position INTEGER NOT NULL, value ANY) STRICT";

/// A UNIQUE index in which several rows have the same key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DuplicatedIndex {
    /// The name of its table.
    pub table: String,
    /// Its name.
    pub index: String,
    /// The columns and expressions of its key, separated by commas, each with its collation unless that is BINARY.
    pub key: String,
    /// The WHERE clause of a partial index, without that word.
    pub condition: Option<String>,
}

/// Whether the database has the [`DUPLICATES_TABLE`].
///
/// # Errors
///
/// The errors of SQLite.
pub fn has_duplicates(conn: &Connection) -> rusqlite::Result<bool> {
    let sql = "SELECT EXISTS (SELECT 1 FROM sqlite_schema WHERE name = '_telegraft_duplicates')";
    conn.query_row(sql, [], |row| row.get(0))
}

/// Like [`has_duplicates`], with the answer that was `cached` for the present schema.
fn has_duplicates_cached(conn: &Connection, cached: &mut Option<bool>) -> rusqlite::Result<bool> {
    match *cached {
        Some(answer) => Ok(answer),
        None => Ok(*cached.insert(has_duplicates(conn)?)),
    }
}

/// Must be called before a guest's statement is compiled, in the host's mode. SQLite forgets what it was told whenever
/// it reads the schema again. Returns the names of the indexes that have duplicates.
pub(crate) fn allow_recorded_duplicates(conn: &Connection, cached: &mut Option<bool>) -> rusqlite::Result<Vec<String>> {
    if !has_duplicates_cached(conn, cached)? {
        return Ok(Vec::new());
    }
    allow_duplicates(conn, /* accepts_new */ false)?;
    recorded_names(conn)
}

/// Lets the host's next statements write duplicates into the indexes that exist now. That lasts until the schema is
/// read again. Before a guest gets the connection, call [`Database::record_duplicates`] or [`resume_unique_checks`].
///
/// # Errors
///
/// The errors of SQLite.
pub fn suspend_unique_checks(conn: &Connection) -> rusqlite::Result<()> {
    allow_duplicates(conn, /* accepts_new */ true)
}

/// Ends [`suspend_unique_checks`] in an entry that is about to be undone. No other statement may run before that.
///
/// # Errors
///
/// The errors of SQLite.
pub fn resume_unique_checks(conn: &Connection) -> rusqlite::Result<()> {
    conn.execute_batch("PRAGMA writable_schema = RESET")
}

#[allow(unsafe_code, reason = "SQLite has no public interface for this")]
fn allow_duplicates(conn: &Connection, accepts_new: bool) -> rusqlite::Result<()> {
    // This loads the schema, if SQLite has discarded it.
    conn.prepare("SELECT 1 FROM sqlite_schema -- _telegraft_")?;
    // SAFETY: the connection is open, and no other thread uses it. No connection shares its schema with another one.
    unsafe { sys::telegraft_allow_duplicates(conn.handle().cast(), accepts_new) };
    Ok(())
}

impl Database {
    /// The indexes that are recorded to have duplicates.
    ///
    /// # Errors
    ///
    /// If the record cannot be read.
    pub fn duplicated_indexes(&self) -> Result<Vec<DuplicatedIndex>, MachineFault> {
        let describe = |index: UniqueIndex| DuplicatedIndex {
            key: index.describe_key(),
            table: index.table,
            index: index.name,
            condition: index.condition,
        };
        Ok(recorded_indexes(&self.conn).map_err(record_fault)?.into_iter().map(describe).collect())
    }

    /// Must be called after each entry. Updates the record if the entry may have removed the last duplicate of an
    /// index, or has changed the schema. Returns whether it has. Without duplicates, it runs no statement.
    ///
    /// # Errors
    ///
    /// As for [`Database::record_duplicates`].
    pub fn review_duplicates(&mut self) -> Result<bool, MachineFault> {
        if !has_duplicates_cached(&self.conn, &mut self.schema.has_duplicates).map_err(record_fault)? {
            return Ok(false);
        }
        if self.has_changed_schema() {
            return self.record_duplicates().map(|()| true);
        }
        if are_recorded_keys_duplicated(&self.conn).map_err(record_fault)? {
            return Ok(false);
        }
        // No write has stored a duplicate in another index, and a search of those would read all of their entries.
        let indexes = recorded_indexes(&self.conn).map_err(record_fault)?;
        self.record_duplicates_in(&indexes).map(|()| true)
    }

    /// Searches all of the guest's UNIQUE indexes for duplicates, and records the result. The indexes must agree with
    /// their tables. Also ends [`suspend_unique_checks`].
    ///
    /// # Errors
    ///
    /// If a page cannot be read or written. The connection must not be used any more.
    pub fn record_duplicates(&mut self) -> Result<(), MachineFault> {
        let indexes = UniqueIndex::all(&self.conn).map_err(record_fault)?;
        self.record_duplicates_in(&indexes)
    }

    /// Replaces the record by the duplicates of these indexes.
    fn record_duplicates_in(&mut self, indexes: &[UniqueIndex]) -> Result<(), MachineFault> {
        let conn = &self.conn;
        let record = || {
            conn.execute_batch("DROP TABLE IF EXISTS _telegraft_duplicates")?;
            conn.execute_batch(DUPLICATES_TABLE)?;
            // Otherwise the planner could conclude from an index that its keys differ.
            suspend_unique_checks(conn)?;
            indexes.iter().try_for_each(|index| record_first_duplicate(conn, index))?;
            resume_unique_checks(conn)?;
            // Only DDL makes SQLite read the schema again if the entry is undone, and it has just forgotten the DDL
            // above.
            conn.execute_batch("CREATE VIEW _telegraft_once AS SELECT 1; DROP VIEW _telegraft_once")?;
            if conn.query_row("SELECT count(*) = 0 FROM _telegraft_duplicates", [], |row| row.get(0))? {
                conn.execute_batch("DROP TABLE _telegraft_duplicates")?;
            }
            Ok(())
        };
        record().map_err(record_fault)?;
        self.host_schema_changed();
        Ok(())
    }
}

fn record_fault(error: rusqlite::Error) -> MachineFault {
    fault("cannot read or write the record of duplicate keys", error)
}

/// The indexes that the record names. An entry that is still open may have dropped some.
pub(super) fn recorded_names(conn: &Connection) -> rusqlite::Result<Vec<String>> {
    if !has_duplicates(conn)? {
        return Ok(Vec::new());
    }
    let mut statement = conn.prepare("SELECT DISTINCT index_name FROM _telegraft_duplicates ORDER BY index_name")?;
    statement.query_map([], |row| row.get(0))?.collect()
}

/// The indexes that the record names, and that exist.
fn recorded_indexes(conn: &Connection) -> rusqlite::Result<Vec<UniqueIndex>> {
    recorded_names(conn)?.iter().filter_map(|name| UniqueIndex::named(conn, name).transpose()).collect()
}

/// Whether each recorded key still has several rows.
fn are_recorded_keys_duplicated(conn: &Connection) -> rusqlite::Result<bool> {
    let value_at =
        |position| format!("(SELECT value FROM _telegraft_duplicates WHERE index_name = ?1 AND position = {position})");
    for index in recorded_indexes(conn)? {
        let lookup = index.duplicate_query(&index.key_conditions(value_at));
        let is_duplicated = conn.prepare(lookup.as_str()).and_then(|mut statement| statement.exists([&index.name]));
        if !or_if_uncomputable(is_duplicated, false)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Records the first duplicated key of an index, if it has one.
fn record_first_duplicate(conn: &Connection, index: &UniqueIndex) -> rusqlite::Result<()> {
    let record = || {
        let mut insert = conn.prepare("INSERT INTO _telegraft_duplicates VALUES (?1, ?2, ?3)")?;
        let mut search = conn.prepare(index.duplicate_query(&[]))?;
        let value_count = search.column_count();
        let mut rows = search.query([])?;
        let Some(key) = rows.next()? else { return Ok(()) };
        for (position, column) in (0_i64..).zip(0..value_count) {
            insert.execute(params![index.name, position, key.get_ref(column)?])?;
        }
        Ok(())
    };
    or_if_uncomputable(record(), ())
}

/// Replaces the error of an index's expression by `fallback`. All replicas get such an error, and it must halt none.
fn or_if_uncomputable<T>(result: rusqlite::Result<T>, fallback: T) -> rusqlite::Result<T> {
    match result {
        Err(rusqlite::Error::SqlInputError { .. }) => Ok(fallback),
        Err(error) if error.sqlite_error_code().is_some_and(is_guest_error) => Ok(fallback),
        result => result,
    }
}
