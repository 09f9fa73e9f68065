//! [`Side`]: the rows that are compared in one state, and the key by which they are paired with those of the other.

use super::{
    digest::{self, Digest},
    scratch::{ListedRow, RowList, Scratch},
    table::{Selection, Table},
};

/// What two rows must have in common to be the same row before and after a migration.
#[derive(Clone)]
pub(super) enum RowKey {
    /// Their id, in a table that was not replaced.
    Id,
    /// Their position among the selected rows.
    Position,
    /// The values of these columns.
    Columns(Vec<usize>),
}

#[derive(Clone)]
pub(super) struct Side<'a> {
    pub table: &'a Table<'a>,
    pub selection: Selection<'a>,
    pub key: RowKey,
}

/// Sums of hashes, which do not depend on the order of rows. If those of two sides are equal, nothing needs to be sorted.
pub(super) struct Fingerprints {
    pub row_count: u64,
    pub keys: i64,
    /// For each column, of its values that are not NULL together with their rows' keys. 0 if it has none.
    pub columns: Vec<i64>,
}

impl Side<'_> {
    pub(super) fn fingerprints(&self, scratch: &Scratch<'_>) -> rusqlite::Result<Fingerprints> {
        let mut sums = Fingerprints { row_count: 0, keys: 0, columns: vec![0; self.table.columns.len()] };
        self.read(scratch, |_, key, values| {
            sums.row_count += 1;
            sums.keys = sums.keys.wrapping_add(digest::hash(key));
            for (sum, value) in sums.columns.iter_mut().zip(values).filter(|(_, value)| **value != digest::NULL) {
                *sum = sum.wrapping_add(digest::hash((key, value)));
            }
            Ok(())
        })?;
        Ok(sums)
    }

    /// Lists these columns of the rows.
    pub(super) fn list<'s>(&self, scratch: &'s Scratch<'s>, columns: Vec<usize>) -> rusqlite::Result<RowList<'s>> {
        let mut list = scratch.row_list(self.table.columns.len(), columns)?;
        self.read(scratch, |id, key, values| {
            list.push(&ListedRow { id, key, partner: None, values: values.to_vec() })
        })?;
        Ok(list)
    }

    /// Calls `visit` with the id, the key and the values of each row.
    fn read(
        &self,
        scratch: &Scratch<'_>,
        mut visit: impl FnMut(i64, Digest, &[Digest]) -> rusqlite::Result<()>,
    ) -> rusqlite::Result<()> {
        let mut position = 0;
        self.table.read(self.selection, |id, values| {
            scratch.count_row()?;
            position += 1;
            let key = match &self.key {
                RowKey::Id => id,
                RowKey::Position => position,
                RowKey::Columns(columns) => digest::of_columns(values, columns),
            };
            visit(id, key, values)
        })
    }
}
