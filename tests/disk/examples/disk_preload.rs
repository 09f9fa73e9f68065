//! The library for `LD_PRELOAD`. It replaces the C library's functions with which RocksDB, SQLite and Rust's standard
//! library change files or measure free space, and lets the [`Disk`] record and judge the calls in the host's data
//! folder. Its own calls pass.
//!
//! Exporting a function under the C library's name is `unsafe`: each has the signature and the contract of the one that
//! it replaces on 64-bit Linux, and makes the same system call.

#![cfg(target_os = "linux")]

use std::{
    cell::Cell,
    ffi::{CStr, OsStr, c_char, c_int, c_long, c_uint, c_void},
    fs::{self, File, Metadata},
    io::{self, Seek as _},
    mem::{self, ManuallyDrop},
    os::{fd::FromRawFd as _, unix::ffi::OsStrExt as _},
    path::{Path, PathBuf},
    sync::{LazyLock, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use libc::{AT_FDCWD, syscall};
use telegraft_disk::{
    BLOCK_BYTES, Call, Change, DATA_VARIABLE, Disk, FILE_SYSTEM_ID, FileKind, Verdict, file_bytes, writable_bytes,
};

/// How often a call that waits looks whether the disk has resumed.
const DELAY_STEP: Duration = Duration::from_millis(50);

static DISK: LazyLock<Option<Disk>> = LazyLock::new(|| Disk::of(Path::new(&std::env::var_os(DATA_VARIABLE)?)).ok());

thread_local! {
    /// Whether this thread's calls are those of the library itself.
    static IS_INSIDE: Cell<bool> = const { Cell::new(false) };
}

/// What the host's files take of a disk that has a capacity. Measuring that for each write would be slow.
struct Usage {
    /// The last measurement plus the growth since then. Removals are not subtracted, so it is never too small.
    bytes_max: Option<u64>,
}

impl Usage {
    fn measure(&mut self, disk: &Disk) -> u64 {
        *self.bytes_max.insert(disk.used_bytes())
    }

    /// How many of a write's bytes fit on the disk.
    fn fitting_bytes(&mut self, disk: &Disk, file: &Metadata, offset: u64, bytes: usize) -> io::Result<usize> {
        let Some(capacity) = disk.capacity()? else {
            self.bytes_max = None;
            return Ok(bytes);
        };
        let fitting_with = |used_bytes| {
            let writable = writable_bytes(file, offset, capacity.saturating_sub(used_bytes));
            bytes.min(usize::try_from(writable).unwrap_or(usize::MAX))
        };
        if self.bytes_max.is_some_and(|used_bytes| fitting_with(used_bytes) == bytes) {
            return Ok(bytes);
        }
        Ok(fitting_with(self.measure(disk)))
    }

    /// Adds the growth of a file since it had the metadata `before`.
    fn add_growth(&mut self, file: &File, before: &Metadata) -> io::Result<()> {
        if let Some(bytes_max) = &mut self.bytes_max {
            *bytes_max += file_bytes(&file.metadata()?).saturating_sub(file_bytes(before));
        }
        Ok(())
    }
}

/// Makes a change and its record one step for the other threads.
fn lock() -> MutexGuard<'static, Usage> {
    static LOCK: Mutex<Usage> = Mutex::new(Usage { bytes_max: None });
    LOCK.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The result of a call for the host: a number, or an `errno`.
type Answer = Result<c_long, c_int>;

fn answer(returned: c_long) -> Answer {
    if returned < 0 { Err(io::Error::last_os_error().raw_os_error().unwrap_or(libc::EIO)) } else { Ok(returned) }
}

/// Returns an answer as C does. A failure of the simulation itself ends the host, so that no test takes it for a
/// simulated one.
fn simulate(call: impl FnOnce() -> io::Result<Answer>) -> c_long {
    let was_inside = IS_INSIDE.replace(true);
    let answer = call().unwrap_or_else(|error| panic!("the simulated disk cannot keep its state: {error}"));
    IS_INSIDE.set(was_inside);
    answer.unwrap_or_else(|errno| {
        // SAFETY: the C library gives each thread a valid place for its `errno`.
        unsafe { *libc::__errno_location() = errno };
        -1
    })
}

/// Makes a call, or what the verdict has instead of it.
fn carry_out(verdict: Verdict, call: impl FnOnce() -> io::Result<Answer>) -> io::Result<Answer> {
    let answer = match verdict {
        Verdict::Proceed | Verdict::Shorten | Verdict::KillAfter => call()?,
        Verdict::Ignore | Verdict::KillBefore => Ok(0),
        Verdict::Fail(errno) => Err(errno),
    };
    if matches!(verdict, Verdict::KillBefore | Verdict::KillAfter) {
        // SAFETY: takes no pointer, and ends the process.
        unsafe { libc::raise(libc::SIGKILL) };
    }
    Ok(answer)
}

/// Waits while the disk is slow or stalled for this call. Other threads go on, and under lockstep the time is
/// simulated.
fn wait(disk: &Disk, call: Call, path: &Path) -> io::Result<()> {
    let mut waited = Duration::ZERO;
    loop {
        let step = disk.delay(call, path)?.saturating_sub(waited).min(DELAY_STEP);
        if step.is_zero() {
            return Ok(());
        }
        std::thread::sleep(step);
        waited += step;
    }
}

/// The file or folder of a descriptor, if it is on the disk.
fn on_disk(fd: c_int) -> Option<(&'static Disk, FileKind, PathBuf, ManuallyDrop<File>)> {
    if IS_INSIDE.get() {
        return None;
    }
    // SAFETY: `stat` has only integers, and `fstat` writes only to it. If that fails, its mode stays 0.
    let format = unsafe {
        let mut status: libc::stat = mem::zeroed();
        libc::fstat(fd, &raw mut status);
        status.st_mode & libc::S_IFMT
    };
    // Signal handlers write to sockets and pipes, so nothing is allocated for those.
    if format != libc::S_IFREG && format != libc::S_IFDIR {
        return None;
    }
    let disk = DISK.as_ref()?;
    let path = fs::read_link(format!("/proc/self/fd/{fd}")).ok()?;
    let kind = disk.kind(&path)?;
    // SAFETY: the descriptor is open during the host's call, and is not closed here.
    let file = ManuallyDrop::new(unsafe { File::from_raw_fd(fd) });
    Some((disk, if format == libc::S_IFDIR { FileKind::Folder } else { kind }, path, file))
}

/// Writes at an offset, or at the file's position. `real` gets the number of bytes, which is at most `bytes`.
fn write_file(fd: c_int, offset: Option<i64>, bytes: usize, real: impl FnOnce(usize) -> c_long) -> c_long {
    let Some((disk, kind, path, mut file)) = on_disk(fd) else { return real(bytes) };
    simulate(|| {
        wait(disk, Call::Write, &path)?;
        let mut usage = lock();
        let verdict = disk.judge(kind, Call::Write)?;
        let metadata = file.metadata()?;
        let bytes = if verdict == Verdict::Shorten { bytes.div_ceil(2) } else { bytes };
        // SAFETY: takes no pointer.
        let appends = unsafe { libc::fcntl(fd, libc::F_GETFL) } & libc::O_APPEND != 0;
        let offset = match offset {
            _ if appends => metadata.len(),
            Some(offset) => offset.cast_unsigned(),
            None => file.stream_position()?,
        };
        let fitting_bytes =
            if disk.takes_space(&path) { usage.fitting_bytes(disk, &metadata, offset, bytes)? } else { bytes };
        carry_out(verdict, || {
            // Like a real disk, this one stores the part of a write that fits, and fails when the rest is sent.
            if fitting_bytes == 0 && bytes > 0 {
                disk.note_refused_write()?;
                return Ok(Err(libc::ENOSPC));
            }
            disk.unsynced(&metadata)?.record(&file, Change::Write { offset, bytes: fitting_bytes as u64 })?;
            let answer = answer(real(fitting_bytes));
            usage.add_growth(&file, &metadata)?;
            Ok(answer)
        })
    })
}

/// Syncs a file. Other threads may change it meanwhile.
fn sync_file(fd: c_int, real: impl FnOnce() -> c_long) -> c_long {
    let Some((disk, kind, path, file)) = on_disk(fd) else { return real() };
    simulate(|| {
        wait(disk, Call::Sync, &path)?;
        let metadata = file.metadata()?;
        let alone = lock();
        let verdict = disk.judge(kind, Call::Sync)?;
        let position = disk.unsynced(&metadata)?.position();
        drop(alone);
        carry_out(verdict, || {
            let answer = answer(real());
            if answer.is_ok() {
                let _alone = lock();
                disk.unsynced(&metadata)?.synced(position)?;
            }
            Ok(answer)
        })
    })
}

/// Gives a file the name `name`, which is relative to `folder`, or removes this name.
fn change_name(call: Call, folder: c_int, name: &CStr, real: impl FnOnce() -> c_long) -> c_long {
    let find = || {
        let folder = if folder == AT_FDCWD { ".".to_owned() } else { format!("/proc/self/fd/{folder}") };
        let path = PathBuf::from(folder).join(OsStr::from_bytes(name.to_bytes()));
        let disk = DISK.as_ref()?;
        let path = path.parent()?.canonicalize().ok()?.join(path.file_name()?);
        // The removal of a file that does not exist must not count as a hit.
        let kind = disk.kind(&path)?;
        (call != Call::Remove || path.exists()).then_some((disk, kind))
    };
    let Some((disk, kind)) = find() else { return real() };
    simulate(|| {
        let alone = lock();
        let verdict = disk.judge(kind, call)?;
        drop(alone);
        carry_out(verdict, || Ok(answer(real())))
    })
}

/// Puts the capacity and the free space into the real disk's description, if `path` is on a disk that has a capacity.
fn describe_space(path: &Path, description: &mut libc::statvfs) -> io::Result<()> {
    let Some(disk) = DISK.as_ref() else { return Ok(()) };
    let Some(capacity) = disk.capacity()? else { return Ok(()) };
    if path.canonicalize().is_ok_and(|path| disk.takes_space(&path)) {
        let free_blocks = capacity.saturating_sub(lock().measure(disk)) / BLOCK_BYTES;
        description.f_fsid = FILE_SYSTEM_ID;
        description.f_frsize = BLOCK_BYTES;
        description.f_bsize = BLOCK_BYTES;
        description.f_blocks = capacity / BLOCK_BYTES;
        description.f_bfree = free_blocks;
        description.f_bavail = free_blocks;
    }
    Ok(())
}

#[unsafe(no_mangle)]
unsafe extern "C" fn statvfs(path: *const c_char, description: *mut libc::statvfs) -> c_int {
    // SAFETY: the caller's path is a C string, and its place is valid. On 64-bit Linux, `statvfs64` is the same
    // function.
    unsafe {
        if libc::statvfs64(path, description.cast()) != 0 {
            return -1;
        }
        let path = Path::new(OsStr::from_bytes(CStr::from_ptr(path).to_bytes()));
        simulate(|| describe_space(path, &mut *description).map(|()| Ok(0))) as c_int
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn write(fd: c_int, data: *const c_void, bytes: usize) -> isize {
    // SAFETY: the caller's buffer has at least these bytes.
    write_file(fd, None, bytes, |bytes| unsafe { syscall(libc::SYS_write, fd, data, bytes) }) as isize
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pwrite(fd: c_int, data: *const c_void, bytes: usize, offset: i64) -> isize {
    // SAFETY: the caller's buffer has at least these bytes.
    write_file(fd, Some(offset), bytes, |bytes| unsafe { syscall(libc::SYS_pwrite64, fd, data, bytes, offset) })
        as isize
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pwrite64(fd: c_int, data: *const c_void, bytes: usize, offset: i64) -> isize {
    // SAFETY: the same contract.
    unsafe { pwrite(fd, data, bytes, offset) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn copy_file_range(
    from: c_int,
    from_offset: *mut i64,
    to: c_int,
    to_offset: *mut i64,
    bytes: usize,
    flags: c_uint,
) -> isize {
    // SAFETY: the caller's offsets are null or valid.
    unsafe {
        let real = |bytes: usize| syscall(libc::SYS_copy_file_range, from, from_offset, to, to_offset, bytes, flags);
        write_file(to, to_offset.as_ref().copied(), bytes, real) as isize
    }
}

#[unsafe(no_mangle)]
extern "C" fn ftruncate(fd: c_int, length: i64) -> c_int {
    // SAFETY: takes no pointer.
    let real = || unsafe { syscall(libc::SYS_ftruncate, fd, length) };
    let Some((disk, kind, _, file)) = on_disk(fd) else { return real() as c_int };
    simulate(|| {
        let _alone = lock();
        carry_out(disk.judge(kind, Call::Truncate)?, || {
            disk.unsynced(&file.metadata()?)?.record(&file, Change::Truncate { length: length.cast_unsigned() })?;
            Ok(answer(real()))
        })
    }) as c_int
}

#[unsafe(no_mangle)]
extern "C" fn ftruncate64(fd: c_int, length: i64) -> c_int {
    ftruncate(fd, length)
}

#[unsafe(no_mangle)]
extern "C" fn fsync(fd: c_int) -> c_int {
    // SAFETY: takes no pointer.
    sync_file(fd, || unsafe { syscall(libc::SYS_fsync, fd) }) as c_int
}

#[unsafe(no_mangle)]
extern "C" fn fdatasync(fd: c_int) -> c_int {
    // SAFETY: takes no pointer.
    sync_file(fd, || unsafe { syscall(libc::SYS_fdatasync, fd) }) as c_int
}

#[unsafe(no_mangle)]
unsafe extern "C" fn rename(from: *const c_char, to: *const c_char) -> c_int {
    // SAFETY: the caller's names are C strings.
    unsafe {
        let real = || libc::renameat(AT_FDCWD, from, AT_FDCWD, to).into();
        change_name(Call::Rename, AT_FDCWD, CStr::from_ptr(to), real) as c_int
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn unlinkat(folder: c_int, name: *const c_char, flags: c_int) -> c_int {
    // SAFETY: the caller's name is a C string.
    unsafe {
        let real = || syscall(libc::SYS_unlinkat, folder, name, flags);
        change_name(Call::Remove, folder, CStr::from_ptr(name), real) as c_int
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn unlink(name: *const c_char) -> c_int {
    // SAFETY: the same contract.
    unsafe { unlinkat(AT_FDCWD, name, 0) }
}
