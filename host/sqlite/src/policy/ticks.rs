//! SQLite's progress handler (<https://www.sqlite.org/c3ref/progress_handler.html>). It reports a statement's steps to
//! the policy in ticks, and is called more often while a statement's memory is [measured](crate::frames).

#![allow(unsafe_code, reason = "rusqlite cannot change the handler of a connection that has a statement")]

use std::{
    ffi::{c_int, c_void},
    ptr,
};

use rusqlite::{Connection, ffi};

use crate::{cost::meter::STEPS_PER_TICK, frames::STEPS_PER_MEASUREMENT};

const MEASUREMENTS_PER_TICK: i64 = STEPS_PER_TICK / STEPS_PER_MEASUREMENT as i64;
const _: () = assert!(STEPS_PER_TICK % STEPS_PER_MEASUREMENT as i64 == 0, "measuring must not move the ticks");

/// What counts the ticks of a connection.
pub(super) trait TickCounter {
    /// Counts a tick. Returns whether the statement must be interrupted.
    fn tick(&self) -> bool;
}

/// Has the connection report its ticks.
///
/// # Safety
///
/// `ticks` stays where it is as long as the connection runs statements.
pub(super) unsafe fn install<T: TickCounter>(conn: &Connection, ticks: &T) {
    unsafe extern "C" fn handle<T: TickCounter>(ticks: *mut c_void) -> c_int {
        // SAFETY: this is the pointer from below.
        unsafe { &*ticks.cast::<T>() }.tick().into()
    }
    let ticks = ptr::from_ref(ticks).cast_mut().cast();
    // SAFETY: the connection is open, and the caller ensures the rest.
    unsafe { ffi::sqlite3_progress_handler(conn.handle(), STEPS_PER_TICK as c_int, Some(handle::<T>), ticks) };
}

/// The progress handler of a statement whose memory is sampled. Dropping it installs the ordinary handler again.
struct SamplingHandler<'m, T: TickCounter> {
    conn: &'m Connection,
    ticks: &'m T,
    measure: &'m dyn Fn() -> bool,
    calls: i64,
}

impl<T: TickCounter> Drop for SamplingHandler<'_, T> {
    fn drop(&mut self) {
        // SAFETY: the caller of `while_measuring` ensures it.
        unsafe { install(self.conn, self.ticks) };
    }
}

/// Calls `run`, which steps through a statement. Calls `measure` every [`STEPS_PER_MEASUREMENT`], and interrupts the
/// statement if that returns false. The ticks come at the same steps as otherwise.
///
/// # Safety
///
/// As for [`install`].
pub(super) unsafe fn while_measuring<T: TickCounter, R>(
    conn: &Connection,
    ticks: &T,
    measure: &dyn Fn() -> bool,
    run: impl FnOnce() -> R,
) -> R {
    unsafe extern "C" fn handle<T: TickCounter>(measuring: *mut c_void) -> c_int {
        // SAFETY: this is the pointer from below, and SQLite calls its handler on the thread of the statement.
        let measuring = unsafe { &mut *measuring.cast::<SamplingHandler<'_, T>>() };
        measuring.calls += 1;
        let must_end = measuring.calls % MEASUREMENTS_PER_TICK == 0 && measuring.ticks.tick();
        (must_end || !(measuring.measure)()).into()
    }
    let mut measuring = SamplingHandler { conn, ticks, measure, calls: 0 };
    // SAFETY: the connection is open. Nothing else uses `measuring` until it is dropped, which replaces the handler.
    unsafe {
        let measuring = (&raw mut measuring).cast();
        ffi::sqlite3_progress_handler(conn.handle(), STEPS_PER_MEASUREMENT, Some(handle::<T>), measuring);
    }
    run()
}
