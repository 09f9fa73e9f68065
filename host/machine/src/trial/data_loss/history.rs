//! [`History`]: what the statements of a migration have done to each table, including those that they have created.
//!
//! A [lineage](TableLineage) ends when its table is dropped. This follows the tables that take its place.

use std::collections::{BTreeMap, BTreeSet};

use telegraft_sqlite::{TableEvent, TableEventKind};

use crate::trial::lineage::TableLineage;

/// All names in it are in lower case.
pub(super) struct History {
    /// The tables from before the migration, and then the new ones in the order of their first events.
    tables: Vec<TableHistory>,
    old_table_count: usize,
    /// The indexes and triggers that were last dropped by a statement of their own, and not with their table.
    dropped_attachments: BTreeSet<String>,
}

#[derive(Default)]
pub(super) struct TableHistory {
    /// The names that it has had, in their order.
    names: Vec<String>,
    pub is_dropped: bool,
    /// Whether it was the target of an INSERT or an UPDATE, even of one that found no rows.
    pub is_filled: bool,
    /// The old and the new name of each renamed column, in their order.
    renamed_columns: Vec<(String, String)>,
    /// For each column that a statement has named, the number of values that statements have assigned to it.
    assigned_counts: BTreeMap<String, u64>,
    /// That number for all other columns: the rows that were inserted without a list of columns.
    whole_row_count: u64,
}

impl History {
    pub(super) fn trace(lineages: &[TableLineage], events: &[TableEvent]) -> Self {
        let mut tables: Vec<_> = lineages.iter().map(|lineage| TableHistory::named(&lineage.name.original)).collect();
        let mut dropped_attachments = BTreeSet::new();
        for event in events {
            let place = tables.iter().position(|table| table.is_now(&event.table)).unwrap_or(tables.len());
            if place == tables.len() {
                tables.push(TableHistory::named(&event.table));
            }
            tables[place].follow(&event.kind);
            if let TableEventKind::AttachmentDropped(name) = &event.kind {
                dropped_attachments.insert(name.to_ascii_lowercase());
            } else if let TableEventKind::Dropped { attachments } = &event.kind {
                for name in attachments {
                    dropped_attachments.remove(&name.to_ascii_lowercase());
                }
            }
        }
        Self { tables, old_table_count: lineages.len(), dropped_attachments }
    }

    /// The table that has this name after the migration. `None` if it is new, and has had no events.
    pub(super) fn table(&self, name: &str) -> Option<&TableHistory> {
        self.tables.iter().find(|table| table.is_now(name))
    }

    /// The number of values that statements have assigned to a column. The names are those after the migration.
    pub(super) fn assigned_count(&self, table: &str, column: &str) -> u64 {
        self.table(table).map_or(0, |table| table.assigned_count(column))
    }

    /// The new tables that have had the name of a dropped one, in their order.
    pub(super) fn replacements(&self, lineage: &TableLineage) -> Vec<&TableHistory> {
        let name = &lineage.name;
        if !name.is_dropped {
            return Vec::new();
        }
        let (old_tables, new_tables) = self.tables.split_at(self.old_table_count);
        let old_names = old_tables.iter().filter_map(|table| table.names.first());
        let other_names: Vec<_> = old_names.filter(|other| !other.eq_ignore_ascii_case(&name.original)).collect();
        let namesakes = new_tables.iter().filter(|new| new.was_named(&name.original) || new.was_named(&name.last));
        // The replacements of several tables may use the same temporary name.
        namesakes.filter(|new| !other_names.iter().any(|other| new.was_named(other))).collect()
    }

    /// Whether the index or the trigger with this name was meant to go.
    pub(super) fn is_dropped_on_purpose(&self, attachment: &str) -> bool {
        self.dropped_attachments.contains(&attachment.to_ascii_lowercase())
    }
}

impl TableHistory {
    fn named(name: &str) -> Self {
        Self { names: vec![name.to_ascii_lowercase()], ..Self::default() }
    }

    /// Whether it still exists, with this name.
    pub(super) fn is_now(&self, name: &str) -> bool {
        !self.is_dropped && self.names.last().is_some_and(|last| last.eq_ignore_ascii_case(name))
    }

    fn was_named(&self, name: &str) -> bool {
        self.names.iter().any(|own| own.eq_ignore_ascii_case(name))
    }

    /// The number of values that statements have assigned to the column that had this name last.
    pub(super) fn assigned_count(&self, column: &str) -> u64 {
        self.assigned_counts.get(&column.to_ascii_lowercase()).copied().unwrap_or(self.whole_row_count)
    }

    /// The last name of the column that had this one first. `None` if it is gone, and another has taken its name.
    pub(super) fn follow_column(&self, mut name: String) -> Option<String> {
        for (from, to) in &self.renamed_columns {
            if from.eq_ignore_ascii_case(&name) {
                name.clone_from(to);
            } else if to.eq_ignore_ascii_case(&name) {
                return None;
            }
        }
        Some(name)
    }

    fn follow(&mut self, event: &TableEventKind) {
        match event {
            TableEventKind::Dropped { .. } => self.is_dropped = true,
            TableEventKind::Renamed(name) => self.names.push(name.to_ascii_lowercase()),
            TableEventKind::ColumnAdded(name) => {
                self.assigned_counts.insert(name.to_ascii_lowercase(), 0);
            }
            TableEventKind::ColumnRenamed { from, to } => {
                let count = self.assigned_count(from);
                self.assigned_counts.insert(to.to_ascii_lowercase(), count);
                self.renamed_columns.push((from.to_ascii_lowercase(), to.to_ascii_lowercase()));
            }
            TableEventKind::ValuesAssigned { columns, row_count } => self.assign(columns.as_deref(), *row_count),
            TableEventKind::AttachmentDropped(_)
            | TableEventKind::ColumnDropped(_)
            | TableEventKind::RowsWritten(_) => {}
        }
    }

    /// Counts the values of so many rows for these columns, or for all.
    fn assign(&mut self, columns: Option<&[String]>, row_count: u64) {
        self.is_filled = true;
        if let Some(columns) = columns {
            for column in columns {
                let count = self.assigned_count(column) + row_count;
                self.assigned_counts.insert(column.to_ascii_lowercase(), count);
            }
        } else {
            self.whole_row_count += row_count;
            for count in self.assigned_counts.values_mut() {
                *count += row_count;
            }
        }
    }
}
