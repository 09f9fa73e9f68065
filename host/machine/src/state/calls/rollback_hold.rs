//! The hold after a rollback. A kept state may have pending calls that have ended since. A server may have forgotten
//! their idempotency keys by now, so an operator decides whether they are sent again, as after a restore.

use rusqlite::Connection;
use telegraft_ports::MachineFault;

use super::Calls;
use crate::state::schema::{ROLLBACK_HOLD_TABLE, has_call_tables, has_rollback_hold_table, host_sql};

impl Calls {
    /// Whether the database `kept` has a pending call that has ended here.
    pub(crate) fn has_ended_call_of(&self, conn: &Connection, kept: &Connection) -> Result<bool, MachineFault> {
        host_sql("calls", || {
            if !self.has_tables || !has_call_tables(kept)? {
                return Ok(false);
            }
            let mut is_pending = conn.prepare("SELECT 1 FROM _telegraft_calls WHERE id = ?1")?;
            let mut kept_ids = kept.prepare("SELECT id FROM _telegraft_calls")?;
            for id in kept_ids.query_map([], |row| row.get::<_, i64>(0))? {
                if !is_pending.exists([id?])? {
                    return Ok(true);
                }
            }
            Ok(false)
        })
    }

    /// Holds the machine until its next release. This may create a table.
    pub(crate) fn hold_after_rollback(&mut self, conn: &Connection) -> Result<(), MachineFault> {
        self.totals.is_held_by_rollback = true;
        host_sql("the hold of calls", || {
            if !has_rollback_hold_table(conn)? {
                conn.execute_batch(ROLLBACK_HOLD_TABLE)?;
            }
            conn.execute_batch("INSERT OR IGNORE INTO _telegraft_rollback_hold VALUES (1)")
        })
    }

    /// Ends the hold, if there is one.
    pub(super) fn end_rollback_hold(&mut self, conn: &Connection) -> Result<(), MachineFault> {
        if std::mem::take(&mut self.totals.is_held_by_rollback) {
            host_sql("the hold of calls", || conn.execute_batch("DELETE FROM _telegraft_rollback_hold"))?;
        }
        Ok(())
    }
}
