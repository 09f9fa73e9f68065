//! Reads what an import needs to know: the columns of its table, and its mark.

use rusqlite::{Connection, OptionalExtension as _};
use telegraft_ports::MachineFault;
use telegraft_proto::v1::{ImportProgress, TableColumn};

use super::reader::MachineReader;
use crate::state::{
    limits::{self, Limits},
    marks,
    schema::sql,
};

const TABLE: &str = "
SELECT name, sql FROM sqlite_schema WHERE type = 'table' AND name = ?1 COLLATE NOCASE
AND substr(name, 1, 11) <> '_telegraft_' AND substr(name, 1, 7) <> 'sqlite_'";

/// A primary key without an index of its own is the row id.
const COLUMNS: &str = "
SELECT c.name, c.type, c.\"notnull\", coalesce(c.dflt_value, ''), c.pk > 0,
    c.pk > 0 AND NOT EXISTS (SELECT 1 FROM pragma_index_list(?1) WHERE origin = 'pk'), c.hidden <> 0,
    coalesce((SELECT k.\"table\" FROM pragma_foreign_key_list(?1) AS k WHERE k.\"from\" = c.name COLLATE NOCASE), '')
FROM pragma_table_xinfo(?1) AS c -- _telegraft_";

impl MachineReader {
    /// Describes a table, with the mark of the import `id` into it. `None` if the module has no such table.
    ///
    /// # Errors
    ///
    /// Only for failures of the host.
    pub fn import_progress(&self, table: &str, id: &str) -> Result<Option<ImportProgress>, MachineFault> {
        self.read(|database, _| {
            let conn = database.host();
            let Some(described) = sql("the columns of a table", || describe(conn, table))? else { return Ok(None) };
            let mark = marks::read(conn, &table.to_ascii_lowercase(), id)?;
            let value_bytes_max = limits::read(conn)?.unwrap_or(Limits::DEFAULT).value_bytes;
            Ok(Some(ImportProgress { mark, value_bytes_max, ..described }))
        })
    }
}

fn describe(conn: &Connection, table: &str) -> rusqlite::Result<Option<ImportProgress>> {
    let found = conn.query_row(TABLE, [table], |row| Ok((row.get(0)?, row.get(1)?))).optional()?;
    let Some((table, definition)): Option<(String, String)> = found else { return Ok(None) };
    let mut select = conn.prepare(COLUMNS)?;
    let columns = select.query_map([&table], |row| {
        Ok(TableColumn {
            name: row.get(0)?,
            r#type: row.get(1)?,
            not_null: row.get(2)?,
            default: row.get(3)?,
            primary_key: row.get(4)?,
            rowid: row.get(5)?,
            generated: row.get(6)?,
            references: row.get(7)?,
        })
    });
    let columns = columns?.collect::<rusqlite::Result<_>>()?;
    // `pragma_table_list` would compile all views.
    let strict = definition.rsplit(')').next().is_some_and(|options| options.to_ascii_lowercase().contains("strict"));
    Ok(Some(ImportProgress { table, columns, strict, ..ImportProgress::default() }))
}
