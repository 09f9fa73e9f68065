//! The library for `LD_PRELOAD`. It replaces the C library's functions with which RocksDB, SQLite and Rust's standard
//! library change files, and lets the [`Disk`] record and judge the calls in the host's data folder. Its own calls pass.
//!
//! Exporting a function under the C library's name is `unsafe`: each has the signature and the contract of the one that it
//! replaces on 64-bit Linux, and makes the same system call.

#![cfg(target_os = "linux")]

use std::{
    cell::Cell,
    ffi::{CStr, OsStr, c_char, c_int, c_long, c_uint, c_void},
    fs::{self, File},
    io::{self, Seek as _},
    mem::{self, ManuallyDrop},
    os::{fd::FromRawFd as _, unix::ffi::OsStrExt as _},
    path::{Path, PathBuf},
    sync::{LazyLock, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use libc::{AT_FDCWD, syscall};
use telegraft_disk::{Call, Change, DATA_VARIABLE, Disk, FileKind, Verdict};

/// How often a call that waits looks whether the disk has resumed.
const DELAY_STEP: Duration = Duration::from_millis(50);

static DISK: LazyLock<Option<Disk>> = LazyLock::new(|| Disk::of(Path::new(&std::env::var_os(DATA_VARIABLE)?)).ok());

thread_local! {
    /// Whether this thread's calls are those of the library itself.
    static IS_INSIDE: Cell<bool> = const { Cell::new(false) };
}

/// Makes a change and its record one step for the other threads.
fn lock() -> MutexGuard<'static, ()> {
    static LOCK: Mutex<()> = Mutex::new(());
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

/// Waits while the disk is slow or stalled for this call. Other threads go on, and under lockstep the time is simulated.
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
        let _alone = lock();
        let (verdict, metadata) = (disk.judge(kind, Call::Write)?, file.metadata()?);
        let bytes = if verdict == Verdict::Shorten { bytes.div_ceil(2) } else { bytes };
        // SAFETY: takes no pointer.
        let appends = unsafe { libc::fcntl(fd, libc::F_GETFL) } & libc::O_APPEND != 0;
        let offset = match offset {
            _ if appends => metadata.len(),
            Some(offset) => offset.cast_unsigned(),
            None => file.stream_position()?,
        };
        carry_out(verdict, || {
            disk.unsynced(&metadata)?.record(&file, Change::Write { offset, bytes: bytes as u64 })?;
            Ok(answer(real(bytes)))
        })
    })
}

/// Syncs a file. Other threads may change it meanwhile.
fn sync_file(fd: c_int, real: impl FnOnce() -> c_long) -> c_long {
    let Some((disk, kind, path, file)) = on_disk(fd) else { return real() };
    simulate(|| {
        wait(disk, Call::Sync, &path)?;
        let (metadata, alone) = (file.metadata()?, lock());
        let (verdict, position) = (disk.judge(kind, Call::Sync)?, disk.unsynced(&metadata)?.position());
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
        let (disk, path) = (DISK.as_ref()?, path.parent()?.canonicalize().ok()?.join(path.file_name()?));
        // The removal of a file that does not exist must not count as a hit.
        Some((disk, disk.kind(&path).filter(|_| call != Call::Remove || path.exists())?))
    };
    let Some((disk, kind)) = find() else { return real() };
    simulate(|| {
        let alone = lock();
        let verdict = disk.judge(kind, call)?;
        drop(alone);
        carry_out(verdict, || Ok(answer(real())))
    })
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
