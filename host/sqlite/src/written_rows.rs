//! [`WrittenRows`]: which rows of a table statements have inserted, updated or deleted. A trial compares only these.

use std::{mem, ops::RangeInclusive};

use rusqlite::{hooks::PreUpdateCase, types::ValueRef};

use crate::{outputs::ChangedRow, value::Value};

/// The rows that were written in a table. They include those of statements that were undone.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct WrittenRows {
    /// Their row ids, before and after each change. They mean nothing in a table WITHOUT ROWID.
    pub rowids: Vec<RangeInclusive<i64>>,
    /// For a table WITHOUT ROWID, their values before and after each change.
    pub values: Vec<Vec<Value>>,
    /// Whether the rows are not listed, so that any row may have been written.
    pub is_unlisted: bool,
    /// Whether a row was inserted.
    pub has_insertions: bool,
    /// Whether a row was deleted, also by REPLACE.
    pub has_deletions: bool,
    /// The memory of the lists.
    bytes: usize,
}

impl WrittenRows {
    /// Whether no row was written.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.rowids.is_empty() && !self.is_unlisted
    }

    /// Adds the rows of `other`. Afterward, the ranges of row ids are sorted, and do not overlap.
    pub fn merge(&mut self, other: &Self) {
        self.is_unlisted |= other.is_unlisted;
        self.has_insertions |= other.has_insertions;
        self.has_deletions |= other.has_deletions;
        self.values.extend_from_slice(&other.values);
        let mut ranges = mem::take(&mut self.rowids);
        ranges.extend_from_slice(&other.rowids);
        ranges.sort_by_key(|range| *range.start());
        for range in ranges {
            self.add_range(range);
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds a row change whose values have `value_bytes`. If the lists then exceed `bytes_max`, they are dropped.
    pub(crate) fn add(&mut self, case: &PreUpdateCase, value_bytes: usize, bytes_max: usize) {
        let rowids = match case {
            PreUpdateCase::Insert(new) => {
                self.has_insertions = true;
                [new.get_new_row_id(); 2]
            }
            PreUpdateCase::Delete(old) => {
                self.has_deletions = true;
                [old.get_old_row_id(); 2]
            }
            PreUpdateCase::Update { old_value_accessor: old, new_value_accessor: new } => {
                [old.get_old_row_id(), new.get_new_row_id()]
            }
            PreUpdateCase::Unknown => return,
        };
        if self.is_unlisted {
            return;
        }
        for rowid in rowids {
            self.add_range(rowid..=rowid);
        }
        // The hook does not tell the kind of the table, but reports the row id 0 if it has none.
        let may_lack_rowid = rowids == [0; 2];
        if may_lack_rowid {
            let ChangedRow { old, new, .. } = ChangedRow::read("", case);
            self.bytes += value_bytes;
            for row in old.into_iter().chain(new) {
                self.bytes += size_of::<Vec<Value>>() + row.len() * size_of::<Value>();
                self.values.push(row);
            }
        }
        if self.bytes > bytes_max || (may_lack_rowid && had_invalid_text(case)) {
            *self = Self { rowids: Vec::new(), values: Vec::new(), is_unlisted: true, bytes: 0, ..*self };
        }
    }

    fn add_range(&mut self, range: RangeInclusive<i64>) {
        if let Some(last) = self.rowids.last_mut()
            && (*last.start()..=last.end().saturating_add(1)).contains(range.start())
        {
            *last = *last.start()..=*last.end().max(range.end());
        } else {
            self.bytes += size_of::<RangeInclusive<i64>>();
            self.rowids.push(range);
        }
    }
}

/// Whether the old row has a text that is not UTF-8. A [`Value`] has it as a blob, which would not find the row again.
fn had_invalid_text(case: &PreUpdateCase) -> bool {
    let (PreUpdateCase::Delete(old) | PreUpdateCase::Update { old_value_accessor: old, .. }) = case else {
        return false;
    };
    (0..old.get_column_count()).any(
        |column| matches!(old.get_old_column_value(column), Ok(ValueRef::Text(text)) if str::from_utf8(text).is_err()),
    )
}
