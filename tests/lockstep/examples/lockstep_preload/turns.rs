//! The turn: which thread may run, and how it passes to a thread of any process. Only the thread that has it uses the
//! schedule. `main.rs` says why the code is `unsafe`.

use std::{
    cell::Cell,
    env,
    ffi::{c_int, c_long},
    fs::File,
    os::fd::AsRawFd as _,
    ptr,
    sync::atomic::{
        AtomicI32, AtomicPtr, AtomicU32,
        Ordering::{Acquire, Relaxed, Release},
    },
};

use telegraft_lockstep::{FILE_BYTES, FILE_VARIABLE, SEED_VARIABLE, Schedule, THREADS_MAX, Wait};

#[repr(C)]
struct Shared {
    schedule: Schedule,
    /// For each thread, 1 from when it gets the turn until it has noticed.
    signs: [AtomicU32; THREADS_MAX],
    /// The id of the process that has the turn.
    running: AtomicI32,
}

const _: () = assert!(size_of::<Shared>() == FILE_BYTES);

static SHARED: AtomicPtr<Shared> = AtomicPtr::new(ptr::null_mut());

thread_local! {
    /// This thread's place in the schedule. It has none before the library is loaded, and in the last moments of its
    /// life.
    static PLACE: Cell<Option<usize>> = const { Cell::new(None) };
}

#[used]
#[unsafe(link_section = ".init_array")]
static AT_LOAD: extern "C" fn() = load;

/// Maps the shared file, and joins the run. A failure ends the process, so that nothing runs outside of the simulation.
extern "C" fn load() {
    let file = env::var_os(FILE_VARIABLE).and_then(|path| File::options().read(true).write(true).open(path).ok());
    let file = file.unwrap_or_else(|| panic!("{FILE_VARIABLE} names no file"));
    // SAFETY: the file has these bytes, which are zeros or a schedule, and the mapping is never removed.
    unsafe {
        let access = libc::PROT_READ | libc::PROT_WRITE;
        let mapped = libc::mmap(ptr::null_mut(), FILE_BYTES, access, libc::MAP_SHARED, file.as_raw_fd(), 0);
        assert!(mapped != libc::MAP_FAILED, "the shared file cannot be mapped");
        SHARED.store(mapped.cast(), Relaxed);
        libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL);
    }
    drop(file);
    let pid = std::process::id().cast_signed();
    if schedule(|schedule| schedule.processes[0].pid == 0) {
        let seed = variable(SEED_VARIABLE).unwrap_or_else(|| panic!("{SEED_VARIABLE} is no number"));
        schedule(|schedule| *schedule = Schedule::new(seed, pid));
        PLACE.set(Some(0));
        // Libraries hash addresses, so the children get the same ones in each run, unless a container refuses that.
        // SAFETY: takes no pointer.
        unsafe { libc::personality(libc::ADDR_NO_RANDOMIZE as _) };
    } else {
        // The parent has lent its turn, and waits for it.
        let (parent, own) = schedule(|schedule| {
            // SAFETY: takes no pointer.
            let own = schedule.add_process(pid, unsafe { libc::getppid() });
            (schedule.starting, own.unwrap_or_else(|| panic!("too many processes")))
        });
        clear_sign(own);
        give(parent);
        enter(own);
    }
}

/// The value of an environment variable.
pub fn variable<T: std::str::FromStr>(name: &str) -> Option<T> {
    env::var(name).ok()?.parse().ok()
}

/// Whether this thread belongs to the run. It then has the turn.
pub fn is_simulated() -> bool {
    PLACE.get().is_some()
}

/// This thread's place in the schedule.
pub fn place() -> Option<usize> {
    PLACE.get()
}

/// Uses the schedule. The caller must have the turn, and `work` must not wait.
pub fn schedule<T>(work: impl FnOnce(&mut Schedule) -> T) -> T {
    // SAFETY: no other thread of any process uses it, and the signs order the threads' accesses.
    work(unsafe { &mut (*SHARED.load(Relaxed)).schedule })
}

fn sign(place: usize) -> &'static AtomicU32 {
    // SAFETY: the mapping stays, and the signs are only used atomically.
    unsafe { &(*SHARED.load(Relaxed)).signs[place] }
}

/// Makes a system call. The C library's function takes up to six arguments, and ignores those that a call does not
/// have.
pub unsafe fn system_call(number: c_long, [a, b, c, d, e, f]: [c_long; 6]) -> c_long {
    // SAFETY: the caller's arguments fit the call.
    unsafe {
        real!(syscall(c_long, c_long, c_long, c_long, c_long, c_long, c_long) -> c_long)(number, a, b, c, d, e, f)
    }
}

fn futex(word: &AtomicU32, operation: c_int, value: c_long) {
    // SAFETY: the word is valid, and there is no time limit.
    unsafe { system_call(libc::SYS_futex, [word.as_ptr() as c_long, operation.into(), value, 0, 0, 0]) };
}

/// Prepares a place for a new thread.
pub fn clear_sign(place: usize) {
    sign(place).store(0, Relaxed);
}

/// Lets the thread at this place continue.
pub fn give(place: usize) {
    sign(place).store(1, Release);
    // A dying thread that had this place may still wait there too.
    futex(sign(place), libc::FUTEX_WAKE, c_int::MAX.into());
}

/// Blocks until another thread lets the one at this place continue.
pub fn take(place: usize) {
    while sign(place).swap(0, Acquire) == 0 {
        futex(sign(place), libc::FUTEX_WAIT, 0);
    }
}

/// Makes this thread the one at `place`, and waits for its first turn.
pub fn enter(place: usize) {
    take(place);
    PLACE.set(Some(place));
}

/// Ends this thread's part in the run.
pub fn leave() {
    if let Some(place) = PLACE.take() {
        schedule(|schedule| schedule.remove_thread(place));
        give(next_turn());
    }
}

/// Chooses the thread that runs next.
pub fn next_turn() -> usize {
    let next = schedule(Schedule::next_turn).unwrap_or_else(|| panic!("all threads of all processes wait forever"));
    running().store(schedule(|schedule| schedule.processes[schedule.running_process()].pid), Release);
    next
}

/// The id of the process that has the turn. Any thread may read it.
pub fn running() -> &'static AtomicI32 {
    // SAFETY: the mapping stays, and this word is only used atomically.
    unsafe { &(*SHARED.load(Relaxed)).running }
}

/// Lets other threads run. Returns `false` if the deadline has ended the wait.
pub fn wait(wait: Wait, deadline_ns: Option<u64>) -> bool {
    let Some(own) = PLACE.get() else { return true };
    schedule(|schedule| schedule.wait(wait, deadline_ns));
    let next = next_turn();
    if next != own {
        give(next);
        take(own);
    }
    let (was_woken, signal) = schedule(|schedule| {
        let process = schedule.running_process();
        (schedule.was_woken(), std::mem::take(&mut schedule.processes[process].signal))
    });
    if signal != 0 {
        // SAFETY: takes no pointer.
        unsafe { libc::raise(signal) };
    }
    was_woken
}

/// The simulated time after so many nanoseconds.
pub fn after(ns: u64) -> u64 {
    schedule(|schedule| schedule.now_ns().saturating_add(ns))
}

/// Lets so many nanoseconds pass.
pub fn sleep(ns: u64) {
    if is_simulated() {
        let deadline_ns = after(ns);
        while wait(Wait::Time, Some(deadline_ns)) {}
    }
}

/// Fails as a function of the C library does.
pub fn fail(errno: c_int) -> c_int {
    // SAFETY: the C library gives each thread a valid place for its `errno`.
    unsafe { *libc::__errno_location() = errno };
    -1
}

/// Runs `work`, and then restores `errno`.
pub fn keeping_errno(work: impl FnOnce()) {
    let errno = std::io::Error::last_os_error().raw_os_error().unwrap_or_default();
    work();
    fail(errno);
}
