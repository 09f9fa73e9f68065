//! [`SpaceGuard`]: the disk space that one database may take. The [layer](crate::checksums) under SQLite asks it before each
//! write to the database file, to its write-ahead log (WAL), and to the temporary files of its writer. SQLite takes a
//! refusal for a full disk.
//!
//! A transaction needs space twice: its pages go into the WAL, and a checkpoint later copies the new ones to the end of
//! the database file. The WAL can only shrink after that. So a large transaction commits only if there is room for
//! both.

use std::{
    cell::RefCell,
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use parking_lot::Mutex;

use crate::files::with_suffix;

/// Bytes that are written between two looks at the free disk space. A transaction that writes so many is *large*.
const CHECK_INTERVAL_BYTES: u64 = 1 << 20;

thread_local! {
    /// The room of the database for which this thread is writing.
    static WRITER: RefCell<Option<Arc<SpaceGuard>>> = const { RefCell::new(None) };
}

/// The disk space that the writes to a database must leave free.
#[derive(Clone, Copy, Debug)]
pub struct SpaceLimit {
    /// The bytes that a large transaction must leave.
    pub reserve_for_large_bytes: u64,
    /// The bytes that small transactions and WAL checkpoints must leave. These may be needed to free space.
    pub reserve_for_small_bytes: u64,
    /// Returns the free bytes of the disk that holds a path.
    pub free_bytes: fn(&Path) -> io::Result<u64>,
}

impl SpaceLimit {
    /// Whether `bytes` are free. If the free space cannot be determined, this allows the write, which then fails by
    /// itself if the disk is full.
    fn has_free(&self, path: &Path, bytes: u64) -> bool {
        !(self.free_bytes)(path).is_ok_and(|free| free < bytes)
    }
}

/// What a transaction has written, including the write that was refused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SpaceDemand {
    /// The bytes that it has added to the WAL.
    pub wal_bytes: u64,
    /// The most bytes that its temporary files have had at once.
    pub temporary_bytes: u64,
    /// The size of the database file with its pages.
    pub database_bytes: u64,
    /// Whether it has reached its commit. Otherwise it needs more, and nobody knows how much.
    pub is_complete: bool,
}

impl SpaceDemand {
    /// The free space that the transaction needs if the database file has `file_bytes` before it. Its temporary files
    /// are gone when that file grows.
    #[must_use]
    pub fn needed_bytes(&self, file_bytes: u64) -> u64 {
        let growth = self.database_bytes.saturating_sub(file_bytes);
        self.wal_bytes.saturating_add(growth.max(self.temporary_bytes))
    }
}

/// A frame that is about to be written to the WAL.
pub(crate) struct WalFrame {
    /// Where it begins in the WAL.
    pub offset: u64,
    /// Its size.
    pub bytes: u64,
    /// The size of the database file: after the commit if this frame is one, and otherwise up to the frame's page.
    pub database_bytes: u64,
    pub is_commit: bool,
}

/// Counts the writes of one database, and compares them with its limit.
pub struct SpaceGuard {
    /// The database file.
    path: PathBuf,
    usage: Mutex<Usage>,
}

#[derive(Default)]
struct Usage {
    limit: Option<SpaceLimit>,
    transaction: Transaction,
    /// The size of the WAL's file, or more if SQLite has cut it since it was measured.
    wal_file_bytes: u64,
    /// The size of the writer's temporary files.
    temporary_bytes: u64,
    /// The size of the database file when it has all commits; 0 before the first commit of this process.
    committed_bytes: u64,
    /// The bytes that transactions have written since they last found enough space.
    unchecked_by_transactions: u64,
    /// The same for WAL checkpoints.
    unchecked_by_checkpoints: u64,
}

/// The transaction that was begun last.
#[derive(Default)]
struct Transaction {
    /// The offset of its first frame in the WAL.
    start: Option<u64>,
    demand: SpaceDemand,
}

impl SpaceGuard {
    pub(crate) fn new(path: PathBuf) -> Arc<SpaceGuard> {
        Arc::new(SpaceGuard { path, usage: Mutex::default() })
    }

    /// Sets the limit. Without one, only a full disk refuses a write.
    pub fn set_limit(&self, limit: SpaceLimit) {
        self.usage.lock().limit = Some(limit);
    }

    /// Begins to count the writes of another transaction.
    pub fn begin_transaction(&self) {
        self.usage.lock().transaction = Transaction::default();
    }

    /// What the transaction that was begun last has written.
    #[must_use]
    pub fn demand(&self) -> SpaceDemand {
        self.usage.lock().transaction.demand
    }

    /// The size of the database file, in bytes.
    #[must_use]
    pub fn file_bytes(&self) -> u64 {
        size_of_file(&self.path)
    }

    /// At least the size of the WAL's file, in bytes, without a look at the disk.
    #[must_use]
    pub fn wal_file_bytes(&self) -> u64 {
        self.usage.lock().wal_file_bytes
    }

    /// Looks at the size of the WAL's file. Call this when the database was opened or closed, or its WAL was cut.
    pub fn measure_wal(&self) {
        let bytes = size_of_file(&with_suffix(&self.path, "-wal"));
        self.usage.lock().wal_file_bytes = bytes;
    }

    /// Counts the temporary files that this thread opens for this database, until the result is dropped.
    #[must_use]
    pub fn count_temporary_files(self: &Arc<Self>) -> TemporaryFilesGuard {
        TemporaryFilesGuard { outer: WRITER.replace(Some(Arc::clone(self))) }
    }

    /// The room that counts the temporary files of this thread.
    pub(crate) fn of_this_thread() -> Option<Arc<SpaceGuard>> {
        WRITER.try_with(|writer| writer.borrow().clone()).ok().flatten()
    }

    /// Counts a frame of the WAL, and returns whether it may be written.
    pub(crate) fn admits_frame(&self, frame: &WalFrame) -> bool {
        let mut usage = self.usage.lock();
        let end = frame.offset + frame.bytes;
        let written_bytes = end.saturating_sub(*usage.transaction.start.get_or_insert(frame.offset));
        let demand = &mut usage.transaction.demand;
        demand.wal_bytes = demand.wal_bytes.max(written_bytes);
        if frame.is_commit {
            demand.database_bytes = frame.database_bytes;
            demand.is_complete = true;
        } else {
            demand.database_bytes = demand.database_bytes.max(frame.database_bytes);
        }
        usage.wal_file_bytes = usage.wal_file_bytes.max(end);
        usage.unchecked_by_transactions += frame.bytes;

        let is_large = written_bytes >= CHECK_INTERVAL_BYTES;
        let is_large_commit = is_large && frame.is_commit;
        if let Some(limit) = usage.limit
            && (is_large_commit || usage.unchecked_by_transactions >= CHECK_INTERVAL_BYTES)
        {
            let mut needed_bytes = if is_large { limit.reserve_for_large_bytes } else { limit.reserve_for_small_bytes };
            if is_large_commit {
                // The checkpoint will need room for the database file's growth. The temporary files are gone by then,
                // so their space counts as free.
                let growth = frame.database_bytes.saturating_sub(self.file_bytes());
                needed_bytes = needed_bytes.saturating_add(growth.saturating_sub(usage.temporary_bytes));
            }
            if !limit.has_free(&self.path, needed_bytes) {
                return false;
            }
            usage.unchecked_by_transactions = 0;
        }
        if frame.is_commit {
            usage.committed_bytes = frame.database_bytes;
        }
        true
    }

    /// Counts the bytes by which a temporary file in `folder` grows, and returns whether it may.
    pub(crate) fn admits_temporary(&self, bytes: u64, folder: Option<&Path>) -> bool {
        let mut usage = self.usage.lock();
        usage.temporary_bytes += bytes;
        usage.unchecked_by_transactions += bytes;
        let temporary_bytes = usage.temporary_bytes;
        let demand = &mut usage.transaction.demand;
        demand.temporary_bytes = demand.temporary_bytes.max(temporary_bytes);
        if let Some(limit) = usage.limit
            && temporary_bytes >= CHECK_INTERVAL_BYTES
            && usage.unchecked_by_transactions >= CHECK_INTERVAL_BYTES
        {
            if !limit.has_free(folder.unwrap_or(&self.path), limit.reserve_for_large_bytes) {
                return false;
            }
            usage.unchecked_by_transactions = 0;
        }
        true
    }

    /// Notes that a temporary file of this size is gone.
    pub(crate) fn release_temporary(&self, bytes: u64) {
        let mut usage = self.usage.lock();
        usage.temporary_bytes = usage.temporary_bytes.saturating_sub(bytes);
    }

    /// Returns whether a WAL checkpoint may write `bytes` at an offset of the database file. In a file with holes,
    /// every write takes space. A checkpoint that cannot end is refused early, because it would take space and free
    /// none.
    pub(crate) fn admits_page(&self, offset: u64, bytes: u64, has_holes: bool) -> bool {
        let mut usage = self.usage.lock();
        usage.unchecked_by_checkpoints += bytes;
        let Some(limit) = usage.limit else { return true };
        if usage.unchecked_by_checkpoints < CHECK_INTERVAL_BYTES {
            return true;
        }
        let final_bytes = usage.committed_bytes.max(offset + bytes);
        // The writer must not wait while this thread asks the disk.
        drop(usage);
        let growth = final_bytes.saturating_sub(self.file_bytes());
        let takes_space = has_holes || growth > 0;
        if takes_space && !limit.has_free(&self.path, limit.reserve_for_small_bytes.saturating_add(growth)) {
            return false;
        }
        self.usage.lock().unchecked_by_checkpoints = 0;
        true
    }
}

/// See [`SpaceGuard::count_temporary_files`].
pub struct TemporaryFilesGuard {
    /// The room that counted them before.
    outer: Option<Arc<SpaceGuard>>,
}

impl Drop for TemporaryFilesGuard {
    fn drop(&mut self) {
        WRITER.set(self.outer.take());
    }
}

fn size_of_file(path: &Path) -> u64 {
    fs::metadata(path).map_or(0, |file| file.len())
}
