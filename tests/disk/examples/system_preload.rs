//! The library for `LD_PRELOAD` that gives a host the [`System`](telegraft_disk::System) that a test orders. It
//! replaces the C library's functions for the clock, for SQLite's reads and writes, and for memory.
//!
//! Exporting a function under the C library's name is `unsafe`: each has the signature and the contract of the one that
//! it replaces on 64-bit Linux with glibc.

#![cfg(all(target_os = "linux", target_env = "gnu"))]

use std::{
    ffi::{c_int, c_void},
    fs::{self, File},
    mem,
    os::fd::AsRawFd as _,
    ptr,
    sync::{
        OnceLock,
        atomic::{AtomicI64, Ordering::Relaxed},
    },
    time::Duration,
};

use libc::{clockid_t, syscall, timespec};
use telegraft_disk::{SYSTEM_VARIABLE, Slot};

type Clock = unsafe extern "C" fn(clockid_t, *mut timespec) -> c_int;

static SLOTS: OnceLock<&[AtomicI64; Slot::COUNT]> = OnceLock::new();
/// The C library's function, which is far faster than the system call.
static CLOCK: OnceLock<Clock> = OnceLock::new();

#[used]
#[unsafe(link_section = ".init_array")]
static AT_LOAD: extern "C" fn() = load;

unsafe extern "C" {
    fn __libc_malloc(bytes: usize) -> *mut c_void;
    fn __libc_realloc(block: *mut c_void, bytes: usize) -> *mut c_void;
}

/// Maps the test's file. A failure ends the host, so that no test passes without its fault.
extern "C" fn load() {
    // SAFETY: the name is a C string, and the C library's function of this name has this signature.
    let clock = unsafe {
        mem::transmute::<*mut c_void, Option<Clock>>(libc::dlsym(libc::RTLD_NEXT, c"clock_gettime".as_ptr()))
    };
    CLOCK.get_or_init(|| clock.unwrap_or_else(|| panic!("the C library has no clock")));
    let Some(path) = std::env::var_os(SYSTEM_VARIABLE) else { return };
    let file = File::options().read(true).write(true).open(path);
    let file = file.unwrap_or_else(|error| panic!("the simulated system has no file: {error}"));
    let bytes = size_of::<[AtomicI64; Slot::COUNT]>();
    let access = libc::PROT_READ | libc::PROT_WRITE;
    // SAFETY: the file has these bytes, any bytes are numbers, and the mapping is aligned and is never removed.
    let slots = unsafe {
        let mapped = libc::mmap(ptr::null_mut(), bytes, access, libc::MAP_SHARED, file.as_raw_fd(), 0);
        assert!(mapped != libc::MAP_FAILED, "the file of the simulated system cannot be mapped");
        &*mapped.cast()
    };
    SLOTS.get_or_init(|| slots);
}

fn get(slot: Slot) -> i64 {
    SLOTS.get().map_or(0, |slots| slots[slot as usize].load(Relaxed))
}

fn add(slot: Slot, value: i64) {
    if let Some(slots) = SLOTS.get() {
        slots[slot as usize].fetch_add(value, Relaxed);
    }
}

fn set_errno(errno: c_int) {
    // SAFETY: the C library gives each thread a valid place for its `errno`.
    unsafe { *libc::__errno_location() = errno };
}

/// Whether the path of an open file contains `part`.
fn is_named(fd: c_int, part: &str) -> bool {
    fs::read_link(format!("/proc/self/fd/{fd}")).is_ok_and(|path| path.to_string_lossy().contains(part))
}

/// Whether this thread gets no block of so many bytes. Allocates nothing.
fn lacks_memory(bytes: usize) -> bool {
    let limit = get(Slot::ReadAllocationBytes);
    let mut name = [0_u8; 16];
    if limit == 0 || (bytes as u64) < limit.cast_unsigned() {
        return false;
    }
    // SAFETY: a thread's name has at most 16 bytes.
    unsafe { libc::prctl(libc::PR_GET_NAME, name.as_mut_ptr()) };
    let lacks = name.starts_with(b"tg-read-");
    if lacks {
        set_errno(libc::ENOMEM);
    }
    lacks
}

#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    // SAFETY: the caller's place for the time is valid.
    unsafe {
        let result = match CLOCK.get() {
            Some(real) => real(clock, time),
            None => syscall(libc::SYS_clock_gettime, clock, time) as c_int,
        };
        if result == 0 && clock == libc::CLOCK_REALTIME {
            (*time).tv_sec += get(Slot::ClockAheadS);
        }
        result
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pread64(fd: c_int, data: *mut c_void, bytes: usize, offset: i64) -> isize {
    if get(Slot::HoldsReads) != 0 && is_named(fd, "/machine.db") {
        add(Slot::HeldReads, 1);
        while get(Slot::HoldsReads) != 0 {
            std::thread::sleep(Duration::from_millis(5));
        }
        add(Slot::HeldReads, -1);
    }
    // SAFETY: the caller's buffer has at least these bytes.
    unsafe { syscall(libc::SYS_pread64, fd, data, bytes, offset) as isize }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pread(fd: c_int, data: *mut c_void, bytes: usize, offset: i64) -> isize {
    // SAFETY: the same contract.
    unsafe { pread64(fd, data, bytes, offset) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pwrite64(fd: c_int, data: *const c_void, bytes: usize, offset: i64) -> isize {
    // Temporary files have no names.
    if get(Slot::TemporaryFilesFull) != 0 && is_named(fd, " (deleted)") {
        set_errno(libc::ENOSPC);
        return -1;
    }
    // SAFETY: the caller's buffer has at least these bytes.
    unsafe { syscall(libc::SYS_pwrite64, fd, data, bytes, offset) as isize }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pwrite(fd: c_int, data: *const c_void, bytes: usize, offset: i64) -> isize {
    // SAFETY: the same contract.
    unsafe { pwrite64(fd, data, bytes, offset) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn malloc(bytes: usize) -> *mut c_void {
    // SAFETY: takes no pointer.
    if lacks_memory(bytes) { ptr::null_mut() } else { unsafe { __libc_malloc(bytes) } }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn realloc(block: *mut c_void, bytes: usize) -> *mut c_void {
    // SAFETY: the caller's block comes from the C library.
    if lacks_memory(bytes) { ptr::null_mut() } else { unsafe { __libc_realloc(block, bytes) } }
}
