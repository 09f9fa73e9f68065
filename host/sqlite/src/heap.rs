//! SQLite's memory. It uses the C library's allocator, which keeps most freed memory for later: after hundreds of
//! databases were closed, that is most of the process.

use std::{ffi::c_void, ptr};

use rusqlite::{Connection, ffi};

/// Turns off SQLite's statistics of its memory, for which each allocation of any thread takes the same lock. Must be
/// called before anything else of this process uses SQLite.
#[allow(unsafe_code, reason = "rusqlite has no safe form of it")]
pub fn stop_counting_memory() {
    // SAFETY: the option takes one integer, and no other thread uses SQLite yet. Once SQLite is initialized, it refuses
    // the call. (<https://www.sqlite.org/c3ref/config.html>)
    unsafe { ffi::sqlite3_config(ffi::SQLITE_CONFIG_MEMSTATUS, 0) };
}

/// Turns off a new connection's pool of small blocks (<https://www.sqlite.org/malloc.html#lookaside>).
///
/// A value that gets a block of the pool has 128 or 1,200 bytes, whatever its length, and whether it gets one depends
/// on what the connection has run before. Without the pool, each block has the size that was asked for, which is the
/// same on every replica.
#[allow(unsafe_code, reason = "rusqlite has no safe form of it")]
pub(crate) fn turn_off_lookaside(conn: &Connection) -> rusqlite::Result<()> {
    let no_buffer = ptr::null_mut::<c_void>();
    // SAFETY: the connection is open, and the option takes a buffer, the size of a block, and the number of blocks.
    let code = unsafe { ffi::sqlite3_db_config(conn.handle(), ffi::SQLITE_DBCONFIG_LOOKASIDE, no_buffer, 0, 0) };
    if code == ffi::SQLITE_OK { Ok(()) } else { Err(rusqlite::Error::SqliteFailure(ffi::Error::new(code), None)) }
}

/// Makes the C library's allocator keep less freed memory. Must be called before the process starts threads.
///
/// By default it has up to eight pools for each core, and after a large block was freed, each pool keeps blocks of that
/// size (mallopt(3)). The log's memtables and SQLite's page cache are freed all the time.
pub fn keep_less_memory() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    {
        const POOLS_PER_CORE: usize = 2;
        /// The library's initial value, which it no longer raises once it is set.
        const MAPPED_BYTES_MIN: i32 = 128 << 10;
        let pools = std::thread::available_parallelism().map_or(1, usize::from) * POOLS_PER_CORE;
        #[allow(unsafe_code, reason = "the standard library has no form of it")]
        // SAFETY: the calls take only numbers, and no other thread allocates yet.
        unsafe {
            libc::mallopt(libc::M_ARENA_MAX, i32::try_from(pools).unwrap_or(i32::MAX));
            libc::mallopt(libc::M_MMAP_THRESHOLD, MAPPED_BYTES_MIN);
        }
    }
}

/// Returns freed memory to the operating system. Takes a few milliseconds for each hundred megabytes.
pub fn return_free_memory() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    #[allow(unsafe_code, reason = "malloc_trim only reads and releases free blocks, and locks the allocator for that")]
    // SAFETY: there is nothing that a caller must ensure.
    unsafe {
        libc::malloc_trim(0);
    }
}
