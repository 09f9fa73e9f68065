//! Runs a program and all that it starts in lockstep: one thread at a time, in simulated time, from one seed. The
//! programs stay as they are shipped. They load `examples/lockstep_preload` with `LD_PRELOAD`, which replaces the C
//! library's clocks, random bytes, waits and TCP sockets. A thread runs until it waits, and the [`Schedule`], which all
//! processes share through a mapped file, then chooses the next one. When none can run, the clock jumps to the next
//! deadline.
//!
//! docs/internals/whole-hosts.md says what is modeled, and what is not.

#![forbid(unsafe_code)]

mod schedule;

use std::{
    fs::{self, File},
    io::{self, Read as _},
    path::{Path, PathBuf},
    process::Command,
};

pub use schedule::{PROCESSES_MAX, Process, Schedule, THREADS_MAX, Wait};

/// The variable with the path of the shared file.
pub const FILE_VARIABLE: &str = "LOCKSTEP_FILE";
/// The variable with the seed.
pub const SEED_VARIABLE: &str = "LOCKSTEP_SEED";
/// The variable with the IPv4 address from which a process connects. The default is 127.0.0.1.
pub const ADDRESS_VARIABLE: &str = "LOCKSTEP_ADDRESS";
/// The variable with the milliseconds by which a process's wall clock is ahead.
pub const CLOCK_VARIABLE: &str = "LOCKSTEP_CLOCK_AHEAD_MS";

/// The size of the shared file: a [`Schedule`], for each thread the word on which it waits for its turn, and one that
/// says which process has the turn.
pub const FILE_BYTES: usize = size_of::<Schedule>() + (THREADS_MAX + 2) * size_of::<u32>();

/// One run, as seen from outside.
pub struct Run {
    file: PathBuf,
}

/// How far a run has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// How often a thread got its turn.
    pub turns: u64,
    /// A hash of which thread got each turn, and when.
    pub digest: u64,
    /// The simulated time, in nanoseconds.
    pub now_ns: u64,
}

impl Run {
    /// Makes `command` the first process of a run, whose shared state is in the new `file`. The others must inherit its
    /// variables.
    ///
    /// # Errors
    ///
    /// If the file cannot be created.
    pub fn prepare(command: &mut Command, library: &Path, file: PathBuf, seed: u64) -> io::Result<Self> {
        fs::write(&file, vec![0; FILE_BYTES])?;
        command.env("LD_PRELOAD", library).env(FILE_VARIABLE, &file).env(SEED_VARIABLE, seed.to_string());
        Ok(Self { file })
    }

    /// Reads the first fields of the [`Schedule`].
    ///
    /// # Errors
    ///
    /// If the file cannot be read.
    pub fn progress(&self) -> io::Result<Progress> {
        let mut words = [[0; 8]; 3];
        File::open(&self.file)?.read_exact(words.as_flattened_mut())?;
        let [turns, digest, now_ns] = words.map(u64::from_ne_bytes);
        Ok(Progress { turns, digest, now_ns })
    }
}
