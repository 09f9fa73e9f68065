//! Receives the rows of a guest's statement, and limits the size of a result.

use rusqlite::{Row, Statement, types::ValueRef};
use telegraft_ports::cause::Limit;

use crate::{
    budget,
    errors::{SqlEnd, fault, limit_reached},
    limits::SqlLimits,
    value::{Rows, StoreError, Value},
};

/// Bytes that each value counts in addition to its own.
const VALUE_OVERHEAD_BYTES: u64 = 16;

/// Receives the rows of a statement.
pub trait Sink {
    /// Called when the statement begins, or begins again. Earlier rows are dropped.
    fn begin(&mut self, statement: &Statement<'_>);
    /// Takes a row, whose values are read with [`column()`]. An error ends the statement.
    fn row(&mut self, row: &Row<'_>) -> Result<(), SqlEnd>;
}

/// A value of a row.
///
/// # Errors
///
/// If reading it exceeds the statement's memory.
pub fn column<'r>(row: &'r Row<'_>, at: usize) -> Result<ValueRef<'r>, SqlEnd> {
    budget::without_refusing(|| row.get_ref(at)).map_err(|e| SqlEnd::Ended(fault("cannot read a row", e).into()))
}

/// Ignores all rows.
pub(crate) struct DiscardRows;

impl Sink for DiscardRows {
    fn begin(&mut self, _statement: &Statement<'_>) {}

    fn row(&mut self, _row: &Row<'_>) -> Result<(), SqlEnd> {
        Ok(())
    }
}

/// Collects the rows into one result, within its limits.
pub(crate) struct RowCollector {
    limits: SqlLimits,
    pub rows: Rows,
    count: u64,
    bytes: u64,
}

impl RowCollector {
    pub(crate) fn new(limits: SqlLimits) -> RowCollector {
        let rows = Rows::default();
        RowCollector { limits, rows, count: 0, bytes: 0 }
    }

    /// The rows without the last one, which has exceeded a limit, and may be incomplete.
    pub(crate) fn without_last(self) -> Rows {
        let Rows { columns, mut values } = self.rows;
        values.truncate(usize::try_from(self.count).unwrap_or(usize::MAX).saturating_sub(1) * columns.len());
        Rows { columns, values }
    }
}

impl Sink for RowCollector {
    fn begin(&mut self, statement: &Statement<'_>) {
        self.count = 0;
        self.bytes = 0;
        self.rows.values.clear();
        self.rows.columns = statement.column_names().map(str::to_owned).collect();
    }

    fn row(&mut self, row: &Row<'_>) -> Result<(), SqlEnd> {
        let limits = &self.limits;
        self.count += 1;
        if self.count > limits.rows {
            return Err(limit_reached(Limit::Rows, limits.rows));
        }
        for (i, name) in self.rows.columns.iter().enumerate() {
            let value = match column(row, i)? {
                ValueRef::Null => Value::Null,
                ValueRef::Integer(i) => Value::Integer(i),
                ValueRef::Real(r) => Value::Real(r),
                ValueRef::Text(t) => {
                    self.bytes += t.len() as u64;
                    match std::str::from_utf8(t) {
                        Ok(t) => Value::Text(t.to_owned()),
                        Err(_) => {
                            let why = format!("the text in column {name} is not UTF-8");
                            return Err(SqlEnd::Guest(StoreError::Invalid(why)));
                        }
                    }
                }
                ValueRef::Blob(b) => {
                    self.bytes += b.len() as u64;
                    Value::Blob(b.to_vec())
                }
            };
            self.bytes += VALUE_OVERHEAD_BYTES;
            if self.bytes > limits.result_bytes {
                return Err(limit_reached(Limit::ResultBytes, limits.result_bytes));
            }
            self.rows.values.push(value);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use rusqlite::Connection;

    use super::*;

    #[test]
    fn a_statement_that_begins_again_leaves_nothing_of_its_first_run() {
        let conn = Connection::open_in_memory().unwrap();
        let mut statement = conn.prepare("SELECT 1 AS a, 'two' AS b").unwrap();
        let mut collected = RowCollector::new(SqlLimits { rows: 1, result_bytes: 1 << 10, ..SqlLimits::default() });
        for _ in 0..2 {
            collected.begin(&statement);
            let mut rows = statement.raw_query();
            let row = rows.next().unwrap().unwrap();
            assert!(collected.row(row).is_ok());
        }
        assert_eq!(collected.rows.columns, ["a", "b"]);
        assert_eq!(collected.rows.values.len(), 2);
    }
}
