//! *Marks* tell whether an entry may have changed the result of a read. The entry has those of the rows that it
//! changed, and the read those of the rows that it may have used. If they share none, the result still holds.
//!
//! | mark | an entry has it if it | a read has it if it |
//! |---|---|---|
//! | [`table_mark`] | changes a row of the table | may use any row |
//! | [`value_mark`] | changes a row that has or had the value, in any column | uses only rows with that value |
//! | [`many_rows_mark`] | changes too many rows to list their values | has a mark of a value |
//! | [`EVERYTHING`] | changes the schema, the module or the whole state | always |
//!
//! A mark is a hash. If two are equal by accident, a read only runs again without need.

use std::{
    collections::{BTreeSet, HashSet},
    hash::{DefaultHasher, Hasher as _},
};

use rusqlite::{hooks::PreUpdateCase, types::ValueRef};

use crate::names::is_reserved;

/// Stands for some rows of a database.
pub type Mark = u64;
/// The mark that all reads have.
pub const EVERYTHING: Mark = 0;
/// The only tables of the host that a guest can read.
pub(crate) const SETTINGS_TABLE: &str = "_telegraft_settings";
pub(crate) const FILES_TABLE: &str = "_telegraft_files";
pub(crate) const CONTINUITY_TABLE: &str = "_telegraft_continuity";
/// Stands for a table that a read uses by making a link.
pub(crate) const LINKS: &str = "_telegraft_links";
/// Number of marks from which on the values of changed rows are not listed.
const CHANGED_MARKS_MAX: usize = 16_384;
/// Number of marks above which a read has only those of its tables.
const READ_MARKS_MAX: usize = 64;
/// Bytes of a text or a blob that count.
const VALUE_BYTES_MAX: usize = 128;
/// Bytes of a table's name that count.
const NAME_BYTES_MAX: usize = 126;

/// Hashes a table's name, ignoring ASCII case, with a `kind` of mark and a value. Long names and values are cut, so
/// those that begin alike get the same mark.
fn hash(kind: u8, table: &str, value: impl Iterator<Item = u8>) -> Mark {
    let mut bytes = [0_u8; NAME_BYTES_MAX + 2 + VALUE_BYTES_MAX];
    let mut length = 0_usize;
    let table = table.bytes().take(NAME_BYTES_MAX).map(|byte| byte.to_ascii_lowercase());
    table.chain([0xff, kind]).chain(value.take(VALUE_BYTES_MAX)).for_each(|byte| {
        bytes[length] = byte;
        length += 1;
    });
    let mut hasher = DefaultHasher::new();
    hasher.write(&bytes[..length]);
    hasher.finish()
}

fn table_mark(name: &str) -> Mark {
    hash(0, name, [].into_iter())
}

/// The mark of the reads that have made a link to a file. No entry has it.
#[must_use]
pub fn mark_of_links() -> Mark {
    table_mark(LINKS)
}

fn many_rows_mark(table: &str) -> Mark {
    hash(1, table, [].into_iter())
}

/// A text up to its first NUL, without white space at either end. Texts that are equal under any collation, or that
/// convert to the same number, may differ outside of this part.
fn significant_part(text: &[u8]) -> &[u8] {
    let text = text.split(|byte| *byte == 0).next().unwrap_or_default();
    let is_visible = |byte: &u8| !matches!(byte, b' ' | b'\t'..=b'\r');
    text.iter()
        .position(is_visible)
        .zip(text.iter().rposition(is_visible))
        .map_or(&[], |(first, last)| &text[first..=last])
}

fn integer(text: &[u8]) -> Option<i64> {
    str::from_utf8(text).ok()?.parse().ok()
}

/// The mark of a value. If it [is a key](is_key), all values that are equal to it under any affinity and collation have
/// the same.
fn value_mark(table: &str, value: ValueRef<'_>) -> Mark {
    // Adding 0.0 turns -0.0 into 0.0, which SQL treats as equal.
    let number = |number: f64| hash(2, table, (number + 0.0).to_le_bytes().into_iter());
    match value {
        ValueRef::Null => many_rows_mark(table) ^ 1,
        ValueRef::Integer(integer) => number(integer as f64),
        ValueRef::Real(real) => number(real),
        ValueRef::Text(text) => match (significant_part(text), integer(significant_part(text))) {
            (_, Some(integer)) => number(integer as f64),
            (text, None) => hash(3, table, text.iter().map(u8::to_ascii_lowercase)),
        },
        ValueRef::Blob(blob) => hash(4, table, blob.iter().copied()),
    }
}

/// Whether a read may be marked by this value. A fraction, or a text that looks like one, may not: SQLite rounds when
/// it converts between the two, so values that compare as equal could have different marks.
fn is_key(value: ValueRef<'_>) -> bool {
    let may_be_number = |text: &[u8]| !text.is_empty() && text.iter().all(|byte| b"0123456789+-.eE".contains(byte));
    match value {
        ValueRef::Real(_) => false,
        ValueRef::Text(text) => integer(significant_part(text)).is_some() || !may_be_number(significant_part(text)),
        _ => true,
    }
}

/// The marks of changed rows. They include those of changes that were undone.
#[derive(Debug, Default)]
pub(crate) struct ChangeMarks(HashSet<Mark>);

impl ChangeMarks {
    /// Adds a change of a row.
    pub(crate) fn record_change(&mut self, name: &str, case: &PreUpdateCase) {
        if is_reserved(name) && ![SETTINGS_TABLE, FILES_TABLE, CONTINUITY_TABLE].contains(&name) {
            return;
        }
        self.0.insert(table_mark(name));
        if self.0.len() >= CHANGED_MARKS_MAX {
            self.0.insert(many_rows_mark(name));
            return;
        }
        // A virtual column cannot be read, and no read has a mark for one.
        let mark = |column: rusqlite::Result<ValueRef<'_>>| match column {
            Ok(column) => Some(value_mark(name, column)),
            Err(error) => {
                (error.sqlite_error_code() == Some(rusqlite::ErrorCode::OutOfMemory)).then(|| many_rows_mark(name))
            }
        };
        if let PreUpdateCase::Delete(old) | PreUpdateCase::Update { old_value_accessor: old, .. } = case {
            self.0.extend((0..old.get_column_count()).filter_map(|at| mark(old.get_old_column_value(at))));
        }
        if let PreUpdateCase::Insert(new) | PreUpdateCase::Update { new_value_accessor: new, .. } = case {
            self.0.extend((0..new.get_column_count()).filter_map(|at| mark(new.get_new_column_value(at))));
        }
    }

    pub(crate) fn into_marks(self) -> Vec<Mark> {
        // SQLite does not report what it writes to this table.
        self.0.into_iter().chain([table_mark("sqlite_sequence")]).collect()
    }
}

/// The marks of a read.
#[derive(Debug, Default)]
pub(crate) struct ReadMarks {
    marks: BTreeSet<Mark>,
    tables: BTreeSet<Mark>,
}

impl ReadMarks {
    /// Adds the rows of a table that have a value, or all of them.
    pub(crate) fn add(&mut self, name: &str, key: Option<ValueRef<'_>>) {
        self.tables.insert(table_mark(name));
        // Beyond the maximum, `into_marks` uses only the marks of the tables.
        if self.marks.len() > READ_MARKS_MAX {
            return;
        }
        match key {
            Some(key) if is_key(key) => self.marks.extend([value_mark(name, key), many_rows_mark(name)]),
            _ => {
                self.marks.insert(table_mark(name));
            }
        }
    }

    /// Adds all rows of another one.
    pub(crate) fn add_all(&mut self, other: &ReadMarks) {
        self.tables.extend(&other.tables);
        if self.marks.len() <= READ_MARKS_MAX {
            self.marks.extend(&other.marks);
        }
    }

    pub(crate) fn into_marks(self) -> Vec<Mark> {
        let marks = if self.marks.len() > READ_MARKS_MAX { self.tables } else { self.marks };
        marks.into_iter().chain([EVERYTHING]).collect()
    }
}
