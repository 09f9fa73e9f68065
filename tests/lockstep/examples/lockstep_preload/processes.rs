//! Child processes: their start, signals to them, and their end. `main.rs` says why the code is `unsafe`.

use std::{
    ffi::{c_char, c_int, c_void},
    io, mem, ptr,
    sync::atomic::Ordering::Acquire,
};

use libc::pid_t;

use crate::{
    input::until_found,
    threads,
    turns::{fail, give, next_turn, place, running, schedule, take},
};

type Texts = *const *mut c_char;

/// Blocks until a child has ended, and its descriptors are closed. Leaves its status for the program.
fn until_ended(pid: pid_t) {
    let mut status = unsafe { mem::zeroed() };
    while unsafe { libc::waitid(libc::P_PID, pid.cast_unsigned(), &raw mut status, libc::WEXITED | libc::WNOWAIT) } < 0
        && io::Error::last_os_error().kind() == io::ErrorKind::Interrupted
    {}
}

/// Removes a process that has ended, and its children, which the kernel has killed with it.
fn remove(pid: pid_t) {
    let all = schedule(|schedule| schedule.processes);
    all.iter().filter(|child| child.pid != 0 && child.parent == pid).for_each(|child| remove(child.pid));
    schedule(|schedule| schedule.process_of(pid).map(|process| schedule.remove_process(process)));
}

/// A thread outside of the run. A child that exits or crashes does so in its turn, which this thread then passes on.
extern "C" fn watch(pid: *mut c_void) -> *mut c_void {
    let pid = pid.addr() as pid_t;
    until_ended(pid);
    // If another process has the turn, it has killed the child, and this stays false whatever it does meanwhile.
    if running().load(Acquire) == pid {
        remove(pid);
        give(next_turn());
    }
    ptr::null_mut()
}

#[unsafe(no_mangle)]
unsafe extern "C" fn posix_spawnp(
    pid: *mut pid_t,
    file: *const c_char,
    actions: *const c_void,
    how: *const c_void,
    arguments: Texts,
    variables: Texts,
) -> c_int {
    let Some(own) = place() else { return libc::EAGAIN };
    schedule(|schedule| schedule.starting = own);
    unsafe {
        let real = real!(posix_spawnp(*mut pid_t, *const c_char, *const c_void, *const c_void, Texts, Texts) -> c_int);
        let result = real(pid, file, actions, how, arguments, variables);
        if result == 0 {
            // The child adds itself to the schedule when it loads this library.
            take(own);
            let mut watcher = 0;
            assert_eq!(
                threads::create(&raw mut watcher, ptr::null(), watch, ptr::without_provenance_mut(*pid as usize)),
                0
            );
            libc::pthread_detach(watcher);
        }
        result
    }
}

/// A process cannot become another program: its threads would stay in the schedule. Its parent may start it again.
#[unsafe(no_mangle)]
extern "C" fn execvp(_file: *const c_char, _arguments: Texts) -> c_int {
    fail(libc::ENOSYS)
}

/// Only reaches processes of the run. To kill one, the caller must be its parent.
#[unsafe(no_mangle)]
extern "C" fn kill(pid: pid_t, signal: c_int) -> c_int {
    let Some(process) = schedule(|schedule| schedule.process_of(pid)) else { return 0 };
    match signal {
        libc::SIGKILL => {
            unsafe { real!(kill(pid_t, c_int) -> c_int)(pid, signal) };
            until_ended(pid);
            remove(pid);
        }
        libc::SIGSTOP | libc::SIGCONT => {
            schedule(|schedule| schedule.processes[process].is_paused = signal == libc::SIGSTOP)
        }
        _ => schedule(|schedule| schedule.signal(process, signal)),
    }
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn waitpid(pid: pid_t, status: *mut c_int, options: c_int) -> pid_t {
    let timeout_ms = if options & libc::WNOHANG == 0 { -1 } else { 0 };
    until_found(timeout_ms, || unsafe {
        real!(waitpid(pid_t, *mut c_int, c_int) -> pid_t)(pid, status, options | libc::WNOHANG)
    })
}
