//! The machine's fence: the lowest epoch with which a call by its name is carried out. An entry raises it before the
//! machine loses its name, so that hosts which still know the old name cannot use it.
//!
//! The fence belongs to one log. Snapshots and backups have it, because the entries after them must get the same
//! outcomes. A machine that is restored from a backup begins without it.

use rusqlite::Connection;
use telegraft_ports::MachineFault;

use super::schema::{FENCE_TABLE, has_fence_table, host_sql};

/// Reads the fence; 0 if the machine was never sealed.
pub(crate) fn read(conn: &Connection) -> Result<u64, MachineFault> {
    host_sql("the fence", || {
        if !has_fence_table(conn)? {
            return Ok(0);
        }
        conn.query_row("SELECT epoch FROM _telegraft_fence", [], |row| row.get(0)).map(i64::cast_unsigned)
    })
}

/// Sets the fence.
pub(crate) fn write(conn: &Connection, epoch: u64) -> Result<(), MachineFault> {
    host_sql("the fence", || {
        if !has_fence_table(conn)? {
            conn.execute_batch(FENCE_TABLE)?;
        }
        conn.execute("INSERT OR REPLACE INTO _telegraft_fence VALUES (1, ?1)", [epoch.cast_signed()]).map(drop)
    })
}

/// Removes the fence from a state with which another log begins.
pub(crate) fn remove(conn: &Connection) -> Result<(), MachineFault> {
    host_sql("the fence", || conn.execute_batch("DROP TABLE IF EXISTS _telegraft_fence"))
}
