//! Copies the pages of the write-ahead log (WAL) into the database file: at once, or in passes at a [`Pacer`] while a
//! writer adds more. Owns the sizes that these checkpoints go by, and the order of their syncs. `checkpointer` decides
//! when they run.

use std::{
    ffi::{c_char, c_int, c_void},
    fs::{self, File},
    io,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, Ordering::Relaxed},
    },
};

use rusqlite::{Connection, ffi};
use telegraft_ports::{FaultKind, MachineFault};

use crate::{
    background::write_range,
    errors::{database_lost, fault},
    files::{file_fault, with_suffix},
    pace::{PacedConnection, Pacer},
};

/// The usual growth of the WAL at which a checkpoint begins, in bytes. A page that several commits have changed is
/// copied once.
pub const CHECKPOINT_BYTES: u64 = 32 << 20;

/// Size of a page with its header in the WAL.
const FRAME_BYTES: i64 = 4_096 + 24;

/// Number of steps into which the pages of a checkpoint are divided. Usually a step has about a megabyte.
const STEPS: i64 = 32;

/// Maximum number of passes. Each copies the pages that were committed during the one before.
const PASSES_MAX: u32 = 4;

/// The sizes of checkpoints, as numbers of pages that the WAL has gained since the last one.
#[derive(Clone, Copy)]
pub(crate) struct CheckpointSizes {
    /// At this size a thread begins to copy.
    pub begin: i64,
}

impl CheckpointSizes {
    /// The sizes of checkpoints that begin at so many bytes.
    pub(crate) fn from_bytes(checkpoint_bytes: u64) -> CheckpointSizes {
        CheckpointSizes { begin: (i64::from(u32::try_from(checkpoint_bytes).unwrap_or(u32::MAX)) / FRAME_BYTES).max(1) }
    }

    /// At this size the writer waits until the pages are copied.
    pub(crate) fn max(self) -> i64 {
        2 * self.begin
    }

    /// At this size the thread stops pausing, because the writer would soon have to wait.
    pub(crate) fn hurry(self) -> i64 {
        self.max() - self.begin / 3
    }

    /// The pages between two pauses. Fewer are not worth another pass.
    pub(crate) fn step(self) -> i64 {
        (self.begin / STEPS).max(1)
    }
}

/// The number of pages in the WAL after the last commit of one connection.
#[derive(Clone, Default)]
pub(crate) struct WalLength(Arc<AtomicI64>);

impl WalLength {
    /// Replaces SQLite's own checkpoints on this connection. The result must live until the connection is closed.
    pub(crate) fn watch(conn: &Connection) -> WalLength {
        let length = WalLength::default();
        let context = Arc::as_ptr(&length.0).cast_mut().cast::<c_void>();
        // SAFETY: the handle is that of an open connection, and the context outlives it (see above).
        // (<https://www.sqlite.org/c3ref/wal_hook.html>)
        #[allow(unsafe_code, reason = "rusqlite's form of it has no context")]
        unsafe {
            ffi::sqlite3_wal_hook(conn.handle(), Some(store_length), context);
        }
        length
    }

    pub(crate) fn pages(&self) -> i64 {
        self.0.load(Relaxed)
    }
}

/// SQLite calls this after each commit.
#[allow(unsafe_code, reason = "SQLite calls it with the context from `Length::watch`")]
unsafe extern "C" fn store_length(context: *mut c_void, _: *mut ffi::sqlite3, _: *const c_char, pages: c_int) -> c_int {
    // SAFETY: the context points to the number, which outlives the connection.
    unsafe { (*context.cast::<AtomicI64>()).store(pages.into(), Relaxed) };
    ffi::SQLITE_OK
}

/// A checkpoint that runs beside the writer.
pub(crate) struct CheckpointJob {
    pub sizes: CheckpointSizes,
    /// The length of the WAL after the writer's last commit.
    pub length: WalLength,
    /// Set by the writer to end the pauses.
    pub hurry: Arc<AtomicBool>,
}

impl CheckpointJob {
    /// Copies pages until it has caught up with the writer. Returns how many of the WAL's pages are in the database
    /// file. All of these are synced.
    pub(crate) fn run(&self, conn: &Connection) -> Result<i64, MachineFault> {
        let pace = Pacer::new(self.sizes.step() * FRAME_BYTES, self.hurry.clone());
        let paced = PacedConnection::new(conn, pace).ok_or_else(database_lost)?;
        self.catch_up(|| self.pass(&paced))
    }

    /// Repeats `pass` while it leaves many pages, and returns the result of the last one. Stops if a pass gets no
    /// further than the one before, because a read is then in the way.
    fn catch_up(&self, mut pass: impl FnMut() -> Result<i64, MachineFault>) -> Result<i64, MachineFault> {
        let mut copied = pass()?;
        for _ in 1..PASSES_MAX {
            let before = copied;
            if self.length.pages() - before >= self.sizes.step() {
                copied = pass()?;
            }
            if copied == before {
                break;
            }
        }
        Ok(copied)
    }

    /// Copies the pages that the WAL has now. SQLite syncs the WAL before it writes the first one, so the WAL repairs a
    /// database file that a power loss leaves half written. It does not sync the database file if there was a commit
    /// meanwhile, so that is done here. Returns how many of the WAL's pages are in the database file.
    fn pass(&self, paced: &PacedConnection<'_>) -> Result<i64, MachineFault> {
        // Closing this descriptor releases no locks: SQLite has none on the WAL.
        if let Some(wal) = paced.conn().path().map(|path| with_suffix(Path::new(path), "-wal"))
            && let Ok(file) = File::open(&wal)
        {
            self.write_back(&file, paced.pace()).map_err(|e| file_fault("sync", &wal, e))?;
        }
        let status = checkpoint(paced.conn(), "PASSIVE")?;
        paced.sync().map_err(|e| fault("cannot sync the database file", e))?;
        Ok(status.copied_frames)
    }

    /// Writes the WAL to the disk in quarter steps, also what is committed meanwhile, so that its sync has little left
    /// to write.
    fn write_back(&self, wal: &File, pace: &Pacer) -> io::Result<()> {
        // Whole pages of the system's cache, so that none is written twice.
        let bytes = u32::try_from(self.sizes.step() * FRAME_BYTES / 4).map_or(1 << 30, u32::next_power_of_two);
        let mut offset = 0;
        while offset < self.length.pages() * FRAME_BYTES {
            let _wait = telegraft_ports::overdue::begin_for_database();
            write_range(wal, offset, bytes)?;
            offset += i64::from(bytes);
            pace.pause();
        }
        Ok(())
    }
}

/// How far a WAL checkpoint has come.
#[derive(Clone, Copy)]
pub(crate) struct CheckpointStatus {
    /// Whether a lock or a full disk has kept it from finishing.
    pub is_blocked: bool,
    /// Number of frames in the WAL.
    pub wal_frames: i64,
    /// Number of those frames that are in the database file.
    pub copied_frames: i64,
}

impl CheckpointStatus {
    /// Whether the database file has all frames and is synced, which makes all commits durable.
    pub(crate) fn is_complete(self) -> bool {
        !self.is_blocked && self.wal_frames == self.copied_frames
    }
}

/// Runs a WAL checkpoint. A disk without room blocks it as a long read does: the WAL keeps all commits, and a later
/// checkpoint copies them.
pub(crate) fn checkpoint(conn: &Connection, mode: &str) -> Result<CheckpointStatus, MachineFault> {
    match checkpoint_or_fail(conn, mode) {
        Err(fault) if fault.kind == FaultKind::NoSpace => {
            let status = checkpoint_or_fail(conn, "NOOP")?;
            Ok(CheckpointStatus { is_blocked: true, ..status })
        }
        ended => ended,
    }
}

/// Cuts off the end of the WAL's file that no commit needs, such as the pages of a transaction that was undone. SQLite
/// would keep it for later ones. This needs no disk space, and no read is in its way. `conn` must be the only writer,
/// and have no transaction.
pub(crate) fn cut_unused_end(conn: &Connection) -> Result<(), MachineFault> {
    /// Bytes before the first frame, and before the page in each frame.
    const HEAD_BYTES: i64 = 32;
    const FRAME_HEAD_BYTES: i64 = 24;
    let Some(path) = conn.path().map(|path| with_suffix(Path::new(path), "-wal")) else { return Ok(()) };
    let file_bytes = fs::metadata(&path).map_or(0, |file| file.len());
    if file_bytes == 0 {
        return Ok(());
    }
    let frames = checkpoint_or_fail(conn, "NOOP")?.wal_frames;
    let page_bytes = conn.query_row("PRAGMA page_size -- _telegraft_", [], |row| row.get::<_, i64>(0));
    let page_bytes = page_bytes.map_err(|e| fault("cannot ask for the size of a page", e))?;
    let used_bytes = (HEAD_BYTES + frames * (FRAME_HEAD_BYTES + page_bytes)).unsigned_abs();
    if file_bytes <= used_bytes {
        return Ok(());
    }
    // Closing this descriptor releases no locks: SQLite has none on the WAL.
    let cut = File::options().write(true).open(&path).and_then(|file| file.set_len(used_bytes));
    cut.map_err(|e| file_fault("cut", &path, e))
}

/// Like [`checkpoint`], but a disk without room is an error.
pub(crate) fn checkpoint_or_fail(conn: &Connection, mode: &str) -> Result<CheckpointStatus, MachineFault> {
    let sql = format!("PRAGMA wal_checkpoint({mode}) -- _telegraft_");
    let row = conn.query_row(sql.as_str(), [], |row| {
        Ok(CheckpointStatus {
            is_blocked: row.get::<_, i64>(0)? != 0,
            wal_frames: row.get(1)?,
            copied_frames: row.get(2)?,
        })
    });
    let status = row.map_err(|e| fault("a WAL checkpoint failed", e))?;
    if status.wal_frames < 0 {
        return Err(MachineFault::new("the database is not in WAL mode; does another process use the file?"));
    }
    Ok(status)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sizes_keep_their_order_however_small_or_large_checkpoints_are() {
        for bytes in [0, 1, 10_000, 100_000, CHECKPOINT_BYTES, u64::MAX] {
            let sizes = CheckpointSizes::from_bytes(bytes);
            assert!([1, sizes.step(), sizes.begin, sizes.hurry(), sizes.max()].is_sorted(), "{bytes}");
        }
    }

    #[test]
    fn pages_that_are_committed_during_a_pass_are_not_left_to_the_writer() {
        let folder = tempfile::tempdir().unwrap();
        crate::checksums::register();
        let [conn, other] = [(); 2].map(|()| Connection::open(folder.path().join("machine.db")).unwrap());
        conn.execute_batch("PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL; CREATE TABLE t (data)").unwrap();
        other.execute_batch("SELECT count(*) FROM t").unwrap();
        let job = CheckpointJob {
            sizes: CheckpointSizes::from_bytes(100_000),
            length: WalLength::watch(&conn),
            hurry: Arc::default(),
        };
        let paced = PacedConnection::new(&other, Pacer::new(1 << 20, Arc::default())).unwrap();
        let write = || conn.execute("INSERT INTO t VALUES (zeroblob(100000))", []).unwrap();
        write();
        let mut passes = 0;
        let copied = job.catch_up(|| {
            // As that of a busy writer, the transaction is open during the pass.
            conn.execute_batch("BEGIN IMMEDIATE").unwrap();
            let copied = job.pass(&paced);
            if passes == 0 {
                write();
            }
            conn.execute_batch("COMMIT").unwrap();
            passes += 1;
            copied
        });
        assert_eq!((copied.unwrap(), passes), (job.length.pages(), 2));
    }
}
