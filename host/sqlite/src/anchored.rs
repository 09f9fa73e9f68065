//! Makes SQLite open files by their [anchors](telegraft_ports::anchor).
//!
//! SQLite resolves all symbolic links in the path of a database, and then opens the database, its WAL and its journal
//! by the result (<https://www.sqlite.org/c3ref/vfs.html>, `xFullPathname`). An anchor looks like a link, so SQLite
//! would be back at the path that another disk may have taken. This layer leaves such paths as they are.

#![allow(
    unsafe_code,
    reason = "SQLite's interface to file systems is one of C functions; rusqlite has no safe form of it"
)]

use std::{
    ffi::{CStr, OsStr, c_char, c_int},
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
    ptr,
    sync::OnceLock,
};

use rusqlite::ffi::{self, sqlite3_vfs};
use telegraft_ports::anchor;

type FullPathname = unsafe extern "C" fn(*mut sqlite3_vfs, *const c_char, c_int, *mut c_char) -> c_int;

/// The system's own function for resolving paths.
static SYSTEM_FULL_PATHNAME: OnceLock<Option<FullPathname>> = OnceLock::new();

/// Installs the layer below all others. Must be called before the first connection is opened; later calls do nothing.
pub fn follow_anchors() {
    // SAFETY: SQLite initializes itself when it is asked for a layer. The system's layer is never changed or freed, and
    // is copied whole. The copy keeps the private data that the system's functions look for, and lives forever, as
    // registration requires.
    SYSTEM_FULL_PATHNAME.get_or_init(|| unsafe {
        let system = ffi::sqlite3_vfs_find(ptr::null()).as_ref()?;
        let ours = sqlite3_vfs {
            zName: c"telegraft-anchors".as_ptr(),
            pNext: ptr::null_mut(),
            xFullPathname: Some(full_pathname),
            ..*system
        };
        ffi::sqlite3_vfs_register(Box::leak(Box::new(ours)), 1);
        system.xFullPathname
    });
}

/// The path by which SQLite opens a database in an anchored folder; `None` if SQLite resolves the path itself. It must
/// do so for a file that is itself a link, because it opens files with `O_NOFOLLOW`.
pub(crate) fn full_path(path: &Path) -> Option<PathBuf> {
    (anchor::is_anchored(path) && !path.is_symlink()).then(|| anchor::resolve(path))
}

/// The VFS's `xFullPathname`. Writes the path that `full_path` gives for `name` into `buffer`, and leaves any other
/// name to the system's function.
unsafe extern "C" fn full_pathname(
    vfs: *mut sqlite3_vfs,
    name: *const c_char,
    buffer_bytes: c_int,
    buffer: *mut c_char,
) -> c_int {
    let Some(Some(system)) = SYSTEM_FULL_PATHNAME.get() else { return ffi::SQLITE_CANTOPEN };
    // SAFETY: SQLite passes a C string.
    let name_bytes = unsafe { CStr::from_ptr(name) }.to_bytes();
    let Some(path) = full_path(Path::new(OsStr::from_bytes(name_bytes))) else {
        // SAFETY: the arguments are SQLite's, passed on unchanged.
        return unsafe { system(vfs, name, buffer_bytes, buffer) };
    };
    let path_bytes = path.as_os_str().as_bytes();
    if path_bytes.len() >= usize::try_from(buffer_bytes).unwrap_or(0) {
        return ffi::SQLITE_CANTOPEN;
    }
    // SAFETY: the buffer has room for the path and its final zero, as checked above.
    unsafe {
        ptr::copy_nonoverlapping(path_bytes.as_ptr().cast(), buffer, path_bytes.len());
        buffer.add(path_bytes.len()).write(0);
    }
    ffi::SQLITE_OK
}
