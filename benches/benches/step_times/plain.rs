//! Runs statements on SQLite without Telegraft's charges, to measure what simpler limits would allow.

use std::{
    error::Error,
    path::Path,
    time::{Duration, Instant},
};

use rusqlite::{Connection, StatementStatus, ffi};

use crate::{cpu_time, fraction};

/// Each statement is ended after this time.
const TIME: Duration = Duration::from_millis(500);

/// Number of steps between two looks at the clock. A step may take milliseconds.
const STEPS_PER_LOOK: i32 = 10;

/// The CPU time of a statement, in seconds: for each step, and for each step or page that it has read.
pub fn seconds_per_unit(path: &Path, sql: &str) -> Result<[f64; 2], Box<dyn Error>> {
    let mut conn = Connection::open(path)?;
    // Like the machine's writing connection.
    conn.pragma_update(None, "cache_size", -(64 << 10))?;
    let end = Instant::now() + TIME;
    #[allow(unsafe_code, reason = "rusqlite cannot check what a hook does")]
    // SAFETY: the handler only reads the clock.
    unsafe {
        conn.progress_handler(STEPS_PER_LOOK, Some(move || Instant::now() > end))?;
    }
    let mut statement = conn.prepare(sql)?;
    if sql.contains("?1") {
        statement.raw_bind_parameter(1, fraction())?;
    }
    let begun = cpu_time()?;
    let pages = pages_read(&conn);
    let mut rows = statement.raw_query();
    while let Ok(Some(_)) = rows.next() {}
    drop(rows);
    let seconds = cpu_time()? - begun;
    let pages = pages_read(&conn) - pages;
    let steps = f64::from(statement.get_status(StatementStatus::VmStep)).max(1.0);
    Ok([seconds / steps, seconds / (steps + f64::from(pages))])
}

/// Number of pages that the connection has asked its cache for.
fn pages_read(conn: &Connection) -> i32 {
    let of = |counter| {
        let mut current = 0;
        let mut highest = 0;
        // SAFETY: the handle is that of an open connection, which outlives the call and is used by no other thread; the
        // two numbers are written only during the call. (<https://www.sqlite.org/c3ref/db_status.html>; rusqlite has no
        // safe form of it.)
        unsafe { ffi::sqlite3_db_status(conn.handle(), counter, &raw mut current, &raw mut highest, 0) };
        current
    };
    of(ffi::SQLITE_DBSTATUS_CACHE_HIT) + of(ffi::SQLITE_DBSTATUS_CACHE_MISS)
}
