//! [`IoThrottle`]: throttles long work on a machine's files. After every 512 KiB that it reads, the work may pause or be
//! canceled. After every 512 KiB that it writes, those bytes are flushed, and the free disk space is checked.

use std::{fs::File, path::Path};

use telegraft_ports::{FaultKind, MachineFault, free_bytes};
use telegraft_sqlite::{BackgroundWork, files::file_fault};

/// Bytes between two pauses or flushes. An fsync of the log may have to wait until this many have reached the disk.
const STEP_BYTES: usize = 512 << 10;

/// Paces one piece of long work, such as taking a snapshot. The work reports what it reads and writes.
pub struct IoThrottle<'a> {
    /// Bytes of the disk that must stay free.
    disk_reserve_bytes: u64,
    /// Returns true when the work is canceled.
    should_stop: &'a dyn Fn() -> bool,
    /// `None` if the work never pauses.
    background: Option<BackgroundWork>,
    /// Bytes read since the last pause.
    read_bytes: usize,
    /// Bytes written since the last flush.
    written_bytes: usize,
}

impl<'a> IoThrottle<'a> {
    /// For work that yields to clients, keeps `reserve_bytes` of the disk free, and fails once `stop` returns true.
    #[must_use]
    pub fn in_background(reserve_bytes: u64, stop: &'a dyn Fn() -> bool) -> Self {
        IoThrottle {
            disk_reserve_bytes: reserve_bytes,
            should_stop: stop,
            background: Some(BackgroundWork::begin()),
            read_bytes: 0,
            written_bytes: 0,
        }
    }

    /// For work that a machine waits for. It never pauses, cannot be canceled, and may use all free disk space.
    #[must_use]
    pub fn unthrottled() -> Self {
        IoThrottle { disk_reserve_bytes: 0, should_stop: &|| false, background: None, read_bytes: 0, written_bytes: 0 }
    }

    /// Makes the work fail instead of leaving less than `reserve_bytes` of the disk free.
    #[must_use]
    pub fn with_disk_reserve(self, reserve_bytes: u64) -> Self {
        IoThrottle { disk_reserve_bytes: reserve_bytes, ..self }
    }

    /// Counts bytes that were read. After each full step, background work pauses, and cancellation is checked.
    ///
    /// # Errors
    ///
    /// If the work must stop.
    pub fn record_read(&mut self, bytes: usize) -> Result<(), MachineFault> {
        self.read_bytes += bytes;
        if self.read_bytes < STEP_BYTES {
            return Ok(());
        }
        self.read_bytes = 0;
        self.background.iter_mut().for_each(BackgroundWork::pause);
        self.check_stop()
    }

    pub(crate) fn check_stop(&self) -> Result<(), MachineFault> {
        if (self.should_stop)() {
            Err(MachineFault::new("the work on the machine's state was stopped"))
        } else {
            Ok(())
        }
    }

    /// Counts bytes that were written to `file`, and flushes them after each full step. A single sync at the end would
    /// occupy the disk for long, and delay the log's fsyncs. Fails if the disk's reserve is reached.
    pub(crate) fn record_write(&mut self, file: &File, path: &Path, bytes: usize) -> Result<(), MachineFault> {
        self.written_bytes += bytes;
        if self.written_bytes < STEP_BYTES {
            return Ok(());
        }
        self.written_bytes = 0;
        BackgroundWork::write_back(file).map_err(|e| file_fault("write", path, e))?;
        // The whole need is unknown here, and that of one step would look as if almost nothing were missing.
        self.check_space(path, STEP_BYTES as u64).map_err(|fault| match fault.kind {
            FaultKind::NoSpace => {
                let message = format!(
                    "a copy of the machine's data has used up the free disk space above the {} MiB that must stay free: free \
                     some",
                    self.disk_reserve_bytes >> 20
                );
                MachineFault::new(message).with_kind(FaultKind::NoSpace)
            }
            _ => fault,
        })
    }

    pub(crate) fn check_space(&self, path: &Path, bytes: u64) -> Result<(), MachineFault> {
        check_space(path, bytes, self.disk_reserve_bytes)
    }
}

/// Checks that the disk of `path` has room for `bytes`, and that `reserve_bytes` stay free.
///
/// # Errors
///
/// If the disk has too little room, or its free space cannot be determined.
pub fn check_space(path: &Path, bytes: u64, reserve_bytes: u64) -> Result<(), MachineFault> {
    let free = free_bytes(path).map_err(|e| file_fault("find the free space for", path, e))?;
    let needed = bytes.saturating_add(reserve_bytes);
    if free >= needed {
        return Ok(());
    }
    let message = format!(
        "a snapshot needs {} MiB of free disk space, and there are {}: free some",
        needed.div_ceil(1 << 20),
        free >> 20
    );
    Err(MachineFault::new(message).with_kind(FaultKind::NoSpace))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_that_runs_out_of_space_halfway_names_no_need() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut effort = IoThrottle::unthrottled().with_disk_reserve(1 << 60);
        let fault = effort.record_write(file.as_file(), file.path(), STEP_BYTES).unwrap_err();
        assert_eq!(fault.kind, FaultKind::NoSpace);
        assert!(fault.to_string().contains("has used up the free disk space"), "{fault}");
    }
}
