//! The way of the host's log to stderr. A reader of a pipe or a terminal can stall, and a thread that waited for it might be the
//! one that carries Raft. So these get the lines through a queue, and lose those that do not fit into it.

use std::{fs::File, io, os::fd::AsFd as _, sync::OnceLock};

use tracing_appender::non_blocking::{ErrorCounter, NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::fmt::writer::BoxMakeWriter;

/// Maximum number of lines in the queue.
const LINES_MAX: usize = 4_096;

static DROPPED: OnceLock<ErrorCounter> = OnceLock::new();

/// The target for the host's log. Dropping the guard writes the queued lines, or gives up after a second.
pub fn stderr_for_log() -> (BoxMakeWriter, Option<WorkerGuard>) {
    let stderr = io::stderr().as_fd().try_clone_to_owned().map(File::from);
    // A file has no reader, and without a queue it also gets the last lines before a crash.
    let Some(stderr) = stderr.ok().filter(|file| !file.metadata().is_ok_and(|about| about.is_file())) else {
        return (BoxMakeWriter::new(io::stderr), None);
    };
    let (queue, guard) =
        NonBlockingBuilder::default().buffered_lines_limit(LINES_MAX).thread_name("tg-stderr").finish(stderr);
    DROPPED.get_or_init(|| queue.error_counter());
    (BoxMakeWriter::new(queue), Some(guard))
}

/// Number of lines that did not fit into the queue.
pub fn dropped_lines() -> u64 {
    DROPPED.get().map_or(0, |counter| counter.dropped_lines() as u64)
}
