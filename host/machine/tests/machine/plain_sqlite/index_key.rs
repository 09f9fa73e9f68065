//! The key of an index as SQL, so that plain SQLite can compute it. `keys` registers the function `key_bytes`.

use rusqlite::Connection;

pub const KEY_BYTES_MAX: usize = 8 << 10;

/// The table, the definition and the columns of each index. A row of a table WITHOUT ROWID is a key too.
const KEYS: &str = "
SELECT tbl_name, sql, (SELECT group_concat(name) FROM pragma_index_info(s.name)) FROM sqlite_schema AS s
WHERE type = 'index'
UNION ALL
SELECT name, NULL, (SELECT group_concat(name) FROM pragma_table_xinfo(s.name) WHERE hidden <> 2) FROM sqlite_schema AS s
WHERE type = 'table' AND instr(sql, 'WITHOUT ROWID')";

/// The key of an index, in SQL.
pub struct Key {
    pub table: String,
    pub terms: String,
    /// Which rows have the key.
    pub condition: String,
}

impl Key {
    /// Understands the grammar's `CREATE INDEX name ON table (terms) WHERE condition`.
    pub fn of_definition(sql: &str) -> Option<Key> {
        let (_, rest) = sql.split_once(" ON ")?;
        let (rest, condition) = rest.split_once(" WHERE ").unwrap_or((rest, "1"));
        let (table, terms) = rest.strip_suffix(')')?.split_once(" (")?;
        Some(Key { table: table.to_owned(), terms: terms.replace(" DESC", ""), condition: condition.to_owned() })
    }

    pub fn all(conn: &Connection) -> Vec<Key> {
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
    pub fn measure_stored(&self, conn: &Connection) -> rusqlite::Result<u32> {
        let Key { table, terms, condition } = self;
        let sql = format!("SELECT ifnull(max(key_bytes({terms})), 0) FROM {table} NOT INDEXED WHERE {condition}");
        conn.prepare_cached(sql.as_str())?.query_row([], |row| row.get(0))
    }

    /// Whether a stored row has a key whose texts and blobs exceed the limit, before any row's key cannot be computed.
    pub fn meets_long_key(&self, conn: &Connection) -> rusqlite::Result<bool> {
        let Key { table, terms, condition } = self;
        let sql = format!("SELECT key_bytes({terms}) FROM {table} NOT INDEXED WHERE {condition}");
        let mut statement = conn.prepare(sql.as_str())?;
        let lengths = statement.query_map([], |row| row.get::<_, u32>(0))?;
        Ok(lengths.map_while(Result::ok).any(|bytes| bytes as usize > KEY_BYTES_MAX))
    }
}
