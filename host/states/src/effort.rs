//! [`Effort`]: long work in steps. After each it writes to the disk, checks the free space, and may pause or stop.

use std::{fs::File, path::Path};

use telegraft_ports::{FaultKind, MachineFault, free_bytes};
use telegraft_sqlite::{Background, files::file_fault};

/// Bytes of a step. A sync of the log may wait for so many.
const STEP_BYTES: usize = 512 << 10;

/// The conditions of one piece of work.
pub struct Effort<'a> {
    left: u64,
    stop: &'a dyn Fn() -> bool,
    background: Option<Background>,
    read: usize,
    written: usize,
}

impl<'a> Effort<'a> {
    /// Work that gives way to clients, leaves `left` bytes of the disk free, and fails once `stop` returns true.
    #[must_use]
    pub fn in_background(left: u64, stop: &'a dyn Fn() -> bool) -> Self {
        Effort { left, stop, background: Some(Background::begin()), read: 0, written: 0 }
    }

    /// Work for which a machine waits.
    #[must_use]
    pub fn at_once() -> Self {
        Effort { left: 0, stop: &|| false, background: None, read: 0, written: 0 }
    }

    /// The same work, if it leaves `left` bytes of the disk free.
    #[must_use]
    pub fn leaving(self, left: u64) -> Self {
        Effort { left, ..self }
    }

    /// Counts bytes that were read.
    ///
    /// # Errors
    ///
    /// If the work must stop.
    pub fn has_read(&mut self, bytes: usize) -> Result<(), MachineFault> {
        self.read += bytes;
        if self.read < STEP_BYTES {
            return Ok(());
        }
        self.read = 0;
        self.background.iter_mut().for_each(Background::pause);
        self.check_stop()
    }

    pub(crate) fn check_stop(&self) -> Result<(), MachineFault> {
        if (self.stop)() { Err(MachineFault::new("the work on the machine's state was stopped")) } else { Ok(()) }
    }

    /// Counts bytes that were written. One sync of all would keep the disk from the log's syncs for long.
    pub(crate) fn has_written(&mut self, file: &File, path: &Path, bytes: usize) -> Result<(), MachineFault> {
        self.written += bytes;
        if self.written < STEP_BYTES {
            return Ok(());
        }
        self.written = 0;
        Background::write_back(file).map_err(|e| file_fault("write", path, e))?;
        // The whole need is unknown here, and that of one step would look as if almost nothing were missing.
        self.check_space(path, STEP_BYTES as u64).map_err(|fault| match fault.kind {
            FaultKind::NoSpace => {
                let message = format!(
                    "a copy of the machine's data has used up the free disk space above the {} MiB that must stay free: free \
                     some",
                    self.left >> 20
                );
                MachineFault::new(message).of_kind(FaultKind::NoSpace)
            }
            _ => fault,
        })
    }

    pub(crate) fn check_space(&self, path: &Path, bytes: u64) -> Result<(), MachineFault> {
        check_space(path, bytes, self.left)
    }
}

/// Checks that the disk of `path` has room for `bytes`, and that `left` bytes stay free.
///
/// # Errors
///
/// If it has not, or does not say.
pub fn check_space(path: &Path, bytes: u64, left: u64) -> Result<(), MachineFault> {
    let free = free_bytes(path).map_err(|e| file_fault("find the free space for", path, e))?;
    let needed = bytes.saturating_add(left);
    if free >= needed {
        return Ok(());
    }
    let message = format!(
        "a snapshot needs {} MiB of free disk space, and there are {}: free some",
        needed.div_ceil(1 << 20),
        free >> 20
    );
    Err(MachineFault::new(message).of_kind(FaultKind::NoSpace))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_that_runs_out_of_space_halfway_names_no_need() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut effort = Effort::at_once().leaving(1 << 60);
        let fault = effort.has_written(file.as_file(), file.path(), STEP_BYTES).unwrap_err();
        assert_eq!(fault.kind, FaultKind::NoSpace);
        assert!(fault.to_string().contains("has used up the free disk space"), "{fault}");
    }
}
