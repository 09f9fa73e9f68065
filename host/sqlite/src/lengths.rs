//! The longest value that can flow to each register of a program, so that one long value does not make a whole batch
//! count as long in its [footprint](crate::footprint). Parameters and literals have known lengths, and so has what some
//! functions make of them. All else may be long. Everything here decides results.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::c_int,
};

use crate::vdbe::{Instruction, Program, op};

/// The length of a value of which nothing is known, in bytes. SQLite has no longer one.
const UNKNOWN_BYTES: i64 = 1 << 31;
/// More bytes than the text of a number or a date has.
const NUMBER_BYTES: i64 = 64;
/// Number of stretches through which a value is followed.
const PASSES: usize = 4;

/// How many times longer than all its arguments together the result of a function can be. 0 means that the result is a
/// number or a date, and `None` that no bound is known.
fn growth_factor(function: &str) -> Option<i64> {
    match function {
        "abs" | "date" | "datetime" | "instr" | "julianday" | "length" | "octet_length" | "random" | "round"
        | "time" | "unixepoch" => Some(0),
        "concat" | "lower" | "ltrim" | "max" | "min" | "nullif" | "rtrim" | "substr" | "substring" | "trim"
        | "unhex" | "upper" => Some(1),
        "hex" | "quote" => Some(2),
        // JSON has six bytes for a control character.
        "->" | "->>" | "json" | "json_array" | "json_object" | "json_quote" | "jsonb" => Some(8),
        "strftime" => Some(16),
        _ => None,
    }
}

fn length_at(lengths: &[i64], place: c_int) -> i64 {
    usize::try_from(place).ok().and_then(|place| lengths.get(place)).copied().unwrap_or(UNKNOWN_BYTES)
}

/// The first register that an instruction loads or fills, and the number of such registers. An instruction that has any
/// never jumps.
fn targets(instruction: Instruction<'_>) -> (c_int, c_int) {
    let is_literal = matches!(instruction.opcode, op::INTEGER | op::BLOB | op::STRING | op::STRING8);
    if is_literal { (instruction.operands[1], 1) } else { instruction.filled() }
}

/// The length of the longest value that an instruction puts into the `nth` of its registers; `None` if no bound is
/// known. `register` returns the length of the value in another register.
fn written_length(
    instruction: Instruction<'_>,
    nth: c_int,
    register: impl Fn(c_int) -> i64,
    parameters: &[i64],
) -> Option<i64> {
    let [p1, p2, _] = instruction.operands;
    Some(match instruction.opcode {
        op::INTEGER => NUMBER_BYTES,
        op::BLOB => p1.into(),
        op::VARIABLE => length_at(parameters, p1 - 1),
        op::COPY | op::S_COPY => register(p1 + nth),
        op::CONCAT => register(p1) + register(p2),
        op::FUNCTION | op::PURE_FUNC => {
            let (name, count) = instruction.function()?;
            growth_factor(name.to_str().ok()?)? * (p2..p2 + count).map(register).sum::<i64>() + NUMBER_BYTES
        }
        _ => (instruction.text()?.count_bytes() as u64).cast_signed(),
    })
}

/// The addresses at which *stretches* begin. A stretch is like a basic block: its instructions can run only one after
/// the other.
fn stretch_starts(program: Program<'_>) -> BTreeSet<c_int> {
    let mut starts = BTreeSet::<c_int>::new();
    for (address, instruction) in (0_i32..).zip(program.instructions()).filter(|(_, one)| targets(*one).1 == 0) {
        starts.insert(address + 1);
        starts.extend(instruction.jumps());
    }
    starts
}

/// The length of the longest value of each register, if the statement's parameters have these lengths.
///
/// Within a stretch, a register has what that stretch has put there. Otherwise it has the longest value that the
/// previous pass has found for it, which is unknown in the first pass. So each pass gives a valid bound, in whatever
/// order the stretches run, and later passes only tighten it.
pub(crate) fn of_registers(program: Program<'_>, parameters: &[i64]) -> Vec<i64> {
    let starts = stretch_starts(program);
    (0..PASSES).fold(Vec::new(), |previous_pass: Vec<i64>, _| {
        let mut lengths = vec![NUMBER_BYTES; program.register_count() as usize + 1];
        let mut in_stretch = BTreeMap::<c_int, i64>::new();
        for (address, instruction) in (0..).zip(program.instructions()) {
            if starts.contains::<c_int>(&address) {
                in_stretch.clear();
            }
            let (first, count) = targets(instruction);
            for nth in 0..count {
                let register =
                    |place: c_int| in_stretch.get(&place).copied().unwrap_or_else(|| length_at(&previous_pass, place));
                let bytes = written_length(instruction, nth, register, parameters).unwrap_or(UNKNOWN_BYTES);
                let bytes = bytes.clamp(NUMBER_BYTES, UNKNOWN_BYTES);
                in_stretch.insert(first + nth, bytes);
                if let Some(length) = lengths.get_mut((first + nth).unsigned_abs() as usize) {
                    *length = bytes.max(*length);
                }
            }
        }
        lengths
    })
}
