//! Counts the bytes that SQLite writes to temporary files. Sorts, DISTINCT, UNION and materialized views write rows
//! there that do not fit into their memory, and VM steps do not reflect the length of rows. So temporary files are
//! opened through a counting layer over the system's own (<https://www.sqlite.org/vfs.html>), and the bytes count
//! against the step limit.
//!
//! The count is the same on every replica: how much of a sort or of a temporary table is kept in
//! memory depends on the size of its own cache, which is fixed, and on nothing that other
//! connections do. A statement's own journal is not counted: how much of the database it keeps
//! depends on the arrangement of the database's pages.
//!
//! The files are in the host's data folder, on the disk that the host watches anyway, rather than
//! in the system's folder for temporary files, which may be small, or in memory. SQLite removes
//! their names at once, so a crash leaves none.

use std::{
    cell::Cell,
    ffi::{CStr, CString},
    os::unix::ffi::OsStrExt,
    path::Path,
    ptr,
    sync::OnceLock,
};

use rusqlite::{
    Error as SqlError,
    ffi::{self, sqlite3_file, sqlite3_filename, sqlite3_int64, sqlite3_io_methods, sqlite3_vfs},
};

use crate::checksums;

/// The layer's name, for opening connections.
const NAME: &CStr = c"telegraft";

/// The kinds of temporary files that are counted (<https://www.sqlite.org/c3ref/c_open_autoproxy.html>). The file of a
/// sort is a "temporary journal".
const COUNTED_KINDS: i32 = ffi::SQLITE_OPEN_TEMP_DB | ffi::SQLITE_OPEN_TRANSIENT_DB | ffi::SQLITE_OPEN_TEMP_JOURNAL;

thread_local! {
    /// Bytes that this thread has written. SQLite works in the thread that calls it, and has no others.
    static WRITTEN: Cell<u64> = const { Cell::new(0) };
}

type Open = unsafe extern "C" fn(*mut sqlite3_vfs, sqlite3_filename, *mut sqlite3_file, i32, *mut i32) -> i32;
type Write = unsafe extern "C" fn(*mut sqlite3_file, *const std::ffi::c_void, i32, sqlite3_int64) -> i32;

/// The system's own function for opening files.
static SYSTEM_OPEN: OnceLock<Open> = OnceLock::new();
static METHODS: OnceLock<Methods> = OnceLock::new();

/// The I/O methods of temporary files.
struct Methods {
    /// The address of the system's methods. The system has one set for all files that need no
    /// locks.
    system: usize,
    /// The system's method.
    write: Write,
    /// A copy of the system's methods, with [`fn@write`] in place of the system's own.
    ours: sqlite3_io_methods,
}

/// Bytes that this thread has ever written to temporary files.
pub(crate) fn written_bytes() -> u64 {
    WRITTEN.get()
}

/// Places this process's temporary files in `folder`, unless `SQLITE_TMPDIR` in its environment
/// names another. Must be called before the first connection is opened; later calls do nothing.
pub fn keep_in(folder: &Path) {
    static KEPT: OnceLock<()> = OnceLock::new();
    let Ok(folder) = CString::new(folder.as_os_str().as_bytes()) else { return };
    if std::env::var_os("SQLITE_TMPDIR").is_none() {
        KEPT.get_or_init(|| set_folder(&folder));
    }
}

#[allow(
    unsafe_code,
    reason = "SQLite takes the folder in a variable of C; the pragma for it does the same and is deprecated"
)]
fn set_folder(folder: &CStr) {
    // SAFETY: written once, before any connection exists that could read it. The text is allocated
    // by SQLite, as the variable requires, and lives forever; if its allocation fails, the variable
    // stays null.
    unsafe { ffi::sqlite3_temp_directory = ffi::sqlite3_mprintf(c"%s".as_ptr(), folder.as_ptr()) }
}

/// The name of the VFS for connections whose temporary files are counted.
pub(crate) fn vfs() -> rusqlite::Result<&'static CStr> {
    static REGISTERED: OnceLock<i32> = OnceLock::new();
    match *REGISTERED.get_or_init(register) {
        ffi::SQLITE_OK => Ok(NAME),
        code => Err(SqlError::SqliteFailure(ffi::Error::new(code), Some("no layer over the file system".to_owned()))),
    }
}

#[allow(
    unsafe_code,
    reason = "SQLite's interface to file systems is one of C functions; rusqlite has no safe form of it"
)]
/// Registers the VFS `NAME`, a copy of the system's with this module's `open`. It does not become the default. Returns
/// SQLite's result code.
fn register() -> i32 {
    // SAFETY: SQLite itself finds the system's layer, to which checksums have been added. It
    // is never changed or freed, and is copied whole. The copy is identical except for its name and
    // its open function; it keeps the system's private data, which the system's functions look for,
    // and lives forever, as registration requires.
    unsafe {
        let code = checksums::register();
        if code != ffi::SQLITE_OK {
            return code;
        }
        let system = ffi::sqlite3_vfs_find(ptr::null());
        let Some(system) = system.as_ref() else {
            return ffi::SQLITE_NOTFOUND;
        };
        let Some(system_open) = system.xOpen else {
            return ffi::SQLITE_NOTFOUND;
        };
        SYSTEM_OPEN.get_or_init(|| system_open);
        let ours = sqlite3_vfs { zName: NAME.as_ptr(), pNext: ptr::null_mut(), xOpen: Some(open), ..*system };
        ffi::sqlite3_vfs_register(Box::leak(Box::new(ours)), 0)
    }
}

/// Opens a file as the system does. Temporary files get our write method.
#[allow(unsafe_code, reason = "see `register`")]
unsafe extern "C" fn open(
    vfs: *mut sqlite3_vfs,
    name: sqlite3_filename,
    file: *mut sqlite3_file,
    flags: i32,
    out_flags: *mut i32,
) -> i32 {
    let Some(system) = SYSTEM_OPEN.get() else {
        return ffi::SQLITE_CANTOPEN;
    };
    // SAFETY: the arguments are SQLite's, passed on unchanged.
    let code = unsafe { system(vfs, name, file, flags, out_flags) };
    if code != ffi::SQLITE_OK || flags & COUNTED_KINDS == 0 {
        return code;
    }
    // SAFETY: the file was just opened, so it has its methods, which live forever; they are copied,
    // and only the copy is changed. What the system keeps about the file follows the pointer to the
    // methods and is not touched.
    unsafe {
        let Some((system_methods, system_write)) =
            (*file).pMethods.as_ref().and_then(|system_methods| Some((system_methods, system_methods.xWrite?)))
        else {
            return ffi::SQLITE_CANTOPEN;
        };
        let system = ptr::from_ref(system_methods).addr();
        let methods = METHODS.get_or_init(|| Methods {
            system,
            write: system_write,
            ours: sqlite3_io_methods { xWrite: Some(write), ..*system_methods },
        });
        if methods.system != system {
            // Our methods are a copy of the first set that was seen, and would be wrong for this file.
            if let Some(close) = system_methods.xClose {
                close(file);
            }
            (*file).pMethods = ptr::null();
            return ffi::SQLITE_CANTOPEN;
        }
        (*file).pMethods = &raw const methods.ours;
    }
    code
}

/// Counts the bytes, and writes as the system does.
#[allow(unsafe_code, reason = "see `register`")]
unsafe extern "C" fn write(
    file: *mut sqlite3_file,
    bytes: *const std::ffi::c_void,
    amount: i32,
    offset: sqlite3_int64,
) -> i32 {
    let Some(Methods { write: system, .. }) = METHODS.get() else {
        return ffi::SQLITE_IOERR_WRITE;
    };
    // No count is needed on a thread that is ending.
    let _ = WRITTEN.try_with(|written| written.set(written.get().saturating_add(u64::try_from(amount).unwrap_or(0))));
    // SAFETY: the arguments are SQLite's, passed on unchanged, to the function that belongs to this
    // file.
    unsafe { system(file, bytes, amount, offset) }
}

#[cfg(test)]
mod tests {
    use rusqlite::{Connection, OpenFlags};

    use super::*;

    fn sort(conn: &Connection, rows: u32) -> u64 {
        let before = written_bytes();
        let sql = "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c WHERE n < ?1) \
                   SELECT max(length(x)) FROM (SELECT hex(zeroblob(500)) || n AS x FROM c ORDER BY x LIMIT -1 OFFSET 1)";
        let longest: u32 = conn.query_row(sql, [rows], |row| row.get(0)).unwrap();
        assert!(longest > 1000);
        written_bytes() - before
    }

    #[test]
    fn what_a_sort_writes_is_counted_and_the_database_s_own_writes_are_not() {
        let folder = tempfile::tempdir().unwrap();
        let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_CREATE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        let conn = Connection::open_with_flags_and_vfs(folder.path().join("a.db"), flags, vfs().unwrap()).unwrap();
        assert_eq!(sort(&conn, 100), 0, "it fits into memory");
        let large = sort(&conn, 100_000);
        // Each row is written once, and again for each merge.
        assert!((100_000_000..1_000_000_000).contains(&large), "{large}");
        assert_eq!(sort(&conn, 100_000), large, "the same again");

        let before = written_bytes();
        conn.execute_batch("CREATE TABLE t (x); INSERT INTO t VALUES (hex(zeroblob(1000000)));").unwrap();
        conn.execute_batch("UPDATE t SET x = x || 1; DELETE FROM t;").unwrap();
        assert_eq!(written_bytes(), before);
    }

    /// This test sets a variable of the whole process.
    #[test]
    fn the_files_are_where_they_are_wanted() {
        let folder = tempfile::tempdir().unwrap();
        let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_CREATE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        keep_in(folder.path());
        let conn = Connection::open_with_flags_and_vfs(folder.path().join("b.db"), flags, vfs().unwrap()).unwrap();
        let sql = "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c LIMIT 100000) \
                   SELECT hex(zeroblob(500)) || n AS x FROM c ORDER BY x";
        let mut statement = conn.prepare(sql).unwrap();
        let mut rows = statement.query([]).unwrap();
        rows.next().unwrap().unwrap();
        let open =
            std::fs::read_dir("/proc/self/fd").unwrap().filter_map(|fd| std::fs::read_link(fd.ok()?.path()).ok());
        let temporary =
            open.filter(|path| path.starts_with(folder.path()) && path.to_string_lossy().ends_with("(deleted)"));
        assert!(temporary.count() > 0, "no temporary file in {}", folder.path().display());
        let left =
            std::fs::read_dir(folder.path()).unwrap().filter_map(|file| file.ok()?.file_name().into_string().ok());
        assert!(left.into_iter().all(|name| name.starts_with("b.db")), "a name was left");
    }
}
