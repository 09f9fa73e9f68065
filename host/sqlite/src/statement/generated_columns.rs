//! Refuses a new generated column that cannot be computed for a row that its table already has. SQLite would add the
//! column, and every statement that reads it would fail later. A kept state with such a row could not be restored.

use rusqlite::OptionalExtension;
use telegraft_ports::Cause;

use super::rows::DiscardRows;
use crate::{
    connection::Database,
    errors::{SqlEnd, end_call, fault},
    names::quote,
};

/// What `pragma_table_xinfo` calls a virtual generated column. ALTER TABLE cannot add a stored one.
const VIRTUAL: i64 = 2;

impl Database {
    /// If the last column of `table` is virtual, computes it for every row. Call this after `ALTER TABLE`. This is
    /// charged like a statement of the guest.
    pub(super) fn check_generated(&mut self, table: &str) -> Result<(), SqlEnd> {
        let last = "SELECT name, hidden FROM pragma_table_xinfo(?1) ORDER BY cid DESC LIMIT 1 -- _telegraft_";
        let read = || {
            self.conn.query_row(last, [table], |row| Ok((row.get::<_, String>(0)?, row.get::<_, i64>(1)?))).optional()
        };
        let last = self.policy.as_host(read);
        let last = last.map_err(|e| SqlEnd::Ended(fault("cannot read the columns of a table", e).into()))?;
        let Some((column, VIRTUAL)) = last else { return Ok(()) };
        let sql = format!("SELECT count(typeof({})) FROM {}", quote(&column), quote(table));
        match self.run(&sql, &[], &mut DiscardRows) {
            Err(SqlEnd::Guest(error)) => {
                let table = table.to_owned();
                let sqlite = error.into_message();
                Err(end_call(Cause::ColumnNotComputable { table, column, sqlite }))
            }
            ended => ended.map(drop),
        }
    }
}
