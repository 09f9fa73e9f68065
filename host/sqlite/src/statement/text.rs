//! What text indexes need around a statement: its searches written out, and the words that it has
//! [postponed](crate::postponed).

use telegraft_guest_text::{Error, changes_of_keys, expanded, words_of_row};

use super::{
    context::StatementContext,
    rows::{DiscardRows, RowCollector},
};
use crate::{
    connection::Database,
    errors::{SqlEnd, fault},
    limits::SqlLimits,
    value::{StoreError, Value},
};

/// Bytes of a row's words that are compared with its earlier ones for one step. Decides results.
const COMPARED_BYTES_PER_STEP: usize = 16;

pub(super) fn refusal(error: Error) -> SqlEnd {
    match error {
        Error::Invalid(why) => SqlEnd::Guest(StoreError::Invalid(why)),
        Error::Sqlite(e) => SqlEnd::Ended(fault("cannot read the schema", e).into()),
    }
}

impl Database {
    /// The statement with its searches written out; `None` if it has none.
    pub(super) fn expand_searches(&self, sql: &str) -> Result<Option<String>, SqlEnd> {
        self.policy.as_host(|| expanded(&self.conn, sql, self.policy.call.text_rules())).map_err(refusal)
    }

    /// Writes the postponed words, by statements that are checked and charged like the guest's own.
    pub(super) fn index_postponed(&mut self) -> Result<(), SqlEnd> {
        while let Some(((index, row), before)) = self.policy.call.postponed.pop() {
            let mut current_words =
                RowCollector::new(SqlLimits { rows: 1, result_bytes: u64::MAX, ..SqlLimits::default() });
            self.run_with_retries(&words_of_row(&index), &[Value::Integer(row)], &mut current_words)?;
            let after = if let [Value::Text(words)] = &current_words.rows.values[..] { words.as_str() } else { "" };
            StatementContext::borrow_from(self)?.charge((after.len() / COMPARED_BYTES_PER_STEP) as i64);
            for (sql, lists) in changes_of_keys(&index, &before, after) {
                for keys in lists {
                    self.run_with_retries(&sql, &[Value::Integer(row), Value::Text(keys)], &mut DiscardRows)?;
                }
            }
        }
        Ok(())
    }
}
