//! Inserts *probes* into a compiled statement: calls to the host before each instruction that loads a value.
//!
//! SQLite calls its progress handler only at the jumps of loops. A row of 2,000 columns has no such jump, so the host
//! could neither measure nor stop the statement while the row is loaded. A probe gives it that chance.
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
    collections::BTreeSet,
    ffi::{c_int, c_void},
    ptr::{self, NonNull},
    slice,
};

use rusqlite::{Connection, ffi};

use super::{FunctionCall, Instruction, Operand, P4_FUNCCTX, P4_SUBPROGRAM, SubProgram, Vdbe, find_compiled, op};

/// Number of VM steps that one probe adds to a run: its own, and the two jumps of its detour. If the load fails,
/// the second jump does not run, so the guest is charged one step too few. That is the same on every replica.
pub(crate) const STEPS_PER_PROBE: i64 = 3;

/// The fourth operand is unused.
const P4_NOTUSED: i8 = 0;
/// The fourth operand is a pointer that SQLite does not free.
const P4_STATIC: i8 = -1;
/// The fourth operand is a collation, which the connection owns.
const P4_COLLSEQ: i8 = -2;
/// The fourth operand is a block that SQLite frees with the program.
const P4_DYNAMIC: i8 = -7;

/// Inserts probes into the statement that was last compiled from `sql`, and into all its subprograms. The statement
/// must not be running, and must have no probes yet. Returns `None` if there is no such statement, or no memory.
pub(crate) fn insert(conn: &Connection, sql: &str) -> Option<()> {
    let vdbe = find_compiled(conn, sql)?.cast::<Vdbe>().as_ptr();
    // SAFETY: the statement exists and does not run, so nothing else uses its programs. It owns all its subprograms.
    unsafe {
        for subprogram in subprograms((*vdbe).program().instructions) {
            insert_into_program(&mut (*subprogram).instructions, &mut (*subprogram).length)?;
        }
        insert_into_program(&mut (*vdbe).instructions, &mut (*vdbe).length)
    }
}

/// If SQLite has reported a probe to the trace callback, returns the loading instruction that follows the probe.
/// Returns `None` if SQLite has reported the beginning of a program.
///
/// A probe is recognized by the address of its text. That requires that the statement does not run within a step of
/// another statement of the same connection, because SQLite then passes a copy of the text. The host never runs a
/// guest's statement that way. If it did, this would return `None` for a probe too.
///
/// # Safety
///
/// `vdbe` waits for the trace callback, which has got this `text`.
pub(crate) unsafe fn reported_load(vdbe: &Vdbe, text: *mut c_void) -> Option<&Instruction> {
    let probe = text.cast::<Instruction>();
    if !vdbe.program().instructions.as_ptr_range().contains(&probe.cast_const()) {
        return None;
    }
    // SAFETY: only the text of a probe points into the program, at the probe itself.
    let detour_address = unsafe {
        // `Init` counts its runs in this operand, and makes subqueries run again when the count gets too high.
        (*probe).operands[0] = 0;
        (*probe).operands[1]
    };
    vdbe.program().instructions.get(detour_address.unsigned_abs() as usize + 1)
}

/// All subprograms that these instructions call, directly or not.
///
/// # Safety
///
/// The instructions are those of a compiled statement.
unsafe fn subprograms(instructions: &[Instruction]) -> BTreeSet<*mut SubProgram> {
    let mut subprograms = BTreeSet::new();
    let mut callers = vec![instructions];
    while let Some(caller) = callers.pop() {
        for call in caller.iter().filter(|instruction| instruction.p4_kind == P4_SUBPROGRAM) {
            // SAFETY: the kind says what the operand is.
            let subprogram = unsafe { call.p4.pointer }.cast::<SubProgram>().cast_mut();
            if subprograms.insert(subprogram) {
                callers.extend(call.called().map(|program| program.instructions));
            }
        }
    }
    subprograms
}

/// Replaces a program's instructions by a copy that has probes. Returns `None`, and changes nothing, if there is no
/// memory.
///
/// # Safety
///
/// The arguments are the fields of a program that does not run.
unsafe fn insert_into_program(first_instruction: &mut *const Instruction, length: &mut c_int) -> Option<()> {
    // SAFETY: the caller ensures that the program has so many instructions.
    let original = unsafe { slice::from_raw_parts(*first_instruction, length.unsigned_abs() as usize) };
    let mut probed = with_detours(original);
    // SQLite keeps a statement's registers in the spare room after its instructions, so the old block must last as long
    // as the statement. This last instruction never runs, and only owns the block.
    probed.push(Instruction { p4_kind: P4_DYNAMIC, p4: Operand { pointer: original.as_ptr().cast() }, ..jump_to(0) });
    let probed_length = c_int::try_from(probed.len()).ok()?;

    // SAFETY: the block has room for all instructions, and SQLite frees it with the statement. Each operand that SQLite
    // frees is in exactly one of them.
    let instructions = unsafe {
        let block = NonNull::new(ffi::sqlite3_malloc64(size_of_val(&probed[..]) as u64))?.cast::<Instruction>();
        ptr::copy_nonoverlapping(probed.as_ptr(), block.as_ptr(), probed.len());
        slice::from_raw_parts_mut(block.as_ptr(), probed.len())
    };
    for (address, instruction) in (0..).zip(&mut *instructions) {
        if instruction.opcode == op::INIT && instruction.p4_kind == P4_STATIC && address > 0 {
            // SQLite passes this pointer to the trace callback as a text. It tells the callback which probe runs.
            instruction.p4.pointer = ptr::from_mut(instruction).cast();
        } else if instruction.p4_kind == P4_FUNCCTX {
            // SAFETY: the kind says what the operand is. A function finds its instruction and its collation by this
            // address.
            unsafe { (*instruction.p4.pointer.cast::<FunctionCall>().cast_mut()).address = address };
        }
    }
    *first_instruction = instructions.as_ptr();
    *length = probed_length;
    Some(())
}

/// A copy of a program in which each loading instruction has moved to a detour.
fn with_detours(original: &[Instruction]) -> Vec<Instruction> {
    let mut probed = original.to_vec();
    for (address, load) in original.iter().enumerate() {
        // `Move` passes blocks from one register to another, and allocates none.
        if load.filled().1 == 0 || load.opcode == op::MOVE {
            continue;
        }
        let detour_address = probed.len();
        probed[address] = Instruction { opcode: op::INIT, p4_kind: P4_STATIC, ..jump_to(detour_address) };

        // Functions such as `max` read their collation and a register's number from the instruction before their own.
        // No program begins with a load, so there is one.
        let previous = &original[address - 1];
        let mut entry = jump_to(detour_address + 1);
        if previous.p4_kind == P4_COLLSEQ {
            entry.operands[0] = previous.operands[0];
            entry.p4_kind = P4_COLLSEQ;
            entry.p4 = previous.p4;
        }
        probed.extend([entry, *load, jump_to(address + 1)]);
    }
    probed
}

/// An instruction that jumps to `address` unconditionally.
fn jump_to(address: usize) -> Instruction {
    // A program that is too long for this is refused before it replaces the original.
    let address = c_int::try_from(address).unwrap_or(c_int::MAX);
    Instruction {
        opcode: op::GOTO,
        p4_kind: P4_NOTUSED,
        p5: 0,
        operands: [0, address, 0],
        p4: Operand { pointer: ptr::null() },
    }
}
