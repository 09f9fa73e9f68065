//! The clocks, and sleeping. `main.rs` says why the code is `unsafe`.

use std::{
    cell::Cell,
    ffi::{c_int, c_uint, c_void},
    sync::LazyLock,
};

use libc::{clockid_t, time_t, timespec, timeval};
use telegraft_lockstep::CLOCK_VARIABLE;

use crate::turns::{is_simulated, schedule, sleep, variable};

const SECOND: u64 = 1_000_000_000;
/// The wall clock at the start of a run: 2025-01-01. Files have the computer's time, so to a host none ever looks old.
const WALL_START_NS: u64 = 1_735_689_600 * SECOND;
/// The monotonic clocks at the start of a run.
const MONOTONIC_START_NS: u64 = 100_000 * SECOND;
/// The time that reading a clock takes. So two readings differ, and a loop that waits for a time ends.
const READING_NS: u64 = 50;

static AHEAD_NS: LazyLock<i64> = LazyLock::new(|| variable(CLOCK_VARIABLE).unwrap_or(0) * 1_000_000);

thread_local! {
    static CPU_NS: Cell<u64> = const { Cell::new(0) };
}

fn start_ns(clock: clockid_t) -> u64 {
    match clock {
        libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE => WALL_START_NS.saturating_add_signed(*AHEAD_NS),
        _ => MONOTONIC_START_NS,
    }
}

fn read(clock: clockid_t) -> u64 {
    if clock == libc::CLOCK_THREAD_CPUTIME_ID || clock == libc::CLOCK_PROCESS_CPUTIME_ID {
        CPU_NS.set(CPU_NS.get() + READING_NS);
        return CPU_NS.get();
    }
    if is_simulated() {
        schedule(|schedule| schedule.spend(READING_NS));
    }
    start_ns(clock) + if is_simulated() { schedule(|schedule| schedule.now_ns()) } else { 0 }
}

/// A duration in nanoseconds.
pub fn nanoseconds(time: &timespec) -> u64 {
    time.tv_sec.cast_unsigned().saturating_mul(SECOND).saturating_add(time.tv_nsec.cast_unsigned())
}

/// The simulated time at which a clock shows `time`.
pub fn deadline(clock: clockid_t, time: &timespec) -> u64 {
    nanoseconds(time).saturating_sub(start_ns(clock))
}

#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    let now = read(clock);
    unsafe { *time = timespec { tv_sec: (now / SECOND).cast_signed(), tv_nsec: (now % SECOND).cast_signed() } };
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn gettimeofday(time: *mut timeval, _zone: *mut c_void) -> c_int {
    let now = read(libc::CLOCK_REALTIME);
    unsafe { *time = timeval { tv_sec: (now / SECOND).cast_signed(), tv_usec: (now % SECOND / 1_000).cast_signed() } };
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn time(place: *mut time_t) -> time_t {
    let now = (read(libc::CLOCK_REALTIME) / SECOND).cast_signed();
    if let Some(place) = unsafe { place.as_mut() } {
        *place = now;
    }
    now
}

#[unsafe(no_mangle)]
unsafe extern "C" fn clock_nanosleep(clock: clockid_t, flags: c_int, time: *const timespec, _: *mut timespec) -> c_int {
    let ns = nanoseconds(unsafe { &*time });
    sleep(if flags & libc::TIMER_ABSTIME == 0 { ns } else { ns.saturating_sub(read(clock)) });
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn nanosleep(time: *const timespec, _left: *mut timespec) -> c_int {
    sleep(nanoseconds(unsafe { &*time }));
    0
}

#[unsafe(no_mangle)]
extern "C" fn usleep(microseconds: c_uint) -> c_int {
    sleep(u64::from(microseconds) * 1_000);
    0
}
