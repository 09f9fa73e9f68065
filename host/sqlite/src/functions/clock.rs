//! Date, time and random functions, answered from the log entry ([`crate::stamp`]) instead of the
//! host's clock and random source.
//!
//! The calendar is SQLite's own: the original function computes each call on a private connection,
//! with the entry's time inserted wherever the original would have asked the clock. These are all
//! the places: no time value at all; a time value `now`; a time value `subsec` or `subsecond`,
//! which means `now` with that modifier. The modifiers `localtime` and `utc` depend on the host's
//! time zone and are refused.

use std::sync::Arc;

use rusqlite::{
    Connection,
    functions::{Context, FunctionFlags},
    types::ValueRef,
};

use super::{scalar::register_scalar, stored};
use crate::{
    answer::{FunctionResult, too_big},
    call::GuestCall,
};

/// Steps that a call of a date or time function costs in addition, and bytes of format or result that cost one more
/// step.
const DATE_STEPS: u64 = 2;
const DATE_BYTES_PER_STEP: u64 = 128;

/// Random bytes that cost one step.
const RANDOM_BYTES_PER_STEP: u64 = 32;

/// Maximum number of arguments of these functions. SQLite allows a thousand, but no use needs so many.
const ARGUMENTS_MAX: usize = 64;

/// Replaces SQLite's random or date function `name` with one that takes its randomness or its time from the current
/// entry, so that all replicas get the same result. `arguments` is the number of its arguments, or -1 for any.
pub(super) fn register(conn: &Connection, call: &Arc<GuestCall>, name: &str, arguments: i32) -> rusqlite::Result<()> {
    let call = Arc::clone(call);
    let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_INNOCUOUS;
    match name {
        "random" => register_scalar(conn, name, arguments, flags, move |_| -> rusqlite::Result<FunctionResult> {
            call.meter.charge(1)?;
            let mut bytes = [0; 8];
            call.entry.fill(&mut bytes);
            // Like SQLite, never returns the one number that has no absolute value.
            Ok(FunctionResult::Integer(i64::from_le_bytes(bytes).max(-i64::MAX)))
        }),
        "randomblob" => register_scalar(conn, name, arguments, flags, move |ctx| random_blob(&call, ctx)),
        "current_date" | "current_time" | "current_timestamp" => {
            let function = DateFunction::named(name);
            register_scalar(conn, name, arguments, flags, move |_| function.answer(&call, &[], false))
        }
        _ => {
            let function = DateFunction::named(name);
            let answer = move |arguments: &[ValueRef<'_>], is_stored| function.answer(&call, arguments, is_stored);
            stored::register(conn, name, arguments, Box::new(answer))
        }
    }
}

/// Why every call of the function `name` (in lower case) with these arguments is refused; `None` if it is not. With
/// `is_stored`, the call is in an index or a generated column.
pub(crate) fn refusal_of_arguments(name: &str, arguments: &[ValueRef<'_>], is_stored: bool) -> Option<String> {
    match name {
        "date" | "time" | "datetime" | "julianday" | "unixepoch" | "strftime" | "timediff" => {
            DateFunction::named(name).refusal(arguments, is_stored)
        }
        _ => None,
    }
}

/// SQL's `randomblob(N)`: at least one byte from the entry's deterministic random stream. The size is checked against
/// the limit of values and charged before the blob is allocated.
fn random_blob(call: &GuestCall, ctx: &Context<'_>) -> rusqlite::Result<FunctionResult> {
    // Let SQLite convert the value to a number.
    let wanted = match ctx.get_raw(0) {
        ValueRef::Integer(i) => i,
        other => match call.entry.compute("SELECT CAST(?1 AS INTEGER)", &[other])? {
            FunctionResult::Integer(i) => i,
            _ => 0,
        },
    };
    let bytes = wanted.max(1).unsigned_abs();
    if bytes > call.meter.value_bytes() {
        return Err(too_big());
    }
    call.meter.charge(1 + bytes / RANDOM_BYTES_PER_STEP)?;
    let mut blob = vec![0; usize::try_from(bytes).map_err(|_| too_big())?];
    call.entry.fill(&mut blob);
    Ok(FunctionResult::Blob(blob))
}

/// A date or time function: the original that computes it, and the meaning of its arguments.
#[derive(Clone, Copy, Debug)]
struct DateFunction {
    original: &'static str,
    /// Number of arguments before the first time value.
    leading_arguments: usize,
    /// Number of time values. The arguments after them are modifiers.
    time_values: usize,
}

impl DateFunction {
    /// Describes the date function `name`. `current_date` and `current_time` are `date` and `time`, and any name that
    /// is not listed, such as `current_timestamp`, is `datetime`.
    fn named(name: &str) -> DateFunction {
        let (original, leading_arguments, time_values) = match name {
            "current_date" | "date" => ("date", 0, 1),
            "current_time" | "time" => ("time", 0, 1),
            "julianday" => ("julianday", 0, 1),
            "unixepoch" => ("unixepoch", 0, 1),
            "strftime" => ("strftime", 1, 1),
            "timediff" => ("timediff", 0, 2),
            _ => ("datetime", 0, 1),
        };
        DateFunction { original, leading_arguments, time_values }
    }

    /// Why a call with these arguments is refused; `None` if it is not.
    fn refusal(self, arguments: &[ValueRef<'_>], is_stored: bool) -> Option<String> {
        let is_now = |time: &ValueRef<'_>| ["now", "subsec", "subsecond"].iter().any(|word| is_word(*time, word));
        // Without a time value, a date function uses the current time.
        let reads_clock = arguments.len() == self.leading_arguments
            || arguments.iter().skip(self.leading_arguments).take(self.time_values).any(is_now);
        if is_stored && reads_clock {
            return Some(format!(
                "{}() cannot read the clock in an index or a generated column, whose values must stay the same: give it a \
                 time, and not 'now'",
                self.original
            ));
        }
        let modifiers = arguments.get(self.leading_arguments + self.time_values..)?;
        let zone = ["localtime", "utc"].into_iter().find(|zone| modifiers.iter().any(|m| is_word(*m, zone)))?;
        Some(format!(
            "the modifier '{zone}' of {}() is not available to a module: it depends on the host's time zone; all times \
             here are UTC, shift them by '+HH:MM' where you must",
            self.original
        ))
    }

    /// Computes a call with SQLite's original function, after replacing each use of the clock by the entry's time.
    fn answer(self, call: &GuestCall, arguments: &[ValueRef<'_>], is_stored: bool) -> rusqlite::Result<FunctionResult> {
        if arguments.len() > ARGUMENTS_MAX {
            let why = format!("{}() takes at most {ARGUMENTS_MAX} arguments here", self.original);
            return Err(rusqlite::Error::UserFunctionError(why.into()));
        }
        let size: u64 = arguments.iter().map(|value| bytes_of(*value).map_or(0, |bytes| bytes.len() as u64)).sum();
        call.meter.charge(DATE_STEPS + size / DATE_BYTES_PER_STEP)?;
        if arguments.len() < self.leading_arguments {
            return Ok(FunctionResult::Null);
        }
        if let Some(why) = self.refusal(arguments, is_stored) {
            return Err(call.refuse(why));
        }
        let mut entry = call.entry.lock();
        let now = entry.now()?;
        let now = ValueRef::Text(now.as_bytes());
        let mut rewritten_arguments: Vec<ValueRef<'_>> = arguments.to_vec();
        let mut subsecond = false;
        if rewritten_arguments.len() == self.leading_arguments {
            rewritten_arguments.push(now);
        }
        for time in rewritten_arguments.iter_mut().skip(self.leading_arguments).take(self.time_values) {
            if is_word(*time, "now") {
                *time = now;
            } else if is_word(*time, "subsec") || is_word(*time, "subsecond") {
                *time = now;
                // This modifier only selects how much is shown, so it may come last. A difference always shows
                // milliseconds.
                subsecond = self.time_values == 1;
            }
        }
        if subsecond {
            rewritten_arguments.push(ValueRef::Text(b"subsec"));
        }
        let placeholders = vec!["?"; rewritten_arguments.len()].join(",");
        let answer = entry.compute(&format!("SELECT {}({placeholders})", self.original), &rewritten_arguments)?;
        drop(entry);
        if let FunctionResult::Text(text) = &answer {
            call.meter.charge(text.len() as u64 / DATE_BYTES_PER_STEP)?;
        }
        Ok(answer)
    }
}

fn bytes_of(value: ValueRef<'_>) -> Option<&[u8]> {
    match value {
        ValueRef::Text(bytes) | ValueRef::Blob(bytes) => Some(bytes),
        _ => None,
    }
}

/// Whether SQLite would read the value as this word. It reads blobs as text, and text up to its first NUL.
fn is_word(value: ValueRef<'_>, word: &str) -> bool {
    let bytes = bytes_of(value).unwrap_or_default();
    let end = bytes.iter().position(|byte| *byte == 0).unwrap_or(bytes.len());
    bytes.get(..end).is_some_and(|text| text.eq_ignore_ascii_case(word.as_bytes()))
}
