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
    index_key::{KEY_BYTES_MAX, Key},
    plain::Transaction,
    statement::Statement,
};

/// Hears of the keys that a connection computes.
pub struct KeyGauge {
    /// The length of the longest key since the last reading.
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
            noted_bytes.fetch_max(bytes, Relaxed);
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
            conn.execute_batch(format!("CREATE INDEX gauge_{number} ON {table} (1 + 1) WHERE {measurement}")).unwrap();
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
