//! The most memory that a compiled program can hold in short blocks, which a write's [bound](crate::budget) cannot
//! count as they are allocated. Each register that an instruction fills with a text or a blob counts as the longest
//! value of the statement's reach, unless its [length](crate::lengths) is known. Where this *estimate* is large, the
//! registers are [measured](crate::frames) too. A program is the same on every replica, as its steps are. Everything
//! here decides results.

use std::ffi::c_int;

use telegraft_guest_text::LIFT;

use crate::{
    lengths,
    vdbe::{Instruction, Program, op},
};

/// The largest block that is not long, in bytes: the hash table of a writer's full page cache.
pub(crate) const SHORT_BYTES_MAX: i64 = 128 << 10;
/// A register with the text of a number, in bytes.
const REGISTER_BYTES: i64 = 96;
/// The longest key, which an open cursor saves when its index changes, in bytes.
pub(crate) const CURSOR_KEY_BYTES: i64 = 8 << 10;
/// A cursor without that key and without its columns, in bytes.
pub(crate) const CURSOR_BLOCK_BYTES: i64 = 1 << 10;
/// A cursor with that key, in bytes.
const CURSOR_BYTES: i64 = CURSOR_KEY_BYTES + CURSOR_BLOCK_BYTES;
/// What a cursor has for each column of its table, in bytes.
const COLUMN_BYTES: i64 = 8;
/// Number of documents that the JSON functions of a program keep, each as a text and in parsed form.
pub(crate) const DOCUMENTS_CACHED: i64 = 4;
/// Number of values up to which a program counts too little to be worth measuring for each run.
const FEW_VALUES: i64 = 256;

/// What one frame of a program can hold.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Footprint {
    /// Number of values.
    value_count: i64,
    /// Number of those that a function builds, in a block that may be twice as long.
    built_count: i64,
    /// Bytes that do not depend on the reach.
    fixed_bytes: i64,
    /// Number of registers that its widest `Copy` fills in one step.
    widest_copy: i64,
}

/// A set of registers or cursors.
struct FilledSet {
    is_filled: Vec<bool>,
    count: i64,
}

impl FilledSet {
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

/// The registers that a program fills, and those of them whose values a function builds.
fn filled_sets(program: Program<'_>) -> [FilledSet; 2] {
    let [mut values, mut built] = [program.register_count(); 2].map(FilledSet::new);
    for instruction in program.instructions() {
        let (first, count) = instruction.filled();
        values.fill(first, count);
        built.fill(first, instruction.builds().into());
    }
    [values, built]
}

/// The number of each register that a program fills, and whether a function may build its value.
pub(crate) fn filled_registers(program: Program<'_>) -> impl Iterator<Item = (usize, bool)> + use<> {
    let [values, built] = filled_sets(program);
    let kinds = values.is_filled.into_iter().zip(built.is_filled).enumerate();
    kinds.filter_map(|(number, (is_filled, is_built))| is_filled.then_some((number, is_built)))
}

/// The largest short block for a value of at most this length, in bytes.
pub(crate) fn block_bytes(length: i64, is_built: bool) -> i64 {
    (if is_built { 2 * length } else { length }).min(SHORT_BYTES_MAX)
}

/// The most bytes in short blocks that a JSON document has within this reach, as a text and in parsed form.
pub(crate) fn document_bytes(reach: i32) -> i64 {
    block_bytes(reach.into(), false) + block_bytes(reach.into(), true)
}

/// What the cursors that a program opens for reading have for their columns, in bytes.
pub(crate) fn column_bytes(program: Program<'_>) -> i64 {
    let openings = program.instructions().filter(|instruction| instruction.opcode == op::OPEN_READ);
    openings.map(|opening| i64::from(opening.number()) * COLUMN_BYTES).sum()
}

impl Footprint {
    /// Measures a program, without those that it calls. It is the same before and after a run.
    pub(crate) fn of_program(program: Program<'_>) -> Self {
        let registers = program.register_count();
        let cursors = program.cursor_count();
        let [values, built] = filled_sets(program);
        let mut read = FilledSet::new(cursors);
        let mut fixed =
            i64::from(registers) * REGISTER_BYTES + i64::from(cursors) * CURSOR_BYTES + column_bytes(program);
        let mut widest_copy = 0;
        let mut calls = 0;
        let mut documents = 0;
        for instruction in program.instructions() {
            let [p1, ..] = instruction.operands;
            calls += i64::from(instruction.builds());
            match instruction.opcode {
                // A cursor caches a value too.
                op::COLUMN => read.fill(p1, 1),
                op::V_OPEN => documents += 1,
                op::COPY => widest_copy = widest_copy.max(instruction.filled().1.into()),
                op::SORTER_OPEN => fixed += SHORT_BYTES_MAX,
                op::BLOB => fixed += i64::from(p1).min(SHORT_BYTES_MAX),
                _ => fixed += instruction.text().map_or(0, |text| (text.count_bytes() as u64).cast_signed()),
            }
            // A frame has a bit for each. A byte also bounds the time that all frames take here.
            fixed += 1;
        }
        documents += DOCUMENTS_CACHED.min(calls);
        Self {
            value_count: values.count + read.count + 2 * documents,
            built_count: built.count + documents,
            fixed_bytes: fixed,
            widest_copy,
        }
    }

    /// Its bytes within this reach.
    pub(crate) fn bytes(self, reach: i32) -> i64 {
        let copied_bytes = (self.value_count - self.built_count) * block_bytes(reach.into(), false);
        self.fixed_bytes + copied_bytes + self.built_count * block_bytes(reach.into(), true)
    }

    /// Its bytes without any value.
    pub(crate) fn fixed_bytes(self) -> i64 {
        self.fixed_bytes
    }

    fn max(self, other: Self) -> Self {
        Self {
            value_count: self.value_count.max(other.value_count),
            built_count: self.built_count.max(other.built_count),
            fixed_bytes: self.fixed_bytes.max(other.fixed_bytes),
            widest_copy: self.widest_copy.max(other.widest_copy),
        }
    }
}

/// What counts before a statement runs.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MemoryEstimate {
    own: Footprint,
    /// The largest of its subprograms, because the [frame](crate::frames) that exceeds the bound cannot be stopped at
    /// once.
    largest_subprogram: Option<Footprint>,
    /// The values of `own` whose lengths are known in this run, and the bytes of their blocks.
    known: Footprint,
    known_bytes: i64,
    /// Whether one of its programs calls [`LIFT`].
    loads_beyond_reach: bool,
}

impl MemoryEstimate {
    /// Measures a statement's program.
    pub(crate) fn of_statement(program: Program<'_>) -> Self {
        let subprograms: Vec<_> = program.subprograms().collect();
        let largest_subprogram = subprograms.iter().copied().map(Footprint::of_program).reduce(Footprint::max);
        let instructions = subprograms.into_iter().chain([program]).flat_map(Program::instructions);
        let mut functions = instructions.filter_map(Instruction::function);
        let loads_beyond_reach = functions.any(|(name, _)| name.to_bytes() == LIFT.as_bytes());
        Self { own: Footprint::of_program(program), largest_subprogram, loads_beyond_reach, ..Self::default() }
    }

    /// Whether it has enough values for [`MemoryEstimate::narrow`] to matter.
    pub(crate) fn is_large(self) -> bool {
        self.own.value_count > FEW_VALUES
    }

    /// Counts values by their lengths where those follow from the lengths of the parameters. Only once for a run.
    pub(crate) fn narrow(&mut self, program: Program<'_>, parameters: &[i64]) {
        let lengths = lengths::of_registers(program, parameters);
        for (number, is_built) in filled_registers(program) {
            let block = block_bytes(lengths[number], is_built);
            if block < SHORT_BYTES_MAX {
                self.known.value_count += 1;
                self.known.built_count += i64::from(is_built);
                self.known_bytes += block;
            }
        }
    }

    /// Its bytes within this reach.
    pub(crate) fn bytes(self, reach: i32) -> i64 {
        self.own_bytes(reach) + self.called_bytes(reach)
    }

    /// The part of the statement's own program.
    pub(crate) fn own_bytes(self, reach: i32) -> i64 {
        let saved = (self.known.bytes(reach) - self.known_bytes).max(0);
        self.own.bytes(reach) - saved
    }

    /// The part of its largest subprogram.
    pub(crate) fn called_bytes(self, reach: i32) -> i64 {
        self.largest_subprogram.unwrap_or_default().bytes(reach)
    }

    /// The part of its largest subprogram, without any value.
    pub(crate) fn called_fixed_bytes(self) -> i64 {
        self.largest_subprogram.unwrap_or_default().fixed_bytes
    }

    /// The most bytes that a subprogram copies in one step.
    pub(crate) fn called_copy_bytes(self, reach: i32) -> i64 {
        self.largest_subprogram.unwrap_or_default().widest_copy * block_bytes(reach.into(), false)
    }

    /// Whether a search or a snippet of the statement may load a column that is longer than the reach.
    pub(crate) fn loads_beyond_reach(self) -> bool {
        self.loads_beyond_reach
    }

    /// Whether the statement may run triggers, or actions of foreign keys.
    pub(crate) fn has_subprograms(self) -> bool {
        self.largest_subprogram.is_some()
    }
}
