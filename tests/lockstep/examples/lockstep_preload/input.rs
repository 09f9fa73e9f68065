//! Waiting for input. The kernel still says which descriptors are ready, but no thread waits in it. Instead, whatever
//! may make one ready *stirs* the process that has it, whose waiting threads then look again. `main.rs` says why the
//! code is `unsafe`.

use std::ffi::{c_int, c_void};

use libc::{epoll_event, iovec, msghdr, nfds_t, pollfd, socklen_t, ucred};
use telegraft_lockstep::Wait;

use crate::turns::{after, is_simulated, keeping_errno, schedule, wait};

/// After a read of so many bytes, the writer may have waited for space.
const FREES_SPACE_BYTES: isize = 4_096;

/// Repeats `look` until its result is not 0, for at most so many milliseconds unless that is negative.
pub fn until_found(timeout_ms: c_int, look: impl Fn() -> c_int) -> c_int {
    let deadline_ns = match u64::try_from(timeout_ms) {
        Ok(ms) if is_simulated() => Some(after(ms * 1_000_000)),
        _ => None,
    };
    loop {
        let found = look();
        if found != 0 || timeout_ms == 0 {
            return found;
        }
        if !wait(Wait::Input, deadline_ns) {
            return look();
        }
    }
}

/// The id of the process at the other end of a socket.
fn peer(fd: c_int) -> Option<i32> {
    let mut peer = ucred { pid: 0, uid: 0, gid: 0 };
    let mut bytes = size_of::<ucred>() as socklen_t;
    let result =
        unsafe { libc::getsockopt(fd, libc::SOL_SOCKET, libc::SO_PEERCRED, (&raw mut peer).cast(), &raw mut bytes) };
    (result == 0).then_some(peer.pid)
}

/// Stirs the process at the other end of a socket, or this one for any other descriptor, such as one that wakes a
/// runtime.
pub fn stir(fd: c_int) {
    if is_simulated() {
        keeping_errno(|| {
            let peer = peer(fd);
            schedule(|schedule| {
                let process = peer.and_then(|pid| schedule.process_of(pid));
                schedule.stir(process.unwrap_or(schedule.running_process()));
            });
        });
    }
}

/// Replaces functions that may make the other end of their descriptor ready.
macro_rules! stirring {
    ($($name:ident($($argument:ident: $kind:ty),*) -> $result:ty;)+) => {$(
        #[unsafe(no_mangle)]
        unsafe extern "C" fn $name(fd: c_int, $($argument: $kind),*) -> $result {
            let result = unsafe { real!($name(c_int $(, $kind)*) -> $result)(fd, $($argument),*) };
            stir(fd);
            result
        }
    )+};
}

stirring! {
    write(data: *const c_void, bytes: usize) -> isize;
    writev(parts: *const iovec, count: c_int) -> isize;
    send(data: *const c_void, bytes: usize, flags: c_int) -> isize;
    sendmsg(message: *const msghdr, flags: c_int) -> isize;
    shutdown(how: c_int) -> c_int;
    epoll_ctl(operation: c_int, other: c_int, event: *mut epoll_event) -> c_int;
}

#[unsafe(no_mangle)]
unsafe extern "C" fn close(fd: c_int) -> c_int {
    if peer(fd).is_some() {
        stir(fd);
    }
    unsafe { real!(close(c_int) -> c_int)(fd) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn recv(fd: c_int, data: *mut c_void, bytes: usize, flags: c_int) -> isize {
    let result = unsafe { real!(recv(c_int, *mut c_void, usize, c_int) -> isize)(fd, data, bytes, flags) };
    if result >= FREES_SPACE_BYTES {
        stir(fd);
    }
    result
}

#[unsafe(no_mangle)]
unsafe extern "C" fn epoll_wait(fd: c_int, events: *mut epoll_event, most: c_int, timeout_ms: c_int) -> c_int {
    until_found(timeout_ms, || unsafe {
        real!(epoll_wait(c_int, *mut epoll_event, c_int, c_int) -> c_int)(fd, events, most, 0)
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn poll(fds: *mut pollfd, count: nfds_t, timeout_ms: c_int) -> c_int {
    until_found(timeout_ms, || unsafe { real!(poll(*mut pollfd, nfds_t, c_int) -> c_int)(fds, count, 0) })
}
