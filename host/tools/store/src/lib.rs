//! `telegraft module store`: a host's store without a host. The libraries under `guest/` start it as a child process,
//! so builds and native tests have a host's SQL, refusals and limits.
//!
//! Each request on the standard input gets one reply on the standard output. Both are lists of SQLite's values
//! (`frame`). A request has its name, a number that the parent has chosen for the store, and its arguments:
//!
//! | request | arguments | result |
//! |---|---|---|
//! | `open` | | the name and the value of each limit |
//! | `close` | | |
//! | `limit` | name, value | |
//! | `stamp` | time, both halves of the entropy | |
//! | `begin` | `write`, `migration` or `read` | |
//! | `end` | 1 if the module has succeeded, or 0 | |
//! | `execute` | SQL, parameters | the number of changed rows |
//! | `query`, `select` | SQL, parameters | the number of columns, their names, all values |
//! | `inspect` | SQL, parameters | the same, without the rules for modules |
//! | `last-rowid` | | the rowid of the last inserted row, which no SQL function gives |
//! | `prepare` | SQL | the number of parameters, the names of the columns |
//! | `emit`, `set-alarm` | topic or name, payload | |
//! | `follow` | two topics | |
//! | `http` | handler or NULL, value, method, URL, body, time limit; name, value and secret of each header | |
//! | `write` | handler or NULL, value, machine, method, request | |
//! | `upload` | name, type, content, uploader | the file's id |
//! | `attach-file`, `describe-file`, `delete-file` | id | nothing, or its id, name, type, size, digest and uploader |
//! | `link-file` | id, 1 for a download or 0 | nothing, or the link |
//!
//! Events, alarms and calls are only checked; the parent keeps them. Outside of `begin` and `end`, each request is a
//! write of its own, with higher limits. A call within another is undone by itself if it fails, but `ended` applies to
//! both.
//!
//! | a reply begins with | then it has |
//! |---|---|
//! | `ok` | the result |
//! | `constraint`, `invalid`, `denied`, `too-large` | the message for the module, which may continue |
//! | `ended` | the message and the gRPC code with which a host ends the call; `end` repeats them |
//! | `failed` | why the request was not understood or not carried out |

#![deny(unsafe_code)]
#![warn(missing_docs)]

mod frame;
mod step;
mod store;
mod stores;
#[cfg(test)]
mod tests;

use std::{
    fs,
    io::{self, IsTerminal as _},
    os::unix::process::parent_id,
    process, thread,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use nix::unistd::{Pid, setpgid};

/// How often the process checks that its parent still runs.
const PARENT_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Answers requests until the input or the parent process ends.
///
/// # Errors
///
/// If the input is not a series of frames, or there is no folder for temporary files.
pub fn serve_parent() -> Result<()> {
    ensure!(!io::stdin().is_terminal(), "builds and native tests start this command; to run SQL, use `telegraft sql`");
    // Ctrl-C then ends only the parent, and this process can remove its files.
    let _ = setpgid(Pid::from_raw(0), Pid::from_raw(0));
    let folder = tempfile::Builder::new().prefix("telegraft-store-").tempdir();
    let folder = folder.context("cannot create a temporary folder; check TMPDIR")?;
    let parent = parent_id();
    let path = folder.path().to_owned();
    // The end of the input is not enough: a statement may be running, or another process may have inherited the pipe.
    thread::spawn(move || {
        while parent_id() == parent {
            thread::sleep(PARENT_CHECK_INTERVAL);
        }
        let _ = fs::remove_dir_all(path);
        process::exit(0);
    });
    stores::serve(folder.path(), io::stdin().lock(), io::stdout().lock())
}
