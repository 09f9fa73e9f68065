//! JSON functions that SQLite computes without a bound on memory or in more than linear time, and `unhex`.
//!
//! The grouping functions collect the text that SQLite would write, and check its length all the time, while SQLite's
//! own check it at the end. Functions with several paths are charged for each path; `json_patch` and `unhex` are
//! charged for the product of their arguments. The originals then compute them on the private connection. The result of
//! `json_pretty` can be a thousand times as long as its arguments, so this file has its own version, which stops at the
//! maximum length.

use std::{collections::VecDeque, sync::Arc};

use rusqlite::{
    Connection,
    functions::{Aggregate, Context, FunctionFlags, SubType, WindowAggregate},
    types::ValueRef,
};

use super::{scalar::register_scalar, text};
use crate::{
    answer::{FunctionResult, too_big, with_generic_code},
    bounds::FUNCTION_ARGUMENTS_MAX,
    budget::{self, FunctionMemory},
    call::GuestCall,
};

/// Functions that read their first argument once for each path that follows.
const WITH_PATHS: &[&str] = &[
    "json_array_insert",
    "json_extract",
    "json_insert",
    "json_remove",
    "json_replace",
    "json_set",
    "jsonb_array_insert",
    "jsonb_extract",
    "jsonb_insert",
    "jsonb_remove",
    "jsonb_replace",
    "jsonb_set",
];

/// Numbers of arguments for which the call is replaced. With fewer arguments SQLite answers itself.
const CHARGED_ARGUMENTS: std::ops::RangeInclusive<i32> = 4..=FUNCTION_ARGUMENTS_MAX;

/// The subtype with which SQLite marks text that is known to be JSON.
const JSON_SUBTYPE: SubType = Some(b'J' as u32);

/// Bytes that are read or copied for one step.
const BYTES_PER_STEP: u64 = 256;

/// Pairs of bytes, one from each argument, that cost one step. `json_patch` compares names, `unhex` characters.
const PATCH_PAIRS_PER_STEP: u64 = 2048;
const UNHEX_PAIRS_PER_STEP: u64 = 64;

/// Depth at which SQLite's `json_pretty` gives up.
const PRETTY_LEVELS_MAX: usize = 1000;

/// Default indentation of `json_pretty`.
const INDENT: &[u8] = b"    ";

/// Replaces SQLite's function `name` with one that charges steps for its work. A name that has no case of its own here
/// is one of the JSON aggregates.
pub(super) fn register(conn: &Connection, call: &Arc<GuestCall>, name: &str, arguments: i32) -> rusqlite::Result<()> {
    let call = Arc::clone(call);
    let flags = FunctionFlags::SQLITE_UTF8
        | FunctionFlags::SQLITE_INNOCUOUS
        | FunctionFlags::SQLITE_DETERMINISTIC
        | FunctionFlags::SQLITE_SUBTYPE
        | FunctionFlags::SQLITE_RESULT_SUBTYPE;
    if let Some(name) = WITH_PATHS.iter().find(|known| **known == name) {
        return register_with_paths(conn, &call, name, flags);
    }
    match name {
        "json_pretty" => register_scalar(conn, name, arguments, flags, move |ctx| pretty(&call, ctx)),
        "json_patch" | "jsonb_patch" | "unhex" => {
            let subtype = if name == "json_patch" { JSON_SUBTYPE } else { None };
            let places = vec!["?"; usize::try_from(arguments).unwrap_or(1)].join(",");
            let sql = format!("SELECT {name}({places})");
            let pairs_per_step = if name == "unhex" { UNHEX_PAIRS_PER_STEP } else { PATCH_PAIRS_PER_STEP };
            register_scalar(conn, name, arguments, flags, move |ctx| {
                Ok((charge_and_compute(&call, ctx, &sql, pairs_per_step)?, subtype))
            })
        }
        _ => {
            let collection =
                JsonAggregate { call, is_object: name.ends_with("object"), is_jsonb: name.starts_with("jsonb") };
            conn.create_window_function(name, arguments, flags, collection)
        }
    }
}

/// Replaces a function with paths for calls with several paths.
fn register_with_paths(
    conn: &Connection,
    call: &Arc<GuestCall>,
    name: &'static str,
    flags: FunctionFlags,
) -> rusqlite::Result<()> {
    let result_subtype = if name.starts_with("jsonb") { None } else { JSON_SUBTYPE };
    // Whether each path is followed by a value.
    let takes_values = !name.ends_with("extract") && !name.ends_with("remove");
    for arguments in CHARGED_ARGUMENTS {
        let call = Arc::clone(call);
        register_scalar(conn, name, arguments, flags, move |ctx| {
            let arguments_of_call: Vec<ValueRef<'_>> = (0..ctx.len()).map(|i| ctx.get_raw(i)).collect();
            let document_bytes = arguments_of_call.first().map_or(0, |json| size(*json));
            let total_bytes = arguments_of_call.iter().map(|value| size(*value)).sum::<u64>();
            call.meter.charge(
                1 + (total_bytes + document_bytes.saturating_mul(arguments_of_call.len() as u64)) / BYTES_PER_STEP,
            )?;
            // The original must also treat a value as JSON if it is known to be JSON.
            let is_json =
                |i: usize| takes_values && i > 0 && i.is_multiple_of(2) && Some(ctx.get_subtype(i)) == JSON_SUBTYPE;
            let placeholders: Vec<&str> =
                (0..arguments_of_call.len()).map(|i| if is_json(i) { "json(?)" } else { "?" }).collect();
            let sql = format!("SELECT {name}({})", placeholders.join(","));
            Ok((call.entry.compute(&sql, &arguments_of_call)?, result_subtype))
        })?;
    }
    Ok(())
}

fn size(value: ValueRef<'_>) -> u64 {
    match value {
        ValueRef::Text(bytes) | ValueRef::Blob(bytes) => bytes.len() as u64,
        _ => 1,
    }
}

/// Charges for the product of the arguments' sizes, then calls the original.
fn charge_and_compute(
    call: &GuestCall,
    ctx: &Context<'_>,
    sql: &str,
    pairs_per_step: u64,
) -> rusqlite::Result<FunctionResult> {
    let arguments: Vec<ValueRef<'_>> = (0..ctx.len()).map(|i| ctx.get_raw(i)).collect();
    let sizes = arguments.iter().map(|value| size(*value));
    let (sum, product) = sizes.fold((0, 1_u64), |(sum, product), size| (sum + size, product.saturating_mul(size)));
    call.meter.charge(1 + sum / BYTES_PER_STEP + if arguments.len() > 1 { product / pairs_per_step } else { 0 })?;
    call.entry.compute(sql, &arguments)
}

/// SQL's `json_pretty(JSON, INDENT)`. SQLite normalizes the JSON, and the indenting is done here, within the limit of
/// values. Steps are charged for the bytes of the input and of the result.
fn pretty(call: &GuestCall, ctx: &Context<'_>) -> rusqlite::Result<FunctionResult> {
    let json = ctx.get_raw(0);
    call.meter.charge(1 + size(json) / BYTES_PER_STEP)?;
    let FunctionResult::Text(json) = call.entry.compute("SELECT json(?1)", &[json])? else {
        return Ok(FunctionResult::Null);
    };
    let indent = if ctx.len() > 1 { text::as_text(call, ctx.get_raw(1))? } else { None };
    let indent = indent.as_deref().map_or(INDENT, super::pattern::until_nul);
    let answer = indented(&json, indent, call.meter.value_bytes())?;
    call.meter.charge(answer.len() as u64 / BYTES_PER_STEP)?;
    Ok(FunctionResult::Text(answer))
}

/// Formats JSON that has no white space like SQLite's `json_pretty`, with one element on each line.
fn indented(json: &[u8], indent: &[u8], bytes_max: u64) -> rusqlite::Result<Vec<u8>> {
    let mut out = Vec::with_capacity(json.len());
    // Check the length first: the indentation of one line can be long.
    let new_line = |out: &mut Vec<u8>, level: usize| -> rusqlite::Result<()> {
        if (out.len() + level * indent.len()) as u64 >= bytes_max {
            return Err(too_big());
        }
        out.push(b'\n');
        for _ in 0..level {
            out.extend_from_slice(indent);
        }
        Ok(())
    };
    let mut level = 0_usize;
    let mut in_text = false;
    let mut escaped = false;
    let mut rest = json.iter().copied().peekable();
    while let Some(byte) = rest.next() {
        if in_text {
            out.push(byte);
            in_text = escaped || byte != b'"';
            escaped = !escaped && byte == b'\\';
            continue;
        }
        if matches!(byte, b'}' | b']') {
            level = level.saturating_sub(1);
            new_line(&mut out, level)?;
        }
        out.push(byte);
        match byte {
            b'"' => in_text = true,
            b':' => out.push(b' '),
            b',' => new_line(&mut out, level)?,
            b'{' | b'[' => match rest.next_if(|next| matches!(next, b'}' | b']')) {
                Some(end) => out.push(end),
                None => {
                    level += 1;
                    if level >= PRETTY_LEVELS_MAX {
                        return Err(rusqlite::Error::UserFunctionError("JSON nested too deep".into()));
                    }
                    new_line(&mut out, level)?;
                }
            },
            _ => (),
        }
    }
    Ok(out)
}

/// An aggregate function that builds a JSON text.
struct JsonAggregate {
    call: Arc<GuestCall>,
    /// Whether the function takes names and values, not only values.
    is_object: bool,
    is_jsonb: bool,
}

/// The state of a group.
#[derive(Default)]
struct Group {
    /// The members, without separators.
    text: Vec<u8>,
    /// Position of the first member. Earlier ones have left the window.
    start: usize,
    /// Lengths of the members. A pair without a name has length zero, and is left out.
    sizes: VecDeque<usize>,
    /// Counts `text` and `sizes` toward the statement's memory.
    memory: FunctionMemory,
}

impl JsonAggregate {
    /// Appends the member for one row: a value, or a name and a value. Appends nothing if the name is NULL.
    fn append_member(&self, ctx: &Context<'_>, out: &mut Vec<u8>) -> rusqlite::Result<()> {
        if !self.is_object {
            return self.append_value(ctx, 0, out);
        }
        let Some(name) = text::as_text(&self.call, ctx.get_raw(0))? else { return Ok(()) };
        self.append_string(super::pattern::until_nul(&name), out)?;
        out.push(b':');
        self.append_value(ctx, 1, out)
    }

    /// Appends a value as SQLite writes it into JSON.
    fn append_value(&self, ctx: &Context<'_>, at: usize, out: &mut Vec<u8>) -> rusqlite::Result<()> {
        match ctx.get_raw(at) {
            ValueRef::Null => out.extend_from_slice(b"null"),
            ValueRef::Integer(i) => out.extend_from_slice(i.to_string().as_bytes()),
            ValueRef::Text(json) if Some(ctx.get_subtype(at)) == JSON_SUBTYPE => out.extend_from_slice(json),
            ValueRef::Text(text) => self.append_string(text, out)?,
            other => self.append_quoted_by_sqlite(other, out)?,
        }
        Ok(())
    }

    /// Appends a text as a JSON string. If it may need escapes, SQLite writes it, so that the escapes are the same as
    /// SQLite's.
    fn append_string(&self, text: &[u8], out: &mut Vec<u8>) -> rusqlite::Result<()> {
        if text.iter().any(|byte| matches!(byte, 0..=0x1f | b'"' | b'\'' | b'\\' | 0x7f)) {
            return self.append_quoted_by_sqlite(ValueRef::Text(text), out);
        }
        out.push(b'"');
        out.extend_from_slice(text);
        out.push(b'"');
        Ok(())
    }

    fn append_quoted_by_sqlite(&self, value: ValueRef<'_>, out: &mut Vec<u8>) -> rusqlite::Result<()> {
        match self.call.entry.compute("SELECT json_quote(?1)", &[value])? {
            FunctionResult::Text(text) => out.extend_from_slice(&text),
            _ => out.extend_from_slice(b"null"),
        }
        Ok(())
    }

    /// The aggregate's current value: the group's elements as a JSON array or object, in text or as JSONB. `group` is
    /// `None` if there were no rows, which gives an empty array or object.
    fn answer(&self, group: Option<&Group>) -> rusqlite::Result<(FunctionResult, SubType)> {
        let (open, close) = if self.is_object { (b'{', b'}') } else { (b'[', b']') };
        let mut out = vec![open];
        if let Some(group) = group {
            self.call.meter.charge((group.text.len() - group.start) as u64 / BYTES_PER_STEP)?;
            let mut from = group.start;
            for size in &group.sizes {
                if *size > 0 {
                    if out.len() > 1 {
                        out.push(b',');
                    }
                    out.extend_from_slice(group.text.get(from..from + size).unwrap_or_default());
                }
                from += size;
            }
        }
        out.push(close);
        if self.is_jsonb {
            return Ok((self.call.entry.compute("SELECT jsonb(?1)", &[ValueRef::Text(&out)])?, None));
        }
        Ok((FunctionResult::Text(out), JSON_SUBTYPE))
    }
}

impl Aggregate<Group, (FunctionResult, SubType)> for JsonAggregate {
    fn init(&self, _ctx: &mut Context<'_>) -> rusqlite::Result<Group> {
        Ok(Group::default())
    }

    fn step(&self, ctx: &mut Context<'_>, group: &mut Group) -> rusqlite::Result<()> {
        let before = group.text.len();
        budget::without_refusing(|| {
            self.append_member(ctx, &mut group.text)?;
            // The lengths count, and not the capacities, which would depend on the version of Rust.
            group.memory.set(group.text.len() + group.sizes.len() * size_of::<u64>());
            Ok(())
        })
        .map_err(with_generic_code)?;
        let size = group.text.len() - before;
        self.call.meter.charge(size as u64 / BYTES_PER_STEP).map_err(with_generic_code)?;
        group.sizes.push_back(size);
        let all = (group.text.len() - group.start + group.sizes.len()) as u64;
        if all > self.call.meter.value_bytes() { Err(too_big()) } else { Ok(()) }
    }

    fn finalize(&self, _ctx: &mut Context<'_>, group: Option<Group>) -> rusqlite::Result<(FunctionResult, SubType)> {
        budget::without_refusing(|| self.answer(group.as_ref())).map_err(with_generic_code)
    }
}

impl WindowAggregate<Group, (FunctionResult, SubType)> for JsonAggregate {
    fn value(&self, group: Option<&mut Group>) -> rusqlite::Result<(FunctionResult, SubType)> {
        budget::without_refusing(|| self.answer(group.as_deref())).map_err(with_generic_code)
    }

    fn inverse(&self, _ctx: &mut Context<'_>, group: &mut Group) -> rusqlite::Result<()> {
        group.start += group.sizes.pop_front().unwrap_or_default();
        // Members that have left the window are removed only now and then, so that each byte is moved a constant number
        // of times.
        if group.start > group.text.len() / 2 {
            group.text.drain(..group.start);
            group.start = 0;
        }
        Ok(())
    }
}
