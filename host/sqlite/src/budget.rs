//! A bound on the memory of a statement that decides nothing replicated. Steps do not bound it: one step can copy a long value
//! into each column, or load a row of each part of a sort. So SQLite allocates through a layer over its own allocator
//! (<https://www.sqlite.org/c3ref/mem_methods.html>), which counts only on a thread that has a budget.

use std::{
    cell::Cell,
    ffi::{c_int, c_void},
    mem::MaybeUninit,
    ptr,
    sync::OnceLock,
};

use rusqlite::ffi::{self, sqlite3_mem_methods};

use crate::answer::sqlite_error;

/// What a thread may still allocate.
#[derive(Clone, Copy)]
struct Budget {
    /// Negative only by what was not refused.
    bytes_left: i64,
    /// Whether an allocation that does not fit fails.
    refuses: bool,
    was_exceeded: bool,
}

thread_local! {
    /// SQLite works in the thread that calls it, and its connections share no memory.
    static BUDGET: Cell<Option<Budget>> = const { Cell::new(None) };
}

/// SQLite's own allocator.
struct System {
    malloc: unsafe extern "C" fn(c_int) -> *mut c_void,
    realloc: unsafe extern "C" fn(*mut c_void, c_int) -> *mut c_void,
    free: unsafe extern "C" fn(*mut c_void),
    size: unsafe extern "C" fn(*mut c_void) -> c_int,
}

static SYSTEM: OnceLock<System> = OnceLock::new();

/// Installs the layer, without which [`Database::within_memory`](crate::Database::within_memory) does not see SQLite's memory.
/// Must be called before anything else of this process uses SQLite.
#[allow(
    unsafe_code,
    reason = "SQLite's interface to allocators is one of C functions; rusqlite has no safe form of it"
)]
pub fn enable_memory_budgets() {
    let mut theirs = MaybeUninit::<sqlite3_mem_methods>::uninit();
    // SAFETY: no other thread uses SQLite yet, and once it is initialized, it refuses both calls. The first one fills the
    // structure if it succeeds, and the second one copies it. (<https://www.sqlite.org/c3ref/config.html>)
    unsafe {
        if ffi::sqlite3_config(ffi::SQLITE_CONFIG_GETMALLOC, theirs.as_mut_ptr()) != ffi::SQLITE_OK {
            return;
        }
        let theirs = theirs.assume_init();
        let system = || {
            let (malloc, realloc, free, size) = (theirs.xMalloc?, theirs.xRealloc?, theirs.xFree?, theirs.xSize?);
            SYSTEM.set(System { malloc, realloc, free, size }).ok()
        };
        if system().is_some() {
            let ours =
                sqlite3_mem_methods { xMalloc: Some(malloc), xRealloc: Some(realloc), xFree: Some(free), ..theirs };
            ffi::sqlite3_config(ffi::SQLITE_CONFIG_MALLOC, &raw const ours);
        }
    }
}

/// Calls `run` with a budget. Also returns whether it has wanted more.
pub(crate) fn within<T>(bytes: u32, run: impl FnOnce() -> T) -> (T, bool) {
    /// Ends the budget, also in a panic.
    struct End;
    impl Drop for End {
        fn drop(&mut self) {
            BUDGET.set(None);
        }
    }
    BUDGET.set(Some(Budget { bytes_left: bytes.into(), refuses: true, was_exceeded: false }));
    let _end = End;
    let result = run();
    (result, BUDGET.get().is_some_and(|budget| budget.was_exceeded))
}

/// Calls `run`, which reads a few of SQLite's values, and fails afterwards if the budget is exceeded. Reading may allocate, and
/// rusqlite panics if that is refused.
pub(crate) fn unrefused<T>(run: impl FnOnce() -> rusqlite::Result<T>) -> rusqlite::Result<T> {
    let Some(before) = BUDGET.get() else { return run() };
    BUDGET.set(Some(Budget { refuses: false, ..before }));
    let result = run();
    let after = BUDGET.get().unwrap_or(before);
    let is_over = after.bytes_left < 0;
    BUDGET.set(Some(Budget { refuses: before.refuses, was_exceeded: after.was_exceeded || is_over, ..after }));
    if is_over { Err(sqlite_error(ffi::SQLITE_NOMEM)) } else { result }
}

/// Memory that a function keeps between its calls. It counts until this is dropped.
#[derive(Default)]
pub(crate) struct Held(i64);

impl Held {
    pub(crate) fn set(&mut self, bytes: usize) {
        let bytes = i64::try_from(bytes).unwrap_or(i64::MAX);
        count(bytes - std::mem::replace(&mut self.0, bytes));
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        count(-self.0);
    }
}

fn count(bytes: i64) {
    BUDGET.set(BUDGET.get().map(|budget| Budget { bytes_left: budget.bytes_left.saturating_sub(bytes), ..budget }));
}

/// Has `allocate` replace a block, which may be null, by one of `bytes`, unless that exceeds the budget.
///
/// # Safety
///
/// `old` is null or a block of the system's allocator, and so is the result of `allocate`.
#[allow(unsafe_code, reason = "see `enable_memory_budgets`")]
unsafe fn replace(old: *mut c_void, bytes: c_int, allocate: impl FnOnce(&System) -> *mut c_void) -> *mut c_void {
    let Some(system) = SYSTEM.get() else { return ptr::null_mut() };
    let Some(budget) = BUDGET.get() else { return allocate(system) };
    // SAFETY: the caller ensures that it is such a block. It is measured before it is freed.
    let size = |block: *mut c_void| if block.is_null() { 0 } else { i64::from(unsafe { (system.size)(block) }) };
    let old_bytes = size(old);
    if budget.refuses && i64::from(bytes) - old_bytes > budget.bytes_left.max(0) {
        BUDGET.set(Some(Budget { was_exceeded: true, ..budget }));
        return ptr::null_mut();
    }
    let new = allocate(system);
    if !new.is_null() {
        count(size(new) - old_bytes);
    }
    new
}

#[allow(unsafe_code, reason = "see `enable_memory_budgets`")]
unsafe extern "C" fn malloc(bytes: c_int) -> *mut c_void {
    // SAFETY: the argument is SQLite's, passed on unchanged.
    unsafe { replace(ptr::null_mut(), bytes, |system| (system.malloc)(bytes)) }
}

#[allow(unsafe_code, reason = "see `enable_memory_budgets`")]
unsafe extern "C" fn realloc(block: *mut c_void, bytes: c_int) -> *mut c_void {
    // SAFETY: the arguments are SQLite's, passed on unchanged.
    unsafe { replace(block, bytes, |system| (system.realloc)(block, bytes)) }
}

#[allow(unsafe_code, reason = "see `enable_memory_budgets`")]
unsafe extern "C" fn free(block: *mut c_void) {
    let Some(system) = SYSTEM.get() else { return };
    // SAFETY: SQLite passes a block of the system's allocator, and never null.
    unsafe {
        if BUDGET.get().is_some() {
            count(-i64::from((system.size)(block)));
        }
        (system.free)(block);
    }
}
