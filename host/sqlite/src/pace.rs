//! Spreads the disk writes of a WAL checkpoint over time. A sync of all its pages at once would fill the disk's queue, and the
//! syncs of the Raft log would wait behind them. SQLite has no hook within a checkpoint, so the pace belongs to the thread, and the
//! layer over the system's files (`checksums`) reports what is written.
//!
//! Unlike [`Background`](crate::background::Background) work, this keeps its I/O priority, because a writer may come to wait for it.

use std::{
    cell::RefCell,
    ffi::c_int,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use rusqlite::ffi;

use crate::background::PAUSE_MAX;

/// Bytes that are written to a database file between two syncs.
const STEP_BYTES: usize = 1 << 20;

/// A shorter step has not used the disk, and continues without a pause.
const STEP_MIN: Duration = Duration::from_micros(200);

struct Pace {
    /// Once this is set, the thread works at full speed.
    is_urgent: Arc<AtomicBool>,
    step_began: Instant,
    unsynced_bytes: usize,
}

thread_local! {
    static PACE: RefCell<Option<Pace>> = const { RefCell::new(None) };
}

/// Paces this thread for the rest of its life, or until `is_urgent` is set.
pub(crate) fn begin(is_urgent: Arc<AtomicBool>) {
    PACE.set(Some(Pace { is_urgent, step_began: Instant::now(), unsynced_bytes: 0 }));
}

/// Runs `change` if this thread is paced. A connection may be closed, and write, after its thread's variables are gone.
fn if_paced<T>(change: impl FnOnce(&mut Pace) -> T) -> Option<T> {
    let paced = |pace: &RefCell<Option<Pace>>| {
        pace.borrow_mut().as_mut().filter(|pace| !pace.is_urgent.load(Relaxed)).map(change)
    };
    PACE.try_with(paced).ok().flatten()
}

/// Ends a step of a paced thread: waits as long as it took, so that the thread has the disk for at most half of the time.
pub(crate) fn pause() {
    if_paced(|pace| {
        let took = pace.step_began.elapsed();
        if took >= STEP_MIN {
            thread::sleep(took.min(PAUSE_MAX));
            pace.step_began = Instant::now();
        }
    });
}

/// Counts bytes that were written to a database file. If they complete a step of a paced thread, calls `sync` and pauses.
/// Returns SQLite's code.
pub(crate) fn wrote(bytes: usize, sync: impl FnOnce() -> c_int) -> c_int {
    let completes = if_paced(|pace| {
        let unsynced = pace.unsynced_bytes + bytes;
        pace.unsynced_bytes = unsynced % STEP_BYTES;
        unsynced >= STEP_BYTES
    });
    if completes != Some(true) {
        return ffi::SQLITE_OK;
    }
    #[cfg(test)]
    SYNCS.set(SYNCS.get() + 1);
    let code = sync();
    pause();
    code
}

#[cfg(test)]
thread_local! {
    /// Number of steps that this thread has synced.
    pub static SYNCS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_sync_fails_the_write() {
        let write = || wrote(STEP_BYTES, || ffi::SQLITE_IOERR_FSYNC);
        assert_eq!(write(), ffi::SQLITE_OK, "a thread without a pace does not sync");
        begin(Arc::default());
        assert_eq!(write(), ffi::SQLITE_IOERR_FSYNC);
    }
}
