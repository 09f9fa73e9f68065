//! [`Succession`]: what a table has become in a migration, and how its rows are recognized there.

use super::{
    comparison::{ColumnPair, Comparison},
    history::History,
    scratch::Scratch,
    side::{RowKey, Side},
    table::{Selection, Table},
};
use crate::trial::lineage::TableLineage;

pub(super) struct Succession<'a> {
    pub lineage: &'a TableLineage,
    pub old: Table<'a>,
    /// The same table, or the one that has taken its name. `None` if there is neither.
    pub new: Option<&'a Table<'a>>,
    /// One pair for each old column.
    pub columns: Vec<ColumnPair>,
}

/// One pair for each column of the `lineage`, with the column that it has become in the table `new`.
pub(super) fn pair_columns(lineage: &TableLineage, history: &History, new: Option<&Table<'_>>) -> Vec<ColumnPair> {
    let place_of = |name: &str| new.and_then(|new| new.column(name));
    let mut replacements = history.replacements(lineage);
    replacements.retain(|table| table.is_dropped || new.is_some_and(|new| table.is_now(&new.name)));
    let mut columns = Vec::new();
    for (place, name) in lineage.columns.iter().enumerate() {
        let last_name = replacements.iter().try_fold(name.last.clone(), |name, table| table.follow_column(name));
        let new = if name.is_dropped { None } else { last_name.and_then(|name| place_of(&name)) };
        let is_replaced = name.is_dropped || lineage.name.is_dropped;
        columns.push(ColumnPair { old: place, new, is_replaced, assigned_count: None });
    }
    // A column that is gone is succeeded by one with its name, unless another column was given that name.
    for (place, name) in lineage.columns.iter().enumerate() {
        if columns[place].new.is_none() {
            let mut namesakes = [&name.original, &name.last].into_iter().filter_map(|name| place_of(name));
            let free = namesakes.find(|new| columns.iter().all(|pair| pair.new != Some(*new)));
            columns[place].new = free;
        }
    }
    let has_replaced_rows = lineage.written.has_deletions && lineage.written.has_insertions;
    for (pair, name) in columns.iter_mut().zip(&lineage.columns) {
        if let Some((new, place)) = new.zip(pair.new)
            && (pair.is_replaced || has_replaced_rows)
        {
            let new_name = &new.columns[place].name;
            // If the table is replaced several times, any of the copies may leave the column out.
            let earlier = replacements.iter().filter(|table| table.is_dropped && table.is_filled);
            let counts = earlier.map(|table| table.assigned_count(&name.last).max(table.assigned_count(new_name)));
            pair.assigned_count = counts.chain([history.assigned_count(&new.name, new_name)]).min();
        }
    }
    columns
}

impl<'a> Succession<'a> {
    pub(super) fn new(
        lineage: &'a TableLineage,
        history: &History,
        old: Table<'a>,
        new: Option<&'a Table<'a>>,
    ) -> Self {
        Self { lineage, old, new, columns: pair_columns(lineage, history, new) }
    }

    /// Whether this column of the new table succeeds none of the old one.
    pub(super) fn is_added(&self, column: usize) -> bool {
        self.columns.iter().all(|pair| pair.new != Some(column))
    }

    /// The comparisons that find all differences. They read only rows that the migration has written: some by INSERT,
    /// UPDATE and DELETE, and all by dropping a column or the table.
    pub(super) fn comparisons(&self, scratch: &Scratch<'_>) -> rusqlite::Result<Vec<Comparison<'_>>> {
        let Some(new) = self.new else {
            let old = Side { table: &self.old, selection: Selection::All, key: RowKey::Id };
            return Ok(vec![Comparison { old, new: None, columns: Vec::new(), finds_vanished_rows: true }]);
        };
        if self.lineage.name.is_dropped {
            return Ok(vec![self.comparison_with_replacement(scratch, new)?]);
        }
        let written = &self.lineage.written;
        // A new row may get the id of a deleted one, and REPLACE gives a row another id.
        let keeps_ids = !written.has_deletions || (!written.has_insertions && self.old.has_stable_ids());
        let compare = |selection, columns, finds_vanished_rows| {
            let key =
                if keeps_ids { None } else { Some(self.shared_key(new).unwrap_or_else(|| self.shared_columns())) };
            let mut comparison = self.comparison(new, selection, key.as_deref());
            comparison.columns = columns;
            Comparison { finds_vanished_rows, ..comparison }
        };
        let (dropped, kept): (Vec<ColumnPair>, Vec<ColumnPair>) =
            self.columns.iter().partition(|pair| pair.is_replaced);
        let mut comparisons = Vec::new();
        if !written.is_empty() {
            comparisons.push(compare(Selection::Written(written), kept, true));
        }
        if !dropped.is_empty() {
            comparisons.push(compare(Selection::All, dropped, false));
        }
        Ok(comparisons)
    }

    fn comparison_with_replacement(
        &self,
        scratch: &Scratch<'_>,
        new: &'a Table<'a>,
    ) -> rusqlite::Result<Comparison<'_>> {
        if let Some(key) = self.shared_key(new) {
            return Ok(self.comparison(new, Selection::All, Some(&key)));
        }
        // A copy does not keep row ids. So rows without a key are recognized by their values, or by their order if all
        // are there and some values were converted.
        let mut comparison = self.comparison(new, Selection::All, Some(&self.shared_columns()));
        if let Some(new) = &mut comparison.new {
            let old_sums = comparison.old.fingerprints(scratch)?;
            let new_sums = new.fingerprints(scratch)?;
            if old_sums.row_count == new_sums.row_count && old_sums.keys != new_sums.keys {
                comparison.old.key = RowKey::Position;
                new.key = RowKey::Position;
            }
        }
        Ok(comparison)
    }

    /// Compares all columns of the selected rows. These are paired by the columns of `key`, or else by their ids.
    fn comparison(&self, new: &'a Table<'a>, selection: Selection<'a>, key: Option<&[ColumnPair]>) -> Comparison<'_> {
        let old_key = key.map_or(RowKey::Id, |key| RowKey::Columns(key.iter().map(|pair| pair.old).collect()));
        let new_key = key.map_or(RowKey::Id, |key| RowKey::Columns(key.iter().filter_map(|pair| pair.new).collect()));
        Comparison {
            old: Side { table: &self.old, selection, key: old_key },
            new: Some(Side { table: new, selection, key: new_key }),
            columns: self.columns.clone(),
            finds_vanished_rows: true,
        }
    }

    /// The key of the old table if the new one has its columns, or the other way around.
    fn shared_key(&self, new: &Table<'_>) -> Option<Vec<ColumnPair>> {
        let shared = self.shared_columns();
        let of_old = self.old.key.iter().map(|part| shared.iter().find(|pair| pair.old == *part).copied());
        let of_new = new.key.iter().map(|part| shared.iter().find(|pair| pair.new == Some(*part)).copied());
        let keys: [Option<Vec<ColumnPair>>; 2] = [of_old.collect(), of_new.collect()];
        keys.into_iter().flatten().find(|key| !key.is_empty())
    }

    fn shared_columns(&self) -> Vec<ColumnPair> {
        self.columns.iter().filter(|pair| pair.new.is_some()).copied().collect()
    }
}
