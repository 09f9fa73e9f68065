//! Long work that must not delay the writes of clients: it uses the disk at idle priority, and pauses between its steps
//! while it competes with them.
//!
//! Only some I/O schedulers (`bfq`, `mq-deadline`) know priorities. With the others, the pauses alone leave room.

use std::{
    fs::File,
    io,
    marker::PhantomData,
    path::Path,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

/// The longest pause. A step that took longer has waited for others anyway.
pub(crate) const PAUSE_MAX: Duration = Duration::from_millis(20);

/// Bytes that [`sync_in_steps`] writes at a time.
const SYNC_STEP_BYTES: u32 = 1 << 20;

/// The time that this process has spent on work for which clients wait, in microseconds.
static FOREGROUND_US: AtomicU64 = AtomicU64::new(0);

/// Syncs a file with many unwritten pages, without pauses. They go to the disk in steps, so that a sync of the log
/// never waits behind all of them.
///
/// # Errors
///
/// If the file cannot be opened or written.
pub fn sync_in_steps(path: &Path) -> io::Result<()> {
    let file = File::open(path)?;
    let bytes = i64::try_from(file.metadata()?.len()).unwrap_or(i64::MAX);
    (0..bytes).step_by(SYNC_STEP_BYTES as usize).try_for_each(|offset| write_range(&file, offset, SYNC_STEP_BYTES))?;
    file.sync_all()
}

/// As long as this exists, its thread has idle I/O priority.
pub struct BackgroundWork {
    /// The thread's priority before; `None` if it could not be changed.
    previous_priority: Option<i64>,
    step_started_at: Instant,
    /// [`FOREGROUND_US`] at that time.
    foreground_us: u64,
    _stays_on_its_thread: PhantomData<*const ()>,
}

impl BackgroundWork {
    /// Begins the first step.
    #[must_use]
    pub fn begin() -> Self {
        let current_priority = system::priority();
        let is_lowered = current_priority.is_some() && system::set_priority(system::IDLE);
        Self {
            previous_priority: if is_lowered { current_priority } else { None },
            step_started_at: Instant::now(),
            foreground_us: FOREGROUND_US.load(Relaxed),
            _stays_on_its_thread: PhantomData,
        }
    }

    /// Counts work for which clients have waited. Background work pauses only in proportion to this.
    pub fn record_foreground_work(time: Duration) {
        FOREGROUND_US.fetch_add(time.as_micros() as u64, Relaxed);
    }

    /// Ends a step. On a busy host, waits as long as the step took, so that the work has the disk and a core for half
    /// of the time. On an idle host, does not wait.
    pub fn pause(&mut self) {
        let foreground_time = Duration::from_micros(FOREGROUND_US.load(Relaxed).wrapping_sub(self.foreground_us));
        thread::sleep(self.step_started_at.elapsed().min(foreground_time * 2).min(PAUSE_MAX));
        self.step_started_at = Instant::now();
        self.foreground_us = FOREGROUND_US.load(Relaxed);
    }

    /// How long the current step has taken.
    pub(crate) fn step_time(&self) -> Duration {
        self.step_started_at.elapsed()
    }

    /// Writes a file's changed pages to the disk. Unlike a sync, this does not make the file system commit its journal,
    /// for which the syncs of the log would wait.
    pub fn write_back(file: &File) -> io::Result<()> {
        write_range(file, 0, 0)
    }
}

impl Drop for BackgroundWork {
    fn drop(&mut self) {
        if let Some(priority) = self.previous_priority {
            system::set_priority(priority);
        }
    }
}

pub(crate) use system::write_range;

#[cfg(target_os = "linux")]
#[allow(unsafe_code, reason = "neither the standard library nor nix has ioprio_set or sync_file_range")]
mod system {
    use std::{fs::File, io, os::fd::AsRawFd as _};

    /// `IOPRIO_CLASS_IDLE`, as a priority (ioprio_set(2)).
    pub const IDLE: i64 = 3 << 13;
    /// `IOPRIO_WHO_PROCESS`: with the id 0, the calling thread.
    const THREAD: i64 = 1;

    pub fn priority() -> Option<i64> {
        // SAFETY: the call takes no pointers.
        Some(unsafe { libc::syscall(libc::SYS_ioprio_get, THREAD, 0) }).filter(|priority| *priority >= 0)
    }

    pub fn set_priority(priority: i64) -> bool {
        // Older kernels report a level for a thread without a class, and do not accept it.
        let priority = if priority >> 13 == 0 { 0 } else { priority };
        // SAFETY: the call takes no pointers.
        unsafe { libc::syscall(libc::SYS_ioprio_set, THREAD, 0, priority) == 0 }
    }

    /// Writes the changed pages in a part of a file to the disk, and waits for that. With 0 `bytes`, up to its end.
    pub fn write_range(file: &File, offset: i64, bytes: u32) -> io::Result<()> {
        const FLAGS: u32 = libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER;
        // SAFETY: the descriptor is open, and the call takes no pointers.
        if unsafe { libc::sync_file_range(file.as_raw_fd(), offset, bytes.into(), FLAGS) } == 0 {
            return Ok(());
        }
        let error = io::Error::last_os_error();
        // Some container runtimes do not have the call.
        let is_missing = matches!(error.kind(), io::ErrorKind::Unsupported | io::ErrorKind::PermissionDenied);
        if is_missing { Ok(()) } else { Err(error) }
    }
}

#[cfg(not(target_os = "linux"))]
mod system {
    pub const IDLE: i64 = 0;

    pub fn priority() -> Option<i64> {
        None
    }

    pub fn set_priority(_: i64) -> bool {
        false
    }

    pub fn write_range(_: &std::fs::File, _: i64, _: u32) -> std::io::Result<()> {
        Ok(())
    }
}
