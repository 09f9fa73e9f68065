//! A host as a child process: its log, its signals and its end. Nothing here sleeps or reads a clock, so it also works
//! in simulated time.

#![forbid(unsafe_code)]

use std::{
    fs::File,
    io,
    path::Path,
    process::{Child, Command, ExitStatus, Stdio},
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

/// Gives a command no input, and appends all its output to a file.
///
/// # Errors
///
/// If the file cannot be opened.
pub fn log_to<'a>(command: &'a mut Command, file: &Path) -> io::Result<&'a mut Command> {
    let log = File::options().create(true).append(true).open(file)?;
    Ok(command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log))
}

/// A child process, or none. Dropping it kills the process.
#[derive(Debug, Default)]
pub struct Process(Option<Child>);

impl From<Child> for Process {
    fn from(child: Child) -> Self {
        Self(Some(child))
    }
}

impl Process {
    /// The process id, until the process is killed or forgotten.
    pub fn pid(&self) -> Option<u32> {
        self.0.as_ref().map(Child::id)
    }

    /// Whether the process is running. A paused one counts as running.
    pub fn is_running(&mut self) -> bool {
        self.0.as_mut().is_some_and(|child| matches!(child.try_wait(), Ok(None)))
    }

    /// The exit status, if the process has ended.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.0.as_mut()?.try_wait().ok()?
    }

    /// Like [`Self::exit_status`], but forgets a process that has ended.
    ///
    /// # Errors
    ///
    /// If the system cannot report the state of the process.
    pub fn reap(&mut self) -> io::Result<Option<ExitStatus>> {
        let status = self.0.as_mut().map(Child::try_wait).transpose()?.flatten();
        self.0.take_if(|_| status.is_some());
        Ok(status)
    }

    /// Forgets the process unless it is still running. Returns whether no process is left.
    pub fn forget_if_ended(&mut self) -> bool {
        self.0.take_if(|child| !matches!(child.try_wait(), Ok(None)));
        self.0.is_none()
    }

    /// Sends a signal to the process, if there is one, without waiting for its effect.
    ///
    /// # Errors
    ///
    /// If the system refuses.
    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        self.pid().map_or(Ok(()), |pid| kill(Pid::from_raw(pid.cast_signed()), signal).map_err(io::Error::from))
    }

    /// Kills the process, if there is one, and waits for its exit.
    ///
    /// # Errors
    ///
    /// If the system refuses.
    pub fn kill(&mut self) -> io::Result<()> {
        self.0.take().map_or(Ok(()), |mut child| child.kill().and_then(|()| child.wait()).map(drop))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // If the system refuses, nothing more can be done.
        let _ = self.kill();
    }
}
