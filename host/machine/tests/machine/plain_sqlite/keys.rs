//! Measures keys in plain SQLite, which has no limit on them. A machine must store no key of more than 8 KiB, and may
//! refuse only a statement that makes one.
//!
//! A statement can make a key that it never leaves behind, for example if it fails at a later row. So SQLite itself
//! reports the keys: each index gets a partial index beside it, whose condition calls a function with the key.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use rusqlite::{Connection, functions::FunctionFlags};

use super::{
    plain::{KEY_BYTES_MAX, Transaction},
    statement::Statement,
};

/// The most that a column of a key takes beyond the bytes of a text or a blob: a number, and its part of the header.
const COLUMN_OVERHEAD_BYTES: usize = 9;

/// The table, the definition and the columns of each index. A row of a table WITHOUT ROWID is a key too.
const KEYS: &str = "
SELECT tbl_name, sql, (SELECT group_concat(name) FROM pragma_index_info(s.name)) FROM sqlite_schema AS s
WHERE type = 'index'
UNION ALL
SELECT name, NULL, (SELECT group_concat(name) FROM pragma_table_xinfo(s.name) WHERE hidden <> 2) FROM sqlite_schema AS s
WHERE type = 'table' AND instr(sql, 'WITHOUT ROWID')";

/// The key of an index, in SQL.
struct Key {
    table: String,
    terms: String,
    /// Which rows have the key.
    condition: String,
}

impl Key {
    /// Understands the grammar's `CREATE INDEX name ON table (terms) WHERE condition`.
    fn of_definition(sql: &str) -> Option<Key> {
        let (_, rest) = sql.split_once(" ON ")?;
        let (rest, condition) = rest.split_once(" WHERE ").unwrap_or((rest, "1"));
        let (table, terms) = rest.strip_suffix(')')?.split_once(" (")?;
        Some(Key { table: table.to_owned(), terms: terms.replace(" DESC", ""), condition: condition.to_owned() })
    }

    fn all(conn: &Connection) -> Vec<Key> {
        let mut statement = conn.prepare_cached(KEYS).unwrap();
        let keys = statement.query_map([], |row| {
            Ok(match row.get::<_, Option<String>>(1)? {
                Some(sql) => Key::of_definition(&sql).expect("the definition of an index"),
                None => Key { table: row.get(0)?, terms: row.get(2)?, condition: "1".to_owned() },
            })
        });
        keys.unwrap().map(Result::unwrap).collect()
    }

    /// Computes the key of each stored row. Returns the most bytes of texts and blobs in one.
    fn measure_stored(&self, conn: &Connection) -> rusqlite::Result<u32> {
        let Key { table, terms, condition } = self;
        let sql = format!("SELECT ifnull(max(key_bytes({terms})), 0) FROM {table} NOT INDEXED WHERE {condition}");
        conn.prepare_cached(&sql)?.query_row([], |row| row.get(0))
    }
}

/// Hears of the keys that a connection computes.
pub struct KeyGauge {
    /// The length of the longest key since the last reading, with the overhead of its columns and of a row id.
    longest_bytes: Arc<AtomicUsize>,
}

impl KeyGauge {
    /// Registers the function `key_bytes`, which returns the bytes of the texts and blobs among its arguments.
    pub fn install(conn: &Connection) -> KeyGauge {
        let longest_bytes = Arc::new(AtomicUsize::new(0));
        let noted_bytes = Arc::clone(&longest_bytes);
        let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_DETERMINISTIC;
        let registered = conn.create_scalar_function("key_bytes", -1, flags, move |call| {
            let bytes: usize = (0..call.len()).map(|term| call.get_raw(term).as_bytes().map_or(0, <[u8]>::len)).sum();
            noted_bytes.fetch_max(bytes + (call.len() + 1) * COLUMN_OVERHEAD_BYTES, Relaxed);
            Ok(u32::try_from(bytes).unwrap())
        });
        registered.unwrap();
        KeyGauge { longest_bytes }
    }

    /// Whether the statement would compute a long key as the next one of the transaction. Changes nothing.
    pub fn makes_long_key(&self, conn: &Connection, transaction: &mut Transaction<'_>, statement: &Statement) -> bool {
        for (number, Key { table, terms, condition }) in Key::all(conn).iter().enumerate() {
            // No row meets this condition, so the index changes no plan.
            let measurement = format!("CASE WHEN {condition} THEN key_bytes({terms}) END < 0");
            conn.execute_batch(&format!("CREATE INDEX gauge_{number} ON {table} (1 + 1) WHERE {measurement}")).unwrap();
        }
        self.longest_bytes.store(0, Relaxed);
        transaction.try_out(statement);
        self.longest_bytes.load(Relaxed) > KEY_BYTES_MAX
    }
}

/// Describes a stored key whose texts and blobs alone exceed the limit, if there is one.
pub fn find_stored_long_key(conn: &Connection) -> Option<String> {
    Key::all(conn).iter().find_map(|key| {
        let bytes = key.measure_stored(conn).unwrap() as usize;
        (bytes > KEY_BYTES_MAX).then(|| format!("{} ({}) has {bytes} bytes", key.table, key.terms))
    })
}
