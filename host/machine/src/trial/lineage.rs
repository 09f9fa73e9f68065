//! Follows the tables and columns of a database through the statements of a migration.

use rusqlite::Connection;
use telegraft_sqlite::{TableEvent, TableEventKind};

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

    /// Whether this is its original name or its last one.
    pub(super) fn was_named(&self, name: &str) -> bool {
        self.original.eq_ignore_ascii_case(name) || self.last.eq_ignore_ascii_case(name)
    }
}

/// What has become of a table that existed before the migration.
pub(super) struct TableLineage {
    pub name: NameHistory,
    pub columns: Vec<NameHistory>,
    /// The number of rows that statements have deleted, which may include some that others have inserted.
    pub deleted_rows: u64,
}

impl TableLineage {
    fn follow(&mut self, event: &TableEventKind) {
        match event {
            TableEventKind::Dropped => self.name.is_dropped = true,
            TableEventKind::Renamed(name) => self.name.last.clone_from(name),
            TableEventKind::RowsDeleted(rows) => self.deleted_rows += rows,
            TableEventKind::ColumnDropped(name) => {
                if let Some(column) = self.columns.iter_mut().find(|column| column.is_now(name)) {
                    column.is_dropped = true;
                }
            }
            TableEventKind::ColumnRenamed { from, to } => {
                if let Some(column) = self.columns.iter_mut().find(|column| column.is_now(from)) {
                    column.last.clone_from(to);
                }
            }
        }
    }
}

/// The lineage of each table with data in the database `before` the events.
pub(super) fn trace(before: &Connection, events: &[TableEvent]) -> rusqlite::Result<Vec<TableLineage>> {
    let mut tables = Vec::new();
    for name in table_names(before)? {
        let columns: Vec<_> =
            data_columns(before, &name)?.into_iter().map(|column| NameHistory::new(column.name)).collect();
        if !columns.is_empty() {
            tables.push(TableLineage { name: NameHistory::new(name), columns, deleted_rows: 0 });
        }
    }
    for event in events {
        if let Some(table) = tables.iter_mut().find(|table| table.name.is_now(&event.table)) {
            table.follow(&event.kind);
        }
    }
    Ok(tables)
}
