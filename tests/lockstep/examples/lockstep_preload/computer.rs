//! What else would differ between runs or computers: random bytes, the speed and the size of the disk, and priorities.
//! `main.rs` says why the code is `unsafe`.

use std::{
    ffi::{c_char, c_int, c_uint, c_void},
    slice,
};

use libc::{off_t, pid_t, sched_param};
use telegraft_disk::FILE_SYSTEM_ID;

use crate::turns::{is_simulated, schedule, sleep};

/// The size of every disk to which `tests/disk` gives no capacity, in bytes. Half of it is free.
const DISK_BYTES: u64 = 1 << 40;
/// The longest usual time of a sync, in nanoseconds.
const SYNC_NS_MAX: u64 = 2_000_000;
/// One sync in so many takes up to so many times as long.
const SLOW_SYNC: u64 = 50;

#[unsafe(no_mangle)]
pub unsafe extern "C" fn getrandom(place: *mut c_void, bytes: usize, _flags: c_uint) -> isize {
    if bytes > 0 {
        unsafe { place.write_bytes(0, bytes) };
        if is_simulated() {
            schedule(|schedule| {
                schedule.draw(|rng| rng.fill(unsafe { slice::from_raw_parts_mut(place.cast(), bytes) }))
            });
        }
    }
    bytes.cast_signed()
}

/// The time passes first, so a host may lose its power while it syncs.
fn wait_for_disk() {
    let draw = |rng: &mut fastrand::Rng| rng.u64(..SYNC_NS_MAX) * if rng.u64(..SLOW_SYNC) == 0 { SLOW_SYNC } else { 1 };
    if is_simulated() {
        sleep(schedule(|schedule| schedule.draw(draw)));
    }
}

#[unsafe(no_mangle)]
extern "C" fn fsync(fd: c_int) -> c_int {
    wait_for_disk();
    unsafe { real!(fsync(c_int) -> c_int)(fd) }
}

#[unsafe(no_mangle)]
extern "C" fn fdatasync(fd: c_int) -> c_int {
    wait_for_disk();
    unsafe { real!(fdatasync(c_int) -> c_int)(fd) }
}

/// Reserving space changes nothing that a program can see, and in memory it is slow.
#[unsafe(no_mangle)]
extern "C" fn fallocate(fd: c_int, mode: c_int, offset: off_t, bytes: off_t) -> c_int {
    match mode {
        libc::FALLOC_FL_KEEP_SIZE => 0,
        _ => unsafe { real!(fallocate(c_int, c_int, off_t, off_t) -> c_int)(fd, mode, offset, bytes) },
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn statvfs(path: *const c_char, disk: *mut libc::statvfs) -> c_int {
    let result = unsafe { real!(statvfs(*const c_char, *mut libc::statvfs) -> c_int)(path, disk) };
    if result == 0 && unsafe { (*disk).f_fsid } != FILE_SYSTEM_ID {
        let disk = unsafe { &mut *disk };
        disk.f_blocks = DISK_BYTES / disk.f_frsize;
        (disk.f_bfree, disk.f_bavail) = (disk.f_blocks / 2, disk.f_blocks / 2);
    }
    result
}

// The schedule knows no priorities, and a thread with a low one would only hold up the run.

#[unsafe(no_mangle)]
extern "C" fn setpriority(_which: c_uint, _who: c_uint, _priority: c_int) -> c_int {
    0
}

#[unsafe(no_mangle)]
extern "C" fn sched_setscheduler(_pid: pid_t, _policy: c_int, _parameters: *const sched_param) -> c_int {
    0
}
