//! Joins the writes of a commit to the write-ahead log (WAL). SQLite makes two system calls for each page, which take
//! about four times as long as writing many pages at once, and the machine applies nothing meanwhile.
//!
//! SQLite writes a frame's page first, and then the header that lies before it. Gathering ends with the header of the
//! commit's last frame. So the file has all bytes, and SQLite knows of each error, before it syncs the commit or shows
//! it to readers.
//! (<https://www.sqlite.org/fileformat2.html#wal_file_format>)

use std::{cell::Cell, ffi::c_int};

use rusqlite::ffi::SQLITE_OK;

use super::layer::{FRAME_BYTES, FRAME_HEAD_BYTES, PAGE_BYTES};

/// Size from which the gathered bytes are written. SQLite's layer for Unix takes less than 128 KiB at a time.
const WRITE_BYTES: usize = 64 << 10;

/// Bytes that are not written yet, and their place in the file.
#[derive(Default)]
struct WriteBuffer {
    /// The address of SQLite's handle of that file.
    file_address: usize,
    bytes: Vec<u8>,
    offset: i64,
    /// Whether the bytes end with a page whose header has only its room so far. No header follows if the page replaces
    /// one that the same transaction has written.
    lacks_last_header: bool,
}

thread_local! {
    /// `None` unless this thread commits.
    static WRITE_BUFFER: Cell<Option<WriteBuffer>> = const { Cell::new(None) };
}

/// Takes this thread's buffer; `None` if the thread does not commit. A connection may be closed while its thread ends,
/// when the thread-local variable is gone already.
fn take_buffer() -> Option<WriteBuffer> {
    WRITE_BUFFER.try_with(Cell::take).ok().flatten()
}

impl WriteBuffer {
    fn end(&self) -> i64 {
        self.offset + self.bytes.len() as i64
    }

    fn flush(&mut self, to_file: impl Fn(&[u8], i64) -> c_int) -> c_int {
        let incomplete_bytes = if self.lacks_last_header { FRAME_BYTES } else { 0 };
        let (frames, incomplete_frame) = self.bytes.split_at(self.bytes.len() - incomplete_bytes);
        let mut code = if frames.is_empty() { SQLITE_OK } else { to_file(frames, self.offset) };
        if code == SQLITE_OK && self.lacks_last_header {
            code = to_file(&incomplete_frame[FRAME_HEAD_BYTES..], self.end() - PAGE_BYTES as i64);
        }
        self.bytes.clear();
        self.lacks_last_header = false;
        code
    }

    /// Adds a page, after room for its header. Writes the earlier bytes first, unless the frame can follow them.
    fn add_page(&mut self, page: &[u8], offset: i64, to_file: impl Fn(&[u8], i64) -> c_int) -> c_int {
        let frame_offset = offset - FRAME_HEAD_BYTES as i64;
        if self.lacks_last_header || frame_offset != self.end() || self.bytes.len() >= WRITE_BYTES {
            let code = self.flush(to_file);
            if code != SQLITE_OK {
                return code;
            }
            self.offset = frame_offset;
        }
        self.bytes.extend_from_slice(&[0; FRAME_HEAD_BYTES]);
        self.bytes.extend_from_slice(page);
        self.lacks_last_header = true;
        SQLITE_OK
    }

    /// Whether these bytes are the header that the last page lacks.
    fn awaits_header(&self, bytes: &[u8], offset: i64) -> bool {
        self.lacks_last_header && bytes.len() == FRAME_HEAD_BYTES && offset == self.end() - FRAME_BYTES as i64
    }

    fn add_header(&mut self, header: &[u8]) {
        let start = self.bytes.len() - FRAME_BYTES;
        self.bytes[start..start + FRAME_HEAD_BYTES].copy_from_slice(header);
        self.lacks_last_header = false;
    }
}

/// Whether these bytes are the header of a commit's last frame. Only that has the database's size, in its second four
/// bytes.
fn is_commit_header(bytes: &[u8]) -> bool {
    bytes.len() == FRAME_HEAD_BYTES && !matches!(bytes, [_, _, _, _, 0, 0, 0, 0, ..])
}

/// Gathers this thread's writes until it is dropped. The thread must do nothing but commit on one connection meanwhile.
pub(crate) struct GatherGuard(());

impl GatherGuard {
    pub(crate) fn begin() -> GatherGuard {
        WRITE_BUFFER.set(Some(WriteBuffer::default()));
        GatherGuard(())
    }
}

impl Drop for GatherGuard {
    fn drop(&mut self) {
        // Only a commit that has failed leaves bytes.
        drop(take_buffer());
    }
}

/// Writes what is gathered for a file, so that it can be read. Returns SQLite's code, as `receive_into_file` does.
///
/// The bytes of another file stay. When a dry run's commit fails, its rollback reads the live machine's WAL, which must
/// not get them.
pub(super) fn flush(file_address: usize, to_file: impl Fn(&[u8], i64) -> c_int) -> c_int {
    let Some(mut gathered) = take_buffer() else { return SQLITE_OK };
    let code = if gathered.file_address == file_address { gathered.flush(to_file) } else { SQLITE_OK };
    WRITE_BUFFER.set(Some(gathered));
    code
}

/// Writes bytes at an offset, now or with later ones. Returns SQLite's code, as `receive_into_file` does.
pub(super) fn write(file_address: usize, bytes: &[u8], offset: i64, to_file: impl Fn(&[u8], i64) -> c_int) -> c_int {
    let Some(mut gathered) = take_buffer() else { return to_file(bytes, offset) };
    gathered.file_address = file_address;
    let code = if bytes.len() == PAGE_BYTES {
        gathered.add_page(bytes, offset, to_file)
    } else if gathered.awaits_header(bytes, offset) {
        gathered.add_header(bytes);
        if is_commit_header(bytes) { gathered.flush(to_file) } else { SQLITE_OK }
    } else {
        // Such as the file's header, which is synced next.
        let code = gathered.flush(&to_file);
        if code == SQLITE_OK { to_file(bytes, offset) } else { code }
    };
    // What follows the commit's last frame, such as padding up to a sync, goes straight to the file.
    if code == SQLITE_OK && !is_commit_header(bytes) {
        WRITE_BUFFER.set(Some(gathered));
    }
    code
}

#[cfg(test)]
mod tests {
    use std::{cell::RefCell, fs};

    use rusqlite::{Connection, ffi::SQLITE_FULL};

    use super::*;

    /// Writes 40 frames to a new WAL, until the write with the number `failing`. Returns the last code and the writes.
    fn commit(failing: usize) -> (c_int, Vec<(i64, usize)>) {
        let writes = RefCell::new(Vec::new());
        let _gathering = GatherGuard::begin();
        let to_file = |bytes: &[u8], offset: i64| {
            writes.borrow_mut().push((offset, bytes.len()));
            if writes.borrow().len() == failing { SQLITE_FULL } else { SQLITE_OK }
        };
        let frames = (0..40).flat_map(|frame| {
            let offset = 32 + frame * FRAME_BYTES;
            [(vec![7; PAGE_BYTES], offset + FRAME_HEAD_BYTES), (vec![u8::from(frame == 39); FRAME_HEAD_BYTES], offset)]
        });
        for (bytes, offset) in std::iter::once((vec![1; 32], 0)).chain(frames) {
            let code = write(1, &bytes, offset as i64, to_file);
            if code != SQLITE_OK {
                return (code, writes.take());
            }
        }
        (SQLITE_OK, writes.take())
    }

    #[test]
    fn a_commit_takes_few_writes_and_fails_with_any_of_them() {
        let writes = vec![(0, 32), (32, 65_920), (65_952, 65_920), (131_872, 32_960)];
        for failing in 1..=writes.len() {
            assert_eq!(commit(failing), (SQLITE_FULL, writes[..failing].to_vec()));
        }
        assert_eq!(commit(0), (SQLITE_OK, writes));
    }

    #[test]
    fn a_read_of_another_file_does_not_write_the_gathered_bytes_there() {
        let _gathering = GatherGuard::begin();
        let written_bytes = Cell::new(0);
        let to_file = |bytes: &[u8], _: i64| {
            written_bytes.set(written_bytes.get() + bytes.len());
            SQLITE_OK
        };
        assert_eq!(write(1, &[7; PAGE_BYTES], 56, to_file), SQLITE_OK);
        assert_eq!(flush(2, to_file), SQLITE_OK);
        assert_eq!(written_bytes.get(), 0);
        assert_eq!(flush(1, to_file), SQLITE_OK);
        assert_eq!(written_bytes.get(), PAGE_BYTES);
    }

    #[test]
    fn a_commit_is_read_and_recovered_also_if_it_overwrites_pages_that_the_cache_had_no_room_for() {
        crate::checksums::register();
        for cached_pages in [1_000, 30] {
            let folder = tempfile::tempdir().unwrap();
            let path = |name: &str| folder.path().join(name);
            let conn = Connection::open(path("live")).unwrap();
            let sql = format!(
                "PRAGMA synchronous = OFF; PRAGMA journal_mode = WAL; PRAGMA cache_size = {cached_pages}; BEGIN;
                 CREATE TABLE t AS WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 100)
                 SELECT 2 AS v, zeroblob(3000) FROM n; UPDATE t SET v = 3"
            );
            conn.execute_batch(sql.as_str()).unwrap();
            let gathering = GatherGuard::begin();
            conn.execute_batch("COMMIT").unwrap();
            drop(gathering);
            fs::copy(path("live"), path("copy")).unwrap();
            fs::copy(path("live-wal"), path("copy-wal")).unwrap();
            for name in ["live", "copy"] {
                let other = Connection::open(path(name)).unwrap();
                let sum: i64 = other.query_row("SELECT sum(v) FROM t", [], |row| row.get(0)).unwrap();
                assert_eq!(sum, 300, "{name}, {cached_pages}");
            }
        }
    }
}
