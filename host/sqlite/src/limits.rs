//! The limits of one guest call that concern SQL.

use telegraft_ports::Limits;

/// The limits of one call's SQL. They decide results, so they are part of the machine's replicated limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SqlLimits {
    /// SQL steps of one call: steps of SQLite's virtual machine, each weighted by the longest value that its statement
    /// meets, and one step for each 8 bytes of statement text.
    pub sql_steps: u64,
    /// Rows in the result of one statement.
    pub rows: u64,
    /// Bytes in the result of one statement.
    pub result_bytes: u64,
    /// Bytes of one value in a statement, parameter or row, and of one row.
    pub value_bytes: u64,
    /// Logical bytes of all rows of the guest's tables. Used only in messages: the number of bytes that an entry may
    /// add is passed to [`Effects::begin`](crate::Effects::begin).
    pub database_bytes: u64,
}

impl From<Limits> for SqlLimits {
    fn from(Limits { sql_steps, rows, result_bytes, value_bytes, database_bytes, .. }: Limits) -> Self {
        Self { sql_steps, rows, result_bytes, value_bytes, database_bytes }
    }
}
