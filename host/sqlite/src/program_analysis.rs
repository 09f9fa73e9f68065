//! What follows from the compiled program of a statement. It is remembered for the statements in the cache.

use crate::{
    footprint::MemoryEstimate,
    vdbe::{Instruction, Program},
};

#[derive(Clone, Copy)]
pub(crate) struct ProgramAnalysis {
    /// What it counts toward the bound on its memory before it runs.
    pub(crate) estimate: MemoryEstimate,
    /// Whether it can fail and keep rows, because it or one of its triggers has the conflict clause FAIL.
    pub(crate) may_keep_rows: bool,
}

impl ProgramAnalysis {
    pub(crate) fn of_statement(program: Program<'_>) -> Self {
        let mut instructions = program.subprograms().chain([program]).flat_map(Program::instructions);
        let may_keep_rows = instructions.any(Instruction::fails_without_undo);
        Self { estimate: MemoryEstimate::of_statement(program), may_keep_rows }
    }
}
