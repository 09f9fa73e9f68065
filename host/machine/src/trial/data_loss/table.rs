//! [`Table`]: a table in the state before or after a migration, and the reading of its rows.

use std::{collections::HashSet, ops::ControlFlow};

use rusqlite::{Connection, Row, params_from_iter, types::ValueRef};
use telegraft_sqlite::{Value, WrittenRows, is_without_rowid, quote};

use super::digest::{self, Digest};
use crate::trial::{
    guest_tables::{Column, data_columns, generated_columns},
    value_text::{short_literal, shortened},
};

/// Maximum number of columns that a SELECT returns.
const COLUMNS_MAX: usize = 2_000;

pub(super) const PRIMARY_KEY: &str = "SELECT name FROM pragma_table_info(?1) WHERE pk ORDER BY pk -- _telegraft_";

/// The columns of the first unique index that has all rows, and only columns that are NOT NULL.
const UNIQUE_KEY: &str = "SELECT name FROM pragma_index_info((
    SELECT i.name FROM pragma_index_list(?1) AS i WHERE i.\"unique\" AND NOT i.partial AND NOT EXISTS (
        SELECT 1 FROM pragma_index_info(i.name) AS part
        WHERE part.cid NOT IN (SELECT cid FROM pragma_table_xinfo(?1) WHERE \"notnull\" AND NOT hidden))
    ORDER BY i.name)) ORDER BY seqno -- _telegraft_";

/// Which rows of a table are read.
#[derive(Clone, Copy)]
pub(super) enum Selection<'a> {
    All,
    Written(&'a WrittenRows),
}

/// What the *id* of a row is: a number that no other row of its table has.
enum RowId {
    /// Its row id, which SQL knows by this name.
    Rowid(&'static str),
    /// A hash of its primary key, in a table WITHOUT ROWID. This condition finds a row by that key.
    KeyHash { condition: String },
    /// Its position, if the row id cannot be selected.
    Position,
}

/// A table with the module's data.
pub(super) struct Table<'c> {
    pub conn: &'c Connection,
    pub name: String,
    pub columns: Vec<Column>,
    /// The places in `columns` of the primary key, or else of a unique one. Empty if there is neither.
    pub key: Vec<usize>,
    row_id: RowId,
}

impl<'c> Table<'c> {
    /// The table from before the migration. Generated values cannot be lost, so it has no such columns.
    pub(super) fn before(conn: &'c Connection, name: &str) -> rusqlite::Result<Self> {
        Self::with_columns(conn, name, data_columns(conn, name)?)
    }

    /// The table from after the migration. `None` unless it holds the module's data.
    pub(super) fn after(conn: &'c Connection, name: &str) -> rusqlite::Result<Option<Self>> {
        let mut columns = data_columns(conn, name)?;
        if columns.is_empty() {
            return Ok(None);
        }
        columns.extend(generated_columns(conn, name)?);
        Self::with_columns(conn, name, columns).map(Some)
    }

    fn with_columns(conn: &'c Connection, name: &str, columns: Vec<Column>) -> rusqlite::Result<Self> {
        let mut table = Self { conn, name: name.to_owned(), columns, key: Vec::new(), row_id: RowId::Position };
        let mut key = table.texts(PRIMARY_KEY)?;
        if key.is_empty() {
            key = table.texts(UNIQUE_KEY)?;
        }
        table.key = key.iter().filter_map(|name| table.column(name)).collect();
        if is_without_rowid(conn, name)? {
            // The key may have another collation than its column.
            let collations = table.texts("SELECT coll FROM pragma_index_xinfo(?1) WHERE key -- _telegraft_")?;
            let parts =
                key.iter().zip(&collations).map(|(name, by)| format!("{} = ? COLLATE {}", quote(name), quote(by)));
            table.row_id = RowId::KeyHash { condition: parts.collect::<Vec<_>>().join(" AND ") };
        } else if table.columns.len() < COLUMNS_MAX {
            let names = table.texts("SELECT name FROM pragma_table_xinfo(?1) -- _telegraft_")?;
            let is_free = |rowid: &&str| !names.iter().any(|name| name.eq_ignore_ascii_case(rowid));
            table.row_id = ["rowid", "_rowid_", "oid"].into_iter().find(is_free).map_or(RowId::Position, RowId::Rowid);
        }
        Ok(table)
    }

    /// The results of a query whose parameter is the table's name.
    pub(super) fn texts(&self, select: &str) -> rusqlite::Result<Vec<String>> {
        self.conn.prepare(select)?.query_map([&self.name], |row| row.get(0))?.collect()
    }

    /// The place of the column with this name.
    pub(super) fn column(&self, name: &str) -> Option<usize> {
        self.columns.iter().position(|column| column.name.eq_ignore_ascii_case(name))
    }

    pub(super) fn all_columns(&self) -> Vec<usize> {
        (0..self.columns.len()).collect()
    }

    /// The columns by which a row is recognized in another table: its key, or else all of them.
    pub(super) fn identifying_columns(&self) -> Vec<usize> {
        if self.key.is_empty() { self.all_columns() } else { self.key.clone() }
    }

    /// The places in `other` of the columns that have the names of these. `None` unless it has all.
    pub(super) fn namesakes_in(&self, other: &Table<'_>, columns: &[usize]) -> Option<Vec<usize>> {
        columns.iter().map(|column| other.column(&self.columns[*column].name)).collect()
    }

    /// Whether a row keeps its id when others are deleted.
    pub(super) fn has_stable_ids(&self) -> bool {
        !matches!(self.row_id, RowId::Position)
    }

    /// Calls `visit` with the id and the digests of each selected row.
    pub(super) fn read(
        &self,
        selection: Selection<'_>,
        mut visit: impl FnMut(i64, &[Digest]) -> rusqlite::Result<()>,
    ) -> rusqlite::Result<()> {
        let mut digests = vec![digest::NULL; self.columns.len()];
        self.scan(selection, |id, row| {
            for (column, digest) in digests.iter_mut().enumerate() {
                *digest = digest::of_value(row.get_ref(column)?);
            }
            visit(id, &digests).map(ControlFlow::Continue)
        })
    }

    /// For people: the key of the selected row with this id, and the value of a column, if one is given.
    pub(super) fn describe(
        &self,
        selection: Selection<'_>,
        id: i64,
        column: Option<usize>,
    ) -> rusqlite::Result<RowText> {
        let mut only_row = WrittenRows::default();
        only_row.rowids.push(id..=id);
        let selection = if matches!(self.row_id, RowId::Rowid(_)) { Selection::Written(&only_row) } else { selection };
        let mut text = RowText::default();
        self.scan(selection, |own_id, row| {
            if own_id != id {
                return Ok(ControlFlow::Continue(()));
            }
            let part =
                |part: &usize| Ok(format!("{} = {}", self.columns[*part].name, short_literal(row.get_ref(*part)?)));
            text.key = match self.row_id {
                RowId::Rowid(name) if self.key.is_empty() => format!("{name} = {id}"),
                RowId::Position if self.key.is_empty() => format!("row {id}"),
                _ => shortened(&self.key.iter().map(part).collect::<rusqlite::Result<Vec<_>>>()?.join(", ")),
            };
            if let Some(column) = column {
                text.value = short_literal(row.get_ref(column)?);
            }
            Ok(ControlFlow::Break(()))
        })?;
        Ok(text)
    }

    /// Calls `visit` once for each selected row, with its id.
    fn scan(
        &self,
        selection: Selection<'_>,
        mut visit: impl FnMut(i64, &Row<'_>) -> rusqlite::Result<ControlFlow<()>>,
    ) -> rusqlite::Result<()> {
        let mut list: Vec<_> = self.columns.iter().map(|column| quote(&column.name)).collect();
        if let RowId::Rowid(name) = self.row_id {
            list.push(name.to_owned());
        }
        let (condition, lookups) = self.lookups(selection);
        let table = quote(&self.name);
        let sql = format!("SELECT {} FROM main.{table} {condition} -- _telegraft_", list.join(", "));
        let mut select = self.conn.prepare(sql.as_str())?;
        // The keys of a table WITHOUT ROWID are listed once for each time that their row was written.
        let may_repeat = matches!(self.row_id, RowId::KeyHash { .. }) && condition.starts_with("WHERE");
        let mut seen_ids = HashSet::new();
        let mut position = 0;
        for parameters in lookups {
            let mut rows = select.query(params_from_iter(parameters))?;
            while let Some(row) = rows.next()? {
                position += 1;
                let id = match self.row_id {
                    RowId::Rowid(_) => row.get(self.columns.len())?,
                    RowId::KeyHash { .. } => self.hash_key(row)?,
                    RowId::Position => position,
                };
                if (!may_repeat || seen_ids.insert(id)) && visit(id, row)?.is_break() {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// The end of a SELECT that finds the selected rows, and the parameters of each of its runs.
    fn lookups<'a>(&'a self, selection: Selection<'a>) -> (String, Box<dyn Iterator<Item = Vec<ValueRef<'a>>> + 'a>) {
        match (selection, &self.row_id) {
            (Selection::Written(written), RowId::Rowid(name)) if !written.is_unlisted => {
                let ends = written.rowids.iter().map(|range| [*range.start(), *range.end()].map(ValueRef::Integer));
                (format!("WHERE {name} BETWEEN ? AND ?"), Box::new(ends.map(Vec::from)))
            }
            (Selection::Written(written), RowId::KeyHash { condition }) if !written.is_unlisted => {
                let key = move |row: &'a Vec<Value>| -> Vec<ValueRef<'a>> {
                    let values = self.key.iter().map(|part| row.get(self.columns[*part].position));
                    values.map(|value| value.map_or(ValueRef::Null, value_ref)).collect()
                };
                (format!("WHERE {condition}"), Box::new(written.values.iter().map(key)))
            }
            _ => ("NOT INDEXED".to_owned(), Box::new([Vec::new()].into_iter())),
        }
    }

    /// Unlike a digest, this tells 7 from '7', because a table may have both keys.
    fn hash_key(&self, row: &Row<'_>) -> rusqlite::Result<i64> {
        self.key.iter().try_fold(0, |hash, part| {
            let value = row.get_ref(*part)?;
            let kind = [value.as_bytes().is_ok(), value.as_blob().is_ok()];
            Ok(digest::hash((hash, kind, digest::of_value(value))))
        })
    }
}

/// Parts of a row, for people.
#[derive(Default)]
pub(super) struct RowText {
    pub key: String,
    pub value: String,
}

fn value_ref(value: &Value) -> ValueRef<'_> {
    match value {
        Value::Null => ValueRef::Null,
        Value::Integer(integer) => ValueRef::Integer(*integer),
        Value::Real(real) => ValueRef::Real(*real),
        Value::Text(text) => ValueRef::Text(text.as_bytes()),
        Value::Blob(blob) => ValueRef::Blob(blob),
    }
}
