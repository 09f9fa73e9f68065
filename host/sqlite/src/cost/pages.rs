//! Keeps the layout of a table's pages out of the charge for ALTER TABLE.
//!
//! After ADD COLUMN on a table that is STRICT or has a CHECK, SQLite runs `PRAGMA quick_check` on it. That calls the
//! progress handler once for each [`STEPS_PER_TICK`] pages of the table and its indexes (`checkProgress` in SQLite's
//! `btree.c`), and a replica that was shrunk has fewer pages than the others. So these ticks are counted beforehand,
//! and the meter skips as many.

use rusqlite::Connection;

use super::meter::STEPS_PER_TICK;

/// The number of ticks that a check of this table reports for its pages.
pub(crate) fn quick_check_ticks(conn: &Connection, table: &str) -> rusqlite::Result<i64> {
    let count = |sql, params: &[&dyn rusqlite::ToSql]| conn.query_row(sql, params, |row| row.get::<_, i64>(0));
    if count("PRAGMA page_count -- _telegraft_", &[])? < STEPS_PER_TICK {
        return Ok(0);
    }
    // No table of a guest can hide `dbstat` in the schema `temp`. (<https://www.sqlite.org/dbstat.html>)
    let sql = "SELECT count(*) FROM sqlite_schema AS tree CROSS JOIN temp.dbstat('main') AS page ON page.name = tree.name \
               WHERE tree.tbl_name = ?1 COLLATE NOCASE AND tree.rootpage > 0 AND page.pagetype <> 'overflow' -- _telegraft_";
    Ok(count(sql, &[&table])? / STEPS_PER_TICK)
}
