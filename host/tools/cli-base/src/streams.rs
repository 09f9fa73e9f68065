//! Writes lines of text to stdout and stderr. If stdout cannot be written (a full disk), the command fails at its end.
//! A closed pipe (`| head`) is not a failure, because its reader has seen enough. A closed stderr has no effect.

use std::{
    fmt::Display,
    io::{self, ErrorKind, IsTerminal as _, Write},
    sync::{
        OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};

use crate::safe_text::SafeText;

/// The first error on stdout, except for closed pipes.
static STDOUT_ERROR: OnceLock<io::Error> = OnceLock::new();

/// Whether a program reads stderr, and expects a failure there as JSON.
static IS_STDERR_JSON: AtomicBool = AtomicBool::new(false);

/// Keeps progress off stderr from now on.
pub fn keep_stderr_for_json() {
    IS_STDERR_JSON.store(true, Ordering::Relaxed);
}

/// Whether progress must be kept off stderr.
pub fn is_stderr_json() -> bool {
    IS_STDERR_JSON.load(Ordering::Relaxed)
}

/// Prints one line on stdout, and returns whether it was written. [`stdout_error`] reports a failure.
pub fn stdout_line(text: &SafeText) -> bool {
    let written = writeln!(io::stdout().lock(), "{text}");
    let is_written = written.is_ok();
    check_stdout(written);
    is_written
}

/// Prints data for another program, unchanged, with a line feed. A terminal gets it as any other text.
pub fn stdout_data(data: &str) {
    if io::stdout().is_terminal() {
        stdout_line(&SafeText::new(data));
    } else {
        check_stdout(writeln!(io::stdout().lock(), "{data}"));
    }
}

/// Prints one line on stderr. A failure is ignored, because it cannot be reported.
pub fn stderr_line(text: impl Display) {
    let _ = writeln!(io::stderr().lock(), "{}", SafeText::new(text));
}

/// Records the result of a write to stdout.
pub fn check_stdout(written: io::Result<()>) {
    if let Err(error) = written
        && error.kind() != ErrorKind::BrokenPipe
    {
        // Only the first error matters: later ones follow from it.
        let _ = STDOUT_ERROR.set(error);
    }
}

/// The error because of which stdout is incomplete, if there was one. Checked when the process ends.
pub fn stdout_error() -> Option<&'static io::Error> {
    check_stdout(io::stdout().flush());
    STDOUT_ERROR.get()
}
