//! Long work for exports: a statement whose rows are passed on as they come, a bound on its memory, and a connection whose
//! statements can be canceled.

use rusqlite::Result as SqlResult;
use telegraft_ports::Cancellation;

use super::{context::Context, rows::Sink};
use crate::{budget, connection::Database, cost::meter::STEPS_PER_TICK, errors::SqlEnd, value::StoreError};

impl Database {
    /// Runs a read's statement, and gives each row to the sink. It begins with the longest reach, so it never begins again.
    pub fn stream(&mut self, sql: &str, sink: &mut impl Sink) -> Result<(), SqlEnd> {
        let reach = Context::of(self)?.call.value_bytes;
        self.run_statement(sql, &[], sink, reach).map(drop)
    }

    /// Ends the statement of `run` if it needs more than `mebibytes` of memory. That may end the transaction too. Only for
    /// reading connections: where it ends differs between hosts.
    pub fn within_memory<T>(
        &mut self,
        mebibytes: u16,
        run: impl FnOnce(&mut Database) -> Result<T, SqlEnd>,
    ) -> Result<T, SqlEnd> {
        match budget::within(u32::from(mebibytes).saturating_mul(1 << 20), || run(self)) {
            (Err(_), true) => Err(SqlEnd::Guest(StoreError::TooLarge(format!(
                "the statement needs more than {mebibytes} MiB of memory: have it use fewer long values at once, and not \
                 sort rows that have them"
            )))),
            (result, _) => result,
        }
    }

    /// Interrupts the host's statements once `cancellation` is canceled. The connection counts no steps from here on, so it must
    /// not be lent to a guest.
    pub fn interrupt_when(&mut self, cancellation: Cancellation) -> SqlResult<()> {
        self.conn.progress_handler(STEPS_PER_TICK as i32, Some(move || cancellation.is_canceled()))
    }
}
