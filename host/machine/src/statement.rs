//! Runs an operator's statement under the rules of a module's writes, for an entry or a dry run. Owns its limit of
//! steps.

use telegraft_ports::{CallAbort, Cause, Rejection, truncate_text};
use telegraft_proto::v1::bad_row::Violation;
use telegraft_sqlite::{Database, SqlEnd, SqlLimits, Value};

use crate::state::{
    limits::Limits,
    schema::{Meta, context},
};

/// SQL steps that a statement gets for each logical byte of the machine's data, in addition to the limit `sql_steps`.
/// They suffice to change every row of a table with a few indexes. Decides results.
const STEPS_PER_DATA_BYTE: u64 = 4;
/// The same for each parameter of each row. Decides results.
const STEPS_PER_PARAMETER: u64 = 200;
/// Maximum length of SQLite's message in a rejection, in bytes. A trigger can choose it.
const MESSAGE_BYTES_MAX: usize = 1 << 10;
/// SQLite's message for a violated foreign key. A deferred foreign key, which this file checks, gets the same message.
const FOREIGN_KEY_FAILED: &str = "FOREIGN KEY constraint failed";

/// A statement, and the rows for which it runs.
pub(crate) struct Statement<'a> {
    pub sql: &'a str,
    /// How often it runs.
    pub rows: u64,
    /// Its parameters, one row after the other.
    pub values: &'a [Value],
}

/// How a statement has ended.
pub(crate) struct StatementResult {
    /// The number of rows that it has changed itself.
    pub changed: Result<u64, CallAbort>,
    pub sql_steps: u64,
}

impl Statement<'_> {
    /// The statement's limits in a machine with these `limits`: it gets more steps than a write.
    pub(crate) fn limits(&self, meta: &Meta, limits: Limits) -> Limits {
        let extra_steps = meta.data_bytes.saturating_mul(STEPS_PER_DATA_BYTE);
        let extra_steps = extra_steps.saturating_add((self.values.len() as u64).saturating_mul(STEPS_PER_PARAMETER));
        Limits { sql_steps: limits.sql_steps.saturating_add(extra_steps).min(Limits::MAX.sql_steps), ..limits }
    }

    /// Runs it for all rows within [its limits](Self::limits), as the first thing in the savepoint `_telegraft_entry`.
    /// After a failure, that must be undone.
    pub(crate) fn run(&self, database: &mut Database, meta: &Meta, limits: &Limits) -> StatementResult {
        database.enter_guest(&SqlLimits::from(*limits), &context(meta).stamp());
        let changed = self.run_rows(database);
        StatementResult { changed, sql_steps: database.leave_guest().sql_steps }
    }

    /// Runs the statement once for each row of parameters. Returns the number of changed rows.
    fn run_rows(&self, database: &mut Database) -> Result<u64, CallAbort> {
        let Some(width) = (self.values.len() as u64).checked_div(self.rows) else { return Ok(0) };
        let width = usize::try_from(width).unwrap_or_default();
        database.check_change(self.sql, width).map_err(|end| match end {
            SqlEnd::Guest(error) => Cause::BadStatement { why: truncate_message(&error.into_message()) }.into(),
            SqlEnd::Ended(ended) => ended,
        })?;
        // A deferred foreign key may be violated until a later row comes. If it still is at the end, the row is blamed
        // since which it has been violated without interruption.
        let mut changed = 0;
        let mut violated_since = None;
        let mut rows = self.values.chunks(width.max(1));
        for row in 0..self.rows {
            changed +=
                database.execute(self.sql, rows.next().unwrap_or_default()).map_err(|end| row_error(row, end))?;
            violated_since = if database.violates_foreign_keys() { violated_since.or(Some(row)) } else { None };
        }
        match violated_since {
            Some(row) => Err(Cause::RowRefused { row, why: FOREIGN_KEY_FAILED.to_owned() }.into()),
            None => Ok(changed),
        }
    }
}

/// Blames a row for the end of its statement, unless the cause is a limit of the whole entry.
fn row_error(row: u64, end: SqlEnd) -> CallAbort {
    let why = match end {
        SqlEnd::Guest(error) => error.into_message(),
        SqlEnd::Ended(CallAbort::Rejected(Rejection { cause: Cause::TransactionLost { sqlite } })) => sqlite,
        SqlEnd::Ended(CallAbort::Rejected(rejection)) if rejection.cause.limit().is_none() => rejection.message(),
        SqlEnd::Ended(ended) => return ended,
    };
    Cause::RowRefused { row, why: truncate_message(&why) }.into()
}

fn truncate_message(message: &str) -> String {
    truncate_text(message, MESSAGE_BYTES_MAX).to_owned()
}

/// What a row has violated, given the message of a [`Cause::RowRefused`].
///
/// This reads text, because the cause is stored in the machine's sessions and keeps only SQLite's message. Hosts send
/// the result to their clients, which therefore need not read the message.
pub fn row_violation(message: &str) -> Violation {
    if message.contains("UNIQUE constraint") {
        Violation::Unique
    } else if message.contains(FOREIGN_KEY_FAILED) {
        Violation::ForeignKey
    } else {
        Violation::Other
    }
}

/// Whether the message of a failed statement says that a table does not exist. This reads text, because SQLite has one
/// error code for all mistakes in a statement.
pub fn says_table_is_missing(message: &str) -> bool {
    message.starts_with("no such table: ")
}
