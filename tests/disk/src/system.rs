//! What a test orders of the system under a host: its clock, a disk that does not answer, and a lack of disk space or
//! memory. The host loads `examples/system_preload.rs`, which maps the same file, so an order takes effect at once.
//!
//! The file has one number for each [`Slot`], of 8 bytes in the computer's own order.

use std::{fs::File, io, os::unix::fs::FileExt as _, path::Path};

/// Name of the environment variable that gives the preloaded library the file.
pub const SYSTEM_VARIABLE: &str = "SIMULATED_SYSTEM";

/// A number in the file. All are 0 at first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Slot {
    /// Seconds by which the clock is ahead, or behind if negative.
    ClockAheadS,
    /// If not 0, reads of machines' databases do not return.
    HoldsReads,
    /// Number of reads that are held. Only the host changes it.
    HeldReads,
    /// If not 0, writes to temporary files fail with ENOSPC.
    TemporaryFilesFull,
    /// If not 0, `malloc` and `realloc` fail from so many bytes on, in the threads that answer reads.
    ReadAllocationBytes,
}

impl Slot {
    /// Number of slots.
    pub const COUNT: usize = Self::ReadAllocationBytes as usize + 1;

    fn offset(self) -> u64 {
        (self as usize * size_of::<i64>()) as u64
    }
}

/// The system under one host. All errors are those of its file.
#[derive(Debug)]
pub struct System {
    file: File,
}

impl System {
    /// Opens the file, and creates it if it is missing.
    pub fn of(path: &Path) -> io::Result<Self> {
        let file = File::options().read(true).write(true).create(true).truncate(false).open(path)?;
        file.set_len(size_of::<[i64; Slot::COUNT]>() as u64)?;
        Ok(Self { file })
    }

    /// Changes a number. The host may be running.
    pub fn set(&self, slot: Slot, value: i64) -> io::Result<()> {
        self.file.write_all_at(&value.to_ne_bytes(), slot.offset())
    }

    /// Reads a number.
    pub fn get(&self, slot: Slot) -> io::Result<i64> {
        let mut bytes = [0; size_of::<i64>()];
        self.file.read_exact_at(&mut bytes, slot.offset())?;
        Ok(i64::from_ne_bytes(bytes))
    }
}
