//! The way of the host's log to stderr. The reader of a pipe or the disk of a file can stall, and a thread that waited
//! for it might be the one that carries Raft. So the lines go through a queue, and those that do not fit into it are
//! lost.

use std::{
    fs::File,
    io::{self, Write},
    os::fd::AsFd as _,
    sync::OnceLock,
    time::Duration,
};

use parking_lot::{Condvar, Mutex};
use telegraft_ports::{
    anchor,
    overdue::{self, WaitKind},
};
use tracing::Level;
use tracing_appender::non_blocking::{ErrorCounter, NonBlocking, NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::fmt::writer::{BoxMakeWriter, MakeWriterExt as _};

/// Maximum number of lines in the queue.
const LINES_MAX: usize = 4_096;
/// How long a thread waits until its warning or error is written to a file. The line may be the last before a crash.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(20);

static DROPPED: OnceLock<ErrorCounter> = OnceLock::new();
static PROGRESS: Mutex<Progress> = Mutex::new(Progress { logged: 0, written: 0, late: 0 });
static WRITTEN: Condvar = Condvar::new();

/// How far the writing thread has come. Lines are numbered in the order in which they enter the queue.
struct Progress {
    /// Number of lines that were offered to the queue, including the dropped ones.
    logged: u64,
    /// Number of lines that have left the queue.
    written: u64,
    /// The number of the newest line whose wait timed out. Until it is written, stderr counts as stalled, and no thread
    /// waits for its lines.
    late: u64,
}

/// The target for the host's log. Dropping the guard writes the queued lines, or gives up after a second.
pub fn stderr_for_log() -> (BoxMakeWriter, Option<WorkerGuard>) {
    let Ok(stderr) = io::stderr().as_fd().try_clone_to_owned().map(File::from) else {
        return (BoxMakeWriter::new(io::stderr), None);
    };
    let is_file = stderr.metadata().is_ok_and(|about| about.is_file());
    let (queue, guard) =
        NonBlockingBuilder::default().buffered_lines_limit(LINES_MAX).thread_name("tg-stderr").finish(Stderr(stderr));
    DROPPED.get_or_init(|| queue.error_counter());
    let lines = |waits: bool| {
        let queue = queue.clone();
        move || QueueWriter { queue: queue.clone(), waits_for_flush: waits }
    };
    (BoxMakeWriter::new(lines(is_file).with_max_level(Level::WARN).or_else(lines(false))), Some(guard))
}

/// Number of lines that did not fit into the queue.
pub fn dropped_lines() -> u64 {
    DROPPED.get().map_or(0, |counter| counter.dropped_lines() as u64)
}

/// Waits up to a second for the queued lines, before an exit that drops no guard.
pub fn wait_until_written() {
    let mut progress = PROGRESS.lock();
    let number = progress.logged.saturating_sub(dropped_lines());
    WRITTEN.wait_while_for(&mut progress, |now| now.written < number, Duration::from_secs(1));
}

/// Puts lines into the queue.
struct QueueWriter {
    queue: NonBlocking,
    /// Whether a write waits up to [`FLUSH_TIMEOUT`] until its line has reached stderr.
    waits_for_flush: bool,
}

impl Write for QueueWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut progress = PROGRESS.lock();
        self.queue.write_all(line)?;
        progress.logged += 1;
        let number = progress.logged.saturating_sub(dropped_lines());
        if self.waits_for_flush
            && progress.written >= progress.late
            && WRITTEN.wait_while_for(&mut progress, |now| now.written < number, FLUSH_TIMEOUT).timed_out()
        {
            progress.late = number;
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Takes the lines from the queue.
struct Stderr(File);

impl Write for Stderr {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let _wait = overdue::begin(WaitKind::Stderr);
        let written = self.0.write_all(anchor::with_names(&String::from_utf8_lossy(line)).as_bytes());
        PROGRESS.lock().written += 1;
        WRITTEN.notify_all();
        written.map(|()| line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
