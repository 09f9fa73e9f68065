//! Checksums of the pages in a write-ahead log (WAL). SQLite checks its own only when it recovers the file, and a
//! changed page would not fit them. So these are kept in memory, as long as the process has the file open: 4 bytes for
//! each frame. (<https://www.sqlite.org/fileformat2.html#wal_file_format>)

use std::{
    collections::BTreeMap,
    ffi::{CStr, OsStr, c_int, c_void},
    fs,
    num::NonZeroU32,
    os::unix::{ffi::OsStrExt as _, fs::MetadataExt as _},
    path::Path,
    ptr, slice,
    sync::{Arc, OnceLock, Weak},
};

use parking_lot::Mutex;
use rusqlite::ffi::{self, sqlite3_file, sqlite3_filename, sqlite3_int64, sqlite3_io_methods};
use telegraft_ports::overdue;

use super::{
    gather,
    layer::{Damage, FRAME_BYTES, FRAME_HEAD_BYTES, PAGE_BYTES, layer_data},
    quota,
};
use crate::{space::WalFrame, watched::WatchedFile};

/// Bytes before the first frame.
const WAL_HEADER_BYTES: usize = 32;

/// The checksums of one WAL file, which all connections to that file share.
pub(super) struct WalChecksums {
    /// Device and inode.
    id: (u64, u64),
    /// By the frame's number, from 0. `None` for a frame that this process has neither written nor recovered.
    by_frame: Mutex<Vec<Option<NonZeroU32>>>,
    database: Weak<WatchedFile>,
}

/// The files that are open.
static OPEN_FILES: Mutex<BTreeMap<(u64, u64), Arc<WalChecksums>>> = Mutex::new(BTreeMap::new());
/// The system's methods for these files, and ours.
static METHODS: OnceLock<(&sqlite3_io_methods, sqlite3_io_methods)> = OnceLock::new();

fn page_checksum(page: &[u8]) -> NonZeroU32 {
    NonZeroU32::new(crc32c::crc32c(page)).unwrap_or(NonZeroU32::MAX)
}

/// The number of the frame, from 0, and its page, if these bytes of the file are a page or a whole frame.
fn frame_and_page(bytes: &[u8], offset: i64) -> Option<(usize, &[u8])> {
    let head = [0, FRAME_HEAD_BYTES].into_iter().find(|head| bytes.len() == head + PAGE_BYTES)?;
    let start = (usize::try_from(offset).ok()? + head).checked_sub(WAL_HEADER_BYTES + FRAME_HEAD_BYTES)?;
    start.is_multiple_of(FRAME_BYTES).then_some((start / FRAME_BYTES, bytes.get(head..)?))
}

/// The frame whose header these bytes of the file are. A header begins with the number of its page, and with the number
/// of the database's pages if the frame is a commit.
fn frame_of_header(bytes: &[u8], offset: i64) -> Option<WalFrame> {
    if bytes.len() != FRAME_HEAD_BYTES {
        return None;
    }
    let &[page_number, committed_pages, ..] = bytes.as_chunks::<4>().0 else { return None };
    let is_commit = committed_pages != [0; 4];
    let pages = u32::from_be_bytes(if is_commit { committed_pages } else { page_number });
    Some(WalFrame {
        offset: offset.unsigned_abs(),
        bytes: FRAME_BYTES as u64,
        database_bytes: u64::from(pages) * PAGE_BYTES as u64,
        is_commit,
    })
}

impl WalChecksums {
    fn record(&self, frame: usize, page: &[u8]) {
        let sum = page_checksum(page);
        let mut all = self.by_frame.lock();
        if all.len() <= frame {
            all.resize(frame + 1, None);
        }
        all[frame] = Some(sum);
    }

    /// Whether this page differs from the one that was recorded for the frame. A frame without a record counts as
    /// sound.
    fn is_damaged(&self, frame: usize, page: &[u8]) -> bool {
        let recorded = self.by_frame.lock().get(frame).copied().flatten();
        recorded.is_some_and(|recorded| recorded != page_checksum(page))
    }
}

/// Gives a WAL that the system has just opened our methods. Returns SQLite's code; after an error, SQLite closes the
/// file.
///
/// # Safety
///
/// The arguments must be those with which the file was opened.
pub(super) unsafe fn watch(name: sqlite3_filename, file: *mut sqlite3_file) -> c_int {
    // SAFETY: a WAL has a name, and an open file has methods, which live forever. `close` drops what is written here.
    unsafe {
        let name = CStr::from_ptr(name).to_bytes();
        let metadata = fs::metadata(OsStr::from_bytes(name));
        let (Ok(metadata), Some(system)) = (metadata, (*file).pMethods.as_ref()) else { return ffi::SQLITE_CANTOPEN };
        let ours = sqlite3_io_methods {
            xRead: Some(read),
            xWrite: Some(write),
            xSync: Some(sync),
            xClose: Some(close),
            ..*system
        };
        let (first_seen, ours) = METHODS.get_or_init(|| (system, ours));
        if !ptr::eq(*first_seen, system) {
            return ffi::SQLITE_CANTOPEN;
        }
        let id = (metadata.dev(), metadata.ino());
        let database =
            name.strip_suffix(b"-wal").and_then(|name| WatchedFile::find(Path::new(OsStr::from_bytes(name))));
        let database = database.as_ref().map(Arc::downgrade).unwrap_or_default();
        let new = || Arc::new(WalChecksums { id, by_frame: Mutex::default(), database });
        layer_data::<Arc<WalChecksums>>(file).write(Arc::clone(OPEN_FILES.lock().entry(id).or_insert_with(new)));
        (*file).pMethods = ours;
    }
    ffi::SQLITE_OK
}

/// The `xClose` of a WAL file. The file's checksums are forgotten when its last connection closes it.
unsafe extern "C" fn close(file: *mut sqlite3_file) -> c_int {
    // SAFETY: `watch` has written the value, and SQLite closes a file once.
    let sums = unsafe { layer_data::<Arc<WalChecksums>>(file).read() };
    let mut open = OPEN_FILES.lock();
    // The last connection holds one reference, and the map the other.
    if Arc::strong_count(&sums) == 2 {
        open.remove(&sums.id);
    }
    // The reference is dropped under the lock, so that the next connection to close sees the right count.
    drop(sums);
    drop(open);
    // SAFETY: the argument is SQLite's, passed on unchanged.
    METHODS
        .get()
        .and_then(|(system, _)| system.xClose)
        .map_or(ffi::SQLITE_IOERR_CLOSE, |system_close| unsafe { system_close(file) })
}

/// Syncs as the system does.
unsafe extern "C" fn sync(file: *mut sqlite3_file, flags: c_int) -> c_int {
    let Some(system_sync) = METHODS.get().and_then(|(system, _)| system.xSync) else { return ffi::SQLITE_IOERR_FSYNC };
    let _wait = overdue::begin_for_database();
    // SAFETY: the arguments are SQLite's, passed on unchanged.
    unsafe { system_sync(file, flags) }
}

/// Reads as the system does, and checks a page. SQLite reads whole frames when it recovers the file, and checks these
/// itself.
unsafe extern "C" fn read(file: *mut sqlite3_file, to: *mut c_void, amount: c_int, offset: sqlite3_int64) -> c_int {
    let Some(system_read) = METHODS.get().and_then(|(system, _)| system.xRead) else { return ffi::SQLITE_IOERR_READ };
    let _wait = overdue::begin_for_database();
    // SAFETY: the arguments are SQLite's, passed on unchanged. The system fills the whole buffer, after a short read
    // with zeros.
    let (code, bytes, sums) = unsafe {
        let flushed = gather::flush(file.addr(), |bytes, offset| write_now(file, bytes, offset));
        let code = if flushed == ffi::SQLITE_OK { system_read(file, to, amount, offset) } else { flushed };
        if code != ffi::SQLITE_OK && code != ffi::SQLITE_IOERR_SHORT_READ {
            return code;
        }
        (
            code,
            slice::from_raw_parts(to.cast::<u8>(), usize::try_from(amount).unwrap_or(0)),
            &*layer_data::<Arc<WalChecksums>>(file),
        )
    };
    match frame_and_page(bytes, offset) {
        Some((frame, page)) if bytes.len() == FRAME_BYTES => sums.record(frame, page),
        Some((frame, page)) if sums.is_damaged(frame, page) => return Damage::Frame(frame + 1).report(),
        _ => {}
    }
    code
}

/// Writes through [`gather`] if there is room, and remembers the checksum of a page.
unsafe extern "C" fn write(
    file: *mut sqlite3_file,
    from: *const c_void,
    amount: c_int,
    offset: sqlite3_int64,
) -> c_int {
    let _wait = overdue::begin_for_database();
    // SAFETY: SQLite passes an open file and a buffer of this length.
    unsafe {
        let bytes = slice::from_raw_parts(from.cast::<u8>(), usize::try_from(amount).unwrap_or(0));
        let sums = &*layer_data::<Arc<WalChecksums>>(file);
        // A frame is not valid without its header, so a commit that is refused here leaves no commit frame.
        if let Some(frame) = frame_of_header(bytes, offset)
            && sums.database.upgrade().is_some_and(|database| !database.room().admits_frame(&frame))
        {
            return ffi::SQLITE_FULL;
        }
        if let Some((frame, page)) = frame_and_page(bytes, offset) {
            sums.record(frame, page);
        }
        gather::write(file.addr(), bytes, offset, |bytes, offset| write_now(file, bytes, offset))
    }
}

/// Writes as the system does.
///
/// # Safety
///
/// The file must be an open WAL.
unsafe fn write_now(file: *mut sqlite3_file, bytes: &[u8], offset: i64) -> c_int {
    let system_write = METHODS.get().and_then(|(system, _)| system.xWrite);
    let (Some(system_write), Ok(amount)) = (system_write, c_int::try_from(bytes.len())) else {
        return ffi::SQLITE_IOERR_WRITE;
    };
    // SAFETY: the file is open, and the buffer has this length.
    unsafe { quota::map_write_error(file, system_write(file, bytes.as_ptr().cast(), amount, offset)) }
}
