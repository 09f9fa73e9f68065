//! Text functions whose time grows with the product of their arguments. SQLite computes them in one VM step: searching
//! a megabyte for half a megabyte takes seconds. These replacements give the same results, and charge for the work.

use std::{borrow::Cow, sync::Arc};

use memchr::memmem;
use rusqlite::{
    Connection,
    functions::{Context, FunctionFlags},
    types::ValueRef,
};

use super::{
    pattern::{Pattern, next_char, until_nul},
    scalar::register_scalar,
};
use crate::{
    answer::{FunctionResult, too_big},
    budget::ShortFunctionMemory,
    call::GuestCall,
};

/// Bytes that are searched or copied for one step.
const BYTES_PER_STEP: u64 = 256;

/// Comparisons of single characters that cost one step.
const COMPARISONS_PER_STEP: u64 = 32;

/// Matches found by `replace` that cost one step.
const MATCHES_PER_STEP: u64 = 2;

/// Maximum length of a pattern in SQLite, in bytes.
const PATTERN_BYTES_MAX: usize = 50_000;
/// The most bytes that a compiled pattern has for each byte of its text. Decides results.
const COMPILED_BYTES_PER_BYTE: usize = 48;

/// Replaces SQLite's text function `name` with one that charges steps for its work. The names without a case of their
/// own are `trim`, `ltrim` and `rtrim`.
pub(super) fn register(conn: &Connection, call: &Arc<GuestCall>, name: &str, arguments: i32) -> rusqlite::Result<()> {
    let call = Arc::clone(call);
    let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_INNOCUOUS | FunctionFlags::SQLITE_DETERMINISTIC;
    match name {
        "instr" => register_scalar(conn, name, arguments, flags, move |ctx| instr(&call, ctx)),
        "replace" => register_scalar(conn, name, arguments, flags, move |ctx| replace(&call, ctx)),
        "like" => register_scalar(conn, name, arguments, flags, move |ctx| like(&call, ctx)),
        "glob" => register_scalar(conn, name, arguments, flags, move |ctx| glob(&call, ctx)),
        _ => {
            let trims_left = name != "rtrim";
            let trims_right = name != "ltrim";
            register_scalar(conn, name, arguments, flags, move |ctx| trim(&call, ctx, trims_left, trims_right))
        }
    }
}

/// An argument as text; `None` for NULL.
pub(super) fn as_text<'a>(call: &GuestCall, value: ValueRef<'a>) -> rusqlite::Result<Option<Cow<'a, [u8]>>> {
    Ok(Some(match value {
        ValueRef::Null => return Ok(None),
        ValueRef::Text(bytes) | ValueRef::Blob(bytes) => Cow::Borrowed(bytes),
        ValueRef::Integer(i) => Cow::Owned(i.to_string().into_bytes()),
        // Let SQLite convert the number, so that the digits are the same.
        real => match call.entry.compute("SELECT CAST(?1 AS TEXT)", &[real])? {
            FunctionResult::Text(bytes) => Cow::Owned(bytes),
            _ => return Ok(None),
        },
    }))
}

fn charge_bytes(call: &GuestCall, bytes: usize) -> rusqlite::Result<()> {
    call.meter.charge(bytes as u64 / BYTES_PER_STEP)
}

fn charge_comparisons(call: &GuestCall, comparisons: u64) -> rusqlite::Result<()> {
    call.meter.charge(comparisons / COMPARISONS_PER_STEP)
}

/// SQL's `instr`, charged by bytes: the position of the first match, counted from 1, or 0 if there is none. It counts
/// bytes if both arguments are blobs, and otherwise characters.
fn instr(call: &GuestCall, ctx: &Context<'_>) -> rusqlite::Result<FunctionResult> {
    let haystack = ctx.get_raw(0);
    let needle = ctx.get_raw(1);
    let as_bytes = matches!((haystack, needle), (ValueRef::Blob(_), ValueRef::Blob(_)));
    let (Some(haystack), Some(needle)) = (as_text(call, haystack)?, as_text(call, needle)?) else {
        return Ok(FunctionResult::Null);
    };
    charge_bytes(call, haystack.len() + needle.len())?;
    let at = match needle.first() {
        // In a text, SQLite tries a match only at the start of a character, and at the very first byte. A needle that
        // begins with a continuation byte can therefore match only at the first byte.
        Some(first) if !as_bytes && is_continuation(*first) => haystack.starts_with(&needle).then_some(0),
        _ => memmem::find(&haystack, &needle),
    };
    let position = match at {
        None => 0,
        Some(at) if as_bytes => at + 1,
        Some(at) => 1 + haystack.iter().skip(1).take(at).filter(|byte| !is_continuation(**byte)).count(),
    };
    Ok(FunctionResult::Integer(i64::try_from(position).unwrap_or(i64::MAX)))
}

fn is_continuation(byte: u8) -> bool {
    byte & 0xc0 == 0x80
}

/// SQL's `replace`. The result's size is checked against the limit of values and charged before the result is built. A
/// pattern that is empty or starts with NUL replaces nothing.
fn replace(call: &GuestCall, ctx: &Context<'_>) -> rusqlite::Result<FunctionResult> {
    let Some(subject) = as_text(call, ctx.get_raw(0))? else { return Ok(FunctionResult::Null) };
    let Some(pattern) = as_text(call, ctx.get_raw(1))? else { return Ok(FunctionResult::Null) };
    charge_bytes(call, subject.len() + pattern.len())?;
    if pattern.first().is_none_or(|first| *first == 0) {
        return Ok(FunctionResult::Text(subject.into_owned()));
    }
    let Some(replacement) = as_text(call, ctx.get_raw(2))? else { return Ok(FunctionResult::Null) };
    let finder = memmem::Finder::new(&*pattern);
    let match_count = finder.find_iter(&subject).count();
    // Cannot underflow: the matches do not overlap.
    let size = (subject.len() - match_count * pattern.len()) as u64 + match_count as u64 * replacement.len() as u64;
    if size > call.meter.value_bytes() {
        return Err(too_big());
    }
    call.meter.charge(size / BYTES_PER_STEP + match_count as u64 / MATCHES_PER_STEP)?;
    let mut out = Vec::with_capacity(usize::try_from(size).unwrap_or_default());
    let mut from = 0;
    for at in finder.find_iter(&subject) {
        out.extend_from_slice(subject.get(from..at).unwrap_or_default());
        out.extend_from_slice(&replacement);
        from = at + pattern.len();
    }
    out.extend_from_slice(subject.get(from..).unwrap_or_default());
    Ok(FunctionResult::Text(out))
}

/// SQL's `trim`, `ltrim` and `rtrim`, charged by bytes and comparisons. Removes the characters of the second argument,
/// or else spaces, from the chosen ends of the first.
fn trim(call: &GuestCall, ctx: &Context<'_>, trims_left: bool, trims_right: bool) -> rusqlite::Result<FunctionResult> {
    let value = ctx.get_raw(0);
    let Some(subject) = as_text(call, value)? else { return Ok(FunctionResult::Null) };
    let set: Cow<'_, [u8]> = match ctx.len() {
        0 | 1 => Cow::Borrowed(b" "),
        _ => match as_text(call, ctx.get_raw(1))? {
            Some(set) => set,
            None => return Ok(FunctionResult::Null),
        },
    };
    let mut characters = Vec::new();
    let mut rest = until_nul(&set);
    charge_comparisons(call, rest.len() as u64)?;
    while !rest.is_empty() {
        let all = rest;
        next_char(&mut rest);
        characters.extend(all.get(..all.len() - rest.len()));
    }
    charge_bytes(call, subject.len())?;
    let mut trimmed: &[u8] = &subject;
    // Charge in advance: each removed character takes as many comparisons as the set has characters.
    let one_search = characters.len() as u64;
    let mut comparisons = 0;
    let mut search = || {
        comparisons += one_search;
        let due = comparisons / COMPARISONS_PER_STEP;
        comparisons %= COMPARISONS_PER_STEP;
        call.meter.charge(due)
    };
    while trims_left && !trimmed.is_empty() {
        search()?;
        match characters.iter().find_map(|c| trimmed.strip_prefix(*c)) {
            Some(rest) => trimmed = rest,
            None => break,
        }
    }
    while trims_right && !trimmed.is_empty() {
        search()?;
        match characters.iter().find_map(|c| trimmed.strip_suffix(*c)) {
            Some(rest) => trimmed = rest,
            None => break,
        }
    }
    if matches!(value, ValueRef::Text(_)) && trimmed.len() == subject.len() {
        return Ok(FunctionResult::Argument(0));
    }
    Ok(FunctionResult::Text(trimmed.to_vec()))
}

fn like(call: &GuestCall, ctx: &Context<'_>) -> rusqlite::Result<FunctionResult> {
    match_pattern(call, ctx, Pattern::like)
}

fn glob(call: &GuestCall, ctx: &Context<'_>) -> rusqlite::Result<FunctionResult> {
    match_pattern(call, ctx, |pattern, _| Pattern::glob(pattern))
}

/// Answers LIKE or GLOB. `compile` parses the pattern, and gets the escape character if there is one.
fn match_pattern(
    call: &GuestCall,
    ctx: &Context<'_>,
    compile: impl FnOnce(&[u8], Option<u32>) -> Pattern,
) -> rusqlite::Result<FunctionResult> {
    let pattern = as_text(call, ctx.get_raw(0))?;
    if pattern.as_ref().is_some_and(|pattern| pattern.len() > PATTERN_BYTES_MAX) {
        return Err(rusqlite::Error::UserFunctionError("LIKE or GLOB pattern too complex".into()));
    }
    let mut escape = None;
    if ctx.len() > 2 {
        let Some(given) = as_text(call, ctx.get_raw(2))? else { return Ok(FunctionResult::Null) };
        let mut rest = until_nul(&given);
        escape = next_char(&mut rest);
        if escape.is_none() || !rest.is_empty() {
            let why = "ESCAPE expression must be a single character";
            return Err(rusqlite::Error::UserFunctionError(why.into()));
        }
    }
    let Some(pattern) = pattern else { return Ok(FunctionResult::Null) };
    let Some(subject) = as_text(call, ctx.get_raw(1))? else { return Ok(FunctionResult::Null) };
    // The cost is the same whether the pattern is compiled now or was cached.
    charge_comparisons(call, pattern.len() as u64)?;
    charge_bytes(call, subject.len())?;
    let compiled = || (compile(&pattern, escape), ShortFunctionMemory::new(pattern.len() * COMPILED_BYTES_PER_BYTE));
    let pattern = match escape {
        // SQLite caches the pattern if it stays the same from row to row.
        None => ctx.get_or_create_aux(0, |_| Ok::<_, rusqlite::Error>(compiled()))?,
        Some(_) => Arc::new(compiled()),
    };
    let matched = pattern.0.matches(&subject, |comparisons| charge_comparisons(call, comparisons))?;
    Ok(FunctionResult::Integer(i64::from(matched)))
}
