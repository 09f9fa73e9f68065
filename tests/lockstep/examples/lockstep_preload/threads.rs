//! Threads, and the futexes on which all locks and channels of Rust wait. `main.rs` says why the code is `unsafe`.

use std::{
    ffi::{c_int, c_long, c_void},
    ptr,
    sync::{LazyLock, Mutex, PoisonError},
};

use libc::{pthread_attr_t, pthread_key_t, pthread_t, timespec};
use telegraft_lockstep::Wait;

use crate::{
    clocks::{deadline, nanoseconds},
    computer::getrandom,
    turns::{after, clear_sign, enter, fail, is_simulated, leave, schedule, system_call, wait},
};

/// How often the C library runs the destructors of a thread's values, if they set new ones.
const DESTRUCTOR_ROUNDS: usize = 4;
/// One in so many threads that wake another one lose their turn, so that the other one may overtake them.
const PREEMPTED_ONE_IN: u8 = 8;

/// The code of a thread.
pub type Routine = extern "C" fn(*mut c_void) -> *mut c_void;

/// This process's threads that have not ended.
static LIVING: Mutex<Vec<pthread_t>> = Mutex::new(Vec::new());

/// A value whose destructor is the last thing that a thread does in its turn.
static LAST: LazyLock<pthread_key_t> = LazyLock::new(|| {
    let mut key = 0;
    assert_eq!(unsafe { libc::pthread_key_create(&raw mut key, Some(end)) }, 0);
    key
});

fn living<T>(work: impl FnOnce(&mut Vec<pthread_t>) -> T) -> T {
    work(&mut LIVING.lock().unwrap_or_else(PoisonError::into_inner))
}

/// Starts a thread that is no part of the run.
pub unsafe fn create(thread: *mut pthread_t, how: *const pthread_attr_t, code: Routine, data: *mut c_void) -> c_int {
    unsafe {
        real!(pthread_create(*mut pthread_t, *const pthread_attr_t, Routine, *mut c_void) -> c_int)(
            thread, how, code, data,
        )
    }
}

extern "C" fn begin(start: *mut c_void) -> *mut c_void {
    let (place, code, data) = unsafe { *Box::from_raw(start.cast::<(usize, Routine, *mut c_void)>()) };
    enter(place);
    unsafe { libc::pthread_setspecific(*LAST, ptr::without_provenance(1)) };
    code(data)
}

/// Other destructors may lock and wake, so this one asks for further rounds, and ends the turn in the last.
unsafe extern "C" fn end(round: *mut c_void) {
    if round.addr() < DESTRUCTOR_ROUNDS {
        unsafe { libc::pthread_setspecific(*LAST, ptr::without_provenance(round.addr() + 1)) };
        return;
    }
    let own = unsafe { libc::pthread_self() };
    living(|living| living.retain(|thread| *thread != own));
    schedule(|schedule| schedule.wake(own as usize, usize::MAX));
    leave();
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_create(
    thread: *mut pthread_t,
    how: *const pthread_attr_t,
    code: Routine,
    data: *mut c_void,
) -> c_int {
    let Some(place) = schedule(|schedule| schedule.add_thread(schedule.running_process())) else { return libc::EAGAIN };
    clear_sign(place);
    let result = unsafe { create(thread, how, begin, Box::into_raw(Box::new((place, code, data))).cast()) };
    match result {
        0 => living(|living| living.push(unsafe { *thread })),
        _ => schedule(|schedule| schedule.remove_thread(place)),
    }
    result
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_join(thread: pthread_t, result: *mut *mut c_void) -> c_int {
    while living(|living| living.contains(&thread)) {
        wait(Wait::Address(thread as usize), None);
    }
    unsafe { real!(pthread_join(pthread_t, *mut *mut c_void) -> c_int)(thread, result) }
}

#[unsafe(no_mangle)]
extern "C" fn sched_yield() -> c_int {
    wait(Wait::Turn, None);
    0
}

unsafe fn futex(word: *const u32, operation: c_int, value: u32, time: *const timespec) -> c_long {
    let clock = if operation & libc::FUTEX_CLOCK_REALTIME == 0 { libc::CLOCK_MONOTONIC } else { libc::CLOCK_REALTIME };
    let deadline_ns = match operation & libc::FUTEX_CMD_MASK {
        libc::FUTEX_WAIT => unsafe { time.as_ref() }.map(|time| after(nanoseconds(time))),
        libc::FUTEX_WAIT_BITSET => unsafe { time.as_ref() }.map(|time| deadline(clock, time)),
        libc::FUTEX_WAKE | libc::FUTEX_WAKE_BITSET => {
            let woken = schedule(|schedule| schedule.wake(word.addr(), value as usize));
            if woken > 0 && schedule(|schedule| schedule.draw(|rng| rng.u8(..PREEMPTED_ONE_IN) == 0)) {
                wait(Wait::Turn, None);
            }
            return woken as c_long;
        }
        other => panic!("the futex operation {other} is not simulated"),
    };
    if unsafe { word.read_volatile() } != value {
        return fail(libc::EAGAIN).into();
    }
    if wait(Wait::Address(word.addr()), deadline_ns) { 0 } else { fail(libc::ETIMEDOUT).into() }
}

/// The C library's function takes any number of arguments. On 64-bit Linux they arrive like these.
#[unsafe(no_mangle)]
unsafe extern "C" fn syscall(
    number: c_long,
    a: c_long,
    b: c_long,
    c: c_long,
    d: c_long,
    e: c_long,
    f: c_long,
) -> c_long {
    unsafe {
        match number {
            libc::SYS_futex if is_simulated() => futex(a as _, b as c_int, c as u32, d as _),
            libc::SYS_getrandom => getrandom(a as _, b as usize, 0) as c_long,
            libc::SYS_sched_setattr => 0,
            _ => system_call(number, [a, b, c, d, e, f]),
        }
    }
}
