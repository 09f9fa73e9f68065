//! Follows the tables and columns of a database through the statements of a migration.

use rusqlite::Connection;
use telegraft_sqlite::{TableEvent, TableEventKind, WrittenRows};

use super::guest_tables::{data_columns, table_names};

/// What has become of the name of a table or a column.
pub(super) struct NameHistory {
    pub original: String,
    /// The name after the migration, or when it was dropped.
    pub last: String,
    pub is_dropped: bool,
}

impl NameHistory {
    fn new(name: String) -> Self {
        Self { original: name.clone(), last: name, is_dropped: false }
    }

    /// Whether it still exists, with this name.
    pub(super) fn is_now(&self, name: &str) -> bool {
        !self.is_dropped && self.last.eq_ignore_ascii_case(name)
    }
}

/// What has become of a table that existed before the migration.
pub(super) struct TableLineage {
    pub name: NameHistory,
    pub columns: Vec<NameHistory>,
    /// The rows that statements have written, which may include some that the migration has inserted.
    pub written: WrittenRows,
    /// Whether any column was dropped, even a generated or a new one.
    has_shifted_columns: bool,
}

impl TableLineage {
    fn follow(&mut self, event: &TableEventKind) {
        match event {
            TableEventKind::Dropped { .. } => self.name.is_dropped = true,
            TableEventKind::Renamed(name) => self.name.last.clone_from(name),
            TableEventKind::RowsWritten(rows) => self.written.merge(rows),
            TableEventKind::ColumnDropped(name) => {
                self.has_shifted_columns = true;
                if let Some(column) = self.columns.iter_mut().find(|column| column.is_now(name)) {
                    column.is_dropped = true;
                }
            }
            TableEventKind::ColumnRenamed { from, to } => {
                if let Some(column) = self.columns.iter_mut().find(|column| column.is_now(from)) {
                    column.last.clone_from(to);
                }
            }
            TableEventKind::AttachmentDropped(_)
            | TableEventKind::ColumnAdded(_)
            | TableEventKind::ValuesAssigned { .. } => {}
        }
        // The keys of these rows are found by the positions of their columns.
        self.written.is_unlisted |= self.has_shifted_columns && !self.written.values.is_empty();
    }
}

/// The lineage of each table with data in the database `before` the events.
pub(super) fn trace(before: &Connection, events: &[TableEvent]) -> rusqlite::Result<Vec<TableLineage>> {
    let mut tables = Vec::new();
    for name in table_names(before)? {
        let columns: Vec<_> =
            data_columns(before, &name)?.into_iter().map(|column| NameHistory::new(column.name)).collect();
        if !columns.is_empty() {
            tables.push(TableLineage {
                name: NameHistory::new(name),
                columns,
                written: WrittenRows::default(),
                has_shifted_columns: false,
            });
        }
    }
    for event in events {
        if let Some(table) = tables.iter_mut().find(|table| table.name.is_now(&event.table)) {
            table.follow(&event.kind);
        }
    }
    Ok(tables)
}
