//! Reports the growth of a writer's temporary files to the [`SpaceGuard`] of its database. They hold sorts, temporary
//! tables, and the old pages with which an entry can be undone, so they can be as large as the data.
//! The last kind, the statement journal, begins [in memory](super::journal_head).

use std::{
    ffi::{CStr, OsStr, c_int, c_void},
    os::unix::ffi::OsStrExt as _,
    path::Path,
    ptr, slice,
    sync::{Arc, OnceLock},
};

use rusqlite::ffi::{self, sqlite3_file, sqlite3_int64, sqlite3_io_methods};

use super::{journal_head::JournalHead, layer::layer_data, quota};
use crate::space::SpaceGuard;

/// The kinds of temporary files (<https://www.sqlite.org/tempfiles.html>).
pub(super) const KINDS: c_int = ffi::SQLITE_OPEN_TEMP_DB
    | ffi::SQLITE_OPEN_TRANSIENT_DB
    | ffi::SQLITE_OPEN_TEMP_JOURNAL
    | ffi::SQLITE_OPEN_SUBJOURNAL;

/// The system's methods for these files, and ours.
static METHODS: OnceLock<(&sqlite3_io_methods, sqlite3_io_methods)> = OnceLock::new();

/// What the [`layer_data`] of a temporary file has, in a box.
struct TemporaryFile {
    /// `None` for the file of a read, which its SQL steps bound.
    room: Option<Arc<SpaceGuard>>,
    bytes: u64,
    /// Only a statement journal has one. SQLite neither truncates such a file nor asks for its size.
    head: Option<JournalHead>,
}

/// Gives our methods to a temporary file that the system has just opened with `flags`. The system has one set for all
/// files without locks.
///
/// # Safety
///
/// SQLite must have allocated the file for this layer.
pub(super) unsafe fn watch(file: *mut sqlite3_file, flags: c_int) {
    // SAFETY: an open file has methods, which live forever. `close` drops what is written here.
    unsafe {
        let Some(system) = (*file).pMethods.as_ref() else { return };
        let ours = sqlite3_io_methods { xRead: Some(read), xWrite: Some(write), xClose: Some(close), ..*system };
        let (first_seen, ours) = METHODS.get_or_init(|| (system, ours));
        if ptr::eq(*first_seen, system) {
            let is_statement_journal = flags & ffi::SQLITE_OPEN_SUBJOURNAL != 0;
            let head = is_statement_journal.then(JournalHead::new);
            let temporary = TemporaryFile { room: SpaceGuard::of_this_thread(), bytes: 0, head };
            layer_data::<Box<TemporaryFile>>(file).write(Box::new(temporary));
            (*file).pMethods = ours;
        }
    }
}

/// The folder of the temporary files, if this process has chosen one.
fn folder() -> Option<&'static Path> {
    // SAFETY: the variable is written at most once, before any connection exists, and its text lives forever.
    unsafe {
        let name = ffi::sqlite3_temp_directory;
        (!name.is_null()).then(|| Path::new(OsStr::from_bytes(CStr::from_ptr(name).to_bytes())))
    }
}

/// Reads from memory what is kept there, and the rest from the file.
unsafe extern "C" fn read(file: *mut sqlite3_file, to: *mut c_void, amount: c_int, offset: sqlite3_int64) -> c_int {
    let Some(system_read) = METHODS.get().and_then(|(system, _)| system.xRead) else {
        return ffi::SQLITE_IOERR_READ;
    };
    // SAFETY: `watch` has written the value, and SQLite uses a file on one thread at a time.
    let temporary = unsafe { &mut *layer_data::<Box<TemporaryFile>>(file) };
    // SAFETY: SQLite's buffer has `amount` bytes.
    let buffer = unsafe { slice::from_raw_parts_mut(to.cast(), amount.unsigned_abs() as usize) };
    let done = temporary.head.as_mut().map_or(0, |head| head.read(offset.unsigned_abs() as usize, buffer));
    let rest = &mut buffer[done..];
    if rest.is_empty() {
        return ffi::SQLITE_OK;
    }
    // SAFETY: the file is SQLite's, and the pointer and the length are those of one slice.
    unsafe { system_read(file, rest.as_mut_ptr().cast(), rest.len() as c_int, offset + done as i64) }
}

/// Writes to memory what is kept there, and the rest to the file, if the disk has room for all.
unsafe extern "C" fn write(
    file: *mut sqlite3_file,
    from: *const c_void,
    amount: c_int,
    offset: sqlite3_int64,
) -> c_int {
    let Some(system_write) = METHODS.get().and_then(|(system, _)| system.xWrite) else {
        return ffi::SQLITE_IOERR_WRITE;
    };
    // SAFETY: `watch` has written the value, and SQLite uses a file on one thread at a time.
    let temporary = unsafe { &mut *layer_data::<Box<TemporaryFile>>(file) };
    let end = offset.unsigned_abs() + u64::from(amount.unsigned_abs());
    let growth = end.saturating_sub(temporary.bytes);
    temporary.bytes += growth;
    if growth > 0 && temporary.room.as_ref().is_some_and(|room| !room.admits_temporary(growth, folder())) {
        return ffi::SQLITE_FULL;
    }
    // SAFETY: SQLite's buffer has `amount` bytes.
    let bytes = unsafe { slice::from_raw_parts(from.cast(), amount.unsigned_abs() as usize) };
    let done = temporary.head.as_mut().map_or(0, |head| head.write(offset.unsigned_abs() as usize, bytes));
    let rest = &bytes[done..];
    if rest.is_empty() {
        return ffi::SQLITE_OK;
    }
    // SAFETY: the file is SQLite's, and the pointer and the length are those of one slice.
    unsafe {
        let code = system_write(file, rest.as_ptr().cast(), rest.len() as c_int, offset + done as i64);
        quota::map_write_error(file, code)
    }
}

/// The `xClose` of a temporary file. Drops this layer's data, releases the disk space that the file has reserved, and
/// closes the file.
unsafe extern "C" fn close(file: *mut sqlite3_file) -> c_int {
    // SAFETY: `watch` has written the value, and SQLite closes a file once.
    let temporary = unsafe { layer_data::<Box<TemporaryFile>>(file).read() };
    if let Some(room) = &temporary.room {
        room.release_temporary(temporary.bytes);
    }
    let system_close = METHODS.get().and_then(|(system, _)| system.xClose);
    // SAFETY: the argument is SQLite's, passed on unchanged.
    system_close.map_or(ffi::SQLITE_IOERR_CLOSE, |system_close| unsafe { system_close(file) })
}
