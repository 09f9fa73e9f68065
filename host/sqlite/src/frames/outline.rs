//! [`Outline`]: what is known of a program before it runs, from which the bytes of each of its frames follow quickly.
//! Everything here decides results.

use super::{paths, registers::Frame};
use crate::{
    footprint::{self, CURSOR_BLOCK_BYTES, CURSOR_KEY_BYTES, Footprint, SHORT_BYTES_MAX, block_bytes},
    lengths,
    vdbe::{Instruction, Program, op},
};

/// A register whose value is known to need at most so many bytes counts that much, and is never read.
const SMALL_BYTES_MAX: i64 = 128;
/// What SQLite has for a frame besides its registers, in bytes.
const FRAME_HEAD_BYTES: i64 = 128;

/// A register that may hold a value which is not small.
struct WatchedRegister {
    number: usize,
    is_built: bool,
    /// What the estimate counts for it.
    estimated_bytes: i64,
}

/// A program's part in a measurement.
pub(super) struct Outline {
    watched: Vec<WatchedRegister>,
    /// What a frame has until the statement ends, besides its cursors and the values of its watched registers.
    kept_bytes: i64,
    /// What it may have in addition until its program ends: the columns of cursors, sorts, the documents of
    /// `json_each`, and what it loads unseen.
    running_bytes: i64,
    cursor_count: i64,
    pub(super) instruction_count: usize,
    /// The most that one instruction loads without a probe.
    pub(super) step_bytes: i64,
    /// What the estimate counts for one frame.
    pub(super) estimated_bytes: i64,
}

impl Outline {
    /// Outlines a program that has [probes](crate::vdbe::probes), and so loads nothing unseen.
    pub(super) fn with_probes(program: Program<'_>, reach: i32) -> Self {
        Self::new(program, reach, |_| reach.into())
    }

    /// Outlines a subprogram without probes. Each of its running frames also counts what it can load
    /// [on its way out](paths).
    pub(super) fn without_probes(program: Program<'_>, reach: i32) -> Self {
        let lengths = lengths::of_registers(program, &[]);
        let mut outline = Self::new(program, reach, |number| lengths[number].min(reach.into()));

        let mut register_bytes = vec![0; lengths.len()];
        for register in &outline.watched {
            register_bytes[register.number] = register.estimated_bytes;
        }
        let loaded_by = |instruction: Instruction<'_>| -> i64 {
            let (first, count) = instruction.filled();
            register_bytes.iter().skip(first.unsigned_abs() as usize).take(count.unsigned_abs() as usize).sum()
        };
        let loaded_bytes: Vec<i64> = program.instructions().map(loaded_by).collect();
        outline.running_bytes += paths::heaviest_exit(program, &loaded_bytes);
        outline.step_bytes = loaded_bytes.into_iter().max().unwrap_or(0);
        outline
    }

    /// `length_max` returns the length of the longest value that a register can get.
    fn new(program: Program<'_>, reach: i32, length_max: impl Fn(usize) -> i64) -> Self {
        let footprint = Footprint::of_program(program);
        let cursor_count = i64::from(program.cursor_count());
        let sorts = program.instructions().filter(|instruction| instruction.opcode == op::SORTER_OPEN);
        let sort_bytes: i64 = sorts.map(|_| SHORT_BYTES_MAX).sum();
        let column_bytes = footprint::column_bytes(program);
        let json_tables = program.instructions().filter(|instruction| instruction.opcode == op::V_OPEN);
        let document_bytes: i64 = json_tables.map(|_| footprint::document_bytes(reach)).sum();

        // The estimate counts all cursors and sorts until the statement ends. Here they count only while they exist.
        let cursor_bytes = cursor_count * (CURSOR_BLOCK_BYTES + CURSOR_KEY_BYTES) + column_bytes + sort_bytes;
        let mut kept_bytes = FRAME_HEAD_BYTES + footprint.fixed_bytes() - cursor_bytes;
        let mut watched = Vec::new();
        for (number, is_built) in footprint::filled_registers(program) {
            let estimated_bytes = block_bytes(length_max(number), is_built);
            if estimated_bytes > SMALL_BYTES_MAX {
                watched.push(WatchedRegister { number, is_built, estimated_bytes });
            } else {
                kept_bytes += estimated_bytes;
            }
        }
        Self {
            watched,
            kept_bytes,
            running_bytes: column_bytes + sort_bytes + document_bytes,
            cursor_count,
            instruction_count: program.instruction_count(),
            step_bytes: 0,
            estimated_bytes: footprint.bytes(reach),
        }
    }

    /// The bytes of a frame that has loaded no value yet, with room for all its cursors and their keys.
    pub(super) fn initial_bytes(&self) -> i64 {
        self.kept_bytes + self.running_bytes + self.cursor_count * (CURSOR_BLOCK_BYTES + CURSOR_KEY_BYTES)
    }

    /// The bytes of one of the program's frames.
    ///
    /// # Safety
    ///
    /// The frame's statement runs, and waits for this call.
    pub(super) unsafe fn bytes(&self, frame: Frame, role: FrameRole) -> i64 {
        let value_bytes = |watched: &WatchedRegister| {
            // SAFETY: the caller ensures it.
            let register = watched.number.try_into().ok().and_then(|number| unsafe { frame.register(number) });
            let held_bytes = register.and_then(|register| register.short_bytes(watched.is_built));
            held_bytes.unwrap_or(watched.estimated_bytes)
        };
        let kept_bytes = self.kept_bytes + self.watched.iter().map(value_bytes).sum::<i64>();
        // SAFETY: as above.
        let cursor_blocks = unsafe { frame.cursor_blocks() };
        let key_bytes = match role {
            FrameRole::EndedSubprogram => return kept_bytes + cursor_blocks.sum::<i64>(),
            // SAFETY: as above.
            FrameRole::RunningSubprogram => unsafe { frame.key_bytes() },
            FrameRole::Statement => self.cursor_count * CURSOR_KEY_BYTES,
        };
        // A running frame may open its other cursors before the next reading.
        let cursor_bytes: i64 = cursor_blocks.map(|bytes| bytes.max(CURSOR_BLOCK_BYTES)).sum();
        // SAFETY: as above.
        kept_bytes + self.running_bytes + cursor_bytes + key_bytes + unsafe { frame.cached_bytes() }
    }
}

/// What a frame is used for now, which decides how its cursors count.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FrameRole {
    /// The frame of the statement's own program. All its cursors count with a key, because nothing reports that one is
    /// opened.
    Statement,
    /// Its subprogram runs, or waits for another one. Only its open cursors count with a key. The measurement has room
    /// for the others once, and not for each level of a cascade, because only the innermost frame can open them.
    RunningSubprogram,
    /// Its subprogram has ended, which closes its cursors and frees its documents, but not its registers.
    EndedSubprogram,
}
