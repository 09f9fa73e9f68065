//! The bounds on the memory of a statement. Steps do not bound it: one step can copy a long value into each column, or
//! load a row of each part of a sort. So SQLite allocates through a layer over its own allocator
//! (<https://www.sqlite.org/c3ref/mem_methods.html>), which counts only on a thread that runs a statement.
//!
//! A write's bound decides results, so it counts only *long* blocks. These hold values and sorts, and are the same on
//! every replica. Everything that depends on the layout of pages or on the state of caches is shorter: the pages, their
//! hash table, the space for balancing a tree, and the part of a journal that is in memory. Short blocks are added to
//! the same sum by what the statement's [programs](crate::frames) and its [temporary tables](crate::temporary) hold.
//! All blocks draw on the host's [budget](telegraft_ports::memory).

use std::{
    cell::Cell,
    ffi::{c_int, c_void},
    mem::MaybeUninit,
    ptr,
    sync::OnceLock,
};

use rusqlite::ffi::{self, sqlite3_mem_methods};
use telegraft_ports::memory::{self, HOST, TaskKind};

use crate::{answer::sqlite_error, footprint::SHORT_BYTES_MAX, temporary};

/// The memory of one statement, in bytes. Decides results.
pub const STATEMENT_BYTES_MAX: u32 = 256 << 20;
/// Bytes that are reserved in the host's budget at once, so that few allocations touch that budget. A statement's first
/// so many bytes need no reservation.
const RESERVATION_BYTES: i64 = 1 << 20;

/// The bound of a statement.
#[derive(Clone, Copy)]
pub(crate) struct MemoryBound {
    /// `None` if it has only the host's budget.
    pub bytes: Option<u32>,
    pub task: TaskKind,
    pub programs: ProgramAccounting,
}

/// How the short blocks of a statement's programs count.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProgramAccounting {
    /// Not by their programs: in a read, where all blocks count as they are allocated, and under the
    /// [rules](crate::MemoryRule) of the first engines.
    Ignored,
    /// By their [estimate](crate::footprint) alone.
    Estimated,
    /// By the lower of that and their [measurement](crate::frames).
    Measured,
}

impl MemoryBound {
    /// Whether it counts what programs hold.
    pub(crate) fn counts_programs(self) -> bool {
        self.programs != ProgramAccounting::Ignored
    }

    /// Whether so many bytes are within it.
    pub(crate) fn admits(self, counted: i64) -> bool {
        self.bytes.is_none_or(|bytes| counted <= bytes.into())
    }

    /// What a block of this size counts toward the bound when it is allocated. In a write, a short block counts nothing
    /// here.
    fn counted_bytes(self, block: i64) -> i64 {
        if self.task == TaskKind::Read || block > SHORT_BYTES_MAX { block } else { 0 }
    }
}

/// What a statement has exceeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExceededLimit {
    /// Its own bound.
    Bound,
    /// What this host has for it.
    Host,
}

/// What a thread's statement has allocated.
#[derive(Clone, Copy)]
struct Budget {
    bound: MemoryBound,
    /// Bytes that count toward the bound.
    counted: i64,
    /// Bytes of all blocks, which count toward the host's budget.
    all: i64,
    /// Bytes that are drawn on the host's budget.
    reserved_bytes: i64,
    /// Whether an allocation that does not fit fails.
    refuses: bool,
    exceeded: Option<ExceededLimit>,
}

impl Budget {
    /// Whether a block of `old` bytes may be replaced by one of `new` bytes. Reserves more of the host's budget if that
    /// is needed. If the block may not be replaced, records which limit it exceeds.
    fn admits(&mut self, old: i64, new: i64) -> bool {
        let additional_bytes = self.bound.counted_bytes(new) - self.bound.counted_bytes(old);
        let missing_bytes = self.all + new - old - self.reserved_bytes - RESERVATION_BYTES;
        let exceeded = if additional_bytes > 0 && !self.bound.admits(self.counted + additional_bytes) {
            ExceededLimit::Bound
        } else if missing_bytes <= 0 || new <= old {
            return true;
        } else if memory::grow((missing_bytes + RESERVATION_BYTES).unsigned_abs()) {
            self.reserved_bytes += missing_bytes + RESERVATION_BYTES;
            return true;
        } else {
            ExceededLimit::Host
        };
        // A host that has refused memory must halt, whatever else happens to the statement, so that cause is never
        // replaced.
        if self.exceeded != Some(ExceededLimit::Host) {
            self.exceeded = Some(exceeded);
        }
        false
    }
}

thread_local! {
    /// SQLite works in the thread that calls it, and its connections share no memory.
    static BUDGET: Cell<Option<Budget>> = const { Cell::new(None) };
}

/// SQLite's own allocator.
struct SystemAllocator {
    malloc: unsafe extern "C" fn(c_int) -> *mut c_void,
    realloc: unsafe extern "C" fn(*mut c_void, c_int) -> *mut c_void,
    free: unsafe extern "C" fn(*mut c_void),
    size: unsafe extern "C" fn(*mut c_void) -> c_int,
}

static SYSTEM: OnceLock<SystemAllocator> = OnceLock::new();

/// Installs the layer, without which statements have no bound on their memory.
/// Must be called before anything else of this process uses SQLite.
#[allow(
    unsafe_code,
    reason = "SQLite's interface to allocators is one of C functions; rusqlite has no safe form of it"
)]
pub fn enable_memory_budgets() {
    temporary::install(count_short);
    let mut original = MaybeUninit::<sqlite3_mem_methods>::uninit();
    // SAFETY: no other thread uses SQLite yet, and once it is initialized, it refuses both calls. The first one fills
    // the structure if it succeeds, and the second one copies it. (<https://www.sqlite.org/c3ref/config.html>)
    unsafe {
        if ffi::sqlite3_config(ffi::SQLITE_CONFIG_GETMALLOC, original.as_mut_ptr()) != ffi::SQLITE_OK {
            return;
        }
        let original = original.assume_init();
        let system = || {
            let malloc = original.xMalloc?;
            let realloc = original.xRealloc?;
            let free = original.xFree?;
            let size = original.xSize?;
            SYSTEM.set(SystemAllocator { malloc, realloc, free, size }).ok()
        };
        if system().is_some() {
            let counting =
                sqlite3_mem_methods { xMalloc: Some(malloc), xRealloc: Some(realloc), xFree: Some(free), ..original };
            ffi::sqlite3_config(ffi::SQLITE_CONFIG_MALLOC, &raw const counting);
        }
    }
}

/// Calls `run`, which steps through a statement, with `reserved` bytes counted from the start. Also returns what it has
/// exceeded; then its result does not count.
pub(crate) fn run_within<T>(bound: MemoryBound, reserved: i64, run: impl FnOnce() -> T) -> (T, Option<ExceededLimit>) {
    /// Ends the budget, also in a panic.
    struct End;
    impl Drop for End {
        fn drop(&mut self) {
            temporary::set_counting(None);
            BUDGET.take().inspect(|budget| memory::shrink(budget.reserved_bytes.unsigned_abs()));
        }
    }
    let _running = HOST.begin_call(bound.task);
    BUDGET.set(Some(Budget { bound, counted: reserved, all: 0, reserved_bytes: 0, refuses: true, exceeded: None }));
    let opening_bytes = if bound.counts_programs() { temporary::OPENING_BYTES } else { 0 };
    temporary::set_counting((bound.task == TaskKind::Entry).then_some(opening_bytes));
    let _end = End;
    let result = run();
    (result, BUDGET.get().and_then(|budget| budget.exceeded))
}

/// Calls `run`, which reads a few of SQLite's values, and lets all its allocations succeed. Fails afterward if they
/// have exceeded the budget. Reading a value may allocate, and rusqlite panics if that allocation is refused.
pub(crate) fn without_refusing<T>(run: impl FnOnce() -> rusqlite::Result<T>) -> rusqlite::Result<T> {
    let Some(before) = BUDGET.get() else { return run() };
    BUDGET.set(Some(Budget { refuses: false, ..before }));
    let result = run();
    let after = BUDGET.get().unwrap_or(before);
    BUDGET.set(Some(Budget { refuses: before.refuses, ..after }));
    if after.exceeded.is_some() { Err(sqlite_error(ffi::SQLITE_NOMEM)) } else { result }
}

/// Memory that a function keeps between its calls. It counts until this is dropped.
#[derive(Default)]
pub(crate) struct FunctionMemory(i64);

impl FunctionMemory {
    /// Changes the amount. The memory exists already, so it counts even if it exceeds the budget, which then ends the
    /// statement.
    pub(crate) fn set(&mut self, bytes: usize) {
        let bytes = i64::try_from(bytes).unwrap_or(i64::MAX);
        let old = std::mem::replace(&mut self.0, bytes);
        admits(old, bytes);
        record_resize(old, bytes);
    }
}

impl Drop for FunctionMemory {
    fn drop(&mut self) {
        record_resize(self.0, 0);
    }
}

/// Short blocks that a function keeps, and that its program does not show. They count until this is dropped.
pub(crate) struct ShortFunctionMemory(i64);

impl ShortFunctionMemory {
    pub(crate) fn new(bytes: usize) -> Self {
        let counts =
            BUDGET.get().is_some_and(|budget| budget.bound.counts_programs() || budget.bound.task == TaskKind::Read);
        match i64::try_from(bytes) {
            Ok(bytes) if counts && count_short(bytes) => Self(bytes),
            _ => Self(0),
        }
    }
}

impl Drop for ShortFunctionMemory {
    fn drop(&mut self) {
        count_short(-self.0);
    }
}

/// Whether this thread may replace a block by one of another size. Notes it if that exceeds its budget.
fn admits(old: i64, new: i64) -> bool {
    let Some(mut budget) = BUDGET.get() else { return true };
    let fits = budget.admits(old, new);
    BUDGET.set(Some(budget));
    fits || !budget.refuses
}

/// Adds bytes of short blocks to the count, or removes them if `more` is negative. Returns `false`, and adds nothing,
/// if they would exceed the bound.
pub(crate) fn count_short(more: i64) -> bool {
    let Some(mut budget) = BUDGET.get() else { return true };
    let fits = more <= 0 || budget.bound.admits(budget.counted + more);
    if fits {
        budget.counted += more
    } else {
        budget.exceeded = budget.exceeded.or(Some(ExceededLimit::Bound))
    }
    BUDGET.set(Some(budget));
    fits
}

/// Records that a block of `old` bytes was replaced by one of `new` bytes. A size of 0 stands for no block.
fn record_resize(old: i64, new: i64) {
    if let Some(mut budget) = BUDGET.get() {
        budget.counted += budget.bound.counted_bytes(new) - budget.bound.counted_bytes(old);
        budget.all += new - old;
        BUDGET.set(Some(budget));
    }
}

/// Has `allocate` replace a block, which may be null, by one of `bytes`, unless that exceeds the budget.
///
/// # Safety
///
/// `old` is null or a block of the system's allocator, and so is the result of `allocate`.
#[allow(unsafe_code, reason = "see `enable_memory_budgets`")]
unsafe fn replace(
    old: *mut c_void,
    bytes: c_int,
    allocate: impl FnOnce(&SystemAllocator) -> *mut c_void,
) -> *mut c_void {
    let Some(system) = SYSTEM.get() else { return ptr::null_mut() };
    if BUDGET.get().is_none() {
        return allocate(system);
    }
    // SAFETY: the caller ensures that it is such a block. It is measured before it is freed.
    let size = |block: *mut c_void| if block.is_null() { 0 } else { i64::from(unsafe { (system.size)(block) }) };
    let old_bytes = size(old);
    if !admits(old_bytes, bytes.into()) {
        return ptr::null_mut();
    }
    let new = allocate(system);
    if !new.is_null() {
        record_resize(old_bytes, size(new));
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

/// SQLite's `xFree`. Credits the block to the current budget, if there is one, and has the system's allocator free it.
#[allow(unsafe_code, reason = "see `enable_memory_budgets`")]
unsafe extern "C" fn free(block: *mut c_void) {
    let Some(system) = SYSTEM.get() else { return };
    // SAFETY: SQLite passes a block of the system's allocator, and never null.
    unsafe {
        if BUDGET.get().is_some() {
            record_resize((system.size)(block).into(), 0);
        }
        (system.free)(block);
    }
}
