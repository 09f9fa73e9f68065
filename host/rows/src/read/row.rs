//! What a reader gives: rows, and the columns that they fill.

use crate::value::Value;

/// A row of a file.
#[derive(Clone, Debug, PartialEq)]
pub struct Row {
    /// The line in which it begins, from 1.
    pub line: u64,
    /// A value for each of the [filled](FilledColumn) columns. `None` if the row leaves it to the table.
    pub values: Vec<Option<Value>>,
    /// The indexes in `values` that are `None` because the file has an empty value there, not because it lacks the key.
    /// They are ascending.
    pub cleared: Vec<usize>,
}

/// A column for which the rows have values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FilledColumn {
    /// Its index among the table's columns.
    pub column: usize,
    /// The place of its values in a record of CSV, from 1.
    pub place: Option<usize>,
}
