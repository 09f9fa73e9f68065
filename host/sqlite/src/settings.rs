//! A guest's lookup of a setting, in the state that its call sees. The machine owns the table, and creates it with the
//! first setting.

use rusqlite::{Connection, OptionalExtension as _};
use telegraft_ports::MachineFault;

use crate::{connection::Database, errors::fault, marks::SETTINGS_TABLE};

/// Whether a database has the table of settings.
///
/// # Errors
///
/// The errors of SQLite.
pub fn has_settings(conn: &Connection) -> rusqlite::Result<bool> {
    let sql = "SELECT EXISTS (SELECT 1 FROM sqlite_schema WHERE name = '_telegraft_settings')";
    conn.prepare_cached(sql)?.query_row([], |row| row.get(0))
}

impl Database {
    /// The value of a setting, from the source with the highest rank. It costs no steps.
    pub fn setting(&mut self, name: &str) -> Result<Option<String>, MachineFault> {
        const SQL: &str = "SELECT value FROM _telegraft_settings WHERE name = ?1 ORDER BY source DESC LIMIT 1";
        let Self { conn, policy, schema, read_marks: used, .. } = self;
        used.iter_mut().for_each(|used| used.add(SETTINGS_TABLE, None));
        let value = policy.as_host(|| {
            let exists = schema.has_settings.map_or_else(|| has_settings(conn), Ok)?;
            if !*schema.has_settings.insert(exists) {
                return Ok(None);
            }
            conn.prepare_cached(SQL)?.query_row([name], |row| row.get(0)).optional()
        });
        value.map_err(|error| fault("cannot read a setting", error))
    }
}
