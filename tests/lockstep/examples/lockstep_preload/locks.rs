//! The locks and condition variables of C and C++, as SQLite and RocksDB use them. A lock stays the C library's, but a
//! thread that cannot get it waits in the schedule. `main.rs` says why the code is `unsafe`.

use std::{
    ffi::c_int,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
};

use libc::{clockid_t, pthread_cond_t, pthread_mutex_t, pthread_rwlock_t, timespec};
use telegraft_lockstep::Wait;

use crate::{
    clocks::deadline,
    turns::{is_simulated, schedule, wait},
};

/// The number of this process's threads that wait for a lock. It is mostly 0, and unlocking is then cheap.
static WAITING: AtomicUsize = AtomicUsize::new(0);

fn acquire<L>(lock: *mut L, attempt: impl Fn() -> c_int) -> c_int {
    loop {
        let result = attempt();
        if result != libc::EBUSY {
            return result;
        }
        WAITING.fetch_add(1, Relaxed);
        wait(Wait::Address(lock.addr()), None);
        WAITING.fetch_sub(1, Relaxed);
    }
}

fn wake<L>(object: *mut L, most: usize) -> c_int {
    if is_simulated() {
        schedule(|schedule| schedule.wake(object.addr(), most));
    }
    0
}

fn released<L>(lock: *mut L, result: c_int) -> c_int {
    if WAITING.load(Relaxed) > 0 {
        wake(lock, usize::MAX);
    }
    result
}

unsafe fn wait_for(condition: *mut pthread_cond_t, mutex: *mut pthread_mutex_t, deadline_ns: Option<u64>) -> c_int {
    unsafe { pthread_mutex_unlock(mutex) };
    let was_woken = wait(Wait::Address(condition.addr()), deadline_ns);
    unsafe { pthread_mutex_lock(mutex) };
    if was_woken { 0 } else { libc::ETIMEDOUT }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_mutex_lock(mutex: *mut pthread_mutex_t) -> c_int {
    acquire(mutex, || unsafe { libc::pthread_mutex_trylock(mutex) })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_mutex_unlock(mutex: *mut pthread_mutex_t) -> c_int {
    released(mutex, unsafe { real!(pthread_mutex_unlock(*mut pthread_mutex_t) -> c_int)(mutex) })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_rwlock_rdlock(lock: *mut pthread_rwlock_t) -> c_int {
    acquire(lock, || unsafe { libc::pthread_rwlock_tryrdlock(lock) })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_rwlock_wrlock(lock: *mut pthread_rwlock_t) -> c_int {
    acquire(lock, || unsafe { libc::pthread_rwlock_trywrlock(lock) })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_rwlock_unlock(lock: *mut pthread_rwlock_t) -> c_int {
    released(lock, unsafe { real!(pthread_rwlock_unlock(*mut pthread_rwlock_t) -> c_int)(lock) })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_cond_wait(condition: *mut pthread_cond_t, mutex: *mut pthread_mutex_t) -> c_int {
    unsafe { wait_for(condition, mutex, None) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_cond_timedwait(
    condition: *mut pthread_cond_t,
    mutex: *mut pthread_mutex_t,
    time: *const timespec,
) -> c_int {
    unsafe { pthread_cond_clockwait(condition, mutex, libc::CLOCK_REALTIME, time) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_cond_clockwait(
    condition: *mut pthread_cond_t,
    mutex: *mut pthread_mutex_t,
    clock: clockid_t,
    time: *const timespec,
) -> c_int {
    unsafe { wait_for(condition, mutex, Some(deadline(clock, &*time))) }
}

#[unsafe(no_mangle)]
extern "C" fn pthread_cond_signal(condition: *mut pthread_cond_t) -> c_int {
    wake(condition, 1)
}

#[unsafe(no_mangle)]
extern "C" fn pthread_cond_broadcast(condition: *mut pthread_cond_t) -> c_int {
    wake(condition, usize::MAX)
}
