//! What the checks of database files and of write-ahead logs share: the system's layer below them, and how they report
//! damage.

use std::{cell::Cell, ffi::c_int, fmt, sync::OnceLock};

use rusqlite::ffi::{self, sqlite3_file, sqlite3_filename, sqlite3_vfs};

pub(super) const PAGE_BYTES: usize = 4_096;
/// Bytes before the page in each frame of a write-ahead log.
pub(super) const FRAME_HEAD_BYTES: usize = 24;
pub(super) const FRAME_BYTES: usize = FRAME_HEAD_BYTES + PAGE_BYTES;

pub(super) type Open =
    unsafe extern "C" fn(*mut sqlite3_vfs, sqlite3_filename, *mut sqlite3_file, c_int, *mut c_int) -> c_int;

/// The system's own layer.
pub(super) struct SystemVfs {
    pub open: Open,
    /// Size of what it keeps about an open file, rounded up for a pointer after it.
    pub file_bytes: usize,
}

pub(super) static SYSTEM: OnceLock<SystemVfs> = OnceLock::new();

/// The place of what this layer keeps about an open file, after what the system keeps. `T` is at most as large as two
/// pointers.
///
/// # Safety
///
/// SQLite must have allocated the file for this layer, which has asked for that room.
pub(super) unsafe fn layer_data<T>(file: *mut sqlite3_file) -> *mut T {
    // SAFETY: see above.
    unsafe { file.byte_add(SYSTEM.get().map_or(0, |system| system.file_bytes)).cast() }
}

/// A part of a database that does not fit its checksum, with its number, from 1.
#[derive(Clone, Copy)]
pub(crate) enum Damage {
    Page(u64),
    Frame(usize),
}

impl Damage {
    /// Keeps this for the error's message, and returns the error's code.
    pub(super) fn report(self) -> c_int {
        let _ = DAMAGED.try_with(|damaged| damaged.set(Some(self)));
        ffi::SQLITE_CORRUPT
    }
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Page(number) => write!(f, "page {number} does not fit its checksum"),
            Self::Frame(number) => write!(f, "frame {number} of its write-ahead log does not fit its checksum"),
        }
    }
}

thread_local! {
    /// The last page that this thread found damaged.
    static DAMAGED: Cell<Option<Damage>> = const { Cell::new(None) };
}

/// Whether [`take_damage`] would return a page.
pub(crate) fn has_damage() -> bool {
    DAMAGED.get().is_some()
}

/// The page whose checksum has caused this thread's last error, if that was the cause.
pub(crate) fn take_damage() -> Option<Damage> {
    DAMAGED.take()
}
