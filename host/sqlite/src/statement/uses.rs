//! Notes which rows the statements of a read may have used, as [marks](crate::marks).

use std::{collections::BTreeMap, sync::Arc};

use rusqlite::{Connection, types::ValueRef};

use super::context::StatementContext;
use crate::{
    connection::{Database, TableUses},
    cost::compiling::names,
    errors::{SqlEnd, fault},
    lookups::{Key, Tables, lookups},
    marks::{Mark, ReadMarks},
    names::quote,
    value::Value,
};

/// Maximum number of statements whose uses are cached, and the length of the longest one, in bytes.
const CACHED_MAX: usize = 256;
const CACHED_BYTES_MAX: usize = 4 << 10;

impl Database {
    /// Notes from here on which rows the guest's statements use.
    pub fn begin_tracking_reads(&mut self) {
        self.read_marks = Some(ReadMarks::default());
    }

    /// Whether it notes them.
    pub fn is_tracking_reads(&self) -> bool {
        self.read_marks.is_some()
    }

    /// Stops noting, and returns the marks.
    pub fn end_tracking_reads(&mut self) -> Vec<Mark> {
        self.read_marks.take().unwrap_or_default().into_marks()
    }

    /// Adds the marks of a statement that has run. If it has failed, all rows of its tables count, because any of them
    /// may be the reason.
    pub(super) fn track_statement(&mut self, sql: &str, params: &[Value], has_succeeded: bool) -> Result<(), SqlEnd> {
        if self.read_marks.is_none() {
            return Ok(());
        }
        let uses = self.uses(sql)?;
        let used = self.read_marks.get_or_insert_default();
        for (table, key) in uses.iter() {
            let value = match key {
                Some(Key::Parameter(position)) if has_succeeded => params.get(*position),
                Some(Key::Literal(value)) if has_succeeded => Some(value),
                _ => None,
            };
            used.add(table, value.map(borrowed));
        }
        Ok(())
    }

    /// The tables that a statement uses, each with the key by which it finds its rows, or `None` if it may use any row.
    fn uses(&mut self, sql: &str) -> Result<TableUses, SqlEnd> {
        if let Some(uses) = self.schema.uses.get(sql) {
            return Ok(Arc::clone(uses));
        }
        let mut context = StatementContext::borrow_from(self)?;
        let conn = context.conn;
        let policy = context.policy;
        let definitions = context.definitions()?;
        let mut tables = Tables::new();
        let mut fully_read = Vec::new();
        for name in names(sql).into_iter().filter(|name| definitions.has(name)) {
            let columns = policy.as_host(|| columns(conn, &name));
            match columns.map_err(|e| SqlEnd::Ended(fault("cannot read the columns of a table", e).into()))? {
                // A view has no columns here. All rows of the tables behind it count.
                columns if columns.is_empty() => fully_read.extend(definitions.used_names(&quote(&name))),
                columns => {
                    tables.insert(name, columns);
                }
            }
        }
        let mut keys = lookups(sql, &tables);
        keys.remove("sqlite_sequence");
        fully_read.extend(tables.into_keys().filter(|table| !keys.contains_key(table)));
        fully_read.retain(|name| definitions.has(name));
        let keyed =
            keys.into_iter().flat_map(|(table, keys)| keys.into_iter().map(move |key| (table.clone(), Some(key))));
        let uses: TableUses = keyed.chain(fully_read.into_iter().map(|table| (table, None))).collect();
        if self.schema.uses.len() >= CACHED_MAX {
            self.schema.uses.clear();
        }
        if sql.len() <= CACHED_BYTES_MAX {
            self.schema.uses.insert(sql.to_owned(), Arc::clone(&uses));
        }
        Ok(uses)
    }
}

/// The columns of a table, each with whether it is an ordinary one. A view has none.
fn columns(conn: &Connection, table: &str) -> rusqlite::Result<BTreeMap<String, bool>> {
    let sql = "SELECT lower(name), hidden = 0 FROM pragma_table_xinfo( \
               (SELECT name FROM sqlite_schema WHERE type = 'table' AND name = ?1 COLLATE NOCASE)) -- _telegraft_";
    conn.prepare_cached(sql)?.query_map([table], |row| row.try_into())?.collect()
}

fn borrowed(value: &Value) -> ValueRef<'_> {
    match value {
        Value::Null => ValueRef::Null,
        Value::Integer(integer) => ValueRef::Integer(*integer),
        Value::Real(real) => ValueRef::Real(*real),
        Value::Text(text) => ValueRef::Text(text.as_bytes()),
        Value::Blob(blob) => ValueRef::Blob(blob),
    }
}
