//! Ties a process to its parent.

use std::io;

use nix::{
    sys::signal::Signal,
    unistd::{Pid, getppid},
};

/// Arranges that this process is killed when its parent ends. The signal is SIGKILL, because no process is left that
/// would wait for a clean stop.
///
/// # Errors
///
/// If the process with this id is no longer the parent, or cannot be watched.
pub fn exit_with_parent(parent: i32) -> io::Result<()> {
    let parent = Pid::from_raw(parent);
    #[cfg(target_os = "linux")]
    nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?;
    #[cfg(not(target_os = "linux"))]
    std::thread::Builder::new().name("tg-parent".into()).spawn(move || {
        while getppid() == parent {
            std::thread::sleep(std::time::Duration::from_millis(200));
        }
        nix::sys::signal::kill(Pid::this(), Signal::SIGKILL)
    })?;
    // The parent may have ended before the call.
    if getppid() == parent { Ok(()) } else { Err(io::Error::other("the parent process has ended")) }
}
