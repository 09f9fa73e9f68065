//! Inserts *probes* into a compiled statement: calls to the host before each instruction that loads a value.
//!
//! SQLite calls its progress handler only at the jumps of loops. A row of 2,000 columns has no such jump, so the host
//! could neither measure nor stop the statement while the row is loaded. A probe gives it that chance. CREATE INDEX also
//! gets a probe before it sorts a key, so that the host can [measure the key](super::new_keys).
//!
//! Jumps refer to addresses, so no instruction can be inserted between two others. Instead the loading instruction
//! moves to a detour after the program's end, and the probe takes its address:
//!
//! | address | instruction | purpose |
//! |---|---|---|
//! | `a` | `Init`, to `d` | The probe. SQLite reports each `Init` to the connection's trace callback. |
//! | `d` | `Goto`, to `d + 1` | SQLite notices an interrupt here, before the value is loaded. |
//! | `d + 1` | the loading instruction | |
//! | `d + 2` | `Goto`, to `a + 1` | The program continues. |

use std::{
    ffi::{c_int, c_void},
    ptr::{self, NonNull},
};

use rusqlite::{Connection, ffi};

use super::{Instruction, Program, Vdbe, find_compiled, op};
use crate::internals::sys;

/// Number of VM steps that one probe adds to a run: its own, and the two jumps of its detour. If the load fails,
/// the second jump does not run, so the guest is charged one step too few. That is the same on every replica.
pub(crate) const STEPS_PER_PROBE: i64 = 3;

/// Inserts probes into the statement that was last compiled from `sql`, and into all its subprograms. The statement
/// must not be running, and must have no probes yet. Returns `None` if there is no such statement, or no memory.
pub(crate) fn insert(conn: &Connection, sql: &str) -> Option<()> {
    let statement = find_compiled(conn, sql)?;
    // SAFETY: the statement exists and does not run, so nothing else uses its programs. It owns all its subprograms.
    unsafe {
        let vdbe = Vdbe::new(statement.as_ptr());
        for call in vdbe.program().subprogram_calls() {
            insert_into_program(vdbe, call.raw.subprogram, call.called()?)?;
        }
        insert_into_program(vdbe, ptr::null_mut(), vdbe.program())
    }
}

/// If SQLite has reported a probe to the trace callback, returns the instruction that follows the probe.
/// Returns `None` if SQLite has reported the beginning of a program.
///
/// A probe is recognized by the address of its text. That requires that the statement does not run within a step of
/// another statement of the same connection, because SQLite then passes a copy of the text. The host never runs a
/// guest's statement that way. If it did, this would return `None` for a probe too.
///
/// # Safety
///
/// `vdbe` waits for the trace callback, which has got this `text`.
pub(crate) unsafe fn announced_instruction(vdbe: Vdbe<'_>, text: *mut c_void) -> Option<Instruction<'_>> {
    // SAFETY: the caller ensures it. Only the text of a probe points into the program.
    vdbe.program().instruction(unsafe { sys::telegraft_probed_address(vdbe.as_ptr(), text) })
}

/// Replaces a program by a copy that has probes. Returns `None`, and changes nothing, if there is no memory.
///
/// # Safety
///
/// The statement does not run. `program` is that of `subprogram`, or the statement's own if that is null.
unsafe fn insert_into_program(vdbe: Vdbe<'_>, subprogram: *mut sys::SubProgram, program: Program<'_>) -> Option<()> {
    // CREATE TABLE … AS may have such a sort too, where the probe does nothing.
    let creates_tree = program.instructions().any(|instruction| instruction.opcode == op::CREATE_BTREE);
    let probed = (0..)
        .zip(program.instructions())
        .filter(|(_, instruction)| is_load(*instruction) || (creates_tree && instruction.opcode == op::SORTER_INSERT));
    let addresses: Vec<c_int> = probed.map(|(address, _)| address).collect();
    let probe_count = c_int::try_from(addresses.len()).ok()?;
    // SAFETY: the block has the size that the accessor needs, and comes from the allocator with which SQLite frees it.
    unsafe {
        let bytes = sys::telegraft_probed_bytes(program.raw.instruction_count, probe_count);
        let block = NonNull::new(ffi::sqlite3_malloc64(bytes))?;
        sys::telegraft_insert_probes(vdbe.as_ptr(), subprogram, addresses.as_ptr(), probe_count, block.as_ptr());
    }
    Some(())
}

pub(crate) fn is_load(instruction: Instruction<'_>) -> bool {
    // `Move` passes blocks from one register to another, and allocates none.
    instruction.filled().1 > 0 && instruction.opcode != op::MOVE
}
