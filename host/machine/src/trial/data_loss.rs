//! Finds the rows and the values that a migration loses (docs/modules/versions.md).
//!
//! Deleted rows are counted while the migration runs. What it drops may have been copied first, so a dropped table or
//! column is compared with the tables and columns that are new. Only tables that the migration has created, altered or
//! dropped are read, and each such statement has read its table already. So the cost follows the migration's own.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use rusqlite::{Connection, types::ValueRef};
use telegraft_ports::MachineFault;
use telegraft_proto::v1::DataLoss;
use telegraft_sqlite::{TableEvent, TableEventKind, fault, quote};

use super::{
    guest_tables::{data_columns, table_names},
    lineage::{self, NameHistory, TableLineage},
};

/// Whether a migration with these events can have lost anything.
pub(super) fn is_possible(events: &[TableEvent]) -> bool {
    events.iter().any(|event| !matches!(event.kind, TableEventKind::Renamed(_) | TableEventKind::ColumnRenamed { .. }))
}

/// What the database `before` a migration has, and the one `after` it lacks.
pub(super) fn find(
    before: &Connection,
    after: &Connection,
    events: &[TableEvent],
) -> Result<Vec<DataLoss>, MachineFault> {
    let compare = || -> rusqlite::Result<_> {
        let tables = lineage::trace(before, events)?;
        let has_drops = |table: &TableLineage| table.name.is_dropped || table.columns.iter().any(|one| one.is_dropped);
        let additions = if tables.iter().any(has_drops) { summarize_additions(after, &tables)? } else { Vec::new() };
        let mut losses = Vec::new();
        for table in &tables {
            if table.name.is_dropped {
                losses.extend(losses_of_dropped_table(before, table, &additions)?);
            } else {
                losses.extend(losses_of_remaining_table(before, table, &additions)?);
            }
        }
        Ok(losses)
    };
    compare().map_err(|error| fault("cannot compare the data before and after the migration", error))
}

/// The values of a column other than NULL, regardless of their order.
#[derive(Default)]
struct ColumnSummary {
    name: String,
    value_count: u64,
    /// The sum of the values' hashes.
    fingerprint: u64,
    first_hash: Option<u64>,
    has_distinct_values: bool,
}

impl ColumnSummary {
    fn add(&mut self, value: ValueRef<'_>) {
        let mut hasher = DefaultHasher::new();
        match value {
            ValueRef::Null => return,
            ValueRef::Integer(integer) => integer.hash(&mut hasher),
            ValueRef::Real(real) => real.to_bits().hash(&mut hasher),
            ValueRef::Text(bytes) | ValueRef::Blob(bytes) => bytes.hash(&mut hasher),
        }
        let hash = hasher.finish();
        self.value_count += 1;
        self.fingerprint = self.fingerprint.wrapping_add(hash);
        self.has_distinct_values |= *self.first_hash.get_or_insert(hash) != hash;
    }

    fn is_copy_of(&self, other: &Self) -> bool {
        self.value_count > 0 && self.value_count == other.value_count && self.fingerprint == other.fingerprint
    }

    /// How many of its values are missing in the column that has taken its place, apart from those of lost rows. The
    /// values themselves may differ, because a migration may convert them.
    fn values_missing_in(&self, successor: &Self, lost_rows: u64) -> u64 {
        // A column that was left out of the copy has its default in every row.
        let is_reset = self.has_distinct_values && !successor.has_distinct_values && lost_rows == 0;
        if is_reset { self.value_count } else { self.value_count.saturating_sub(successor.value_count + lost_rows) }
    }
}

/// Some columns of a table.
struct TableSummary {
    name: String,
    row_count: u64,
    columns: Vec<ColumnSummary>,
}

impl TableSummary {
    /// Reads all rows. `columns` must not be empty.
    fn read<'c>(conn: &Connection, table: &str, columns: impl Iterator<Item = &'c String>) -> rusqlite::Result<Self> {
        let columns = columns.map(|name| ColumnSummary { name: name.clone(), ..ColumnSummary::default() }).collect();
        let mut summary = Self { name: table.to_owned(), row_count: 0, columns };
        let list = summary.columns.iter().map(|column| quote(&column.name)).collect::<Vec<_>>().join(", ");
        let mut select = conn.prepare(&format!("SELECT {list} FROM main.{} -- _telegraft_", quote(table)))?;
        let mut rows = select.query([])?;
        while let Some(row) = rows.next()? {
            summary.row_count += 1;
            for (position, column) in summary.columns.iter_mut().enumerate() {
                column.add(row.get_ref(position)?);
            }
        }
        Ok(summary)
    }
}

/// A table that the migration has created, or the columns that it has added to another.
struct Addition {
    summary: TableSummary,
    is_new_table: bool,
}

fn summarize_additions(after: &Connection, old_tables: &[TableLineage]) -> rusqlite::Result<Vec<Addition>> {
    let mut additions = Vec::new();
    for name in table_names(after)? {
        let old_table = old_tables.iter().find(|table| table.name.is_now(&name));
        let mut columns = data_columns(after, &name)?;
        if let Some(old_table) = old_table {
            columns.retain(|column| !old_table.columns.iter().any(|old| old.is_now(&column.name)));
        }
        if !columns.is_empty() {
            let summary = TableSummary::read(after, &name, columns.iter().map(|column| &column.name))?;
            additions.push(Addition { summary, is_new_table: old_table.is_none() });
        }
    }
    Ok(additions)
}

/// The losses of a table that was dropped, and perhaps replaced. Its successors are the new tables that have its name,
/// or a copy of one of its columns.
fn losses_of_dropped_table(
    before: &Connection,
    table: &TableLineage,
    additions: &[Addition],
) -> rusqlite::Result<Vec<DataLoss>> {
    let old = TableSummary::read(before, &table.name.original, table.columns.iter().map(|column| &column.original))?;
    let has_a_copy =
        |new: &TableSummary| new.columns.iter().any(|one| old.columns.iter().any(|own| one.is_copy_of(own)));
    let new_tables = additions.iter().filter(|addition| addition.is_new_table).map(|addition| &addition.summary);
    let successors: Vec<_> = new_tables.filter(|new| table.name.was_named(&new.name) || has_a_copy(new)).collect();
    let lost_rows = old.row_count.saturating_sub(successors.iter().map(|new| new.row_count).max().unwrap_or(0));
    let mut losses = Vec::from_iter(loss(table, "", lost_rows));
    if lost_rows < old.row_count {
        let comparison = ColumnComparison { table, successors, additions, lost_rows };
        losses
            .extend(table.columns.iter().zip(&old.columns).filter_map(|(name, values)| comparison.loss(name, values)));
    }
    Ok(losses)
}

/// The deleted rows and the dropped columns of a table that still exists.
fn losses_of_remaining_table(
    before: &Connection,
    table: &TableLineage,
    additions: &[Addition],
) -> rusqlite::Result<Vec<DataLoss>> {
    let lost_rows = count_rows_up_to(before, &table.name.original, table.deleted_rows)?;
    let mut losses = Vec::from_iter(loss(table, "", lost_rows));
    let dropped: Vec<_> = table.columns.iter().filter(|column| column.is_dropped).collect();
    if !dropped.is_empty() {
        let old = TableSummary::read(before, &table.name.original, dropped.iter().map(|column| &column.original))?;
        let successors = additions.iter().map(|addition| &addition.summary).filter(|new| table.name.is_now(&new.name));
        let comparison = ColumnComparison { table, successors: successors.collect(), additions, lost_rows };
        losses.extend(dropped.iter().zip(&old.columns).filter_map(|(name, values)| comparison.loss(name, values)));
    }
    Ok(losses)
}

/// The number of rows in a table, or `limit` if it has more. Reads no more rows than it counts.
fn count_rows_up_to(conn: &Connection, table: &str, limit: u64) -> rusqlite::Result<u64> {
    if limit == 0 {
        return Ok(0);
    }
    let select = format!("SELECT count(*) FROM (SELECT 1 FROM main.{} LIMIT {limit}) -- _telegraft_", quote(table));
    conn.query_row(&select, [], |row| row.get(0)).map(i64::cast_unsigned)
}

/// Looks for the values of a table's dropped columns.
struct ColumnComparison<'a> {
    table: &'a TableLineage,
    /// The tables in which a new column of the same name takes the place of a dropped one.
    successors: Vec<&'a TableSummary>,
    additions: &'a [Addition],
    lost_rows: u64,
}

impl ColumnComparison<'_> {
    fn loss(&self, name: &NameHistory, values: &ColumnSummary) -> Option<DataLoss> {
        // Two columns may have the same values in other rows, so the successor of one is no copy of the other.
        let succeeds_another = |new: &ColumnSummary| {
            !name.was_named(&new.name) && self.table.columns.iter().any(|other| other.was_named(&new.name))
        };
        let mut new_columns = self.additions.iter().flat_map(|addition| &addition.summary.columns);
        if new_columns.any(|new| new.is_copy_of(values) && !succeeds_another(new)) {
            return None;
        }
        let namesakes = self.successors.iter().flat_map(|table| &table.columns).filter(|new| name.was_named(&new.name));
        let missing = namesakes.map(|new| values.values_missing_in(new, self.lost_rows)).min();
        loss(self.table, &name.original, missing.unwrap_or(values.value_count))
    }
}

fn loss(table: &TableLineage, column: &str, count: u64) -> Option<DataLoss> {
    (count > 0).then(|| DataLoss { table: table.name.original.clone(), column: column.to_owned(), count })
}
