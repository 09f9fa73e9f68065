//! A checksum in each page of a database file, so that a changed byte is an error and never a wrong row. SQLite has
//! none of its own, but can leave some bytes at the end of each page unused
//! (<https://www.sqlite.org/fileformat2.html#resbyte>). A layer over the system's files
//! (<https://www.sqlite.org/vfs.html>) fills them when a page is written, and checks them when it is read.
//!
//! | bytes of a page | what |
//! |---|---|
//! | 0 to 4,092 | SQLite's |
//! | 4,092 to 4,096 | CRC-32C of the page's number (8 bytes, little-endian, from 1) and the bytes before; little-endian |
//!
//! A file has checksums if its header says that pages have 4,096 bytes, 4 of them reserved. Other files pass unchanged.
//! The layer is the default of the process, so that no connection can write a page without its checksum. Pages in the
//! write-ahead log are checked by `wal`. Neither results nor charges depend on the layout of pages.
//!
//! The layer also reports the writes to a [`WatchedFile`] file, refuses those for which that has no
//! [room](crate::SpaceGuard), and reads the holes of an overlay from its image.

#![allow(
    unsafe_code,
    reason = "SQLite's interface to file systems is one of C functions; rusqlite has no safe form of it"
)]

mod gather;
mod journal_head;
mod layer;
mod quota;
mod temporary;
mod wal;

use std::{
    ffi::{CStr, OsStr, c_int, c_void},
    io::{self, Read},
    os::unix::ffi::OsStrExt as _,
    path::Path,
    ptr, slice,
    sync::{Arc, OnceLock},
};

use rusqlite::{
    Connection,
    ffi::{self, sqlite3_file, sqlite3_filename, sqlite3_int64, sqlite3_io_methods, sqlite3_vfs},
};
use telegraft_ports::{FaultKind, MachineFault, overdue};

use self::layer::{Damage, PAGE_BYTES, SYSTEM, SystemVfs, layer_data};
pub(crate) use self::{
    gather::GatherGuard,
    layer::{has_damage, take_damage},
};
use crate::{
    image::CHUNK_BYTES,
    watched::{WatchedFile, chunks_of},
};

const CHECKSUM_BYTES: usize = 4;

static METHODS: OnceLock<Methods> = OnceLock::new();

/// What this layer keeps about an open database file, in the file's [`layer_data`].
struct DatabaseFile {
    /// Whether its header was seen, and has room for checksums.
    has_checksums: bool,
    watched: Option<Arc<WatchedFile>>,
}

/// The I/O methods of database files.
struct Methods {
    system: &'static sqlite3_io_methods,
    ours: sqlite3_io_methods,
}

fn page_checksum(number: u64, content: &[u8]) -> [u8; CHECKSUM_BYTES] {
    crc32c::crc32c_append(crc32c::crc32c(&number.to_le_bytes()), content).to_le_bytes()
}

/// Gives each page of a whole database the checksum that fits its bytes. For tests of what else is checked.
pub fn seal(database: &mut [u8]) {
    for (page, number) in database.as_chunks_mut::<PAGE_BYTES>().0.iter_mut().zip(1..) {
        seal_page(number, page);
    }
}

/// Reads a whole database file that nothing writes, and returns the number of its first page that is missing or does
/// not fit its checksum. Finds none in a file without checksums. Calls `pause` after every 256 KiB.
///
/// # Errors
///
/// If the file cannot be read, or is shorter than a page.
pub fn first_damaged_page(mut file: impl Read, mut pause: impl FnMut()) -> io::Result<Option<u64>> {
    /// SQLite leaves out the page on which it takes its locks
    /// (<https://www.sqlite.org/fileformat2.html#the_lock_byte_page>).
    const LOCK_PAGE: u64 = (1 << 30) / PAGE_BYTES as u64 + 1;
    let mut page = [0; PAGE_BYTES];
    file.read_exact(&mut page)?;
    if !header_has_checksums(&page) {
        return Ok(None);
    }
    // The header has the number of pages at offset 28.
    let pages = page.get(28..).and_then(<[u8]>::first_chunk).map_or(0, |count| u32::from_be_bytes(*count));
    for number in 1..=u64::from(pages).max(1) {
        // The first page has been read above.
        if number > 1 {
            match file.read_exact(&mut page) {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(Some(number)),
                read => read?,
            }
        }
        if number != LOCK_PAGE
            && page.split_last_chunk().is_some_and(|(content, end)| page_checksum(number, content) != *end)
        {
            return Ok(Some(number));
        }
        if number.is_multiple_of(64) {
            pause();
        }
    }
    Ok(None)
}

/// Whether the header of a file says that its pages have checksums.
#[must_use]
pub fn header_has_checksums(header: &[u8]) -> bool {
    let Some(&[high, low, _, _, reserved]) = header.get(16..21) else { return false };
    usize::from(u16::from_be_bytes([high, low])) == PAGE_BYTES && usize::from(reserved) == CHECKSUM_BYTES
}

/// Gives a page of 4,096 bytes the checksum that fits its bytes and its number, from 1.
pub fn seal_page(number: u64, page: &mut [u8]) {
    if let Some((content, end)) = page.split_last_chunk_mut() {
        *end = page_checksum(number, content);
    }
}

/// Reserves room for a checksum in each page of a database that is still empty. Does nothing to a database that has
/// pages.
pub(crate) fn reserve(conn: &Connection) {
    let mut bytes = CHECKSUM_BYTES as c_int;
    // SAFETY: the handle is that of an open connection, which no other thread uses. SQLite reads and writes one number.
    unsafe {
        ffi::sqlite3_file_control(
            conn.handle(),
            c"main".as_ptr(),
            ffi::SQLITE_FCNTL_RESERVE_BYTES,
            (&raw mut bytes).cast(),
        );
    }
}

/// The query of a URI with which VACUUM INTO creates a file with checksums.
pub(crate) fn query_of_new_file() -> String {
    format!("?reserve={CHECKSUM_BYTES}")
}

/// Whether the pages of this connection's file have checksums.
#[must_use]
pub fn are_enabled(conn: &Connection) -> bool {
    test_database_file(conn, |file| file.has_checksums)
}

/// Whether this connection's writes would be reported to `watched`.
pub(crate) fn is_watched_by(conn: &Connection, watched: &Arc<WatchedFile>) -> bool {
    test_database_file(conn, |file| file.watched.as_ref().is_some_and(|own| Arc::ptr_eq(own, watched)))
}

/// Applies `test` to what this layer keeps about the connection's database file. Returns `false` if this layer has not
/// opened it.
fn test_database_file(conn: &Connection, test: impl FnOnce(&DatabaseFile) -> bool) -> bool {
    let mut file: *mut sqlite3_file = ptr::null_mut();
    // SAFETY: as in `reserve`. SQLite writes a pointer to its open file, which lives as long as the connection. A file
    // with our methods was opened by `open`.
    unsafe {
        ffi::sqlite3_file_control(
            conn.handle(),
            c"main".as_ptr(),
            ffi::SQLITE_FCNTL_FILE_POINTER,
            (&raw mut file).cast(),
        );
        let file_methods = file.as_ref().map(|file| file.pMethods);
        METHODS.get().is_some_and(|methods| file_methods == Some(&raw const methods.ours))
            && test(&*layer_data::<DatabaseFile>(file))
    }
}

/// Makes this layer the default for all connections that this process opens from now on. Opening a
/// [`Database`](crate::Database) does that too. Returns SQLite's code.
pub fn register() -> c_int {
    static REGISTERED: OnceLock<c_int> = OnceLock::new();
    // SAFETY: initializing more than once is allowed. The system's layer is never changed or freed, and is copied
    // whole. The copy keeps the private data that the system's functions look for, and lives forever, as registration
    // requires.
    *REGISTERED.get_or_init(|| unsafe {
        let code = ffi::sqlite3_initialize();
        if code != ffi::SQLITE_OK {
            return code;
        }
        let Some((system, system_open)) =
            ffi::sqlite3_vfs_find(ptr::null()).as_ref().and_then(|vfs| Some((vfs, vfs.xOpen?)))
        else {
            return ffi::SQLITE_NOTFOUND;
        };
        let file_bytes =
            (system.szOsFile.unsigned_abs() as usize).next_multiple_of(align_of::<Arc<wal::WalChecksums>>());
        SYSTEM.get_or_init(|| SystemVfs { open: system_open, file_bytes });
        let layer_file_bytes = (file_bytes + size_of::<DatabaseFile>()) as c_int;
        let name = c"telegraft-checksums".as_ptr();
        let ours = sqlite3_vfs {
            szOsFile: layer_file_bytes,
            zName: name,
            pNext: ptr::null_mut(),
            xOpen: Some(open),
            ..*system
        };
        ffi::sqlite3_vfs_register(Box::leak(Box::new(ours)), 1)
    })
}

/// Opens a file as the system does. Database files, their write-ahead logs and temporary files get our methods.
unsafe extern "C" fn open(
    vfs: *mut sqlite3_vfs,
    name: sqlite3_filename,
    file: *mut sqlite3_file,
    flags: c_int,
    out_flags: *mut c_int,
) -> c_int {
    let Some(SystemVfs { open: system_open, .. }) = SYSTEM.get() else { return ffi::SQLITE_CANTOPEN };
    // SAFETY: the arguments are SQLite's, passed on unchanged. An open file has its methods, which live forever. What
    // the system keeps about the file follows the pointer to them, and is not touched.
    unsafe {
        let code = system_open(vfs, name, file, flags, out_flags);
        if code == ffi::SQLITE_OK && flags & ffi::SQLITE_OPEN_WAL != 0 {
            return wal::watch(name, file);
        }
        if code == ffi::SQLITE_OK && flags & temporary::KINDS != 0 {
            temporary::watch(file, flags);
            return code;
        }
        if code != ffi::SQLITE_OK || flags & ffi::SQLITE_OPEN_MAIN_DB == 0 {
            return code;
        }
        let Some(system) = (*file).pMethods.as_ref() else { return ffi::SQLITE_CANTOPEN };
        let ours = sqlite3_io_methods {
            // Version 3 adds `xFetch`. With it, `mmap_size` would let SQLite read pages past their checksums and past
            // an overlay.
            iVersion: system.iVersion.min(2),
            xRead: Some(read),
            xWrite: Some(write),
            xSync: Some(sync),
            xClose: Some(close),
            xDeviceCharacteristics: Some(characteristics),
            ..*system
        };
        let methods = METHODS.get_or_init(|| Methods { system, ours });
        if !ptr::eq(methods.system, system) {
            // Our methods are a copy of the first set that was seen, and would be wrong for this file. SQLite closes
            // the file.
            return ffi::SQLITE_CANTOPEN;
        }
        // The target of VACUUM INTO gets pages before its header.
        let has_checksums = ffi::sqlite3_uri_int64(name, c"reserve".as_ptr(), 0) == CHECKSUM_BYTES as i64;
        let path = (!name.is_null()).then(|| Path::new(OsStr::from_bytes(CStr::from_ptr(name).to_bytes())));
        let watched = path.and_then(WatchedFile::find).inspect(|watched| watched.note_opened());
        layer_data::<DatabaseFile>(file).write(DatabaseFile { has_checksums, watched });
        (*file).pMethods = &raw const methods.ours;
        code
    }
}

/// The number of the page, from 1, if these bytes at this offset are a whole page of a file with checksums; otherwise
/// `None`. If the bytes are the file's header, this also learns from them whether the file has checksums.
///
/// # Safety
///
/// The file must have been opened as a database by [`open`].
unsafe fn checksummed_page_number(file: *mut sqlite3_file, bytes: &[u8], offset: i64) -> Option<u64> {
    // SAFETY: SQLite uses a file on one thread at a time.
    let has_checksums = unsafe { &mut (*layer_data::<DatabaseFile>(file)).has_checksums };
    *has_checksums |= offset == 0 && header_has_checksums(bytes);
    let is_page = *has_checksums && bytes.len() == PAGE_BYTES;
    is_page.then(|| offset.unsigned_abs() / PAGE_BYTES as u64 + 1)
}

unsafe extern "C" fn close(file: *mut sqlite3_file) -> c_int {
    let system_close = METHODS.get().and_then(|methods| methods.system.xClose);
    // SAFETY: `open` has written the value, and SQLite closes a file once. The argument is SQLite's, passed on
    // unchanged.
    unsafe {
        let _database_file = layer_data::<DatabaseFile>(file).read();
        system_close.map_or(ffi::SQLITE_IOERR_CLOSE, |system_close| system_close(file))
    }
}

/// SQLite's code for an image that cannot be read.
fn image_error_code(fault: &MachineFault) -> c_int {
    if fault.kind == FaultKind::Damaged { ffi::SQLITE_CORRUPT } else { ffi::SQLITE_IOERR_READ }
}

/// Records a write that is about to be made, and returns SQLite's code. Refuses the write if the disk has no room for
/// it. The first write to a chunk of an overlay copies that chunk from the image with `write`, because the whole chunk
/// is then read from the file.
fn before_write(watched: &WatchedFile, offset: u64, bytes: usize, write: impl Fn(&[u8], i64) -> c_int) -> c_int {
    if !watched.room().admits_page(offset, bytes as u64, watched.base().is_some()) {
        return ffi::SQLITE_FULL;
    }
    for number in chunks_of(offset, bytes) {
        let code = match watched.image_for_chunk(number).map(|base| base.chunk(number)) {
            Some(Ok(chunk)) => write(&chunk, number as i64 * CHUNK_BYTES as i64),
            Some(Err(fault)) => image_error_code(&fault),
            None => ffi::SQLITE_OK,
        };
        if code != ffi::SQLITE_OK {
            return code;
        }
        watched.record(number);
    }
    ffi::SQLITE_OK
}

/// Syncs as the system does.
unsafe extern "C" fn sync(file: *mut sqlite3_file, flags: c_int) -> c_int {
    let Some(system_sync) = METHODS.get().and_then(|methods| methods.system.xSync) else {
        return ffi::SQLITE_IOERR_FSYNC;
    };
    let _wait = overdue::begin_for_database();
    // SAFETY: the arguments are SQLite's, passed on unchanged.
    unsafe { system_sync(file, flags) }
}

/// Reads as the system does, or from an overlay's image, and checks a page. A page beyond the file's end counts as
/// damaged too, because SQLite would take it for zeros.
unsafe extern "C" fn read(file: *mut sqlite3_file, to: *mut c_void, amount: c_int, offset: sqlite3_int64) -> c_int {
    let Some(system_read) = METHODS.get().and_then(|methods| methods.system.xRead) else {
        return ffi::SQLITE_IOERR_READ;
    };
    let _wait = overdue::begin_for_database();
    // SAFETY: the arguments are SQLite's, passed on unchanged. The system fills the whole buffer, after a short read
    // with zeros.
    let (code, bytes, number) = unsafe {
        let watched = (*layer_data::<DatabaseFile>(file)).watched.as_deref();
        let start = offset.unsigned_abs();
        let code = match watched.and_then(|watched| watched.image_for_chunk(chunks_of(start, 0).start)) {
            Some(base) => {
                let length = usize::try_from(amount).unwrap_or(0);
                to.cast::<u8>().write_bytes(0, length);
                let image_bytes = base.bytes().saturating_sub(start).min(length as u64) as usize;
                let read = base.read(start, slice::from_raw_parts_mut(to.cast(), image_bytes));
                read.map_or_else(|fault| image_error_code(&fault), |()| ffi::SQLITE_OK)
            }
            None => system_read(file, to, amount, offset),
        };
        if code != ffi::SQLITE_OK && code != ffi::SQLITE_IOERR_SHORT_READ {
            return code;
        }
        let bytes = slice::from_raw_parts(to.cast::<u8>(), usize::try_from(amount).unwrap_or(0));
        (code, bytes, checksummed_page_number(file, bytes, offset))
    };
    match number.zip(bytes.split_last_chunk()) {
        Some((number, (content, stored))) if page_checksum(number, content) != *stored => Damage::Page(number).report(),
        _ => code,
    }
}

/// Writes as the system does; a page with its checksum.
unsafe extern "C" fn write(
    file: *mut sqlite3_file,
    from: *const c_void,
    amount: c_int,
    offset: sqlite3_int64,
) -> c_int {
    let Some(system_write) = METHODS.get().and_then(|methods| methods.system.xWrite) else {
        return ffi::SQLITE_IOERR_WRITE;
    };
    let _wait = overdue::begin_for_database();
    // SAFETY: SQLite passes an open file and a buffer of this length. The copy has the same length.
    unsafe {
        let bytes = slice::from_raw_parts(from.cast::<u8>(), usize::try_from(amount).unwrap_or(0));
        let write = |bytes: &[u8], at| {
            quota::map_write_error(file, system_write(file, bytes.as_ptr().cast(), bytes.len() as c_int, at))
        };
        if let Some(watched) = &(*layer_data::<DatabaseFile>(file)).watched {
            let code = before_write(watched, offset.unsigned_abs(), bytes.len(), write);
            if code != ffi::SQLITE_OK {
                return code;
            }
        }
        match checksummed_page_number(file, bytes, offset).zip(<[u8; PAGE_BYTES]>::try_from(bytes).ok()) {
            Some((number, mut page)) => {
                seal_page(number, &mut page);
                write(&page, offset)
            }
            None => write(bytes, offset),
        }
    }
}

/// The characteristics that the system reports for a file, but without the ability to read parts of pages. SQLite would
/// read long values in that way, and no checksum can be checked on a part of a page.
unsafe extern "C" fn characteristics(file: *mut sqlite3_file) -> c_int {
    let system = METHODS.get().and_then(|methods| methods.system.xDeviceCharacteristics);
    // SAFETY: the argument is SQLite's, passed on unchanged.
    system.map_or(0, |system| unsafe { system(file) }) & !ffi::SQLITE_IOCAP_SUBPAGE_READ
}
