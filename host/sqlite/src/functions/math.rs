//! SQLite's mathematical functions, which the crate `telegraft_guest_math` computes: SQLite would call the C library,
//! which is not the same on every host.

use std::sync::Arc;

use rusqlite::{
    Connection,
    functions::{Context, FunctionFlags},
    types::ValueRef,
};
pub(super) use telegraft_guest_math::FUNCTIONS;
use telegraft_guest_math::{Formula, NUMBER_OF_TEXT, Number};

use super::scalar::register_scalar;
use crate::{answer::FunctionResult, call::GuestCall};

/// Bytes of text that are read as a number for one step.
const BYTES_PER_STEP: u64 = 256;

/// Whether `name` is a mathematical function.
pub(super) fn has(name: &str) -> bool {
    FUNCTIONS.iter().any(|(known, _)| known.eq_ignore_ascii_case(name))
}

pub(super) fn register(conn: &Connection, call: &Arc<GuestCall>) -> rusqlite::Result<()> {
    let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_INNOCUOUS | FunctionFlags::SQLITE_DETERMINISTIC;
    for (name, formula) in FUNCTIONS {
        let call = Arc::clone(call);
        register_scalar(conn, name, formula.arguments(), flags, move |ctx| answer(*formula, &call, ctx))?;
    }
    Ok(())
}

fn answer(formula: Formula, call: &GuestCall, ctx: &Context<'_>) -> rusqlite::Result<FunctionResult> {
    Ok(match formula.compute(|at| number(call, ctx.get_raw(at)))? {
        None => FunctionResult::Null,
        Some(Number::Integer(i)) => FunctionResult::Integer(i),
        // SQLite returns NULL instead of NaN.
        Some(Number::Real(x)) => FunctionResult::Real(x),
    })
}

/// Converts an argument to a number, even if it is written as text.
fn number(call: &GuestCall, value: ValueRef<'_>) -> rusqlite::Result<Option<Number>> {
    Ok(match value {
        ValueRef::Integer(i) => Some(Number::Integer(i)),
        ValueRef::Real(x) => Some(Number::Real(x)),
        ValueRef::Null | ValueRef::Blob(_) => None,
        ValueRef::Text(text) => {
            call.meter.charge(1 + text.len() as u64 / BYTES_PER_STEP)?;
            match call.entry.compute(NUMBER_OF_TEXT, &[value])? {
                FunctionResult::Integer(i) => Some(Number::Integer(i)),
                FunctionResult::Real(x) => Some(Number::Real(x)),
                _ => None,
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Compares results bit by bit. For some of them, common C libraries give another last digit.
    #[test]
    fn results_are_the_same_on_every_host() {
        let conn = Connection::open_in_memory().unwrap();
        register(&conn, &Arc::default()).unwrap();
        for (call, bits) in [
            ("exp(1)", 0x4005_bf0a_8b14_576a_u64),
            ("exp(-3.5)", 0x3f9e_ec10_18e4_ff66),
            ("ln(10)", 0x4002_6bb1_bbb5_5516),
            ("ln(1000)", 0x401b_a18a_998f_ffa0),
            ("log(10, 1000)", 0x4007_ffff_ffff_ffff),
            ("log(3, 81)", 0x4010_0000_0000_0001),
            ("log10(2)", 0x3fd3_4413_509f_79ff),
            ("log2(10)", 0x400a_934f_0979_a371),
            ("sin(0.5)", 0x3fde_aee8_744b_05f0),
            ("cos(0.5)", 0x3fec_1528_065b_7d50),
            ("atan2(1, -1)", 0x4002_d97c_7f33_21d2),
            ("sqrt(2)", 0x3ff6_a09e_667f_3bcd),
            ("degrees(1)", 0x404c_a5dc_1a63_c1f8),
            ("pi()", 0x4009_21fb_5444_2d18),
        ] {
            let answer: f64 = conn.query_row(format!("SELECT {call}"), [], |row| row.get(0)).unwrap();
            assert_eq!(answer.to_bits(), bits, "{call} = {answer:?}, {:#018x}", answer.to_bits());
        }
    }
}
