//! Keeps the beginning of a statement journal in memory. That journal has the old pages with which an entry or a
//! statement can be undone (<https://www.sqlite.org/tempfiles.html#statement_journal_files>).
//!
//! SQLite moves the journal to a file when it exceeds 64 KiB, which a write with a few statements and indexes reaches.
//! Until the transaction ends, each page of each later entry then takes two system calls. SQLite's own threshold cannot
//! be raised, because it is also the size of a block, and [long blocks](crate::budget) decide results.

use telegraft_ports::memory::{HOST, Holder, MemoryReservation};

/// Size of the part that stays in memory, in bytes. Each entry writes the journal from its beginning again.
const HEAD_BYTES: usize = 512 << 10;

/// The first [`HEAD_BYTES`] of a statement journal. The file has the rest, at the offsets that SQLite has chosen.
pub(super) struct JournalHead {
    bytes: Vec<u8>,
    _reservation: MemoryReservation,
}

impl JournalHead {
    /// `None` if the host is short of memory. The whole journal is then in the file.
    pub(super) fn reserve() -> Option<JournalHead> {
        let reservation = HOST.reserve_for_cache(Holder::Writers, HEAD_BYTES as u64)?;
        Some(JournalHead { bytes: Vec::with_capacity(HEAD_BYTES), _reservation: reservation })
    }

    /// The part of the head that `length` bytes at `offset` cover. As in a file, what was never written is zero.
    pub(super) fn overlap(&mut self, offset: u64, length: usize) -> &mut [u8] {
        let Some(start) = usize::try_from(offset).ok().filter(|start| *start < HEAD_BYTES) else { return &mut [] };
        let end = HEAD_BYTES.min(start + length);
        if self.bytes.len() < end {
            self.bytes.resize(end, 0);
        }
        &mut self.bytes[start..end]
    }
}

#[cfg(test)]
mod tests {
    use rusqlite::Connection;
    use tempfile::TempDir;

    /// Opens a database with 400 rows, each of which fills a page, and begins a transaction.
    fn database() -> (Connection, TempDir) {
        crate::checksums::register();
        let folder = tempfile::tempdir().unwrap();
        let conn = Connection::open(folder.path().join("database")).unwrap();
        let setup = "PRAGMA synchronous = OFF; PRAGMA journal_mode = WAL; PRAGMA temp_store = FILE;
                     CREATE TABLE t(id INTEGER PRIMARY KEY, v BLOB);
                     WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 400)
                     INSERT INTO t SELECT i, randomblob(4000) FROM n;
                     BEGIN";
        conn.execute_batch(setup).unwrap();
        (conn, folder)
    }

    fn change_rows(conn: &Connection, count: u32) {
        conn.execute("UPDATE t SET v = randomblob(4000) WHERE id <= ?", [count]).unwrap();
    }

    fn rows(conn: &Connection) -> Vec<Vec<u8>> {
        let mut statement = conn.prepare("SELECT v FROM t ORDER BY id").unwrap();
        statement.query_map([], |row| row.get(0)).unwrap().map(Result::unwrap).collect()
    }

    #[test]
    fn an_entry_is_undone_from_the_head_from_the_file_and_from_both() {
        let (conn, _folder) = database();
        // The 128th page of a journal lies across the end of the head. Shorter journals follow longer ones.
        for count in [10, 30, 126, 127, 128, 129, 400, 30, 200] {
            conn.execute_batch("SAVEPOINT kept").unwrap();
            change_rows(&conn, count);
            conn.execute_batch("RELEASE kept; SAVEPOINT undone").unwrap();
            let before = rows(&conn);
            change_rows(&conn, count);
            assert!(rows(&conn) != before);
            conn.execute_batch("ROLLBACK TO undone; RELEASE undone").unwrap();
            assert!(rows(&conn) == before, "{count} rows");
        }
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn only_an_entry_that_changes_many_pages_writes_to_a_file() {
        let count_writes = || {
            let counters = std::fs::read_to_string("/proc/thread-self/io").unwrap();
            counters.lines().find_map(|line| line.strip_prefix("syscw: ")).unwrap().parse::<u64>().unwrap()
        };
        let (conn, _folder) = database();
        let writes_of_entry = |row_count| {
            let before = count_writes();
            conn.execute_batch("SAVEPOINT entry").unwrap();
            change_rows(&conn, row_count);
            conn.execute_batch("RELEASE entry").unwrap();
            count_writes() - before
        };
        assert_eq!(writes_of_entry(100), 0);
        assert!(writes_of_entry(200) > 0);
        assert_eq!(writes_of_entry(100), 0);
    }
}
