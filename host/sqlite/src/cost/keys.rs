//! Bounds the length of the keys in a schema's indexes. A search in an index reads and compares several whole keys in
//! one step of SQLite's virtual machine. So keys have a maximum length, however long the other columns' values are.
//!
//! A statement whose reach ([`super::reach`]) is no larger cannot make a longer key, because SQLite bounds the record
//! that contains the key. For a statement with a larger reach, the pre-update hook checks the keys of each row. If the
//! hook cannot compute a key, because the index is on an expression or on a virtual column, such a statement is
//! refused.

use std::collections::BTreeMap;

use rusqlite::{Connection, types::ValueRef};
use telegraft_ports::cause::LongKey;

use crate::tables::is_without_rowid;

/// Maximum length of a key, in bytes. One of the reaches. Decides results.
pub const KEY_BYTES_MAX: i32 = 8 << 10;

/// Bytes of a key that are compared for one step. A search compares the key with about ten others. Decides results.
const KEY_BYTES_PER_STEP: u64 = 256;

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
    /// Name and columns of each index.
    indexes: Vec<(String, Vec<usize>)>,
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
                "SELECT l.name, x.cid FROM pragma_index_list(?1) AS l, pragma_index_xinfo(l.name) AS x \
                 WHERE x.key ORDER BY l.seq, x.seqno -- _telegraft_",
            )?;
            let mut columns = statement.query([&name])?;
            while let Some(row) = columns.next()? {
                let index: String = row.get(0)?;
                let column: i64 = row.get(1)?;
                // SQLite reports -2 for an expression, and -1 for the row id. The hook's columns do not line up with
                // these numbers in a table with a virtual column, so none of that table's keys are computed.
                if has_virtual || column < -1 {
                    if table.opaque_indexes.last() != Some(&index) {
                        table.opaque_indexes.push(index);
                    }
                    continue;
                }
                if table.indexes.last().is_none_or(|(last, _)| *last != index) {
                    table.indexes.push((index, Vec::new()));
                }
                if let (Some((_, columns)), Ok(column)) = (table.indexes.last_mut(), usize::try_from(column)) {
                    columns.push(column);
                }
            }
            tables.insert(name, table);
        }
        let any_untold = tables.values().any(|table| !table.opaque_indexes.is_empty());
        Ok(Keys { tables, has_opaque_indexes: any_untold })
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
        let key_bytes = |columns: &[usize]| {
            columns
                .iter()
                .filter_map(|column| i32::try_from(*column).ok())
                .map(|i| value_bytes(value(i)))
                .sum::<usize>()
        };
        // Keys that cannot be computed count as the longest allowed.
        let opaque_bytes = table_keys.opaque_indexes.len() * usize::try_from(KEY_BYTES_MAX).unwrap_or_default();
        let computed_bytes: usize = table_keys.indexes.iter().map(|(_, columns)| key_bytes(columns)).sum();
        let row_bytes: usize =
            if table_keys.is_without_rowid { (0..columns).map(|i| value_bytes(value(i))).sum() } else { 0 };
        (opaque_bytes + computed_bytes + row_bytes) as u64 / KEY_BYTES_PER_STEP
    }

    /// The key because of which a row cannot be written; `None` if all its keys are short enough.
    pub(crate) fn find_long_key<'v>(
        &self,
        table: &str,
        columns: i32,
        value: impl Fn(i32) -> rusqlite::Result<ValueRef<'v>>,
    ) -> Option<LongKey> {
        let table_keys = self.tables.get(table)?;
        let name = || table.to_owned();
        let max = KEY_BYTES_MAX.unsigned_abs().into();
        if let Some(index) = table_keys.opaque_indexes.first() {
            return Some(LongKey::Computed { table: name(), index: index.clone(), max });
        }
        if table_keys.is_without_rowid {
            let row: usize = (0..columns).map(|i| value_bytes(value(i))).sum();
            return (!fits(row)).then(|| LongKey::Row { table: name(), bytes: row as u64, max });
        }
        table_keys.indexes.iter().find_map(|(index, key_columns)| {
            let key: usize = key_columns
                .iter()
                .filter_map(|column| i32::try_from(*column).ok())
                .map(|i| value_bytes(value(i)))
                .sum();
            (!fits(key)).then(|| LongKey::Index { index: index.clone(), table: name(), bytes: key as u64, max })
        })
    }
}

fn value_bytes(value: rusqlite::Result<ValueRef<'_>>) -> usize {
    match value {
        Ok(ValueRef::Text(bytes) | ValueRef::Blob(bytes)) => bytes.len(),
        _ => 8,
    }
}

fn fits(bytes: usize) -> bool {
    usize::try_from(KEY_BYTES_MAX).is_ok_and(|max| bytes <= max)
}
