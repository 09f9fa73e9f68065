//! The checksum of the directory's file: the sum of the hashes of all rows and of the tables' definitions. So it
//! notices a row that is changed, lost or outdated, and a commit updates it in the time that its changes take.
//!
//! A hash is the first 16 bytes of the SHA-256 of the table's name and the row's values. Each value is a byte for its
//! type, its length as `u64`, and its bytes. Numbers are big-endian, and the sum wraps.
//!
//! A new file has the checksum NULL, and the next start computes it. The trigger's definition counts in the sum of
//! every file.
//!
//! The rows of the tables that later feature levels add have a sum of their own in `rules_checksum`, which has no row
//! before the first of them.

use rusqlite::{Connection, OptionalExtension as _, Params, ToSql, types::ValueRef};
use telegraft_ports::Digest;

const SCHEMA: &str = "
    CREATE TABLE checksum (id INTEGER PRIMARY KEY CHECK (id = 0), sum BLOB) STRICT;
    INSERT INTO checksum VALUES (0, NULL);
    CREATE TRIGGER IF NOT EXISTS unchecked AFTER INSERT ON head BEGIN UPDATE checksum SET sum = NULL; END;
";

/// The tables whose rows count in the main checksum. A table that a later version adds must not count in it, or older
/// versions would take the file for a damaged one.
const TABLES: [&str; 9] = ["head", "writer", "hosts", "machines", "modules", "retired", "access", "audit", "webhooks"];

/// The tables that count in `rules_checksum`.
const LATER_TABLES: &[&str] = &["rules", "templates", "rollouts", "endings", "revisions", "logins", "awaited"];

/// A table of the directory's file.
#[derive(Clone, Copy)]
pub(crate) struct Table<'t> {
    pub(crate) name: &'t str,
    /// The column with the primary key.
    pub(crate) key_column: &'t str,
}

impl<'t> Table<'t> {
    /// A table whose primary key is the column `id`.
    pub(crate) fn keyed_by_id(name: &'t str) -> Self {
        Self { name, key_column: "id" }
    }
}

/// The checksum of a file's content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Checksum {
    /// The sum over [`TABLES`] and their definitions.
    sum: u128,
    /// The sum over the rows of [`LATER_TABLES`].
    of_rules: u128,
}

impl Checksum {
    /// Computes the checksum of the whole file, and returns it. Returns `None` if it differs from the stored checksum,
    /// which means that the file is damaged. If no checksum is stored yet, the computed one is stored.
    pub(crate) fn verify(file: &Connection) -> rusqlite::Result<Option<Self>> {
        let transaction = file.unchecked_transaction()?;
        let exists = "SELECT 1 FROM sqlite_schema WHERE name = 'checksum'";
        if file.query_row(exists, [], |_| Ok(())).optional()?.is_none() {
            file.execute_batch(SCHEMA)?;
        }
        let definitions = "SELECT sql FROM sqlite_schema WHERE tbl_name = ?1";
        let mut sum = sum_of_row_hashes(file, "", definitions, ["checksum"])?;
        for table in TABLES {
            sum = sum.wrapping_add(sum_of_row_hashes(file, "", definitions, [table])?);
            sum = sum.wrapping_add(sum_of_row_hashes(file, table, &format!("SELECT * FROM {table}"), [])?);
        }
        let mut of_rules = 0_u128;
        for table in LATER_TABLES {
            of_rules = of_rules.wrapping_add(sum_of_row_hashes(file, table, &format!("SELECT * FROM {table}"), [])?);
        }
        let checksum = Self { sum, of_rules };
        if stored_later_tables_sum(file)? != checksum.of_rules {
            return Ok(None);
        }
        match file.query_row("SELECT sum FROM checksum WHERE id = 0", [], |row| row.get::<_, Option<[u8; 16]>>(0))? {
            Some(stored) => Ok((stored == sum.to_be_bytes()).then_some(checksum)),
            None => checksum.store(file).and_then(|()| transaction.commit()).map(|()| Some(checksum)),
        }
    }

    /// Lets `write` add, change or delete the row of `table` with this `key`, and updates the checksum by the
    /// difference.
    pub(crate) fn change(
        &mut self,
        file: &Connection,
        table: Table<'_>,
        key: &dyn ToSql,
        write: impl FnOnce() -> rusqlite::Result<usize>,
    ) -> rusqlite::Result<()> {
        let Table { name: table, key_column } = table;
        let select = format!("SELECT * FROM {table} WHERE {key_column} = ?1");
        let before = sum_of_row_hashes(file, table, &select, [key])?;
        write()?;
        let sum = if LATER_TABLES.contains(&table) { &mut self.of_rules } else { &mut self.sum };
        *sum = sum.wrapping_sub(before).wrapping_add(sum_of_row_hashes(file, table, &select, [key])?);
        Ok(())
    }

    /// Writes the checksum. This must be the last change of a transaction.
    pub(crate) fn store(self, file: &Connection) -> rusqlite::Result<()> {
        if stored_later_tables_sum(file)? != self.of_rules {
            file.execute("INSERT OR REPLACE INTO rules_checksum VALUES (0, ?1)", [self.of_rules.to_be_bytes()])?;
        }
        file.prepare_cached("UPDATE checksum SET sum = ?1")?.execute([self.sum.to_be_bytes()]).map(drop)
    }
}

fn stored_later_tables_sum(file: &Connection) -> rusqlite::Result<u128> {
    let stored = file.prepare_cached("SELECT sum FROM rules_checksum")?.query_row([], |row| row.get(0)).optional()?;
    Ok(stored.map_or(0, u128::from_be_bytes))
}

/// The sum of the hashes of the rows that a query returns. Each hash also covers the name `table`, which is empty for
/// the rows that define the schema.
fn sum_of_row_hashes(file: &Connection, table: &str, query: &str, parameters: impl Params) -> rusqlite::Result<u128> {
    let mut statement = file.prepare_cached(query)?;
    let columns = statement.column_count();
    let mut rows = statement.query(parameters)?;
    let mut sum = 0_u128;
    let mut bytes = Vec::new();
    while let Some(row) = rows.next()? {
        table.as_bytes().clone_into(&mut bytes);
        for column in 0..columns {
            let (kind, value): (u8, &[u8]) = match row.get_ref(column)? {
                ValueRef::Null => (0, &[]),
                ValueRef::Integer(number) => (1, &number.to_be_bytes()),
                ValueRef::Real(number) => (2, &number.to_be_bytes()),
                ValueRef::Text(text) => (3, text),
                ValueRef::Blob(blob) => (4, blob),
            };
            bytes.push(kind);
            bytes.extend((value.len() as u64).to_be_bytes());
            bytes.extend(value);
        }
        sum = sum.wrapping_add(Digest::of(&bytes).0.first_chunk().copied().map_or(0, u128::from_be_bytes));
    }
    Ok(sum)
}
