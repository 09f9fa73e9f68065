//! Bounds the length of the keys in a schema's indexes. A search in an index reads and compares several whole keys in
//! one step of SQLite's virtual machine. So keys have a maximum length, however long the other columns' values are.
//!
//! A statement whose reach ([`super::reach`]) is no larger cannot make a longer key, because SQLite bounds the record
//! that contains the key. For a statement with a larger reach, the pre-update hook checks the keys of each row. Most
//! keys follow from the row's columns. Those of a partial index, and of an index on an expression or on a virtual column,
//! are [read from the statement](crate::vdbe::new_keys), as are those that CREATE INDEX sorts.

use std::collections::BTreeMap;

use rusqlite::{Connection, hooks::PreUpdateNewValueAccessor, types::ValueRef};
use telegraft_ports::cause::LongKey;

use crate::{
    rules::SqlRules,
    tables::is_without_rowid,
    vdbe::new_keys::{KeyReader, NewKey, RowChange},
};

/// Maximum length of a key's texts and blobs, in bytes. One of the reaches. Decides results.
///
/// Numbers do not count. A write with a short reach is not checked, and can store a key that they would take over the limit.
pub(crate) const KEY_BYTES_MAX: i32 = 8 << 10;
const BYTES_MAX: usize = KEY_BYTES_MAX.unsigned_abs() as usize;

/// Bytes of a key that are compared for one step. A search compares the key with about ten others. Decides results.
const KEY_BYTES_PER_STEP: u64 = 256;

/// What a number or a NULL adds to the cost of a key, in bytes. Decides results.
const NUMBER_BYTES: usize = 8;

/// Length of a row, in bytes, up to which its keys cost nothing, if they can be computed.
const KEYS_FREE_BYTES: usize = 1 << 10;

/// The columns of the keys in a schema.
#[derive(Debug, Default)]
pub(crate) struct Keys {
    tables: BTreeMap<String, Table>,
    has_opaque_indexes: bool,
}

#[derive(Debug, Default)]
struct Table {
    /// Whether the table is WITHOUT ROWID, so that each whole row is a key.
    is_without_rowid: bool,
    /// Names of indexes whose keys cannot be computed from the row.
    opaque_indexes: Vec<String>,
    /// The other indexes.
    indexes: Vec<Index>,
}

/// An index on ordinary columns.
#[derive(Debug)]
struct Index {
    name: String,
    columns: Vec<i32>,
    is_partial: bool,
}

impl Index {
    fn key_bytes(&self, column_bytes: impl Fn(i32) -> usize) -> usize {
        self.columns.iter().copied().map(column_bytes).sum()
    }
}

impl Keys {
    /// Reads the indexes of the guest's tables.
    pub(crate) fn read(conn: &Connection) -> rusqlite::Result<Keys> {
        let mut tables: BTreeMap<String, Table> = BTreeMap::new();
        let mut statement = conn.prepare_cached(
            "SELECT name, EXISTS (SELECT 1 FROM pragma_table_xinfo(t.name) WHERE hidden = 2) FROM sqlite_schema AS t \
             WHERE type = 'table' AND substr(name, 1, 11) <> '_telegraft_' AND substr(name, 1, 7) <> 'sqlite_'",
        )?;
        let mut rows = statement.query([])?;
        while let Some(row) = rows.next()? {
            let name: String = row.get(0)?;
            let has_virtual: bool = row.get(1)?;
            let mut table = Table { is_without_rowid: is_without_rowid(conn, &name)?, ..Table::default() };
            let mut statement = conn.prepare_cached(
                "SELECT l.name, x.cid, l.partial FROM pragma_index_list(?1) AS l, pragma_index_xinfo(l.name) AS x \
                 WHERE x.key ORDER BY l.seq, x.seqno -- _telegraft_",
            )?;
            let mut columns = statement.query([&name])?;
            while let Some(row) = columns.next()? {
                let index: String = row.get(0)?;
                let column: i32 = row.get(1)?;
                // SQLite reports -2 for an expression, and -1 for the row id. The hook's columns do not line up with
                // these numbers in a table with a virtual column, so none of that table's keys are computed.
                if has_virtual || column < -1 {
                    if table.opaque_indexes.last() != Some(&index) {
                        table.opaque_indexes.push(index);
                    }
                    continue;
                }
                if table.indexes.last().is_none_or(|last| last.name != index) {
                    table.indexes.push(Index { name: index, columns: Vec::new(), is_partial: row.get(2)? });
                }
                if let Some(index) = table.indexes.last_mut()
                    && column >= 0
                {
                    index.columns.push(column);
                }
            }
            tables.insert(name, table);
        }
        let has_opaque_indexes = tables.values().any(|table| !table.opaque_indexes.is_empty());
        Ok(Keys { tables, has_opaque_indexes })
    }

    /// Whether a row of this length may cost steps.
    pub(crate) fn may_cost(&self, bytes: usize) -> bool {
        self.has_opaque_indexes || bytes > KEYS_FREE_BYTES
    }

    /// The cost, in steps, of finding a row's position in its table's indexes, beyond that of short keys.
    pub(crate) fn cost<'v>(
        &self,
        table: &str,
        columns: i32,
        value: impl Fn(i32) -> rusqlite::Result<ValueRef<'v>>,
    ) -> u64 {
        let Some(table_keys) = self.tables.get(table) else { return 0 };
        // Keys that cannot be computed count as the longest allowed.
        let opaque_bytes = table_keys.opaque_indexes.len() * BYTES_MAX;
        let column_bytes = |column| value(column).ok().and_then(text_bytes).unwrap_or(NUMBER_BYTES);
        let computed_bytes: usize = table_keys.indexes.iter().map(|index| index.key_bytes(column_bytes)).sum();
        let row_bytes: usize = if table_keys.is_without_rowid { (0..columns).map(column_bytes).sum() } else { 0 };
        (opaque_bytes + computed_bytes + row_bytes) as u64 / KEY_BYTES_PER_STEP
    }
}

/// Checks the keys of the rows that one run of a statement writes.
#[derive(Debug)]
pub(crate) struct KeyCheck {
    /// `None` under [`SqlRules::limits_rows_with_computed_keys`].
    reader: Option<KeyReader>,
}

impl KeyCheck {
    pub(crate) fn new(rules: SqlRules) -> KeyCheck {
        KeyCheck { reader: (!rules.limits_rows_with_computed_keys).then(KeyReader::default) }
    }

    /// The key because of which a row cannot be written; `None` if all its keys are short enough.
    pub(crate) fn find_long_key(
        &mut self,
        keys: &Keys,
        table: &str,
        row: &PreUpdateNewValueAccessor,
        change: &RowChange,
    ) -> Option<LongKey> {
        let table_keys = keys.tables.get(table)?;
        let value = |column| row.get_new_column_value(column);
        let number_bytes = if self.reader.is_some() { 0 } else { NUMBER_BYTES };
        let column_bytes = |column| value(column).ok().and_then(text_bytes).unwrap_or(number_bytes);
        let max = BYTES_MAX as u64;
        if self.reader.is_none()
            && let Some(index) = table_keys.opaque_indexes.first()
        {
            return Some(LongKey::Computed { table: table.to_owned(), index: index.clone(), max });
        }
        if table_keys.is_without_rowid {
            // A virtual column is not stored, and cannot be read here.
            let stored_values = (0..row.get_column_count()).filter_map(|column| value(column).ok());
            let bytes: usize = stored_values.map(|value| text_bytes(value).unwrap_or(number_bytes)).sum();
            if bytes > BYTES_MAX {
                return Some(LongKey::Row { table: table.to_owned(), bytes: bytes as u64, max });
            }
        }
        let key = match &mut self.reader {
            Some(reader) => {
                let complete_indexes = table_keys.indexes.iter().filter(|index| !index.is_partial);
                long_key_in_columns(complete_indexes, column_bytes)
                    .or_else(|| table_keys.long_computed_key(change, reader))
            }
            None => long_key_in_columns(table_keys.indexes.iter(), column_bytes),
        }?;
        Some(LongKey::Index { index: key.index, table: table.to_owned(), bytes: key.bytes as u64, max })
    }
}

impl Table {
    /// The first key that is too long, among those that do not follow from the row's columns.
    fn long_computed_key(&self, change: &RowChange, reader: &mut KeyReader) -> Option<NewKey> {
        // Most tables have none, and then the program need not be searched.
        let has_computed_keys = !self.opaque_indexes.is_empty() || self.indexes.iter().any(|index| index.is_partial);
        if has_computed_keys { reader.find_long_key(change, BYTES_MAX) } else { None }
    }
}

/// Why an index cannot be created whose longest key has so many bytes; `None` if it can.
pub(crate) fn refuse_new_index(key_bytes: usize) -> Option<String> {
    (key_bytes > BYTES_MAX)
        .then(|| format!("a key of the new index would have {key_bytes} bytes: a key has at most {BYTES_MAX}"))
}

/// The first key of a row in these indexes that is too long.
fn long_key_in_columns<'i>(
    indexes: impl Iterator<Item = &'i Index>,
    column_bytes: impl Fn(i32) -> usize,
) -> Option<NewKey> {
    let mut keys = indexes.map(|index| (index, index.key_bytes(&column_bytes)));
    let (index, bytes) = keys.find(|(_, bytes)| *bytes > BYTES_MAX)?;
    Some(NewKey { index: index.name.clone(), bytes })
}

/// The length of a text or a blob; `None` for a number or a NULL.
fn text_bytes(value: ValueRef<'_>) -> Option<usize> {
    value.as_bytes().ok().map(<[u8]>::len)
}
