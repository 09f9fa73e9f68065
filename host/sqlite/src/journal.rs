//! The journal of an entry, from which a trial judges what a module does. A connection keeps one only on request, and
//! nothing in it affects a result.

use rusqlite::hooks::PreUpdateCase;

use crate::{
    outputs::{ChangedRow, Output},
    value::Value,
    written_rows::WrittenRows,
};

/// Maximum memory for the changed rows of one entry, in bytes.
const ROW_BYTES_MAX: usize = 64 << 20;

/// What the journal of each entry lists.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum JournalScope {
    /// Nothing.
    #[default]
    Off,
    /// [`Journal::table_events`].
    Tables,
    /// [`Journal::rows`] and [`Journal::outputs`].
    Effects,
}

/// What statements have written in a table, taken from it, or renamed in it. The names are those from before.
#[derive(Clone, Debug, PartialEq)]
pub struct TableEvent {
    /// The table's name.
    pub table: String,
    /// What has happened to it.
    pub kind: TableEventKind,
}

/// The kinds of a [`TableEvent`].
#[derive(Clone, Debug, PartialEq)]
pub enum TableEventKind {
    /// The table was dropped.
    Dropped {
        /// The names of the indexes and triggers that went with it.
        attachments: Vec<String>,
    },
    /// The table has got this name.
    Renamed(String),
    /// This index or trigger was dropped by a statement of its own.
    AttachmentDropped(String),
    /// This column was added.
    ColumnAdded(String),
    /// This column was dropped.
    ColumnDropped(String),
    /// A column was renamed.
    ColumnRenamed {
        /// Its old name.
        from: String,
        /// Its new name.
        to: String,
    },
    /// These rows were written since the last change of the schema.
    RowsWritten(WrittenRows),
    /// Since then, INSERT or UPDATE statements have given values to some columns. Those of triggers are not counted.
    ValuesAssigned {
        /// The columns that the statements name. `None` for an INSERT without a list of columns.
        columns: Option<Vec<String>>,
        /// The number of rows that the statements have changed.
        row_count: u64,
    },
}

/// What an entry has done, each list in its order.
#[derive(Debug, Default)]
pub struct Journal {
    /// What was written, dropped and renamed.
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
    /// Adds an event. Assignments to the same columns are added up, so a loop of statements needs no more memory.
    pub(crate) fn add_table_event(&mut self, event: TableEvent) {
        if let TableEventKind::ValuesAssigned { columns, row_count } = &event.kind {
            for earlier in newest_writes(&mut self.table_events).filter(|earlier| earlier.table == event.table) {
                if let TableEventKind::ValuesAssigned { columns: earlier_columns, row_count: total } = &mut earlier.kind
                    && *earlier_columns == *columns
                {
                    *total += *row_count;
                    return;
                }
            }
        }
        self.table_events.push(event);
    }

    /// Notes in the table's event that a row was written, whose values have `bytes` bytes.
    pub(crate) fn add_written_row(&mut self, table: &str, case: &PreUpdateCase, bytes: usize) {
        let mut add_to = |rows: &mut WrittenRows| {
            let other_bytes = self.row_bytes - rows.bytes();
            rows.add(case, bytes, ROW_BYTES_MAX.saturating_sub(other_bytes));
            self.row_bytes = other_bytes + rows.bytes();
        };
        for event in newest_writes(&mut self.table_events).filter(|event| event.table == table) {
            if let TableEventKind::RowsWritten(rows) = &mut event.kind {
                return add_to(rows);
            }
        }
        let mut rows = WrittenRows::default();
        add_to(&mut rows);
        self.table_events.push(TableEvent { table: table.to_owned(), kind: TableEventKind::RowsWritten(rows) });
    }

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

/// The events since the last change of the schema, the newest first.
fn newest_writes(events: &mut [TableEvent]) -> impl Iterator<Item = &mut TableEvent> {
    let newest_first = events.iter_mut().rev();
    newest_first.take_while(|event| {
        matches!(event.kind, TableEventKind::RowsWritten(_) | TableEventKind::ValuesAssigned { .. })
    })
}
