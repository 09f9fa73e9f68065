//! Keeps the beginning of a statement journal in memory. That journal has the old pages with which an entry or a
//! statement can be undone (<https://www.sqlite.org/tempfiles.html#statement_journal_files>).
//!
//! SQLite moves the journal to a file when it exceeds 64 KiB, which a write with a few statements and indexes reaches.
//! Until the transaction ends, each page of each later entry then takes two system calls. SQLite's own threshold cannot
//! be raised far, because it is also the size of a block, and [long blocks](crate::budget) decide results.

use telegraft_ports::memory::{HOST, Holder, MemoryReservation};

/// Maximum size of the part that stays in memory, in bytes. Each entry writes the journal from its beginning again.
const HEAD_BYTES_MAX: usize = 512 << 10;
/// The head grows by blocks of this size. The allocator would map larger ones anew for each transaction.
const BLOCK_BYTES: usize = 64 << 10;

/// The first bytes of a statement journal. The file has the rest, at the offsets that SQLite has chosen.
pub(super) struct JournalHead {
    blocks: Vec<Vec<u8>>,
    /// The size to which the head may grow. It falls when the host has no memory for a block, because the bytes after
    /// the last block are in the file from then on.
    bytes_max: usize,
    reservation: MemoryReservation,
}

impl JournalHead {
    pub(super) fn new() -> JournalHead {
        let reservation = HOST.empty_reservation(Holder::Writers);
        JournalHead { blocks: Vec::new(), bytes_max: HEAD_BYTES_MAX, reservation }
    }

    /// Stores as many of the first `bytes` as belong to the head, and returns their number.
    pub(super) fn write(&mut self, offset: usize, bytes: &[u8]) -> usize {
        self.grow_to(offset + bytes.len());
        let mut done = 0;
        while let Some(part) = self.part_of_block(offset + done, bytes.len() - done) {
            part.copy_from_slice(&bytes[done..done + part.len()]);
            done += part.len();
        }
        done
    }

    /// Fills as many of the buffer's first bytes as the head has, and returns their number.
    pub(super) fn read(&mut self, offset: usize, buffer: &mut [u8]) -> usize {
        let mut done = 0;
        while let Some(part) = self.part_of_block(offset + done, buffer.len() - done) {
            buffer[done..done + part.len()].copy_from_slice(part);
            done += part.len();
        }
        done
    }

    fn size(&self) -> usize {
        self.blocks.len() * BLOCK_BYTES
    }

    /// Adds blocks until the head has `end` bytes, or may grow no further.
    fn grow_to(&mut self, end: usize) {
        while self.size() < end.min(self.bytes_max) {
            let next_size = self.size() + BLOCK_BYTES;
            if self.reservation.try_set(next_size as u64) {
                self.blocks.push(vec![0; BLOCK_BYTES]);
            } else {
                self.bytes_max = self.size();
            }
        }
    }

    /// Up to `length` bytes from `offset` on, within one block. `None` if there are none.
    fn part_of_block(&mut self, offset: usize, length: usize) -> Option<&mut [u8]> {
        let block = self.blocks.get_mut(offset / BLOCK_BYTES)?;
        let start = offset % BLOCK_BYTES;
        let end = BLOCK_BYTES.min(start + length);
        (start < end).then(|| &mut block[start..end])
    }
}

#[cfg(test)]
mod tests {
    use rusqlite::Connection;
    use tempfile::TempDir;

    use super::*;

    #[test]
    fn the_head_takes_only_the_blocks_that_it_needs_and_may_have() {
        let journal: Vec<u8> = (0..=u8::MAX).cycle().step_by(7).take(3 * BLOCK_BYTES - 100).collect();
        for (bytes_max, block_count) in [(0, 0), (2 * BLOCK_BYTES, 2), (HEAD_BYTES_MAX, 3)] {
            let mut head = JournalHead { bytes_max, ..JournalHead::new() };
            let kept_bytes = journal.len().min(bytes_max);
            assert_eq!(head.write(0, &journal), kept_bytes);
            assert_eq!(head.blocks.len(), block_count);

            let mut buffer = vec![0; journal.len() - 5];
            let read_bytes = head.read(5, &mut buffer);
            assert_eq!(read_bytes, kept_bytes.saturating_sub(5));
            assert!(buffer[..read_bytes] == journal[5..5 + read_bytes]);
        }
    }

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
