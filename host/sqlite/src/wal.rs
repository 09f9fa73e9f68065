//! Keeps the write-ahead log (WAL) short while the writer hardly waits for the disk: a thread with a connection of its own
//! copies the pages of the WAL into the database file and syncs both, at a [`pace`] that leaves the disk to the Raft log. The
//! writer copies only the pages of its last transaction, and can then begin the WAL from its start: SQLite does that only in a
//! transaction that began with all pages copied. Without this, SQLite does all of it on the writing thread, after a commit, each
//! time the WAL has 1,000 pages.

use std::{
    ffi::{c_char, c_int, c_void},
    fs::File,
    io,
    path::{Path, PathBuf},
    ptr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI32, AtomicUsize, Ordering::Relaxed},
    },
    thread::{self, JoinHandle},
};

use rusqlite::{Connection, Error as SqlError, ffi};
use telegraft_ports::MachineFault;

use crate::{
    background::write_range,
    errors::fault,
    files::{file_fault, with_suffix},
    pace,
    stack::THREAD_STACK_BYTES,
};

/// Number of new pages (of 4 KiB) in the WAL at which a thread copies them. A page that several commits have
/// changed is copied once.
const PAGES: i32 = 8_000;

/// Number of new pages at which the thread stops pausing.
const PAGES_URGENT: i32 = 13_500;

/// Number of new pages at which the writer waits until they are copied.
const PAGES_MAX: i32 = 16_000;

/// Maximum number of times that a thread copies pages. Each pass copies those that were committed during the one before.
const PASSES_MAX: u32 = 4;

/// Number of pages that are not worth another pass.
const PAGES_FEW: i64 = 256;

/// Number of commits after which the writer copies its pages again if reads have kept the WAL from beginning at its start.
/// It stops earlier once there are enough new pages for a thread.
const RETRIES: u32 = 32;

/// Maximum number of threads of this process that copy pages. Each has three open files.
const THREADS_MAX: usize = 4;

/// Maximum number of those that pause. The others end soon, so that further writers get a thread too.
const PACED_MAX: usize = 2;

/// Number of threads that copy pages.
static THREADS: AtomicUsize = AtomicUsize::new(0);

/// Counts a thread until it is dropped.
struct Counted;

impl Counted {
    fn new() -> Option<Counted> {
        THREADS.fetch_update(Relaxed, Relaxed, |now| (now < THREADS_MAX).then_some(now + 1)).ok().map(|_| Counted)
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        THREADS.fetch_sub(1, Relaxed);
    }
}

/// Opens another connection to a database file, and calls [`copy`] with it. Returns `None` if it cannot be opened.
pub(crate) type CopyFile = fn(&Path, &Writer) -> Result<Option<i64>, MachineFault>;

/// What the writer tells the thread.
#[derive(Clone, Default)]
pub(crate) struct Writer {
    /// Number of pages in the WAL after the last commit. SQLite writes it through a pointer.
    pages: Arc<AtomicI32>,
    /// Whether it waits for the thread, or probably will.
    is_urgent: Arc<AtomicBool>,
}

/// Watches the WAL of a writing connection.
pub(crate) struct Wal {
    writer: Writer,
    /// Number of pages when the last thread had ended. They stay while a reader needs an older state.
    tried: i32,
    /// Number of pages that were in the database file after the writer's last attempt.
    copied: Option<i64>,
    /// Number of further commits after which the writer tries again.
    retries: u32,
    /// The thread that copies pages.
    copying: Option<JoinHandle<Result<Option<i64>, MachineFault>>>,
}

impl Wal {
    /// Turns off SQLite's own checkpoints on this connection. The result must live until the connection is closed.
    pub(crate) fn watch(conn: &Connection) -> Wal {
        let writer = Writer::default();
        let context = Arc::as_ptr(&writer.pages).cast_mut().cast::<c_void>();
        // SAFETY: the handle is that of an open connection, and the context outlives it (see above).
        // (<https://www.sqlite.org/c3ref/wal_hook.html>)
        #[allow(unsafe_code, reason = "rusqlite's form of it has no context")]
        unsafe {
            ffi::sqlite3_wal_hook(conn.handle(), Some(count), context);
        }
        Wal { writer, tried: 0, copied: None, retries: 0, copying: None }
    }

    /// Called after a commit. Starts to copy the pages if there are many, and copies the last ones itself. Waits for the
    /// thread if there are far too many. Returns whether it has copied all pages, which makes all commits durable.
    ///
    /// # Errors
    ///
    /// If an earlier attempt failed: what it should have synced may be lost.
    pub(crate) fn shorten(&mut self, conn: &Connection, copy_file: CopyFile) -> Result<bool, MachineFault> {
        let pages = self.writer.pages.load(Relaxed);
        if pages <= self.tried {
            // The WAL has begun from its start.
            (self.tried, self.copied, self.retries) = (0, None, 0);
        }
        let new = pages - self.tried;
        if self.is_retrying() && new < PAGES {
            self.retries -= 1;
            return self.copy_rest(conn);
        }
        self.retries = 0;
        self.writer.is_urgent.fetch_or(new >= PAGES_URGENT, Relaxed);
        if i64::from(new) >= self.pages_max() || self.awaits_commit() {
            self.tried = pages;
            let copied = self.join()?;
            // If this thread was too slow for the writer, the next one does not pause at all.
            self.writer.is_urgent.store(new >= PAGES_URGENT, Relaxed);
            // The same read is still in the way, such as a snapshot's. If it ended now, the writer would have to copy all
            // pages since it began, so they are left to the next thread.
            if copied.is_some() && copied == self.copied {
                return Ok(false);
            }
            self.retries = RETRIES;
            return self.copy_rest(conn);
        }
        if new >= PAGES
            && self.copying.is_none()
            && let (Some(path), Some(counted)) = (conn.path().map(PathBuf::from), Counted::new())
        {
            // The connection reads the guest's schema, which needs a large stack.
            let thread = thread::Builder::new().name("tg-checkpoint".to_owned()).stack_size(THREAD_STACK_BYTES);
            let writer = self.writer.clone();
            writer.is_urgent.fetch_or(THREADS.load(Relaxed) > PACED_MAX, Relaxed);
            let copying = move || {
                let _counted = counted;
                copy_file(&path, &writer)
            };
            // Without a thread, the writer copies the pages at the limit.
            self.copying = thread.spawn(copying).ok();
        }
        Ok(false)
    }

    /// Number of new pages at which the writer waits. A thread that also has to copy the pages behind a long read, such as a
    /// snapshot's, gets more time.
    fn pages_max(&self) -> i64 {
        let behind = self.copied.filter(|_| self.copying.is_some()).map_or(0, |copied| i64::from(self.tried) - copied);
        i64::from(PAGES_MAX).max(behind / 2)
    }

    fn copy_rest(&mut self, conn: &Connection) -> Result<bool, MachineFault> {
        let (busy, frames, copied) = checkpoint(conn, "PASSIVE")?;
        self.copied = Some(copied);
        Ok(!busy && frames == copied)
    }

    /// Whether the thread has ended. The sooner the writer commits then, the fewer pages it has to copy itself.
    pub(crate) fn awaits_commit(&self) -> bool {
        self.copying.as_ref().is_some_and(JoinHandle::is_finished)
    }

    /// Whether the writer copies its pages after the next commit, unless the WAL begins from its start.
    pub(crate) fn is_retrying(&self) -> bool {
        self.retries > 0
    }

    #[cfg(test)]
    pub(crate) fn is_copying(&self) -> bool {
        self.copying.is_some()
    }

    /// Waits until no pages are being copied. SQLite runs only one WAL checkpoint at a time.
    pub(crate) fn wait(&mut self) -> Result<(), MachineFault> {
        let was_urgent = self.writer.is_urgent.load(Relaxed);
        let joined = self.join();
        self.writer.is_urgent.store(was_urgent, Relaxed);
        joined.map(drop)
    }

    /// Waits for the thread, and returns its result, if there is one.
    fn join(&mut self) -> Result<Option<i64>, MachineFault> {
        let Some(thread) = self.copying.take() else { return Ok(None) };
        self.writer.is_urgent.store(true, Relaxed);
        thread
            .join()
            .unwrap_or_else(|_| Err(MachineFault::new("the thread that shortens the write-ahead log panicked")))
    }
}

impl Drop for Wal {
    fn drop(&mut self) {
        // The file may be replaced next.
        let _ = self.wait();
    }
}

/// Stores the number of pages in the WAL. SQLite calls it after each commit.
#[allow(unsafe_code, reason = "SQLite calls it with the context from `Wal::watch`")]
unsafe extern "C" fn count(context: *mut c_void, _: *mut ffi::sqlite3, _: *const c_char, pages: c_int) -> c_int {
    // SAFETY: the context points to the counter, which outlives the connection.
    unsafe { (*context.cast::<AtomicI32>()).store(pages, Relaxed) };
    ffi::SQLITE_OK
}

/// Copies the WAL's pages until it has caught up with the writer. Returns how many of them are in the database file.
pub(crate) fn copy(conn: &Connection, writer: &Writer) -> Result<i64, MachineFault> {
    pace::begin(writer.is_urgent.clone());
    catch_up(writer, || copy_once(conn, writer))
}

/// Repeats `pass` while it leaves many pages, unless a read is in the way.
fn catch_up(writer: &Writer, mut pass: impl FnMut() -> Result<i64, MachineFault>) -> Result<i64, MachineFault> {
    let mut copied = pass()?;
    for _ in 1..PASSES_MAX {
        let before = copied;
        if i64::from(writer.pages.load(Relaxed)) - before >= PAGES_FEW {
            copied = pass()?;
        }
        if copied == before {
            break;
        }
    }
    Ok(copied)
}

/// Copies the pages that the WAL has now, and syncs them. SQLite leaves the sync to the next WAL checkpoint if there was a
/// commit meanwhile. Returns how many of the WAL's pages are in the database file.
fn copy_once(conn: &Connection, writer: &Writer) -> Result<i64, MachineFault> {
    // Closing this descriptor releases no locks: SQLite has none on the WAL.
    if let Some(wal) = conn.path().map(|path| with_suffix(Path::new(path), "-wal"))
        && let Ok(file) = File::open(&wal)
    {
        write_back(&file, writer).map_err(|e| file_fault("write", &wal, e))?;
    }
    let (_, _, copied) = checkpoint(conn, "PASSIVE")?;
    sync(conn).map_err(|e| fault("cannot sync the database file", e))?;
    Ok(copied)
}

/// Writes the WAL to the disk in small steps, also what is committed meanwhile, so that its sync has little left to write.
fn write_back(wal: &File, writer: &Writer) -> io::Result<()> {
    const STEP_BYTES: u32 = 256 << 10;
    /// A page with its header.
    const FRAME_BYTES: i64 = 4_096 + 24;
    let mut offset = 0;
    while offset < i64::from(writer.pages.load(Relaxed)) * FRAME_BYTES {
        write_range(wal, offset, STEP_BYTES)?;
        offset += i64::from(STEP_BYTES);
        pace::pause();
    }
    Ok(())
}

/// Syncs the database file through SQLite's descriptor. Closing another one would release SQLite's locks.
#[allow(unsafe_code, reason = "rusqlite has no safe form of it")]
fn sync(conn: &Connection) -> rusqlite::Result<()> {
    let mut file: *mut ffi::sqlite3_file = ptr::null_mut();
    // SAFETY: the handle is that of an open connection, which no other thread uses. SQLite writes a pointer to its open
    // file, which lives as long as the connection, and the file is passed to its own method.
    // (<https://www.sqlite.org/c3ref/c_fcntl_begin_atomic_write.html#sqlitefcntlfilepointer>)
    let code = unsafe {
        ffi::sqlite3_file_control(
            conn.handle(),
            c"main".as_ptr(),
            ffi::SQLITE_FCNTL_FILE_POINTER,
            (&raw mut file).cast(),
        );
        let sync = file.as_ref().and_then(|file| file.pMethods.as_ref()?.xSync);
        sync.map_or(ffi::SQLITE_MISUSE, |sync| sync(file, ffi::SQLITE_SYNC_NORMAL))
    };
    if code == ffi::SQLITE_OK { Ok(()) } else { Err(SqlError::SqliteFailure(ffi::Error::new(code), None)) }
}

/// Runs a WAL checkpoint. Returns whether it was blocked, the number of frames in the WAL, and how many of them are in the
/// database file.
pub(crate) fn checkpoint(conn: &Connection, mode: &str) -> Result<(bool, i64, i64), MachineFault> {
    let sql = format!("PRAGMA wal_checkpoint({mode}) -- _telegraft_");
    let row = conn.query_row(&sql, [], |row| Ok((row.get::<_, i64>(0)? != 0, row.get(1)?, row.get(2)?)));
    let (busy, frames, moved) = row.map_err(|e| fault("a WAL checkpoint failed", e))?;
    if frames < 0 {
        return Err(MachineFault::new("the database is not in WAL mode; does another process use the file?"));
    }
    Ok((busy, frames, moved))
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;

    /// A watched connection that writes, and another one to the same file.
    fn connections(folder: &Path) -> (Wal, Connection, Connection) {
        crate::checksums::register();
        let [conn, other] = [(); 2].map(|()| Connection::open(folder.join("machine.db")).unwrap());
        conn.execute_batch("PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL; CREATE TABLE t (data)").unwrap();
        other.execute_batch("SELECT count(*) FROM t").unwrap();
        (Wal::watch(&conn), conn, other)
    }

    fn write(conn: &Connection, mebibytes: u32) {
        conn.execute("INSERT INTO t VALUES (zeroblob(? << 20))", [mebibytes]).unwrap();
    }

    #[test]
    fn the_database_file_is_synced_in_steps_unless_the_writer_waits() {
        let folder = tempfile::tempdir().unwrap();
        let (mut wal, conn, other) = connections(folder.path());
        write(&conn, 5);
        copy(&other, &wal.writer).unwrap();
        assert_eq!(pace::SYNCS.take(), 5);

        write(&conn, 5);
        let writer = wal.writer.clone();
        wal.copying = Some(thread::spawn(move || {
            let end = Instant::now() + Duration::from_secs(30);
            while !writer.is_urgent.load(Relaxed) && Instant::now() < end {
                thread::yield_now();
            }
            let copied = copy(&other, &writer);
            assert_eq!(pace::SYNCS.take(), 0);
            copied.map(Some)
        }));
        wal.wait().unwrap();
        assert!(!wal.writer.is_urgent.load(Relaxed), "the next thread pauses again");
    }

    #[test]
    fn the_writer_waits_later_for_a_thread_with_the_pages_behind_a_long_read() {
        let folder = tempfile::tempdir().unwrap();
        let (mut wal, conn, _other) = connections(folder.path());
        (wal.tried, wal.copied) = (100_000, Some(20_000));
        let (end, ended) = std::sync::mpsc::channel::<()>();
        wal.copying = Some(thread::spawn(move || {
            let _ = ended.recv_timeout(Duration::from_secs(30));
            Ok(Some(20_000))
        }));
        let mut waits_at = |pages| {
            wal.writer.pages.store(pages, Relaxed);
            wal.shorten(&conn, |_, _| Ok(None)).unwrap();
            !wal.is_copying()
        };
        assert!(!waits_at(139_999));
        drop(end);
        assert!(waits_at(140_000));
    }

    #[test]
    fn pages_that_are_committed_during_a_pass_are_not_left_to_the_writer() {
        let folder = tempfile::tempdir().unwrap();
        let (wal, conn, other) = connections(folder.path());
        write(&conn, 2);
        let mut passes = 0;
        let copied = catch_up(&wal.writer, || {
            // As that of a busy writer, the transaction is open during the pass.
            conn.execute_batch("BEGIN IMMEDIATE").unwrap();
            let copied = copy_once(&other, &wal.writer);
            if passes == 0 {
                write(&conn, 2);
            }
            conn.execute_batch("COMMIT").unwrap();
            passes += 1;
            copied
        });
        assert_eq!((copied.unwrap(), passes), (i64::from(wal.writer.pages.load(Relaxed)), 2));
    }
}
