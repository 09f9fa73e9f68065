//! The `telegraft` binary. The library has all code, so that tests can use it, except for one `unsafe` call that must
//! run before any thread starts.

#![deny(unsafe_code)]

use std::process::ExitCode;

use nix::sys::signal::{SigHandler, Signal, signal};

fn main() -> ExitCode {
    reset_sigchld();
    // The bound on a statement's memory decides results, so every command that applies entries needs it.
    telegraft_machine::stop_counting_memory();
    telegraft_machine::enable_memory_budgets();
    telegraft_program::cli::run(telegraft_commit::version!())
}

/// Restores the default action for SIGCHLD, so that this process learns how its child processes end. A parent that
/// ignores the signal passes this on to its children, and then no module could be compiled.
#[expect(unsafe_code, reason = "a handler of signals may be anything, and there is no safe form for the default one")]
fn reset_sigchld() {
    // The default action runs no code of this process, and no other thread runs yet. The system refuses only signals
    // that do not exist or cannot be handled.
    let _ = unsafe { signal(Signal::SIGCHLD, SigHandler::SigDfl) };
}
