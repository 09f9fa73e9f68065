//! [`Outline`]: what is known of a program before it runs, from which the bytes of each of its frames follow quickly. Everything
//! here decides results.

use super::{
    paths::{self, Paths},
    registers::{Frame, SMALL_BYTES_MAX},
};
use crate::{
    footprint::{self, CURSOR_KEY_BYTES, DOCUMENTS_CACHED, Footprint, SHORT_BYTES_MAX, block_bytes},
    lengths,
    vdbe::{Instruction, Program, op},
};

/// A register that may hold a value which is not small.
struct Watched {
    number: usize,
    is_built: bool,
    /// What the estimate counts for it, which it cannot exceed.
    bytes_max: i64,
}

/// A program's part in a measurement.
pub(super) struct Outline {
    watched: Vec<Watched>,
    /// What a frame has until the statement ends, if all its values are small.
    kept_bytes: i64,
    /// What it may have in addition until its program ends: the keys of cursors, sorts, JSON documents, and what it loads unseen.
    running_bytes: i64,
    /// The most that one instruction loads.
    pub(super) step_bytes: i64,
    /// What the estimate counts for one frame of a subprogram.
    pub(super) estimated_bytes: i64,
}

impl Outline {
    /// Outlines a program that runs with this reach, and with parameters of these lengths. Its frames count what they can load
    /// along these `paths`.
    pub(super) fn of(program: Program<'_>, reach: i32, parameters: &[i64], paths: Paths) -> Self {
        let lengths = lengths::of_registers(program, parameters);
        let footprint = Footprint::of(program);
        let sorts = program.instructions.iter().filter(|instruction| instruction.opcode == op::SORTER_OPEN);
        let sort_bytes: i64 = sorts.map(|_| SHORT_BYTES_MAX).sum();
        // These are freed when the cursors are closed.
        let cursor_bytes = i64::from(program.cursors) * CURSOR_KEY_BYTES + sort_bytes;
        let mut kept_bytes = footprint.fixed_bytes() - cursor_bytes;
        let mut watched = Vec::new();
        // For each register, how far its value can exceed a small one.
        let mut excess_bytes = vec![0; lengths.len()];
        for (number, is_built) in footprint::filled_registers(program) {
            let bytes_max = block_bytes(lengths[number].min(reach.into()), is_built);
            kept_bytes += bytes_max.min(SMALL_BYTES_MAX);
            if bytes_max > SMALL_BYTES_MAX {
                excess_bytes[number] = bytes_max - SMALL_BYTES_MAX;
                watched.push(Watched { number, is_built, bytes_max });
            }
        }
        let loaded = |instruction: &Instruction| -> i64 {
            let (first, count) = instruction.filled();
            excess_bytes.iter().skip(first.unsigned_abs() as usize).take(count.unsigned_abs() as usize).sum()
        };
        let loaded_bytes: Vec<i64> = program.instructions.iter().map(loaded).collect();
        let document_bytes = block_bytes(reach.into(), false) + block_bytes(reach.into(), true);
        Self {
            watched,
            kept_bytes,
            running_bytes: cursor_bytes
                + documents(program) * document_bytes
                + paths::heaviest(program, &loaded_bytes, paths),
            step_bytes: loaded_bytes.into_iter().max().unwrap_or(0),
            estimated_bytes: footprint.bytes(reach),
        }
    }

    /// The bytes of a frame that is about to begin.
    pub(super) fn initial_bytes(&self) -> i64 {
        self.kept_bytes + self.running_bytes
    }

    /// The bytes of one of the program's frames. `is_running` is false if its program has ended, which closes its cursors and frees
    /// its documents, but not its registers.
    ///
    /// # Safety
    ///
    /// The frame's statement runs, and waits for this call.
    pub(super) unsafe fn bytes(&self, frame: Frame, is_running: bool) -> i64 {
        // SAFETY: the caller ensures it.
        let registers = unsafe { frame.registers() };
        let excess = |watched: &Watched| {
            let held_bytes = registers.get(watched.number).and_then(|register| register.short_bytes(watched.is_built));
            held_bytes.unwrap_or(watched.bytes_max).min(watched.bytes_max) - SMALL_BYTES_MAX
        };
        let kept_bytes = self.kept_bytes + self.watched.iter().map(excess).sum::<i64>();
        // SAFETY: as above.
        if is_running { kept_bytes + self.running_bytes + unsafe { frame.cached_bytes() } } else { kept_bytes }
    }
}

/// The number of JSON documents that a running program may keep: in the cache of its functions, and in each `json_each`.
fn documents(program: Program<'_>) -> i64 {
    let mut calls = 0;
    let mut tables = 0;
    for instruction in program.instructions {
        match instruction.opcode {
            op::V_OPEN => tables += 1,
            op::FUNCTION | op::PURE_FUNC => {
                let name = instruction.function().map_or(&[][..], |(name, _)| name.to_bytes());
                calls += i64::from(name.starts_with(b"json") || name.starts_with(b"->"));
            }
            _ => {}
        }
    }
    tables + DOCUMENTS_CACHED.min(calls)
}
