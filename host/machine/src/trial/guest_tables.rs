//! The tables that hold a module's data, as opposed to those in which SQLite, the host, the guest libraries and text
//! indexes keep their own records.

use std::collections::BTreeMap;

use rusqlite::Connection;

/// The table in which the guest libraries record the named migrations that have run.
pub(super) const MIGRATIONS_TABLE: &str = "telegraft_migrations";

/// The tables that the guest libraries keep while a backfill runs.
pub(super) const BACKFILL_TABLES: [&str; 2] = ["telegraft_backfills", "telegraft_backfill_keys"];

/// A column of a table.
pub(super) struct Column {
    pub name: String,
    /// Its position among all columns of the table, from 0.
    pub position: usize,
    /// The SQL of its default value.
    pub default: Option<String>,
}

/// The names of all tables, including those that hold none of the module's data.
pub(super) fn table_names(conn: &Connection) -> rusqlite::Result<Vec<String>> {
    let mut select =
        conn.prepare("SELECT name FROM sqlite_schema WHERE type = 'table' ORDER BY name -- _telegraft_")?;
    select.query_map([], |row| row.get(0))?.collect()
}

/// Whether any table is for a module's data.
pub(super) fn has_data_tables(conn: &Connection) -> rusqlite::Result<bool> {
    for table in table_names(conn)? {
        if !data_columns(conn, &table)?.is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The columns of a table that are not generated. There are none unless the table exists and holds the module's data.
pub(super) fn data_columns(conn: &Connection, table: &str) -> rusqlite::Result<Vec<Column>> {
    let is_of_library = table == MIGRATIONS_TABLE || BACKFILL_TABLES.contains(&table);
    if is_of_library || table.starts_with("_telegraft_") || table.starts_with("sqlite_") {
        return Ok(Vec::new());
    }
    let columns = select_columns(conn, table, false)?;
    let is_of_text_index = (table.ends_with("_rows") || table.ends_with("_words"))
        && columns.iter().any(|column| column.name == "text_row");
    Ok(if is_of_text_index { Vec::new() } else { columns })
}

/// The generated columns of a table.
pub(super) fn generated_columns(conn: &Connection, table: &str) -> rusqlite::Result<Vec<Column>> {
    select_columns(conn, table, true)
}

fn select_columns(conn: &Connection, table: &str, are_generated: bool) -> rusqlite::Result<Vec<Column>> {
    let mut select = conn.prepare(
        "SELECT c.name, c.cid, c.dflt_value FROM sqlite_schema AS t, pragma_table_xinfo(t.name) AS c \
         WHERE t.type = 'table' AND t.name = ?1 COLLATE NOCASE AND (c.hidden > 0) = ?2 ORDER BY c.cid -- _telegraft_",
    )?;
    let read = |row: &rusqlite::Row<'_>| {
        Ok(Column { name: row.get(0)?, position: row.get::<_, u16>(1)?.into(), default: row.get(2)? })
    };
    select.query_map((table, are_generated), read)?.collect()
}

/// The recorded names of a module's migrations, by the schema versions to which they have led.
pub(super) fn migration_names(conn: &Connection, module: &str) -> BTreeMap<u32, String> {
    let read = || -> rusqlite::Result<BTreeMap<u32, String>> {
        let mut select =
            conn.prepare("SELECT position, name FROM telegraft_migrations WHERE module = ?1 -- _telegraft_")?;
        select.query_map([module], |row| Ok((row.get(0)?, row.get(1)?)))?.collect()
    };
    // The table is the module's own, so it may be missing or have any other form.
    read().unwrap_or_default()
}

/// The logical bytes of the records of migrations.
pub(super) fn migration_record_bytes(conn: &Connection) -> u64 {
    let select = "SELECT sum(16 + octet_length(module) + octet_length(name)) FROM telegraft_migrations -- _telegraft_";
    conn.query_row(select, [], |row| row.get::<_, u32>(0)).map_or(0, u64::from)
}
