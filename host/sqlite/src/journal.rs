//! The journal of an entry, from which a trial judges what a module does. A connection keeps one only on request, and
//! nothing in it affects a result.

use rusqlite::hooks::PreUpdateCase;

use crate::{
    outputs::{ChangedRow, Output},
    value::Value,
};

/// Maximum memory for the changed rows of one entry, in bytes.
const ROW_BYTES_MAX: usize = 64 << 20;

/// What the journal of each entry lists.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum JournalScope {
    /// Nothing.
    #[default]
    Off,
    /// [`Journal::table_events`]. Deleted rows are listed only while [rows are counted](crate::Effects::count_tables).
    Tables,
    /// [`Journal::rows`] and [`Journal::outputs`].
    Effects,
}

/// What a statement has taken from a table, or has renamed in it. The names are those from before the statement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableEvent {
    /// The table's name.
    pub table: String,
    /// What has happened to it.
    pub kind: TableEventKind,
}

/// The kinds of a [`TableEvent`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TableEventKind {
    /// The table was dropped.
    Dropped,
    /// The table has got this name.
    Renamed(String),
    /// This column was dropped.
    ColumnDropped(String),
    /// A column was renamed.
    ColumnRenamed {
        /// Its old name.
        from: String,
        /// Its new name.
        to: String,
    },
    /// The statement has deleted so many rows more than it has inserted.
    RowsDeleted(u64),
}

/// What an entry has done, each list in its order.
#[derive(Debug, Default)]
pub struct Journal {
    /// What was dropped, deleted and renamed.
    pub table_events: Vec<TableEvent>,
    /// The changed rows.
    pub rows: Vec<ChangedRow>,
    /// Whether `rows` lacks some, because they are too many.
    pub lacks_rows: bool,
    /// The guest's events, alarms, calls and files.
    pub outputs: Vec<Output>,
    row_bytes: usize,
}

impl Journal {
    /// Lists a row change whose values have `bytes` bytes.
    pub(crate) fn add_row(&mut self, table: &str, case: &PreUpdateCase, bytes: usize) {
        self.lacks_rows |= self.row_bytes.saturating_add(bytes) > ROW_BYTES_MAX;
        if self.lacks_rows {
            return;
        }
        let row = ChangedRow::read(table, case);
        let value_count = row.old.iter().chain(&row.new).map(Vec::len).sum::<usize>();
        self.row_bytes += bytes + size_of::<ChangedRow>() + value_count * size_of::<Value>();
        self.rows.push(row);
    }
}
