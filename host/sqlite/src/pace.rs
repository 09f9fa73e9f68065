//! Spreads the disk writes of a WAL checkpoint over time. A sync of all its pages at once would fill the disk's queue,
//! and the syncs of the Raft log would wait behind them. SQLite has no hook within a checkpoint, so [`PacedConnection`]
//! puts a layer over the database file of one connection (<https://www.sqlite.org/c3ref/io_methods.html>), which syncs
//! in steps and pauses.
//!
//! Unlike [`BackgroundWork`](crate::background::BackgroundWork) work, this keeps its I/O priority, because a writer may
//! come to wait for it.

#![allow(
    unsafe_code,
    reason = "SQLite's interface to file systems is one of C functions; rusqlite has no safe form of it"
)]

use std::{
    cell::Cell,
    ffi::{c_int, c_void},
    ptr,
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use rusqlite::{
    Connection, Error as SqlError,
    ffi::{self, sqlite3_file, sqlite3_int64, sqlite3_io_methods},
};

use crate::background::PAUSE_MAX;

/// A shorter step has not used the disk, and continues without a pause.
const STEP_MIN: Duration = Duration::from_micros(200);

/// Divides the work of one thread into steps, with a pause after each.
pub(crate) struct Pacer {
    /// Bytes that are written to the database file between two syncs.
    step_bytes: i64,
    /// Once this is set, the thread works at full speed.
    hurry: Arc<AtomicBool>,
    step_started_at: Cell<Instant>,
    unsynced_bytes: Cell<i64>,
}

impl Pacer {
    /// Begins the first step.
    pub(crate) fn new(step_bytes: i64, hurry: Arc<AtomicBool>) -> Pacer {
        Pacer { step_bytes, hurry, step_started_at: Cell::new(Instant::now()), unsynced_bytes: Cell::new(0) }
    }

    /// Ends a step: waits as long as it took, so that the thread has the disk for at most half of the time.
    pub(crate) fn pause(&self) {
        let took = self.step_started_at.get().elapsed();
        if took >= STEP_MIN && !self.hurry.load(Relaxed) {
            thread::sleep(took.min(PAUSE_MAX));
            self.step_started_at.set(Instant::now());
        }
    }

    /// Counts bytes that were written. If they complete a step, calls `sync` and pauses. Returns SQLite's code.
    fn count_written(&self, bytes: i64, sync: impl FnOnce() -> c_int) -> c_int {
        let unsynced = self.unsynced_bytes.get() + bytes;
        self.unsynced_bytes.set(unsynced % self.step_bytes);
        if unsynced < self.step_bytes || self.hurry.load(Relaxed) {
            return ffi::SQLITE_OK;
        }
        let code = sync();
        self.pause();
        code
    }
}

/// The methods of a paced file. They come first, so the file's pointer to them is also one to the rest.
#[repr(C)]
struct Layer {
    methods: sqlite3_io_methods,
    below: &'static sqlite3_io_methods,
    pace: Pacer,
}

/// A connection whose writes to its database file have a [`Pacer`], until this is dropped.
pub(crate) struct PacedConnection<'a> {
    conn: &'a Connection,
    file: *mut sqlite3_file,
    /// The file points to it too, so it cannot be in a `Box`.
    layer: Rc<Layer>,
}

impl<'a> PacedConnection<'a> {
    /// Paces a connection. Returns `None` if it has no file.
    pub(crate) fn new(conn: &'a Connection, pace: Pacer) -> Option<PacedConnection<'a>> {
        let mut file: *mut sqlite3_file = ptr::null_mut();
        // SAFETY: the handle is that of an open connection, which no other thread uses. SQLite writes a pointer to its
        // open file, which lives as long as the connection, and whose methods live forever. These do not look at the
        // file's pointer to them, and `drop` restores it.
        // (<https://www.sqlite.org/c3ref/c_fcntl_begin_atomic_write.html#sqlitefcntlfilepointer>)
        unsafe {
            ffi::sqlite3_file_control(
                conn.handle(),
                c"main".as_ptr(),
                ffi::SQLITE_FCNTL_FILE_POINTER,
                (&raw mut file).cast(),
            );
            let below = file.as_ref()?.pMethods.as_ref()?;
            let layer = Rc::new(Layer { methods: sqlite3_io_methods { xWrite: Some(write), ..*below }, below, pace });
            (*file).pMethods = Rc::as_ptr(&layer).cast();
            Some(PacedConnection { conn, file, layer })
        }
    }

    pub(crate) fn conn(&self) -> &'a Connection {
        self.conn
    }

    pub(crate) fn pace(&self) -> &Pacer {
        &self.layer.pace
    }

    /// Syncs the database file through SQLite's descriptor. Closing another one would release SQLite's locks.
    pub(crate) fn sync(&self) -> rusqlite::Result<()> {
        // SAFETY: the file is open while its connection is borrowed, and is passed to its own method.
        let code = self
            .layer
            .below
            .xSync
            .map_or(ffi::SQLITE_MISUSE, |sync_below| unsafe { sync_below(self.file, ffi::SQLITE_SYNC_NORMAL) });
        if code == ffi::SQLITE_OK { Ok(()) } else { Err(SqlError::SqliteFailure(ffi::Error::new(code), None)) }
    }
}

impl Drop for PacedConnection<'_> {
    fn drop(&mut self) {
        // SAFETY: the file is open while its connection is borrowed.
        unsafe { (*self.file).pMethods = self.layer.below };
    }
}

/// Writes as the layer below does, and syncs at the end of a step. A sync that fails makes the write fail.
unsafe extern "C" fn write(
    file: *mut sqlite3_file,
    from: *const c_void,
    amount: c_int,
    offset: sqlite3_int64,
) -> c_int {
    // SAFETY: SQLite finds this function only in a `Layer`, which lives as long as the file points to it. The arguments
    // are SQLite's, passed on unchanged.
    unsafe {
        let Layer { below, pace, .. } = &*(*file).pMethods.cast::<Layer>();
        let Some((write_below, sync_below)) = below.xWrite.zip(below.xSync) else { return ffi::SQLITE_IOERR_WRITE };
        match write_below(file, from, amount, offset) {
            ffi::SQLITE_OK => pace.count_written(amount.into(), || sync_below(file, ffi::SQLITE_SYNC_NORMAL)),
            failed => failed,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use super::*;
    use crate::checksums;

    #[test]
    fn each_step_ends_with_a_sync_whose_failure_fails_the_write_until_the_thread_must_hurry() {
        let hurry = Arc::new(AtomicBool::new(false));
        let pace = Pacer::new(10, hurry.clone());
        let fails = |bytes| pace.count_written(bytes, || ffi::SQLITE_IOERR_FSYNC) == ffi::SQLITE_IOERR_FSYNC;
        assert_eq!([4; 5].map(fails), [false, false, true, false, true]);
        hurry.store(true, Relaxed);
        assert!(!fails(10));
    }

    #[test]
    fn the_pages_of_a_paced_wal_checkpoint_are_counted_and_get_their_checksums() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("machine.db");
        checksums::register();
        let conn = Connection::open(&path).unwrap();
        checksums::reserve(&conn);
        conn.execute_batch("PRAGMA journal_mode = WAL; CREATE TABLE t AS SELECT randomblob(100000)").unwrap();
        let paced = PacedConnection::new(&conn, Pacer::new(i64::MAX, Arc::default())).unwrap();
        conn.query_row("PRAGMA wal_checkpoint(PASSIVE)", [], |_| Ok(())).unwrap();
        paced.sync().unwrap();
        assert!(paced.pace().unsynced_bytes.get() > 100_000);
        drop(paced);
        assert!(checksums::are_enabled(&conn));
        assert_eq!(checksums::first_damaged_page(File::open(&path).unwrap(), || ()).unwrap(), None);
    }
}
