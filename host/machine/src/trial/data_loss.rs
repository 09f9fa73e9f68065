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
    first_text: String,
    has_distinct_values: bool,
    /// The SQL of the default value. Only set for a new column.
    default: Option<String>,
}

/// A value without its type, which the affinity of a column may change. `None` for NULL.
fn plain_text(value: ValueRef<'_>) -> Option<String> {
    match value {
        ValueRef::Null => None,
        ValueRef::Integer(integer) => Some(integer.to_string()),
        ValueRef::Real(real) => Some(real.to_string()),
        ValueRef::Text(bytes) | ValueRef::Blob(bytes) => Some(String::from_utf8_lossy(bytes).into_owned()),
    }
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
        if self.value_count == 0 {
            self.first_text = plain_text(value).unwrap_or_default();
        }
        self.value_count += 1;
        self.fingerprint = self.fingerprint.wrapping_add(hash);
        self.has_distinct_values |= *self.first_hash.get_or_insert(hash) != hash;
    }

    fn is_copy_of(&self, other: &Self) -> bool {
        self.value_count > 0 && self.value_count == other.value_count && self.fingerprint == other.fingerprint
    }

    /// Whether it has one distinct value, and that may be its default. A default that is no literal may have any value.
    fn may_have_only_default(&self) -> bool {
        let Some(default) = &self.default else { return false };
        let quoted = default.strip_prefix('\'').and_then(|rest| rest.strip_suffix('\''));
        let text = quoted.map_or_else(|| default.clone(), |quoted| quoted.replace("''", "'"));
        let number = |text: &str| text.parse::<f64>().ok().map(f64::to_bits);
        let is_literal = quoted.is_some() || number(&text).is_some();
        let is_equal =
            text == self.first_text || (number(&text).is_some() && number(&text) == number(&self.first_text));
        self.value_count > 0 && !self.has_distinct_values && (is_equal || !is_literal)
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
            let mut summary = TableSummary::read(after, &name, columns.iter().map(|column| &column.name))?;
            for (values, column) in summary.columns.iter_mut().zip(columns) {
                values.default = column.default;
            }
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
        let comparison = ColumnComparison { before, table, successors, additions, lost_rows };
        for (name, values) in table.columns.iter().zip(&old.columns) {
            losses.extend(comparison.loss(name, values)?);
        }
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
        let comparison = ColumnComparison { before, table, successors: successors.collect(), additions, lost_rows };
        for (name, values) in dropped.into_iter().zip(&old.columns) {
            losses.extend(comparison.loss(name, values)?);
        }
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
    before: &'a Connection,
    table: &'a TableLineage,
    /// The tables in which a new column of the same name takes the place of a dropped one.
    successors: Vec<&'a TableSummary>,
    additions: &'a [Addition],
    lost_rows: u64,
}

impl ColumnComparison<'_> {
    fn loss(&self, name: &NameHistory, values: &ColumnSummary) -> rusqlite::Result<Option<DataLoss>> {
        // Two columns may have the same values in other rows, so the successor of one is no copy of the other.
        let succeeds_another = |new: &ColumnSummary| {
            !name.was_named(&new.name) && self.table.columns.iter().any(|other| other.was_named(&new.name))
        };
        let mut new_columns = self.additions.iter().flat_map(|addition| &addition.summary.columns);
        if new_columns.any(|new| new.is_copy_of(values) && !succeeds_another(new)) {
            return Ok(None);
        }
        let namesakes = self.successors.iter().flat_map(|table| &table.columns).filter(|new| name.was_named(&new.name));
        let mut missing = values.value_count;
        for successor in namesakes {
            missing = missing.min(self.count_missing_values(values, successor)?);
        }
        Ok(loss(self.table, &name.original, missing))
    }

    /// How many `values` are missing in the column that has taken their place, apart from those of lost rows. The values
    /// themselves may differ, because a migration may convert them.
    fn count_missing_values(&self, values: &ColumnSummary, successor: &ColumnSummary) -> rusqlite::Result<u64> {
        if values.has_distinct_values && !successor.has_distinct_values && self.lost_rows == 0 {
            return Ok(values.value_count);
        }
        let mut missing = values.value_count.saturating_sub(successor.value_count);
        // A column that was left out of the copy has its default in every row.
        if successor.may_have_only_default() {
            missing = missing.max(self.count_other_values(&values.name, &successor.first_text)?);
        }
        Ok(missing.saturating_sub(self.lost_rows))
    }

    /// The number of values that a column had before the migration, other than NULL and this one.
    fn count_other_values(&self, column: &str, text: &str) -> rusqlite::Result<u64> {
        let table = quote(&self.table.name.original);
        let mut select = self.before.prepare(&format!("SELECT {} FROM main.{table} -- _telegraft_", quote(column)))?;
        let mut rows = select.query([])?;
        let mut count = 0;
        while let Some(row) = rows.next()? {
            count += u64::from(plain_text(row.get_ref(0)?).is_some_and(|own| own != text));
        }
        Ok(count)
    }
}

fn loss(table: &TableLineage, column: &str, count: u64) -> Option<DataLoss> {
    (count > 0).then(|| DataLoss {
        table: table.name.original.clone(),
        column: column.to_owned(),
        count,
        ..DataLoss::default()
    })
}
