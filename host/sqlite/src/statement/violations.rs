//! Checks all foreign keys after a call that dropped tables without them ([`super::references`]).

use rusqlite::{Row, Statement};
use telegraft_ports::{CallAbort, Cause};

use super::{references::references, rows::Sink};
use crate::{
    connection::Database,
    errors::{SqlEnd, fault},
    names::quote,
};

/// Receives violated foreign keys. The first one is an error.
struct ViolationSink;

impl Sink for ViolationSink {
    fn begin(&mut self, _statement: &Statement<'_>) {}

    fn row(&mut self, row: &Row<'_>) -> Result<(), SqlEnd> {
        let read = || Ok(Cause::ReferencesLost { table: row.get(0)?, parent: row.get(2)? });
        let cause = read().map_err(|e| SqlEnd::Ended(fault("cannot read a violated key", e).into()))?;
        Err(SqlEnd::Ended(cause.into()))
    }
}

impl Database {
    /// Checks all foreign keys if the guest's call has dropped a table without them, because SQLite's own count of
    /// violated keys is then wrong. Must be called after a successful call, before [`Database::leave_guest`]. Reading
    /// the rows that have foreign keys is charged to the call.
    ///
    /// # Errors
    ///
    /// If a foreign key is violated, the end of the call.
    pub fn check_references(&mut self) -> Result<(), CallAbort> {
        if !self.call.as_mut().is_some_and(|call| std::mem::take(&mut call.keys_unchecked)) {
            return Ok(());
        }
        let references = self.policy.as_host(|| references(&self.conn));
        let mut references = references.map_err(|e| fault("cannot read the foreign keys", e))?;
        references.dedup_by(|(child, _), (before, _)| child == before);
        self.policy.set_checking_keys(true);
        let checked = references.iter().try_for_each(|(child, _)| {
            let sql = format!("PRAGMA foreign_key_check({})", quote(child));
            match self.run(&sql, &[], &mut ViolationSink) {
                Ok(_) => Ok(()),
                Err(SqlEnd::Ended(ended)) => Err(ended),
                Err(SqlEnd::Guest(error)) => Err(Cause::ReferenceUnusable { sqlite: error.into_message() }.into()),
            }
        });
        self.policy.set_checking_keys(false);
        checked
    }
}
