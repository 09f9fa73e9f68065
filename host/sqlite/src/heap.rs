//! SQLite's memory. It uses the C library's allocator, which keeps most freed memory for later: after hundreds of databases
//! were closed, that is most of the process.

use rusqlite::ffi;

/// Turns off SQLite's statistics of its memory, for which each allocation of any thread takes the same lock. Must be
/// called before anything else of this process uses SQLite.
#[allow(unsafe_code, reason = "rusqlite has no safe form of it")]
pub fn stop_counting_memory() {
    // SAFETY: the option takes one integer, and no other thread uses SQLite yet. Once SQLite is initialized, it refuses
    // the call. (<https://www.sqlite.org/c3ref/config.html>)
    unsafe { ffi::sqlite3_config(ffi::SQLITE_CONFIG_MEMSTATUS, 0) };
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
