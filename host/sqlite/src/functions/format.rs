//! `printf`, `format` and `char`: in one VM step SQLite reads all of their arguments as numbers, and goes through a
//! format of thousands of places. Here both are charged; the originals answer, on the private connection.

use std::sync::Arc;

use rusqlite::{
    Connection,
    functions::{Context, FunctionFlags},
    types::ValueRef,
};

use super::scalar::register_scalar;
use crate::{answer::FunctionResult, call::GuestCall};

/// Bytes of arguments, and of the answer, for one step.
const BYTES_PER_STEP: u64 = 256;

/// Places of a format for one step.
const PLACES_PER_STEP: u64 = 16;

pub(super) const FUNCTIONS: &[&str] = &["char", "format", "printf"];

pub(super) fn register(conn: &Connection, call: &Arc<GuestCall>, name: &str, arguments: i32) -> rusqlite::Result<()> {
    let call = Arc::clone(call);
    let function_name = name.to_owned();
    let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_INNOCUOUS | FunctionFlags::SQLITE_DETERMINISTIC;
    register_scalar(conn, name, arguments, flags, move |ctx| answer(&call, &function_name, ctx))
}

/// Has SQLite's own function `name` compute the result, within the limit of values. Steps are charged beforehand for
/// the arguments' bytes and the format's `%` signs, and afterward for the result's bytes.
fn answer(call: &GuestCall, name: &str, ctx: &Context<'_>) -> rusqlite::Result<FunctionResult> {
    let values: Vec<ValueRef<'_>> = (0..ctx.len()).map(|i| ctx.get_raw(i)).collect();
    let texts = || values.iter().filter_map(|value| value.as_bytes().ok());
    let bytes: u64 = texts().map(|text| text.len() as u64).sum();
    let places = texts().next().map_or(0, |format| format.iter().filter(|byte| **byte == b'%').count());
    call.meter.charge(1 + bytes / BYTES_PER_STEP + places as u64 / PLACES_PER_STEP)?;
    let sql = format!("SELECT {name}({})", vec!["?"; values.len()].join(","));
    let answer = call.entry.compute_within(&sql, &values, call.meter.value_bytes())?;
    if let FunctionResult::Text(text) = &answer {
        call.meter.charge(text.len() as u64 / BYTES_PER_STEP)?;
    }
    Ok(answer)
}
