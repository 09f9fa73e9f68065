//! Copies a database with SQLite's backup API. It reports errors, while `sqlite3_serialize` returns zeros for a page
//! that it cannot read. (<https://www.sqlite.org/backup.html>)

use std::{fs::File, io, path::Path, thread, time::Duration};

use rusqlite::{
    Connection, OpenFlags,
    backup::{Backup, StepResult},
};
use telegraft_ports::MachineFault;

use crate::{background::Background, checksums, connection::Database, errors::fault, files::file_fault};

/// Options of a copy.
pub struct CopyOptions<'a> {
    /// The purpose of the copy, with an article ("a trial"). Used in fault messages.
    pub purpose: &'a str,
    /// Number of pages that are copied between two calls of `stop`; all at once if negative.
    pub pages_per_step: i32,
    /// Pause after each step, because others share the disk and the processor's caches.
    pub pause: Duration,
    /// Whether the copy is [`Background`] work, and each step is written to the disk. One sync of the whole file would keep the
    /// disk from the log's syncs for long.
    pub in_background: bool,
    /// Returns whether the copy must stop.
    pub stop: &'a dyn Fn() -> bool,
}

impl<'a> CopyOptions<'a> {
    /// Options for a copy in one step.
    #[must_use]
    pub fn at_once(purpose: &'a str) -> Self {
        CopyOptions { purpose, pages_per_step: -1, pause: Duration::ZERO, in_background: false, stop: &|| false }
    }
}

/// Copies the database `from` to the file `path`, as of its newest commit or of the read transaction that is open on it.
/// The end of the file is not synced. Returns false if the copy was stopped; then the file is not a usable database.
///
/// Without a read transaction the copy restarts on every write, and under load never ends, unless
/// it is made in one step.
///
/// # Errors
///
/// If a page cannot be read or written, or the database is busy.
pub fn copy(from: &Database, path: &Path, options: &CopyOptions<'_>) -> Result<bool, MachineFault> {
    let CopyOptions { purpose, pages_per_step, pause, in_background, stop } = *options;
    // The outer error is SQLite's, the inner one that of the file.
    let copy = || -> rusqlite::Result<io::Result<Option<StepResult>>> {
        let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_CREATE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        let mut to = Connection::open_with_flags(path, flags)?;
        // The copy does not have to survive a crash.
        to.pragma_update(None, "journal_mode", "OFF")?;
        to.pragma_update(None, "synchronous", "OFF")?;
        if checksums::are_in(from.host()) {
            // The file's header says that it has checksums, and the backup writes it last.
            checksums::reserve(&to);
            to.pragma_update(None, "user_version", 1)?;
        }
        let mut background = in_background.then(Background::begin);
        let last = {
            let backup = Backup::new(from.host(), &mut to)?;
            loop {
                if stop() {
                    break None;
                }
                match backup.step(pages_per_step)? {
                    StepResult::More => {
                        if let Some(background) = &mut background {
                            // No other connection uses the file, so it needs none of the locks that closing this descriptor releases.
                            if let Err(error) = File::open(path).and_then(|file| Background::write_back(&file)) {
                                return Ok(Err(error));
                            }
                            background.pause();
                        }
                        thread::sleep(pause);
                    }
                    step => break Some(step),
                }
            }
        };
        to.close().map_err(|(_, e)| e)?;
        Ok(Ok(last))
    };
    let copied = copy().map_err(|error| fault(&format!("cannot copy the database for {purpose}"), error))?;
    match copied.map_err(|error| file_fault("write", path, error))? {
        None => Ok(false),
        Some(StepResult::Done) => Ok(true),
        Some(step) => {
            Err(MachineFault::new(format!("the database could not be copied for {purpose}: it is busy ({step:?})")))
        }
    }
}
