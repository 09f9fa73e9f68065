//! Long work for exports: a statement whose rows are passed on as they come, and a connection whose
//! statements can be canceled.

use rusqlite::Result as SqlResult;
use telegraft_ports::Cancellation;

use super::{context::StatementContext, file_list::FileListStatement, rows::Sink};
use crate::{connection::Database, cost::meter::STEPS_PER_TICK, errors::SqlEnd};

impl Database {
    /// Runs a read's statement, and gives each row to the sink. It begins with the longest reach, so it never begins
    /// again.
    pub fn stream(&mut self, sql: &str, sink: &mut impl Sink) -> Result<(), SqlEnd> {
        match self.expand_file_list(sql)? {
            Some(FileListStatement::Read(sql)) => self.with_file_list(|database| database.stream_expanded(&sql, sink)),
            // A deletion is refused for its text.
            Some(FileListStatement::Deletion(_)) | None => self.stream_expanded(sql, sink),
        }
    }

    fn stream_expanded(&mut self, sql: &str, sink: &mut impl Sink) -> Result<(), SqlEnd> {
        let reach = StatementContext::borrow_from(self)?.call.value_bytes;
        let expanded = self.expand_searches(sql)?;
        self.run_statement(expanded.as_deref().unwrap_or(sql), &[], sink, reach).map(drop)
    }

    /// Interrupts the host's statements once `cancellation` is canceled. The connection counts no steps from here on,
    /// so it must not be lent to a guest.
    #[allow(unsafe_code, reason = "rusqlite cannot check what a hook does")]
    pub fn interrupt_when(&mut self, cancellation: Cancellation) -> SqlResult<()> {
        // SAFETY: the handler only reads a flag.
        unsafe { self.conn.progress_handler(STEPS_PER_TICK as i32, Some(move || cancellation.is_canceled())) }
    }
}
