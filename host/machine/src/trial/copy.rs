//! Copies a database with SQLite's backup API (<https://www.sqlite.org/backup.html>), within a read transaction.
//! Without one, the API begins again after every write, and never ends under load.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use telegraft_ports::MachineFault;
use telegraft_raft::Index;
use telegraft_sqlite::{self as sqlite, CopyOptions, Database, fault, files::file_fault};
use telegraft_wasm::Compiler;

use super::setup::{Stop, TrialError};
use crate::{
    apply::machine::SqliteMachine, open::open_with, options::MachineOptions, read::reader::MachineReader,
    state::schema::DATABASE_FILE,
};

/// Pages that are copied between two checks of [`Stop`]: 1 MiB with SQLite's default page size.
const PAGES_PER_STEP: i32 = 256;

/// Pause after each step of a copy of the live state, which shares the disk and the processor's caches with apply.
const PAUSE: Duration = Duration::from_millis(1);

/// The result of a copy.
#[derive(Clone, Copy, Debug)]
pub(super) struct Copied {
    /// The applied index of the copied state.
    pub index: Index,
    /// Size of the copy, in bytes.
    pub bytes: u64,
    /// How long the read transaction was open.
    pub time: Duration,
}

/// Copies the live state into the folder `to`, which must exist.
pub(super) fn live(reader: &MachineReader, to: &Path, stop: Stop<'_>) -> Result<Copied, TrialError> {
    let begun = Instant::now();
    let (index, copied) =
        reader.read(|database, meta| Ok((meta.applied, copy(database, &to.join(DATABASE_FILE), PAUSE, stop))))?;
    Ok(Copied { index, bytes: copied?, time: begun.elapsed() })
}

/// Copies the state of a trial's own machine into the folder `to`, which must exist. Returns the copy's size in bytes.
pub(super) fn of_trial(machine: &SqliteMachine, to: &Path, stop: Stop<'_>) -> Result<u64, TrialError> {
    copy(machine.core().database()?, &to.join(DATABASE_FILE), Duration::ZERO, stop)
}

/// Opens the copy in `dir` with the options of the live machine. Without a copy, creates a new machine there.
pub(super) fn open_trial(
    compiler: &Compiler,
    live: &MachineReader,
    dir: &Path,
) -> Result<(SqliteMachine, MachineReader), TrialError> {
    let mut options = live.options().clone();
    options.forgets_modules = false;
    Ok(open_unsynced(compiler, dir, options)?)
}

/// Opens a machine whose state need not survive a crash.
pub(super) fn open_unsynced(
    compiler: &Compiler,
    dir: &Path,
    options: MachineOptions,
) -> Result<(SqliteMachine, MachineReader), MachineFault> {
    let (machine, reader) = open_with(compiler.clone(), dir, options)?;
    let unsynced = machine.core().conn()?.execute_batch("PRAGMA synchronous = OFF -- _telegraft_");
    unsynced.map_err(|e| fault("cannot open the copy", e))?;
    Ok((machine, reader))
}

fn copy(from: &Database, path: &Path, pause: Duration, stop: Stop<'_>) -> Result<u64, TrialError> {
    let options = CopyOptions { purpose: "a trial", pages_per_step: PAGES_PER_STEP, pause, in_background: false, stop };
    if !sqlite::copy(from, path, &options)? {
        return Err(TrialError::Stopped);
    }
    let file = std::fs::metadata(path).map_err(|error| file_fault("read the size of", path, error))?;
    Ok(file.len())
}
