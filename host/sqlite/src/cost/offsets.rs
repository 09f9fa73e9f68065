//! Bounds the work of finding a column. SQLite reads every page of a row up to the column that it needs: 0.14 ms for an
//! uncached megabyte, in one step of its virtual machine.
//!
//! The **offset** of a table is the most bytes that any of its rows has had before the last column. The pre-update hook
//! sees the rows that are written; the largest offsets are recorded in the database, in the table `_telegraft_offsets`,
//! which is created when the first row needs it. Each step of a statement that may use such a table costs more. A table
//! whose only long column is the last one has no offset.
//!
//! A text search takes dozens of steps for each row that it reads, so that charge would far exceed its work. Searches
//! draw it from an [`allowance`] instead, which only bounds the time of a statement that does much besides searching.

use std::collections::BTreeMap;

use rusqlite::{Connection, params};

/// Bytes before a column that are read for one step, and the smallest offset that is recorded. Decides results.
const BYTES_PER_STEP: i64 = 32 << 10;
/// The allowance of a call, in multiples of its step limit. Decides results.
const ALLOWANCE_LIMITS: i64 = 8;

/// The recorded offsets, by table, in lower case. `None` as long as no row has needed one.
#[derive(Debug, Default)]
pub(crate) struct Offsets(Option<BTreeMap<String, i64>>);

/// The offset to record for a row with `bytes` before its last column: 0 or a power of two, so that a table's offset
/// rarely changes.
pub(crate) fn offset(bytes: i64) -> i64 {
    if bytes < BYTES_PER_STEP { 0 } else { bytes.unsigned_abs().next_power_of_two().cast_signed() }
}

/// What a step costs in addition if it may read columns at this offset.
pub(crate) fn weight(offset: i64) -> i64 {
    offset / BYTES_PER_STEP
}

/// What offsets may add to the searches of a call with this step limit, before it pays for them.
pub(crate) fn allowance(steps: i64) -> i64 {
    steps.saturating_mul(ALLOWANCE_LIMITS)
}

impl Offsets {
    /// Reads the recorded offsets.
    pub(crate) fn read(conn: &Connection) -> rusqlite::Result<Offsets> {
        if !table_exists(conn)? {
            return Ok(Offsets(None));
        }
        let mut statement = conn.prepare_cached("SELECT name, bytes FROM _telegraft_offsets")?;
        let rows = statement.query_map([], |row| Ok((row.get(0)?, row.get(1)?)))?;
        rows.collect::<rusqlite::Result<_>>().map(|offsets| Offsets(Some(offsets)))
    }

    /// Whether offsets may change without a change of the schema.
    pub(crate) fn may_change(&self) -> bool {
        self.0.is_some()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.as_ref().is_none_or(BTreeMap::is_empty)
    }

    /// The offset of a table, by its name in lower case.
    pub(crate) fn of_table(&self, table: &str) -> i64 {
        self.0.as_ref().and_then(|offsets| offsets.get(table)).copied().unwrap_or_default()
    }
}

fn table_exists(conn: &Connection) -> rusqlite::Result<bool> {
    let sql = "SELECT EXISTS (SELECT 1 FROM sqlite_schema WHERE name = '_telegraft_offsets')";
    conn.prepare_cached(sql)?.query_row([], |row| row.get(0))
}

/// Records the offset of a table, or removes it if it is 0. Returns whether this changed the schema.
pub(crate) fn record(conn: &Connection, table: &str, offset: i64) -> rusqlite::Result<bool> {
    let created = !table_exists(conn)?;
    if created {
        create_table(conn)?;
    }
    if offset == 0 {
        conn.prepare_cached("DELETE FROM _telegraft_offsets WHERE name = ?1")?.execute([table])?;
    } else {
        conn.prepare_cached("INSERT OR REPLACE INTO _telegraft_offsets VALUES (?1, ?2)")?
            .execute(params![table, offset])?;
    }
    Ok(created)
}

fn create_table(conn: &Connection) -> rusqlite::Result<()> {
    conn.execute_batch(
        "CREATE TABLE _telegraft_offsets(name TEXT PRIMARY KEY, bytes INTEGER NOT NULL) STRICT, WITHOUT ROWID",
    )
}

/// Replaces the offsets in `to` by those in `from`. Must be called when the guest's tables have been replaced.
///
/// # Errors
///
/// The errors of SQLite.
pub fn copy_offsets(from: &Connection, to: &Connection) -> rusqlite::Result<()> {
    if table_exists(to)? {
        to.execute_batch("DELETE FROM _telegraft_offsets")?;
    }
    for (table, offset) in Offsets::read(from)?.0.unwrap_or_default() {
        record(to, &table, offset)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_offset_is_recorded_from_32_kib_on_and_costs_a_step_for_each() {
        let found = [0, 32_767, 32_768, 32_769, 1_000_000].map(|bytes| (offset(bytes), weight(offset(bytes))));
        assert_eq!(found, [(0, 0), (0, 0), (32 << 10, 1), (64 << 10, 2), (1 << 20, 32)]);
    }

    #[test]
    fn a_restored_schema_has_the_offsets_of_its_own_time() {
        let [kept, now] = [(), ()].map(|()| Connection::open_in_memory().unwrap());
        assert!(record(&now, "new", 1 << 20).unwrap() && !record(&now, "old", 1 << 20).unwrap());
        copy_offsets(&kept, &now).unwrap();
        assert!(Offsets::read(&now).unwrap().is_empty());
        record(&kept, "old", 1 << 15).unwrap();
        copy_offsets(&kept, &now).unwrap();
        let offsets = Offsets::read(&now).unwrap();
        assert_eq!([offsets.of_table("old"), offsets.of_table("new")], [1 << 15, 0]);
    }
}
