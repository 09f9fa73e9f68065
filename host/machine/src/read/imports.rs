//! Reads what an import needs to know: the columns of its table, and its mark.

use rusqlite::{Connection, OptionalExtension as _, Row};
use telegraft_ports::MachineFault;
use telegraft_proto::v1::{ImportProgress, Orphans, TableColumn};

use super::reader::MachineReader;
use crate::state::{
    limits::{self, Limits},
    marks,
    schema::host_sql,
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

/// The violated foreign keys of a table, and of those that refer to it.
const ORPHANS: &str = "
    SELECT t.name, c.parent, count(*) FROM (
        SELECT name FROM sqlite_schema AS s WHERE type = 'table'
        AND (name = ?1 OR EXISTS (SELECT 1 FROM pragma_foreign_key_list(s.name) WHERE \"table\" = ?1 COLLATE NOCASE))
    ) AS t CROSS JOIN pragma_foreign_key_check(t.name) AS c GROUP BY 1, 2 -- _telegraft_";

impl MachineReader {
    /// Counts the rows that refer to none: those of a table, and of the tables that refer to it. Reads all of them.
    ///
    /// # Errors
    ///
    /// Only for failures of the host.
    pub fn orphans(&self, table: &str) -> Result<Vec<Orphans>, MachineFault> {
        let one = |row: &Row<'_>| {
            Ok(Orphans { table: row.get(0)?, parent: row.get(1)?, rows: row.get::<_, i64>(2)?.unsigned_abs() })
        };
        self.read(|database, _| {
            host_sql("the foreign keys", || database.host().prepare(ORPHANS)?.query_map([table], one)?.collect())
        })
    }

    /// Describes a table, with the mark of the import `id` into it. `None` if the module has no such table.
    ///
    /// # Errors
    ///
    /// Only for failures of the host.
    pub fn import_progress(&self, table: &str, id: &str) -> Result<Option<ImportProgress>, MachineFault> {
        self.read(|database, _| {
            let conn = database.host();
            let Some(described) = host_sql("the columns of a table", || describe_table(conn, table))? else {
                return Ok(None);
            };
            let mark = marks::read(conn, &table.to_ascii_lowercase(), id)?;
            let value_bytes_max = limits::read(conn)?.unwrap_or(Limits::DEFAULT).value_bytes;
            Ok(Some(ImportProgress { mark, value_bytes_max, ..described }))
        })
    }
}

/// Describes `table` for an import: its name as the schema spells it, its columns, and whether it is STRICT. The fields
/// about progress keep their defaults. `None` if there is no such table.
fn describe_table(conn: &Connection, table: &str) -> rusqlite::Result<Option<ImportProgress>> {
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
