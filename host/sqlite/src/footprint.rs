//! The most memory that a compiled program can hold in short blocks, which a write's [bound](crate::budget) cannot count as they
//! are allocated. Each register that an instruction fills with a text or a blob counts as the longest value of the statement's
//! reach. A program is the same on every replica, as its steps are. Everything here decides results.

use std::{collections::BTreeSet, ffi::c_int};

use crate::vdbe::{Instruction, Program, op};

/// The largest block that is not long, in bytes: the hash table of a writer's full page cache.
pub(crate) const SHORT_BYTES_MAX: i64 = 128 << 10;
/// A register with the text of a number, in bytes.
const REGISTER_BYTES: i64 = 96;
/// A cursor with the longest key, which it saves when its index changes, in bytes.
const CURSOR_BYTES: i64 = 9 << 10;
/// What a cursor has for each column of its table, in bytes.
const COLUMN_BYTES: i64 = 8;
/// Number of documents that the JSON functions of a program keep, each as a text and in parsed form.
const DOCUMENTS_CACHED: i64 = 4;

/// What one frame of a program can hold.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Footprint {
    /// Number of values.
    values: i64,
    /// Number of those that a function builds, in a block that may be twice as long.
    built: i64,
    /// Number of those that are only ever a parameter, and the most instructions that load the same parameter.
    parameters: i64,
    loads: i64,
    /// Bytes that do not depend on the reach.
    fixed: i64,
}

/// A set of registers or cursors.
struct Places {
    is_filled: Vec<bool>,
    count: i64,
}

impl Places {
    fn new(length: u32) -> Self {
        Self { is_filled: vec![false; length as usize + 1], count: 0 }
    }

    fn fill(&mut self, first: c_int, count: c_int) {
        let places = self.is_filled.iter_mut().skip(first.unsigned_abs() as usize);
        for is_filled in places.take(count.unsigned_abs() as usize) {
            self.count += i64::from(!*is_filled);
            *is_filled = true;
        }
    }
}

impl Footprint {
    /// Measures a program, without those that it calls. It is the same before and after a run.
    pub(crate) fn of(program: Program<'_>) -> Self {
        let Program { instructions, registers, cursors } = program;
        let [mut values, mut built, mut read] = [registers, registers, cursors].map(Places::new);
        let mut fixed = i64::from(registers) * REGISTER_BYTES + i64::from(cursors) * CURSOR_BYTES;
        let (mut calls, mut documents, mut loaded) = (0, 0, Vec::new());
        for instruction in instructions {
            let [p1, p2, p3] = instruction.operands;
            match instruction.opcode {
                op::VARIABLE => loaded.push((p1, p2)),
                // A shallow copy becomes a real one when a function converts it.
                op::PARAM | op::S_COPY | op::ROW_DATA | op::SORTER_DATA => values.fill(p2, 1),
                op::COPY => values.fill(p2, p3 + 1),
                op::MOVE => values.fill(p2, p3),
                op::CONCAT | op::MAKE_RECORD => values.fill(p3, 1),
                op::COLUMN => {
                    values.fill(p3, 1);
                    // A cursor caches a value too.
                    read.fill(p1, 1);
                }
                op::FUNCTION | op::PURE_FUNC | op::AGG_STEP | op::AGG_STEP1 | op::AGG_VALUE | op::V_COLUMN => {
                    values.fill(p3, 1);
                    built.fill(p3, 1);
                    calls += 1;
                }
                op::V_OPEN => documents += 1,
                op::OPEN_READ => fixed += i64::from(instruction.number().unwrap_or(0)) * COLUMN_BYTES,
                op::SORTER_OPEN => fixed += SHORT_BYTES_MAX,
                op::BLOB => fixed += i64::from(p1).min(SHORT_BYTES_MAX),
                _ => fixed += instruction.text().map_or(0, |text| (text.count_bytes() as u64).cast_signed()),
            }
            // A frame has a bit for each. A byte also bounds the time that all frames take here.
            fixed += 1;
        }
        documents += DOCUMENTS_CACHED.min(calls);
        let others = values.count;
        for &(_, register) in &loaded {
            values.fill(register, 1);
        }
        loaded.sort_unstable();
        let loads = loaded.chunk_by(|one, next| one.0 == next.0).map(<[_]>::len).max().unwrap_or(0);
        Self {
            values: values.count + read.count + 2 * documents,
            built: built.count + documents,
            parameters: values.count - others,
            loads: (loads as u64).cast_signed(),
            fixed,
        }
    }

    /// Its bytes within this reach.
    pub(crate) fn bytes(self, reach: i32) -> i64 {
        let [copied, built] = [1, 2].map(|factor| (i64::from(reach) * factor).min(SHORT_BYTES_MAX));
        self.fixed + (self.values - self.built) * copied + self.built * built
    }

    fn max(self, other: Self) -> Self {
        Self {
            values: self.values.max(other.values),
            built: self.built.max(other.built),
            fixed: self.fixed.max(other.fixed),
            // A subprogram has no parameters.
            ..Self::default()
        }
    }
}

/// What counts before a statement runs.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Reserve {
    own: Footprint,
    /// The largest of its subprograms, because the [frame](crate::frames) that exceeds the bound cannot be stopped at once.
    called: Option<Footprint>,
    /// Bytes of all parameters of this run.
    pub(crate) passed: usize,
}

impl Reserve {
    /// Measures a statement's program.
    pub(crate) fn of(program: Program<'_>) -> Self {
        let (mut pending, mut seen, mut called) = (vec![program], BTreeSet::new(), None::<Footprint>);
        while let Some(caller) = pending.pop() {
            for callee in caller.instructions.iter().filter_map(Instruction::called) {
                if seen.insert(callee.instructions.as_ptr()) {
                    called = Some(called.unwrap_or_default().max(Footprint::of(callee)));
                    pending.push(callee);
                }
            }
        }
        Self { own: Footprint::of(program), called, passed: 0 }
    }

    /// Its bytes within this reach.
    pub(crate) fn bytes(self, reach: i32) -> i64 {
        // The lengths of parameters are known, so a long one does not make the others count as long.
        let by_reach = self.own.parameters * i64::from(reach).min(SHORT_BYTES_MAX);
        let by_length = self.own.loads.saturating_mul((self.passed as u64).cast_signed());
        self.own.bytes(reach) - (by_reach - by_length).max(0) + self.called.unwrap_or_default().bytes(reach)
    }

    /// Whether the statement may run triggers, or actions of foreign keys.
    pub(crate) fn has_subprograms(self) -> bool {
        self.called.is_some()
    }
}
