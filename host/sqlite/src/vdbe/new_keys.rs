//! Reads the keys that a statement has built for the row that it is changing.
//!
//! The pre-update hook gets only a row's columns, from which no key on an expression follows. But SQLite builds all
//! keys of a row before it calls the hook, each in a register of its own. The instruction `IdxInsert` names that
//! register, and the cursor of the index.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::c_int,
    slice,
};

use rusqlite::Connection;

use super::{Program, Vdbe, op, optional_text};
use crate::internals::sys;

/// What a value counts in a key unless it is a text or a blob, in bytes.
pub(crate) const NUMBER_BYTES: usize = 8;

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

/// Finds the keys of the rows of one run of a statement.
#[derive(Debug, Default)]
pub(crate) struct KeyReader {
    /// By the address of their program. A program may be long, so it is searched only once.
    insertions: BTreeMap<usize, Vec<Insertion>>,
}

impl KeyReader {
    /// The keys of this change that have more than `bytes_max`. A key that does not change may be missing.
    pub(crate) fn long_keys(&mut self, change: &RowChange, bytes_max: usize) -> impl Iterator<Item = NewKey> {
        // SAFETY: the hook runs, so the connection has a statement that waits for it.
        let program = unsafe { Vdbe::new(sys::telegraft_changing_statement(change.0).cast_mut().cast()) }.program();
        let insertions = self.insertions.entry(program.address()).or_insert_with(|| insertions(program));
        insertions.iter().filter_map(move |insertion| {
            // SAFETY: the cursor and the register are those of the running program. The name and the record stay until
            // the hook returns.
            let (key, index, record) = unsafe {
                let key = sys::telegraft_new_key(change.0, insertion.cursor, insertion.register);
                let index = optional_text(key.index)?;
                (key, index, slice::from_raw_parts(key.record, key.record_bytes.unsigned_abs() as usize))
            };
            let bytes = key_bytes(record, key.column_count.unsigned_abs() as usize);
            (bytes > bytes_max).then(|| NewKey { index: index.to_string_lossy().into_owned(), bytes })
        })
    }
}

/// The instructions of a program that add keys to the database's indexes, and not to temporary ones.
fn insertions(program: Program<'_>) -> Vec<Insertion> {
    let openings = program.instructions().filter(|instruction| instruction.opcode == op::OPEN_WRITE);
    let cursors: BTreeSet<c_int> = openings.map(|opening| opening.operands[0]).collect();
    program
        .instructions()
        .filter(|instruction| instruction.opcode == op::IDX_INSERT && cursors.contains(&instruction.operands[0]))
        .map(|instruction| Insertion { cursor: instruction.operands[0], register: instruction.operands[1] })
        .collect()
}

/// The bytes of a record's first columns, from its header (<https://www.sqlite.org/fileformat2.html#record_format>).
fn key_bytes(record: &[u8], column_count: usize) -> usize {
    /// The serial type of an empty blob. Each byte of a blob or a text adds two.
    const EMPTY_BLOB: usize = 12;
    // The header is a list of numbers, each of which ends with a byte whose highest bit is clear.
    let numbers = record.split_inclusive(|byte| byte & 0x80 == 0);
    let numbers = numbers.map(|bytes| bytes.iter().fold(0, |number, byte| (number << 7) | usize::from(byte & 0x7f)));
    // The first number is the header's length.
    let serial_types = numbers.skip(1).take(column_count);
    serial_types.map(|serial_type| serial_type.checked_sub(EMPTY_BLOB).map_or(NUMBER_BYTES, |twice| twice / 2)).sum()
}
