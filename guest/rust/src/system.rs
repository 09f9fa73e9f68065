//! What other crates expect of an operating system: random bytes and the time come from the log entry, and printed text
//! goes to the log. For the rest, a panic says what to use instead.
//!
//! Only `telegraft module build` compiles this file. It makes `getrandom` call the functions here, and replaces
//! functions of the standard library and imports of JavaScript with those named `__telegraft_*`, which must have the
//! same types.
#![allow(unsafe_code, reason = "functions that the linker finds by their names")]

use std::{
    cell::{Cell, RefCell},
    fmt::Arguments,
    num::NonZeroI32,
    panic::PanicHookInfo,
    time::{Duration, SystemTime, SystemTimeError},
};

use crate::{Context, Level, Random, log};

/// `telegraft module build` finds this text by its first and its last words, and makes it the message of the standard
/// library's errors of the kind `Unsupported`.
const UNSUPPORTED: &str = "A module has no files, sockets or processes. Keep data in tables or use include_bytes!, read \
                           settings with cx.setting, and call servers with cx.http";

/// Parts of the messages with which the standard library and common crates panic on this target, and what to do.
const ADVICE: [(&str, &str); 5] = [
    (
        "time not implemented on this platform",
        "A module has no clock that runs, and so no Instant. For the entry's time, use cx.now_us()",
    ),
    ("enable Jiff's `js` feature", "With that feature (cargo add jiff --features js), jiff gets the entry's time"),
    ("failed to spawn thread", "A module has no threads. Do the work in the call, or later with cx.set_alarm"),
    ("can't sleep", "A module cannot sleep. To act later, use cx.set_alarm"),
    ("operation not supported on this platform", UNSUPPORTED),
];

thread_local! {
    /// The time and the entropy of the running call, and the number of its sequence.
    static ENTRY: Cell<(u64, (u64, u64), u64)> = const { Cell::new((0, (0, 0), 0)) };
    /// The call's sequence, from its first use on.
    static RANDOM: RefCell<Option<Random>> = const { RefCell::new(None) };
}

/// Begins a call.
pub(crate) fn enter(context: &Context, is_read: bool) {
    ENTRY.set((
        context.time_us,
        context.entropy,
        if is_read { Random::STREAM_OF_READS } else { Random::STREAM_OF_WRITES },
    ));
    RANDOM.set(None);
}

/// The text of a panic, with advice if something was used that modules do not have.
pub(crate) fn describe(panic: &PanicHookInfo<'_>) -> String {
    let text = panic.to_string();
    match ADVICE.iter().find(|(part, advice)| text.contains(part) && !text.contains(advice)) {
        Some((_, advice)) => format!("{text}\n{advice}"),
        None => text,
    }
}

/// The source of `getrandom` 0.3 and later. The error type has the layout of that crate's.
///
/// # Safety
///
/// `start` must be valid for writing `length` bytes.
#[unsafe(no_mangle)]
unsafe fn __getrandom_v03_custom(start: *mut u8, length: usize) -> Result<(), NonZeroI32> {
    // SAFETY: the caller lends these bytes, and they are initialized before the slice is made.
    let bytes = unsafe {
        start.write_bytes(0, length);
        std::slice::from_raw_parts_mut(start, length)
    };
    let (time_us, entropy, stream) = ENTRY.get();
    let first = || Random::new(&Context { index: 0, time_us, entropy, caller: None }, stream);
    RANDOM.with_borrow_mut(|random| random.get_or_insert_with(first).fill(bytes));
    Ok(())
}

/// The source of `getrandom` 0.2. Returns 0 for success.
///
/// # Safety
///
/// As [`__getrandom_v03_custom`].
#[unsafe(no_mangle)]
unsafe fn __getrandom_custom(start: *mut u8, length: usize) -> u32 {
    // SAFETY: the caller guarantees the same.
    u32::from(unsafe { __getrandom_v03_custom(start, length) }.is_err())
}

#[unsafe(no_mangle)]
fn __telegraft_now() -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_micros(ENTRY.get().0)
}

#[unsafe(no_mangle)]
fn __telegraft_elapsed(since: &SystemTime) -> Result<Duration, SystemTimeError> {
    __telegraft_now().duration_since(*since)
}

#[unsafe(no_mangle)]
fn __telegraft_print(text: Arguments<'_>) {
    log(Level::Info, &text.to_string());
}

#[unsafe(no_mangle)]
fn __telegraft_eprint(text: Arguments<'_>) {
    log(Level::Warn, &text.to_string());
}

/// `Date.now()`, in whole milliseconds.
#[unsafe(no_mangle)]
extern "C" fn __telegraft_date_now() -> f64 {
    (ENTRY.get().0 / 1_000) as f64
}

/// `new Date()`, and the first handle that must be released. All dates of a call are equal, so any handle will do.
#[unsafe(no_mangle)]
extern "C" fn __telegraft_any_handle() -> u32 {
    0
}

#[unsafe(no_mangle)]
extern "C" fn __telegraft_date_time(_date: u32) -> f64 {
    __telegraft_date_now()
}

#[unsafe(no_mangle)]
extern "C" fn __telegraft_drop_date(_date: u32) {}

#[unsafe(no_mangle)]
fn __telegraft_no_javascript() {
    panic!(
        "a crate has called JavaScript, which a module does not have; the stack names both. For time zones use UTC or \
         chrono-tz, because the system's is not available. Otherwise turn off the crate's feature for browsers (js, wasmbind)"
    );
}
