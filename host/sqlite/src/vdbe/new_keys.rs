//! Reads the keys that a statement has built for indexes.
//!
//! The pre-update hook gets only a row's columns, from which no key on an expression follows. But SQLite builds all
//! keys of a row before it calls the hook, each in a register of its own. The instruction `IdxInsert` names that
//! register, and the cursor of the index.
//!
//! CREATE INDEX calls no hook. It passes each key to a sort, and a [probe](super::probes) reports that.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
    ffi::c_int,
    slice,
};

use rusqlite::Connection;

use super::{Instruction, Program, Vdbe, op, optional_text};
use crate::internals::sys;

/// A connection, for its own pre-update hook.
#[derive(Clone, Copy)]
pub(crate) struct HookConnection(*const sys::sqlite3);

// SAFETY: only the connection's hook uses the pointer, on the thread that uses the connection.
unsafe impl Send for HookConnection {}

impl HookConnection {
    pub(crate) fn new(conn: &Connection) -> Self {
        // SAFETY: the handle is only read, by the accessors.
        Self(unsafe { conn.handle() }.cast_const().cast())
    }

    /// The change that the hook is called for.
    ///
    /// # Safety
    ///
    /// Only this connection's pre-update hook calls this, and drops the result before it returns.
    pub(crate) unsafe fn row_change(self) -> RowChange {
        RowChange(self.0)
    }
}

/// The change of a row, while the pre-update hook runs.
pub(crate) struct RowChange(*const sys::sqlite3);

/// The key of a changed row in one index.
pub(crate) struct NewKey {
    pub(crate) index: String,
    pub(crate) bytes: usize,
}

/// An instruction that adds a key to an index.
#[derive(Debug)]
struct Insertion {
    cursor: c_int,
    register: c_int,
}

/// The insertions of a program, by the register with the new row that they belong to.
type InsertionsByRow = BTreeMap<c_int, Vec<Insertion>>;

/// Finds the keys of the rows of one run of a statement.
#[derive(Debug, Default)]
pub(crate) struct KeyReader {
    /// By the address of their program. A program may be long, so it is searched only once.
    insertions: BTreeMap<usize, InsertionsByRow>,
}

impl KeyReader {
    /// The first key of this change that has more than `bytes_max`. A key that does not change may be missed.
    pub(crate) fn find_long_key(&mut self, change: &RowChange, bytes_max: usize) -> Option<NewKey> {
        // SAFETY: the hook runs, so the connection has a statement that waits for it.
        let program = unsafe { Vdbe::new(sys::telegraft_changing_statement(change.0).cast_mut().cast()) }.program();
        // SAFETY: as above.
        let row_register = unsafe { sys::telegraft_new_row_register(change.0) };
        let insertions = self.insertions.entry(program.address()).or_insert_with(|| insertions_by_row(program));
        insertions.get(&row_register)?.iter().find_map(|insertion| {
            // SAFETY: the cursor and the register are those of the running program. The name and the record stay until
            // the hook returns.
            let (key, index, record) = unsafe {
                let key = sys::telegraft_new_key(change.0, insertion.cursor, insertion.register);
                let index = optional_text(key.index)?;
                (key, index, slice::from_raw_parts(key.record, key.record_bytes.unsigned_abs() as usize))
            };
            let bytes = key_bytes(record, key.column_count);
            (bytes > bytes_max).then(|| NewKey { index: index.to_string_lossy().into_owned(), bytes })
        })
    }
}

/// The instructions of a program that add keys to the database's indexes, and not to temporary ones.
///
/// A program can store rows of one table in several places, as an upsert or a trigger does. The registers of the other
/// places may still have the keys of a row that was never stored, so each place has its own list.
fn insertions_by_row(program: Program<'_>) -> InsertionsByRow {
    let instructions: Vec<_> = program.instructions().collect();
    let openings = instructions.iter().filter(|instruction| instruction.opcode == op::OPEN_WRITE);
    let cursors: BTreeSet<c_int> = openings.map(|opening| opening.operands[0]).collect();
    let mut by_row = InsertionsByRow::new();
    // An UPDATE calls the hook from a `Delete`, some instructions before it stores the row.
    let mut updated_row = None;
    for place in instructions.chunk_by(|first, second| may_store_row(*first) && may_store_row(*second)) {
        let mut inserted_row = None;
        let mut insertions = Vec::new();
        for instruction in place.iter().filter(|instruction| cursors.contains(&instruction.operands[0])) {
            let [cursor, register, new_row] = instruction.operands;
            match instruction.opcode {
                op::DELETE if new_row > 0 => updated_row = Some(new_row),
                op::INSERT => inserted_row = Some(register),
                op::IDX_INSERT => insertions.push(Insertion { cursor, register }),
                _ => {}
            }
        }
        if (inserted_row.is_some() || !insertions.is_empty())
            && let Some(row) = updated_row.take().or(inserted_row)
        {
            by_row.entry(row).or_default().extend(insertions);
        }
    }
    by_row
}

/// Whether `sqlite3CompleteInsertion` writes such instructions. They follow each other, and store one row with its keys.
fn may_store_row(instruction: Instruction<'_>) -> bool {
    matches!(instruction.opcode, op::IS_NULL | op::IDX_INSERT | op::INTEGER | op::INSERT)
}

/// Measures the keys that one run of CREATE INDEX sorts.
pub(crate) struct SortedKeys {
    /// The number of a record's first columns that are the key.
    column_count: c_int,
    longest_bytes: Cell<usize>,
}

impl SortedKeys {
    pub(crate) fn of_program(program: Program<'_>) -> Self {
        let sort = program.instructions().find(|instruction| instruction.opcode == op::SORTER_OPEN);
        Self { column_count: sort.map_or(0, |sort| sort.operands[2]), longest_bytes: Cell::new(0) }
    }

    /// Measures the key if the instruction, which a probe of the statement announces, sorts one.
    pub(crate) fn measure(&self, vdbe: Vdbe<'_>, instruction: Instruction<'_>) {
        if instruction.opcode != op::SORTER_INSERT {
            return;
        }
        let number = instruction.operands[1];
        // SAFETY: the statement takes no step, so its registers and their values stay.
        let record = unsafe {
            let frame = sys::telegraft_running_frame(vdbe.as_ptr());
            if !(0..frame.register_count).contains(&number) {
                return;
            }
            let register = sys::telegraft_register(frame.registers, number);
            if register.length == 0 {
                return;
            }
            slice::from_raw_parts(register.value.cast::<u8>(), register.length.unsigned_abs() as usize)
        };
        let bytes = key_bytes(record, self.column_count);
        self.longest_bytes.set(self.longest_bytes.get().max(bytes));
    }

    /// The most bytes of texts and blobs in one key.
    pub(crate) fn longest_bytes(&self) -> usize {
        self.longest_bytes.get()
    }
}

/// The length of the texts and blobs in a record's first columns. It follows from the record's header
/// (<https://www.sqlite.org/fileformat2.html#record_format>).
fn key_bytes(record: &[u8], column_count: c_int) -> usize {
    /// The serial type of an empty blob. Each byte of a blob or a text adds two.
    const EMPTY_BLOB: usize = 12;
    // The header is a list of numbers, each of which ends with a byte whose highest bit is clear.
    let numbers = record.split_inclusive(|byte| byte & 0x80 == 0);
    let numbers = numbers.map(|bytes| bytes.iter().fold(0, |number, byte| (number << 7) | usize::from(byte & 0x7f)));
    // The first number is the header's length.
    let serial_types = numbers.skip(1).take(column_count.unsigned_abs() as usize);
    serial_types.map(|serial_type| serial_type.saturating_sub(EMPTY_BLOB) / 2).sum()
}
