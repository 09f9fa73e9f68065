//! Reads the schema and all rows of a database, with nothing of the host in between.

use std::collections::BTreeMap;

use rusqlite::Connection;
use telegraft_machine::{Rows, Value};

use super::plain::owned_value;

/// The objects of a text index begin with its name. Plain SQLite has only a stand-in, so searches compare the two.
const TEXT_INDEX: &str = "note_words";

/// The name of each table of the module, and the columns to read: a row id, all that are stored, and a null for each
/// virtual one.
const TABLES: &str = "
SELECT name, iif(instr(sql, 'WITHOUT ROWID'), '0', 'rowid')
    || (SELECT group_concat(', ' || iif(hidden = 2, 'NULL', name), '') FROM pragma_table_xinfo(s.name))
FROM sqlite_schema AS s WHERE type = 'table' AND name NOT GLOB '_telegraft_*' AND name NOT GLOB 'sqlite_*'";

const DEFINITIONS: &str = "
SELECT name, sql FROM sqlite_schema
WHERE tbl_name NOT GLOB '_telegraft_*' AND name NOT GLOB 'sqlite_*' AND name NOT GLOB 'note_words*' ORDER BY name";

const SEQUENCES: &str = "SELECT name, seq FROM sqlite_sequence WHERE name NOT GLOB '_telegraft_*' ORDER BY name";

/// All that a module can have changed.
pub struct Contents {
    /// The rows by the name of their table, including SQLite's tables of definitions and of sequences.
    pub tables: BTreeMap<String, Rows>,
    /// The size of the data, as `database_bytes` defines it.
    pub data_bytes: u64,
}

impl Contents {
    pub fn read(conn: &Connection) -> rusqlite::Result<Contents> {
        let mut contents = Contents { tables: BTreeMap::new(), data_bytes: 0 };
        for table in read_rows(conn, TABLES)?.values.chunks(2) {
            let [Value::Text(name), Value::Text(columns)] = table else { unreachable!("a table has columns") };
            let rows = read_rows(conn, &format!("SELECT {columns} FROM {name} NOT INDEXED"))?;
            // The row id stands for the 8 bytes that each row counts.
            contents.data_bytes += rows.values.iter().map(logical_bytes).sum::<u64>();
            if !name.starts_with(TEXT_INDEX) {
                contents.tables.insert(name.clone(), rows);
            }
        }
        contents.tables.insert("sqlite_schema".to_owned(), read_rows(conn, DEFINITIONS)?);
        if conn.table_exists(None, "sqlite_sequence")? {
            let sequences = read_rows(conn, SEQUENCES)?;
            if !sequences.values.is_empty() {
                contents.tables.insert("sqlite_sequence".to_owned(), sequences);
            }
        }
        Ok(contents)
    }
}

/// The first finding of SQLite's check of pages, indexes and types; `None` if it has none.
pub fn find_damage(conn: &Connection) -> Option<String> {
    let finding = conn.query_row("PRAGMA integrity_check(1)", [], |row| row.get::<_, String>(0));
    Some(finding.unwrap_or_else(|error| error.to_string())).filter(|finding| finding != "ok")
}

fn read_rows(conn: &Connection, sql: &str) -> rusqlite::Result<Rows> {
    let mut statement = conn.prepare_cached(sql)?;
    let mut values = Vec::new();
    let mut rows = statement.raw_query();
    while let Some(row) = rows.next()? {
        for column in 0..row.as_ref().column_count() {
            values.push(owned_value(row.get_ref(column)?).expect("the grammar stores only UTF-8"));
        }
    }
    drop(rows);
    Ok(Rows { columns: statement.column_names().map(str::to_owned).collect(), values })
}

fn logical_bytes(value: &Value) -> u64 {
    match value {
        Value::Null => 1,
        Value::Integer(_) | Value::Real(_) => 8,
        Value::Text(text) => text.len() as u64,
        Value::Blob(bytes) => bytes.len() as u64,
    }
}
