//! [`PinnedCommit`]: one commit of a database in WAL mode as an [`Image`], while others write. Nothing is copied. A read
//! transaction keeps its pages from being overwritten, so the WAL grows meanwhile.
//!
//! SQLite has no call that reads a page. So this finds pages as SQLite does, by the WAL's index in shared memory
//! (<https://www.sqlite.org/walformat.html>), and reads them through the connection's own files, which check them.

#![allow(
    unsafe_code,
    reason = "SQLite's interface to file systems is one of C functions; rusqlite has no safe form of it"
)]

use std::{
    collections::BTreeMap,
    ffi::c_int,
    ptr, slice,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::SeqCst},
    },
};

use parking_lot::Mutex;
use rusqlite::{
    Error as SqlError,
    ffi::{self, sqlite3_file, sqlite3_io_methods},
};
use telegraft_ports::{FaultKind, MachineFault};

use crate::{
    checksums,
    connection::Database,
    errors::fault,
    image::{CHUNK_BYTES, Image},
    stack::on_large_stack,
    watched::{WatchedFile, chunks_of, tick},
};

/// Size of a region of the index. It begins with the page numbers of 4,096 frames, except that the first one has a
/// header in place of 34 of them.
const REGION_BYTES: usize = 32 << 10;
const REGION_FRAMES: usize = 4_096;
const HEADER_WORDS: usize = 34;
/// The header begins with two copies of so many words, which each commit changes.
const COMMIT_WORDS: usize = 12;
/// The header's words with the number of committed frames, the salts, and the number of frames that are in the database
/// file.
const FRAMES_WORD: usize = 4;
const SALTS_WORD: usize = 8;
const COPIED_WORD: usize = 24;
/// The lock that keeps WAL checkpoints from writing to the database file.
const FILE_READERS_LOCK: c_int = 3;
/// Bytes of the WAL before its first frame, and before the page in each frame.
const WAL_HEADER_BYTES: u64 = 32;
const FRAME_HEAD_BYTES: u64 = 24;
/// SQLite never writes the page at this offset (<https://www.sqlite.org/fileformat2.html#the_lock_byte_page>).
const LOCK_OFFSET: u64 = 1 << 30;
/// Maximum number of attempts. One fails only if there is a commit within its microseconds.
const ATTEMPTS_MAX: usize = 10_000;

/// Where a commit is in the WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalPosition {
    /// They change when the WAL begins from its start.
    salts: [u32; 2],
    /// The commit's last frame.
    frames: u32,
    /// Whether the database file has all of these frames. Then they may be overwritten.
    is_copied: bool,
    pages: u32,
}

impl WalPosition {
    /// Its form in a file.
    #[must_use]
    pub fn encode(self) -> Vec<u8> {
        [self.salts[0], self.salts[1], self.frames, self.is_copied.into(), self.pages].map(u32::to_le_bytes).concat()
    }

    /// Reads that form.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<WalPosition> {
        let words = <[[u8; 4]; 5]>::try_from(bytes.as_chunks::<4>().0).ok()?;
        let [first, second, frames, copied, pages] = words.map(u32::from_le_bytes);
        Some(WalPosition { salts: [first, second], frames, is_copied: copied != 0, pages })
    }
}

/// When a commit was pinned, by this process' [clock of writes](crate::watched::tick), and where the commit is in the
/// WAL. A later commit can be compared with it after the pin itself is gone.
#[derive(Clone, Copy, Debug)]
pub struct PinMarker {
    time: u64,
    position: WalPosition,
}

impl PinMarker {
    /// About how many bytes of its file have changed since, without those in the WAL; `None` if that is unknown.
    #[must_use]
    pub fn changed_bytes(&self, file: &WatchedFile) -> Option<u64> {
        Some(
            file.written_since(self.time)?.into_iter().filter(|is_written| *is_written).count() as u64
                * CHUNK_BYTES as u64,
        )
    }
}

/// A commit that can be read until this is dropped or [ended](PinnedCommit::end).
pub struct PinnedCommit {
    file: Arc<WatchedFile>,
    reader: Mutex<Option<PinReader>>,
    marker: PinMarker,
    page_bytes: usize,
    has_checksums: bool,
    /// The newest frame of each page that is read from the WAL.
    frames: BTreeMap<u32, u32>,
}

impl PinnedCommit {
    /// Pins the newest commit.
    ///
    /// # Errors
    ///
    /// If the database cannot be read.
    pub fn newest(file: &Arc<WatchedFile>) -> Result<PinnedCommit, MachineFault> {
        let (reader, taken) = PinReader::begin(file)?;
        PinnedCommit::new(file, reader, taken).map_err(pin_fault)
    }

    /// Pins a commit again that was pinned when its process ended. No connection that can write may have been opened
    /// since. Returns `None` if the WAL no longer has it.
    ///
    /// # Errors
    ///
    /// If the database cannot be read.
    pub fn again(file: &Arc<WatchedFile>, position: WalPosition) -> Result<Option<PinnedCommit>, MachineFault> {
        let (mut reader, PinMarker { time, position: now }) = PinReader::begin(file)?;
        // The earlier commit can still be read if the database file has none of the later frames, and if the commit's
        // own frames are either in that file or still in the same WAL.
        let is_in_same_wal = position.salts == now.salts && position.frames <= now.frames;
        if now.is_copied || !(position.is_copied || is_in_same_wal) {
            return Ok(None);
        }
        // The read transaction is on the newest commit, so it alone would let checkpoints copy commits after
        // `position`.
        reader.lock_file(ffi::SQLITE_SHM_LOCK).map_err(pin_fault)?;
        reader.locks_file = true;
        PinnedCommit::new(file, reader, PinMarker { time, position }).map(Some).map_err(pin_fault)
    }

    fn new(file: &Arc<WatchedFile>, reader: PinReader, taken: PinMarker) -> rusqlite::Result<PinnedCommit> {
        let mut frames = BTreeMap::new();
        let mut region = reader.region(0)?;
        // If the database file has all frames, they may be overwritten, and none is needed.
        let frames_to_read = if taken.position.is_copied { 0 } else { taken.position.frames };
        for frame in 1..=frames_to_read {
            let word = frame as usize - 1 + HEADER_WORDS;
            if word.is_multiple_of(REGION_FRAMES) {
                region = reader.region(word / REGION_FRAMES)?;
            }
            frames.insert(region[word % REGION_FRAMES].load(SeqCst), frame);
        }
        let page_bytes = reader.pragma("page_size")? as usize;
        let has_checksums = checksums::are_enabled(reader.database.host());
        Ok(PinnedCommit {
            file: Arc::clone(file),
            reader: Mutex::new(Some(reader)),
            marker: taken,
            page_bytes,
            has_checksums,
            frames,
        })
    }

    /// What [`PinnedCommit::again`] needs.
    #[must_use]
    pub fn position(&self) -> WalPosition {
        self.marker.position
    }

    /// What [`PinnedCommit::changed_since`] of a later commit needs.
    #[must_use]
    pub fn marker(&self) -> PinMarker {
        self.marker
    }

    /// The database file.
    #[must_use]
    pub fn file(&self) -> &WatchedFile {
        &self.file
    }

    /// For each chunk, whether it may differ from that of an earlier commit; `None` if that is unknown. A page that has
    /// changed since then is in a later frame, or has been written to the database file.
    #[must_use]
    pub fn changed_since(&self, earlier: PinMarker) -> Option<Vec<bool>> {
        let written = self.file.written_since(earlier.time)?;
        if earlier.time > self.marker.time {
            return None;
        }
        let is_same_wal = earlier.position.salts == self.marker.position.salts;
        Some(self.add_wal_changes(written, if is_same_wal { earlier.position.frames } else { 0 }))
    }

    /// For each chunk, whether it may differ from that of the image below the file. Without one, all do.
    #[must_use]
    pub fn changed_from_base(&self) -> Vec<bool> {
        self.add_wal_changes((0..self.chunks()).map(|chunk| self.file.image_for_chunk(chunk).is_none()).collect(), 0)
    }

    /// Adds to `changed` the chunks of all pages that have a frame after the frame `after`.
    fn add_wal_changes(&self, mut changed: Vec<bool>, after: u32) -> Vec<bool> {
        changed.resize(self.chunks(), false);
        for (page, _) in self.frames.iter().filter(|(_, frame)| **frame > after) {
            let chunks = chunks_of(u64::from(page.saturating_sub(1)) * self.page_bytes as u64, self.page_bytes);
            changed.get_mut(chunks).unwrap_or_default().fill(true);
        }
        changed
    }

    /// Runs statements on the commit that was the newest when this was created.
    ///
    /// # Errors
    ///
    /// Those of `run`, and if this has ended.
    pub fn query<T>(&self, run: impl FnOnce(&Database) -> Result<T, MachineFault>) -> Result<T, MachineFault> {
        on_large_stack(|| run(&self.reader.lock().as_ref().ok_or_else(ended_fault)?.database))
    }

    /// Closes the connection. All further reads fail.
    pub fn end(&self) {
        *self.reader.lock() = None;
    }

    /// Whether it was [ended](PinnedCommit::end).
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.reader.lock().is_none()
    }

    /// Fills `page` with the page at the byte `offset` of the database as of this commit: from its frame in the WAL if
    /// it has one, and otherwise from the database file. SQLite's lock page reads as zeros.
    fn read_page(&self, reader: &PinReader, offset: u64, page: &mut [u8]) -> rusqlite::Result<()> {
        let number = offset / page.len() as u64 + 1;
        match self.frames.get(&(number as u32)) {
            Some(frame) => {
                let before = u64::from(frame - 1) * (FRAME_HEAD_BYTES + page.len() as u64);
                reader.read(ffi::SQLITE_FCNTL_JOURNAL_POINTER, WAL_HEADER_BYTES + before + FRAME_HEAD_BYTES, page)?;
                // A page gets its checksum only when it is written to the database file, so one from the WAL has none
                // yet.
                if self.has_checksums {
                    checksums::seal_page(number, page);
                }
            }
            None if offset == LOCK_OFFSET => page.fill(0),
            None => reader.read(ffi::SQLITE_FCNTL_FILE_POINTER, offset, page)?,
        }
        Ok(())
    }
}

impl Image for PinnedCommit {
    fn bytes(&self) -> u64 {
        u64::from(self.marker.position.pages) * self.page_bytes as u64
    }

    fn read(&self, mut offset: u64, mut to: &mut [u8]) -> Result<(), MachineFault> {
        if !to.is_empty() && offset.saturating_add(to.len() as u64) > self.bytes() {
            return Err(MachineFault::new("a page lies beyond the end of its database").with_kind(FaultKind::Damaged));
        }
        let reader = self.reader.lock();
        let mut page = vec![0; self.page_bytes];
        let reader = reader.as_ref().ok_or_else(ended_fault)?;
        while !to.is_empty() {
            let within = (offset % self.page_bytes as u64) as usize;
            self.read_page(reader, offset - within as u64, &mut page)
                .map_err(|e| fault("cannot copy the database", e))?;
            let (part, rest) = to.split_at_mut(to.len().min(self.page_bytes - within));
            to = rest;
            part.copy_from_slice(&page[within..within + part.len()]);
            offset += part.len() as u64;
        }
        Ok(())
    }
}

fn ended_fault() -> MachineFault {
    MachineFault::new("the machine's state was replaced meanwhile: try again")
}

fn pin_fault(error: SqlError) -> MachineFault {
    fault("cannot hold the state of the database", error)
}

fn failure(code: c_int) -> SqlError {
    SqlError::SqliteFailure(ffi::Error::new(code), None)
}

fn check(code: Option<c_int>) -> rusqlite::Result<()> {
    match code.unwrap_or(ffi::SQLITE_MISUSE) {
        ffi::SQLITE_OK => Ok(()),
        code => Err(failure(code)),
    }
}

/// A connection that cannot write, so closing it leaves the WAL as it is.
struct PinReader {
    database: Database,
    /// Whether this holds [`FILE_READERS_LOCK`] in addition to the locks of its transaction.
    locks_file: bool,
}

impl PinReader {
    /// Opens a connection, and begins its read transaction.
    fn begin(file: &Arc<WatchedFile>) -> Result<(PinReader, PinMarker), MachineFault> {
        on_large_stack(|| {
            let reader = PinReader { database: Database::open_reader(file.path())?, locks_file: false };
            // The first read opens the WAL, and builds its index.
            reader.pragma("page_count").map_err(pin_fault)?;
            if !checksums::is_watched_by(reader.database.host(), file) {
                file.forget_writes();
            }
            let _in_order = file.pinning.lock();
            for _ in 0..ATTEMPTS_MAX {
                let time = tick();
                reader.database.begin_read()?;
                if let Some(position) = reader.position().map_err(pin_fault)? {
                    return Ok((reader, PinMarker { time, position }));
                }
                reader.database.end_read()?;
                std::thread::yield_now();
            }
            Err(pin_fault(failure(ffi::SQLITE_BUSY)))
        })
    }

    /// Makes the transaction's first read, and returns the position of the commit that it sees. SQLite does not tell
    /// that position, so the index' header is read before and after. Returns `None` if a commit has changed the header
    /// meanwhile.
    fn position(&self) -> rusqlite::Result<Option<WalPosition>> {
        // Only a database in WAL mode has this file open.
        self.file(ffi::SQLITE_FCNTL_JOURNAL_POINTER)?;
        let region = self.region(0)?;
        let header = || -> [u32; 2 * COMMIT_WORDS] { std::array::from_fn(|word| region[word].load(SeqCst)) };
        let before = header();
        let pages = self.pragma("page_count")?;
        let copied = region[COPIED_WORD].load(SeqCst);
        let salts = [before[SALTS_WORD], before[SALTS_WORD + 1]];
        let frames = before[FRAMES_WORD];
        let is_steady = before == header() && before[..COMMIT_WORDS] == before[COMMIT_WORDS..];
        Ok(is_steady.then_some(WalPosition { salts, frames, is_copied: copied >= frames, pages }))
    }

    fn pragma(&self, name: &str) -> rusqlite::Result<u32> {
        self.database.host().pragma_query_value(None, name, |row| row.get(0))
    }

    /// The database file or the WAL, with its methods.
    fn file(&self, which: c_int) -> rusqlite::Result<(*mut sqlite3_file, &sqlite3_io_methods)> {
        let mut file: *mut sqlite3_file = ptr::null_mut();
        // SAFETY: the handle is that of an open connection, which no other thread uses. SQLite writes a pointer to a
        // file that lives as long as the connection, and has methods if it is open.
        unsafe {
            ffi::sqlite3_file_control(self.database.host().handle(), c"main".as_ptr(), which, (&raw mut file).cast());
            Ok((file, file.as_ref().and_then(|file| file.pMethods.as_ref()).ok_or(failure(ffi::SQLITE_CORRUPT))?))
        }
    }

    fn read(&self, which: c_int, offset: u64, page: &mut [u8]) -> rusqlite::Result<()> {
        let (file, methods) = self.file(which)?;
        // SAFETY: the file is passed to its own method, with a buffer of this length.
        let code = methods
            .xRead
            .map(|read_file| unsafe { read_file(file, page.as_mut_ptr().cast(), page.len() as c_int, offset as i64) });
        check(code.map(|code| if code == ffi::SQLITE_IOERR_SHORT_READ { ffi::SQLITE_CORRUPT } else { code }))
    }

    /// A region of the WAL's index.
    fn region(&self, number: usize) -> rusqlite::Result<&[AtomicU32]> {
        let (file, methods) = self.file(ffi::SQLITE_FCNTL_FILE_POINTER)?;
        let mut start = ptr::null_mut();
        // SAFETY: the file is passed to its own method. A region is aligned, and stays mapped until the connection is
        // closed.
        unsafe {
            check(methods.xShmMap.map(|maps| maps(file, number as c_int, REGION_BYTES as c_int, 0, &raw mut start)))?;
            if start.is_null() {
                return Err(failure(ffi::SQLITE_IOERR_SHMMAP));
            }
            Ok(slice::from_raw_parts(start.cast::<AtomicU32>(), REGION_BYTES / size_of::<u32>()))
        }
    }

    fn lock_file(&self, action: c_int) -> rusqlite::Result<()> {
        let (file, methods) = self.file(ffi::SQLITE_FCNTL_FILE_POINTER)?;
        // SAFETY: the file is passed to its own method, and its index is mapped.
        check(
            methods.xShmLock.map(|locks| unsafe { locks(file, FILE_READERS_LOCK, 1, action | ffi::SQLITE_SHM_SHARED) }),
        )
    }
}

impl Drop for PinReader {
    fn drop(&mut self) {
        if self.locks_file {
            // SQLite releases only the locks that it has taken.
            let _ = self.lock_file(ffi::SQLITE_SHM_UNLOCK);
        }
    }
}
