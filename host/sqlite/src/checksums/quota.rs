//! Makes an exceeded disk quota a full disk. SQLite reports only `ENOSPC` as that, and `EDQUOT` as a failure of the
//! disk, which would stop the host.

use std::ffi::c_int;

use rusqlite::ffi::{self, sqlite3_file};

/// The code to report for a write that the system's layer has ended with `code`: `SQLITE_FULL` if the quota was
/// exceeded.
///
/// # Safety
///
/// The file must be open.
pub(super) unsafe fn map_write_error(file: *mut sqlite3_file, code: c_int) -> c_int {
    if code != ffi::SQLITE_IOERR_WRITE {
        return code;
    }
    let mut errno: c_int = 0;
    // SAFETY: an open file has methods, and this operation writes one integer.
    unsafe {
        if let Some(control) = (*file).pMethods.as_ref().and_then(|methods| methods.xFileControl) {
            control(file, ffi::SQLITE_FCNTL_LAST_ERRNO, (&raw mut errno).cast());
        }
    }
    if errno == libc::EDQUOT { ffi::SQLITE_FULL } else { code }
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, ffi::c_void, mem, ptr};

    use nix::errno::Errno;
    use rusqlite::Connection;
    use telegraft_ports::FaultKind;

    use super::*;
    use crate::errors::fault;

    type Write = unsafe extern "C" fn(c_int, *const c_void, usize, i64) -> isize;

    thread_local! {
        /// The error with which SQLite's writes fail on this thread.
        static FAILURE: Cell<Option<Errno>> = const { Cell::new(None) };
    }

    unsafe extern "C" fn write_or_fail(descriptor: c_int, from: *const c_void, bytes: usize, offset: i64) -> isize {
        if let Some(errno) = FAILURE.get() {
            errno.set();
            return -1;
        }
        // SAFETY: the arguments are SQLite's, passed on unchanged.
        unsafe { libc::pwrite(descriptor, from, bytes, offset) }
    }

    /// Setting a real quota needs privileges.
    fn replace_system_call() {
        // SAFETY: the layer lives forever, and SQLite casts the function back to the type of `pwrite`.
        unsafe {
            let layer = ffi::sqlite3_vfs_find(ptr::null());
            let replace = (*layer).xSetSystemCall.unwrap();
            let function = mem::transmute::<Write, unsafe extern "C" fn()>(write_or_fail);
            for name in [c"pwrite", c"pwrite64"] {
                assert_eq!(replace(layer, name.as_ptr(), Some(function)), ffi::SQLITE_OK);
            }
        }
    }

    #[test]
    fn a_quota_is_a_full_disk_for_each_kind_of_file_and_other_errors_are_not() {
        crate::checksums::register();
        replace_system_call();
        let writes = [
            ("the WAL", "INSERT INTO t VALUES (1)"),
            ("the database", "PRAGMA wal_checkpoint(TRUNCATE)"),
            ("a temporary file", "INSERT INTO spilled SELECT zeroblob(1000000)"),
            (
                "a statement journal",
                "BEGIN; INSERT INTO t SELECT zeroblob(700000); SAVEPOINT s; UPDATE t SET v = randomblob(700000)",
            ),
        ];
        for (file, sql) in writes {
            for (errno, kind) in [(Errno::EDQUOT, FaultKind::NoSpace), (Errno::EIO, FaultKind::Other)] {
                let folder = tempfile::tempdir().unwrap();
                let conn = Connection::open(folder.path().join("database")).unwrap();
                let setup = "PRAGMA journal_mode = WAL; PRAGMA temp_store = FILE; CREATE TABLE t(v);
                             CREATE TEMP TABLE spilled(v); PRAGMA temp.cache_size = 10";
                conn.execute_batch(setup).unwrap();
                FAILURE.set(Some(errno));
                let written = conn.execute_batch(sql);
                FAILURE.set(None);
                assert_eq!(fault("cannot write", written.unwrap_err()).kind, kind, "{errno} in {file}");
            }
        }
    }
}
