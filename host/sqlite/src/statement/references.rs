//! Foreign keys to tables that a call drops.
//!
//! In SQLite, DROP TABLE first deletes the table's rows, and with them the rows of other tables that refer to them by
//! ON DELETE CASCADE. A migration that replaces a table by a new one would silently lose these rows. So a table that
//! others refer to is dropped with foreign keys off, which changes no other table. When the call has ended, all foreign
//! keys must hold ([`super::violations`]).

use rusqlite::{Connection, config::DbConfig};

use super::context::StatementContext;
use crate::errors::{SqlEnd, fault};

/// The tables that have foreign keys, each with a table that it refers to.
pub(super) fn references(conn: &Connection) -> rusqlite::Result<Vec<(String, String)>> {
    let mut statement = conn.prepare(
        "SELECT DISTINCT t.name, k.\"table\" FROM sqlite_schema AS t, pragma_foreign_key_list(t.name) AS k \
         WHERE t.type = 'table' ORDER BY t.name, k.\"table\" -- _telegraft_",
    )?;
    let rows = statement.query_map([], |row| Ok((row.get(0)?, row.get(1)?)))?;
    rows.collect()
}

/// Whether the last statement, even if it could not be compiled, must drop its table without foreign keys: because
/// other tables refer to it, or because an earlier statement of the call did so, and this table's keys may refer to the
/// table that is gone.
pub(super) fn drops_without_keys(context: &StatementContext<'_>) -> Result<bool, SqlEnd> {
    let Some((dropped, _)) = context.policy.ddl_tables().into_iter().find(|(_, dropped)| *dropped) else {
        return Ok(false);
    };
    if context.call.keys_unchecked {
        return Ok(true);
    }
    let references = context.policy.as_host(|| references(context.conn));
    let references = references.map_err(|e| SqlEnd::Ended(fault("cannot read the foreign keys", e).into()))?;
    Ok(references.iter().any(|(_, parent)| parent.eq_ignore_ascii_case(&dropped)))
}

/// Turns foreign keys off until it is dropped.
#[must_use]
pub(super) struct ForeignKeysOffGuard<'d>(&'d Connection);

impl<'d> ForeignKeysOffGuard<'d> {
    pub(super) fn new(conn: &'d Connection) -> ForeignKeysOffGuard<'d> {
        enforce_keys(conn, false);
        ForeignKeysOffGuard(conn)
    }
}

impl Drop for ForeignKeysOffGuard<'_> {
    fn drop(&mut self) {
        enforce_keys(self.0, true);
    }
}

/// Turns foreign keys on or off. This cannot fail, because the setting is valid. SQLite then compiles all statements
/// again, which must not be charged to a guest, so the cache is emptied.
fn enforce_keys(conn: &Connection, on: bool) {
    let _ = conn.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY, on);
    conn.flush_prepared_statement_cache();
}
