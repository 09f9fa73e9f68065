//! The collations NOCASE and RTRIM, which SQLite compares byte by byte. A key of 8 KiB is compared with a dozen others
//! in one VM step, so these give the same order (<https://www.sqlite.org/datatype3.html#collation>) about ten times as
//! fast.

use std::{
    cmp::Ordering,
    ffi::{CStr, c_int, c_void},
    ptr,
};

use rusqlite::{Connection, ffi};

/// Bytes that are compared at once: as many as processors do.
const CHUNK_BYTES: usize = 32;

/// What SQLite calls with two texts, each as its length and its first byte.
type Compare = unsafe extern "C" fn(*mut c_void, c_int, *const c_void, c_int, *const c_void) -> c_int;

pub(super) fn install(conn: &Connection) -> rusqlite::Result<()> {
    register(conn, c"NOCASE", compare_without_case)?;
    register(conn, c"RTRIM", compare_without_spaces)
}

/// Makes `compare` the connection's collation `name` for UTF-8 texts, in place of any that has this name.
fn register(conn: &Connection, name: &CStr, compare: Compare) -> rusqlite::Result<()> {
    // SAFETY: the handle is that of an open connection, the name ends with a NUL and is copied, and `compare` needs no
    // context. (<https://www.sqlite.org/c3ref/create_collation.html>; rusqlite's safe form copies each text.)
    #[allow(unsafe_code, reason = "see above")]
    let code = unsafe {
        ffi::sqlite3_create_collation_v2(
            conn.handle(),
            name.as_ptr(),
            ffi::SQLITE_UTF8,
            ptr::null_mut(),
            Some(compare),
            None,
        )
    };
    if code == ffi::SQLITE_OK { Ok(()) } else { Err(rusqlite::Error::SqliteFailure(ffi::Error::new(code), None)) }
}

/// The collation NOCASE. The result is negative, zero or positive as the left text sorts before, with or after the
/// right one.
#[allow(unsafe_code, reason = "SQLite calls it; see `text`")]
unsafe extern "C" fn compare_without_case(
    _context: *mut c_void,
    left_bytes: c_int,
    left: *const c_void,
    right_bytes: c_int,
    right: *const c_void,
) -> c_int {
    // SAFETY: the arguments are those that SQLite passes.
    unsafe { compare_ignoring_case(text(left_bytes, left), text(right_bytes, right)) as c_int }
}

/// The collation RTRIM, which compares bytes and ignores trailing spaces. The result is negative, zero or positive as
/// the left text sorts before, with or after the right one.
#[allow(unsafe_code, reason = "SQLite calls it; see `text`")]
unsafe extern "C" fn compare_without_spaces(
    _context: *mut c_void,
    left_bytes: c_int,
    left: *const c_void,
    right_bytes: c_int,
    right: *const c_void,
) -> c_int {
    // SAFETY: the arguments are those that SQLite passes.
    unsafe {
        without_trailing_spaces(text(left_bytes, left)).cmp(without_trailing_spaces(text(right_bytes, right))) as c_int
    }
}

/// A text that SQLite has passed.
///
/// # Safety
///
/// `first` is the first of so many bytes, which stay as they are while the result is used, or there are none.
#[allow(unsafe_code, reason = "see above")]
unsafe fn text<'a>(bytes: c_int, first: *const c_void) -> &'a [u8] {
    match usize::try_from(bytes) {
        // SAFETY: the caller's promise.
        Ok(bytes) if bytes > 0 && !first.is_null() => unsafe { std::slice::from_raw_parts(first.cast(), bytes) },
        _ => &[],
    }
}

/// Compares like SQLite's NOCASE: ASCII letters are equal in both cases. If the texts are equal up to a NUL, or up to
/// the end of one of them, the shorter text comes first.
fn compare_ignoring_case(left: &[u8], right: &[u8]) -> Ordering {
    let same = |(left, right): &(&[u8; CHUNK_BYTES], &[u8; CHUNK_BYTES])| {
        // Without a branch for each byte, so that the compiler takes them all at once.
        let differ = |(l, r): (&u8, &u8)| u8::from(!l.eq_ignore_ascii_case(r)) | u8::from(*l == 0);
        left.iter().zip(*right).map(differ).fold(0, |all, one| all | one) == 0
    };
    let skipped = CHUNK_BYTES * left.as_chunks().0.iter().zip(right.as_chunks().0).take_while(same).count();
    for (l, r) in left.iter().zip(right).skip(skipped) {
        let order = l.to_ascii_lowercase().cmp(&r.to_ascii_lowercase());
        if order.is_ne() {
            return order;
        }
        if *l == 0 {
            break;
        }
    }
    left.len().cmp(&right.len())
}

/// Without the spaces at its end.
fn without_trailing_spaces(text: &[u8]) -> &[u8] {
    let spaces =
        text.as_rchunks::<CHUNK_BYTES>().1.iter().rev().take_while(|chunk| **chunk == [b' '; CHUNK_BYTES]).count();
    let rest = text.get(..text.len() - CHUNK_BYTES * spaces).unwrap_or_default();
    let end = rest.iter().rposition(|byte| *byte != b' ').map_or(0, |last| last + 1);
    rest.get(..end).unwrap_or_default()
}
