//! Counts the short blocks of a write's running statement toward its [bound](crate::budget).
//!
//! A trigger or the action of a foreign key gets a *frame* of registers for each chain of calls that leads to it, and
//! keeps it until the statement ends. Actions may be recursive, so the rows decide how many frames there are. SQLite's
//! trace (<https://www.sqlite.org/c3ref/trace_v2.html>) reports the beginning of each program, at the same step on
//! every replica.
//!
//! There are two upper bounds on what the frames hold, and the lower one counts. The *estimate* takes each value for as
//! long as the statement's reach ([`crate::footprint`]). It costs nothing, and nearly all statements fit with it. The
//! *measurement* reads the real sizes from the registers, so that one long value does not make all others count as
//! long.
//!
//! | module | what it is |
//! |---|---|
//! | `registers` | what the registers and cursors of a frame hold now |
//! | `paths` | how much a subprogram can load on its way out, where SQLite does not call the host |
//! | `outline` | the bytes of one frame, from these two |
//! | `measurement` | the sum over all frames, kept current as they begin and end |

#![allow(unsafe_code, reason = "rusqlite does not pass on the statement that is traced")]

mod measurement;
mod outline;
mod paths;
mod registers;

use std::{
    cell::RefCell,
    collections::BTreeSet,
    ffi::{c_int, c_uint, c_void},
    ptr,
};

use rusqlite::{Connection, ffi};

pub(crate) use self::measurement::{Measurement, MeasurementMethod, STEPS_PER_MEASUREMENT};
use self::registers::Frame;
use crate::{
    budget,
    footprint::Footprint,
    vdbe::{Instruction, Vdbe, probes},
};

/// What SQLite's own statements within DDL may hold without counting, in bytes. It is more than those need that read
/// the schema, which depend on the connection's history. Decides results.
const INNER_BYTES_FREE: i64 = 4 << 20;

/// The frames of one run of a statement.
pub(crate) struct Frames<'m> {
    count: RefCell<FrameCount>,
    /// Is called at each probe, with the instruction that follows.
    on_probe: &'m dyn Fn(Vdbe<'_>, Instruction<'_>),
}

struct FrameCount {
    reach: i32,
    /// The guest's statement, which is traced first.
    statement: *mut ffi::sqlite3_stmt,
    /// The address of the frame of the statement's own program.
    own_frame: usize,
    /// The addresses of the subprograms' frames.
    frames: BTreeSet<usize>,
    /// Bytes of the largest of SQLite's own statements, such as the check of a new column's constraint.
    inner_bytes: i64,
    /// The estimate of the guest's statement with the frames that it has so far.
    estimated_bytes: i64,
    measurement: Option<Measurement>,
    /// What the budget has been told.
    counted_bytes: i64,
}

impl<'m> Frames<'m> {
    /// Prepares the count for a statement with this reach, whose estimate is `reserved_bytes` before it runs.
    pub(crate) fn new(
        reach: i32,
        reserved_bytes: i64,
        measurement: Option<Measurement>,
        on_probe: &'m dyn Fn(Vdbe<'_>, Instruction<'_>),
    ) -> Self {
        let mut count = FrameCount {
            reach,
            statement: ptr::null_mut(),
            own_frame: 0,
            frames: BTreeSet::new(),
            inner_bytes: INNER_BYTES_FREE,
            estimated_bytes: reserved_bytes,
            measurement,
            counted_bytes: 0,
        };
        count.counted_bytes = count.lower_bytes();
        Self { count: RefCell::new(count), on_probe }
    }

    /// The bytes that count now. The budget must begin with them.
    pub(crate) fn counted_bytes(&self) -> i64 {
        self.count.borrow().counted_bytes
    }

    /// Calls `run`, which steps through the statement. Interrupts it if a frame or a load would exceed the bound.
    pub(crate) fn traced<T>(&self, conn: &Connection, run: impl FnOnce() -> T) -> T {
        /// Ends the trace, also in a panic.
        struct TraceGuard<'c>(&'c Connection);
        impl Drop for TraceGuard<'_> {
            fn drop(&mut self) {
                // SAFETY: the connection is open.
                unsafe { ffi::sqlite3_trace_v2(self.0.handle(), 0, None, ptr::null_mut()) };
            }
        }
        let _end = TraceGuard(conn);
        let frames = ptr::from_ref(self).cast_mut().cast();
        // SAFETY: the connection is open, and `self` outlives the trace.
        unsafe { ffi::sqlite3_trace_v2(conn.handle(), ffi::SQLITE_TRACE_STMT, Some(on_trace), frames) };
        run()
    }

    /// Measures the frames again. Returns whether the statement is still within its bound. With sampling, SQLite's
    /// progress handler must call this every [`STEPS_PER_MEASUREMENT`], within [`Frames::traced`].
    pub(crate) fn measure(&self) -> bool {
        let count = &mut *self.count.borrow_mut();
        // SQLite also calls the handler after the statement has ended, when its frames are gone.
        // SAFETY: the statement is null, which is not busy, or the one that is being traced.
        if unsafe { ffi::sqlite3_stmt_busy(count.statement) } == 0 {
            return true;
        }
        if let Some(measurement) = &mut count.measurement {
            // SAFETY: the statement runs and waits for this call, and the measurement has seen only this run.
            unsafe { measurement.continue_in(Vdbe::new(count.statement), count.estimated_bytes) };
        }
        count.update_budget()
    }
}

impl FrameCount {
    fn lower_bytes(&self) -> i64 {
        let measured_bytes = self.measurement.as_ref().and_then(Measurement::bytes);
        let frames_bytes = measured_bytes.map_or(self.estimated_bytes, |bytes| bytes.min(self.estimated_bytes));
        frames_bytes + self.inner_bytes - INNER_BYTES_FREE
    }

    /// Returns whether the statement is still within its bound.
    fn update_budget(&mut self) -> bool {
        let bytes = self.lower_bytes();
        let fits = budget::count_short(bytes - self.counted_bytes);
        if fits {
            self.counted_bytes = bytes;
        }
        fits
    }

    /// Counts the program that begins.
    ///
    /// # Safety
    ///
    /// `statement` runs, and waits for this call.
    unsafe fn begin(&mut self, statement: *mut ffi::sqlite3_stmt) {
        // SAFETY: the caller ensures it.
        let vdbe = unsafe { Vdbe::new(statement) };
        let reach = self.reach;
        let estimate = || Footprint::of_program(vdbe.program()).bytes(reach);
        let frame = Frame::running_in(vdbe).address();
        if self.statement.is_null() {
            self.statement = statement;
            self.own_frame = frame;
            self.measurement.take_if(|measurement| !measurement.matches_program(vdbe.program()));
        } else if self.statement != statement {
            // SQLite compiles and starts its own statement within one step, so no probes can be inserted into it.
            self.inner_bytes = self.inner_bytes.max(estimate());
            return;
        } else if frame == self.own_frame {
            // The statement's own program begins only once, so this is a probe that `on_trace` has not
            // recognized. The measurement would take it for a subprogram, and look for a caller that does not exist. It
            // has also missed a load, so only the estimate counts from here on.
            self.measurement = None;
        } else if self.frames.insert(frame) {
            self.estimated_bytes += estimate();
        }
        if let Some(measurement) = &mut self.measurement {
            // SAFETY: as above, and the measurement has seen only this run of this statement.
            unsafe { measurement.begin_frame(vdbe, self.estimated_bytes) };
        }
    }

    /// Counts the load that a probe announces.
    ///
    /// # Safety
    ///
    /// `vdbe` is the guest's statement, which waits for this call.
    unsafe fn load(&mut self, vdbe: Vdbe<'_>, load: Instruction<'_>) {
        if let Some(measurement) = &mut self.measurement {
            // SAFETY: the caller ensures it, and the measurement has seen only this run.
            unsafe { measurement.allow_load(vdbe, load, self.estimated_bytes) };
        }
    }
}

/// SQLite's trace callback. It is called when a program begins, and at each probe.
unsafe extern "C" fn on_trace(_event: c_uint, frames: *mut c_void, statement: *mut c_void, text: *mut c_void) -> c_int {
    // SAFETY: SQLite passes the pointer from `traced`, and a statement that waits for this call, so its connection is
    // open.
    unsafe {
        let frames = &*frames.cast::<Frames<'_>>();
        let vdbe = Vdbe::new(statement.cast());
        let mut count = frames.count.borrow_mut();
        if let Some(instruction) = probes::announced_instruction(vdbe, text) {
            (frames.on_probe)(vdbe, instruction);
            if probes::is_load(instruction) {
                count.load(vdbe, instruction);
            }
        } else {
            count.begin(statement.cast());
        }
        if !count.update_budget() {
            // SQLite notices this at its next check, at the latest before another frame, and forgets it with the
            // statement.
            ffi::sqlite3_interrupt(ffi::sqlite3_db_handle(statement.cast()));
        }
    }
    0
}

#[cfg(test)]
mod tests {
    use rusqlite::functions::{Context, FunctionFlags};

    use super::*;
    use crate::{STATEMENT_BYTES_MAX, cost::reach::REACH_MIN, footprint::MemoryEstimate, vdbe::read_compiled};

    /// Runs a statement with probes. Returns whether it was measured to its end.
    fn is_measured(conn: &Connection) -> bool {
        let sql = "SELECT upper(?1)";
        let mut statement = conn.prepare(sql).unwrap();
        let estimate = read_compiled(conn, sql, MemoryEstimate::of_statement).unwrap();
        probes::insert(conn, sql).unwrap();
        let measurement = read_compiled(conn, sql, |program| {
            Measurement::by_probes(program, estimate, REACH_MIN, STATEMENT_BYTES_MAX)
        });
        let frames = Frames::new(REACH_MIN, estimate.bytes(REACH_MIN), measurement, &|_, _| ());
        let result: String = frames.traced(conn, || statement.query_row(["a"], |row| row.get(0))).unwrap();
        assert_eq!(result, "A");
        frames.count.into_inner().measurement.is_some()
    }

    #[test]
    fn a_statement_that_runs_within_another_one_counts_by_its_estimate() {
        let conn = Connection::open_in_memory().unwrap();
        assert!(is_measured(&conn));

        // SAFETY: the connection is used only on the thread that runs its statement.
        let nested = |call: &mut Context<'_>| unsafe { call.get_connection() }.map(|conn| is_measured(&conn));
        conn.create_scalar_function("is_measured", 0, FunctionFlags::SQLITE_UTF8, nested).unwrap();
        assert!(!conn.query_row("SELECT is_measured()", [], |row| row.get::<_, bool>(0)).unwrap());
    }
}
