//! Counts the programs that a write's statement starts toward its [bound](crate::budget).
//!
//! A trigger or the action of a foreign key gets a *frame* of registers for each chain of calls that leads to it, and keeps it
//! until the statement ends. Actions may be recursive, so the rows decide how many frames there are. SQLite's trace
//! (<https://www.sqlite.org/c3ref/trace_v2.html>) reports the beginning of each program, at the same step on every replica.

#![allow(unsafe_code, reason = "rusqlite does not pass on the statement that is traced")]

use std::{
    collections::BTreeSet,
    ffi::{c_int, c_uint, c_void},
    ptr,
};

use rusqlite::{Connection, ffi};

use crate::{budget, footprint::Footprint, vdbe::Vdbe};

/// What SQLite's own statements within DDL may hold without counting, in bytes. It is more than those need that read the schema,
/// which depend on the connection's history. Decides results.
const INNER_BYTES_FREE: i64 = 4 << 20;

/// What a run has started so far.
struct Started {
    reach: i32,
    /// The guest's statement, which is traced first.
    statement: *mut c_void,
    frames: BTreeSet<usize>,
    /// Bytes of the largest of SQLite's own statements, such as the check of a new column's constraint.
    inner: i64,
}

/// Calls `run`, which steps through a statement with this reach. Interrupts it if a program exceeds its bound.
pub(crate) fn counted<T>(conn: &Connection, reach: i32, run: impl FnOnce() -> T) -> T {
    /// Ends the trace, also in a panic.
    struct End<'c>(&'c Connection);
    impl Drop for End<'_> {
        fn drop(&mut self) {
            // SAFETY: the connection is open.
            unsafe { ffi::sqlite3_trace_v2(self.0.handle(), 0, None, ptr::null_mut()) };
        }
    }
    let mut started = Started { reach, statement: ptr::null_mut(), frames: BTreeSet::new(), inner: INNER_BYTES_FREE };
    let _end = End(conn);
    // SAFETY: the connection is open, and `started` outlives the trace.
    unsafe { ffi::sqlite3_trace_v2(conn.handle(), ffi::SQLITE_TRACE_STMT, Some(traced), (&raw mut started).cast()) };
    run()
}

unsafe extern "C" fn traced(_event: c_uint, started: *mut c_void, statement: *mut c_void, _text: *mut c_void) -> c_int {
    // SAFETY: SQLite passes the pointer from `counted`, and a statement that waits for this call.
    let (started, vdbe) = unsafe { (&mut *started.cast::<Started>(), &*statement.cast::<Vdbe>()) };
    let bytes = || Footprint::of(vdbe.program()).bytes(started.reach);
    let more = if started.statement.is_null() {
        started.statement = statement;
        0
    } else if started.statement != statement {
        let more = (bytes() - started.inner).max(0);
        started.inner += more;
        more
    } else if started.frames.insert(vdbe.frame()) {
        bytes()
    } else {
        0
    };
    if !budget::count_short(more) {
        // SAFETY: the connection is open. SQLite notices this before it begins another frame, and forgets it with the statement.
        unsafe { ffi::sqlite3_interrupt(ffi::sqlite3_db_handle(statement.cast())) };
    }
    0
}
