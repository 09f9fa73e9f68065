//! Reads SQLite's compiled programs (<https://www.sqlite.org/opcode.html>). The only public interface to them is
//! EXPLAIN, which compiles a statement again and cannot tell which part of it runs. So this file uses the
//! [accessors](crate::internals) of SQLite's private structures.

#![allow(unsafe_code, reason = "SQLite has no interface to these structures")]

pub(crate) mod new_keys;
pub(crate) mod probes;

use std::{
    collections::BTreeSet,
    ffi::{CStr, c_char, c_int},
    marker::PhantomData,
    ptr::{self, NonNull},
};

use rusqlite::{Connection, ffi};

pub(crate) use crate::internals::op;
use crate::internals::sys;

/// An extended code for a violated constraint that SQLite does not use itself.
const KEPT_CHANGES_CODE: c_int = ffi::SQLITE_CONSTRAINT | (0x7f << 8);

/// A compiled statement that takes no step during `'s`. While a subprogram runs, it shows that subprogram's frame.
#[derive(Clone, Copy)]
pub(crate) struct Vdbe<'s> {
    raw: *mut sys::Vdbe,
    lifetime: PhantomData<&'s ()>,
}

/// A statement's own program, or a subprogram: a trigger, or the action of a foreign key.
#[derive(Clone, Copy)]
pub(crate) struct Program<'s> {
    raw: sys::TelegraftProgram,
    lifetime: PhantomData<&'s ()>,
}

/// A [`Program`] that is kept while SQLite runs it, and changes its instructions.
#[derive(Clone, Copy)]
pub(crate) struct StoredProgram(sys::TelegraftProgram);

/// A copy of one instruction.
#[derive(Clone, Copy)]
pub(crate) struct Instruction<'s> {
    pub(crate) opcode: u8,
    pub(crate) p5: u16,
    pub(crate) operands: [c_int; 3],
    raw: sys::TelegraftInstruction,
    lifetime: PhantomData<&'s ()>,
}

impl<'s> Vdbe<'s> {
    /// # Safety
    ///
    /// The statement exists, and takes no step during `'s`.
    pub(crate) unsafe fn new(statement: *mut ffi::sqlite3_stmt) -> Self {
        Self { raw: statement.cast(), lifetime: PhantomData }
    }

    /// The statement, for the accessors.
    pub(crate) fn as_ptr(self) -> *mut sys::Vdbe {
        self.raw
    }

    /// The program that runs, or else the statement's own.
    pub(crate) fn program(self) -> Program<'s> {
        // SAFETY: the statement exists.
        Program { raw: unsafe { sys::telegraft_program(self.raw) }, lifetime: PhantomData }
    }
}

impl<'s> Program<'s> {
    /// Tells it from all other programs that exist.
    pub(crate) fn address(self) -> usize {
        self.raw.instructions.addr()
    }

    pub(crate) fn instruction_count(self) -> usize {
        self.raw.instruction_count.unsigned_abs() as usize
    }

    /// The number of its registers. Each cursor has one of them.
    pub(crate) fn register_count(self) -> u32 {
        self.raw.register_count.unsigned_abs()
    }

    pub(crate) fn cursor_count(self) -> u32 {
        self.raw.cursor_count.unsigned_abs()
    }

    /// The instruction at this address, if there is one.
    pub(crate) fn instruction(self, address: c_int) -> Option<Instruction<'s>> {
        (0..self.raw.instruction_count).contains(&address).then(|| {
            // SAFETY: the program has an instruction there.
            let raw = unsafe { sys::telegraft_instruction(self.raw.instructions, address) };
            Instruction { opcode: raw.opcode, p5: raw.p5, operands: raw.operands, raw, lifetime: PhantomData }
        })
    }

    pub(crate) fn instructions(self) -> impl Iterator<Item = Instruction<'s>> {
        (0..).map_while(move |address| self.instruction(address))
    }

    /// One call of each subprogram that it can reach, directly or not.
    pub(crate) fn subprogram_calls(self) -> Vec<Instruction<'s>> {
        let mut calls = Vec::new();
        let mut seen_addresses = BTreeSet::new();
        let mut callers = vec![self];
        while let Some(caller) = callers.pop() {
            for instruction in caller.instructions() {
                if let Some(callee) = instruction.called()
                    && seen_addresses.insert(callee.address())
                {
                    calls.push(instruction);
                    callers.push(callee);
                }
            }
        }
        calls
    }

    /// All subprograms that it can reach, directly or not.
    pub(crate) fn subprograms(self) -> impl Iterator<Item = Program<'s>> {
        self.subprogram_calls().into_iter().filter_map(Instruction::called)
    }

    pub(crate) fn stored(self) -> StoredProgram {
        StoredProgram(self.raw)
    }
}

impl StoredProgram {
    /// The program.
    ///
    /// # Safety
    ///
    /// Its statement exists, and takes no step while the result is used.
    pub(crate) unsafe fn get<'s>(self) -> Program<'s> {
        Program { raw: self.0, lifetime: PhantomData }
    }
}

impl<'s> Instruction<'s> {
    /// The subprogram that it calls.
    pub(crate) fn called(self) -> Option<Program<'s>> {
        let subprogram = NonNull::new(self.raw.subprogram)?;
        // SAFETY: the statement owns its subprograms.
        Some(Program { raw: unsafe { sys::telegraft_subprogram(subprogram.as_ptr()) }, lifetime: PhantomData })
    }

    /// The first register that it may fill with a text or a blob other than a literal, and the number of such
    /// registers.
    pub(crate) fn filled(self) -> (c_int, c_int) {
        let [_, p2, p3] = self.operands;
        match self.opcode {
            // A shallow copy becomes a real one when a function converts it.
            op::VARIABLE | op::PARAM | op::S_COPY | op::ROW_DATA | op::SORTER_DATA => (p2, 1),
            op::COPY => (p2, p3 + 1),
            op::MOVE => (p2, p3),
            op::CONCAT | op::MAKE_RECORD | op::COLUMN => (p3, 1),
            _ => (p3, self.builds().into()),
        }
    }

    /// The operands that may be addresses to jump to. A return leads to one of these, or to the instruction after a
    /// jump. Other operands may differ between replicas, such as the numbers of pages and of runs.
    pub(crate) fn jumps(&self) -> &[c_int] {
        match self.opcode {
            op::JUMP => &self.operands,
            _ if self.raw.jumps => &self.operands[1..],
            _ => &[],
        }
    }

    /// Its second operand, if that is an address to jump to.
    pub(crate) fn branch(self) -> Option<c_int> {
        self.raw.jumps.then_some(self.operands[1])
    }

    /// Whether a function builds the value that it fills a register with.
    pub(crate) fn builds(self) -> bool {
        matches!(
            self.opcode,
            op::FUNCTION | op::PURE_FUNC | op::AGG_STEP | op::AGG_STEP1 | op::AGG_VALUE | op::V_COLUMN
        )
    }

    /// Whether it can end the statement with an error and keep the changes so far, for the conflict clause FAIL.
    pub(crate) fn fails_without_undo(self) -> bool {
        self.raw.fails_without_undo
    }

    /// The name of the function that it calls, and the number of arguments. An aggregate has them only once it has run.
    pub(crate) fn function(self) -> Option<(&'s CStr, c_int)> {
        // SAFETY: a function and its name last as long as the connection.
        unsafe { optional_text(self.raw.function) }.map(|name| (name, self.raw.argument_count))
    }

    /// Its fourth operand if that is a number, and otherwise 0.
    pub(crate) fn number(self) -> c_int {
        self.raw.number
    }

    /// The literal text that it loads.
    pub(crate) fn text(self) -> Option<&'s CStr> {
        // SAFETY: the statement owns its literals.
        unsafe { optional_text(self.raw.text) }
    }
}

/// # Safety
///
/// `text` is null, or a text that ends with a NUL and lasts during `'t`.
pub(crate) unsafe fn optional_text<'t>(text: *const c_char) -> Option<&'t CStr> {
    // SAFETY: the caller ensures it.
    (!text.is_null()).then(|| unsafe { CStr::from_ptr(text) })
}

/// Reads the program of the statement that was last compiled from `sql`, which must still exist. `read` must not use
/// the connection.
pub(crate) fn read_compiled<T>(conn: &Connection, sql: &str, read: impl FnOnce(Program<'_>) -> T) -> Option<T> {
    let statement = find_compiled(conn, sql)?;
    // SAFETY: nothing uses the connection while the statement is read.
    Some(read(unsafe { Vdbe::new(statement.as_ptr()) }.program()))
}

/// Gives a statement journal (<https://www.sqlite.org/tempfiles.html#statement_journal_files>) to the statement that
/// was last compiled from `sql`. SQLite itself leaves it out where only a lack of resources or a long value can end a
/// statement halfway, and then rolls back the whole transaction instead. [`has_kept_changes`] tells the errors after
/// which the journal is not used. Returns `None` if there is no such statement.
pub(crate) fn require_statement_journal(conn: &Connection, sql: &str) -> Option<()> {
    let statement = find_compiled(conn, sql)?;
    // SAFETY: the statement exists, and does not run.
    unsafe {
        sys::telegraft_require_statement_journal(statement.as_ptr().cast());
        sys::telegraft_set_code_of_kept_changes(statement.as_ptr().cast(), KEPT_CHANGES_CODE);
    }
    Some(())
}

/// Whether a statement with a [journal](require_statement_journal) has kept its changes despite this error, because of
/// the conflict clause FAIL. SQLite's counts of changes cannot tell: they leave out the rows of a trigger that fails.
pub(crate) fn has_kept_changes(error: &rusqlite::Error) -> bool {
    error.sqlite_extended_error_code() == Some(KEPT_CHANGES_CODE)
}

/// The statement that was last compiled from `sql`. rusqlite does not pass on a statement's address, so this searches
/// for its text.
fn find_compiled(conn: &Connection, sql: &str) -> Option<NonNull<ffi::sqlite3_stmt>> {
    // The text is compiled without the spaces around it, and SQLite keeps it up to the end of its first statement.
    let sql = sql.trim().as_bytes();
    let mut statement = ptr::null_mut();
    let mut best_match = None;
    let mut matched_bytes = 0;
    // SAFETY: the connection is open, and none of its statements changes meanwhile. The newest one comes first.
    unsafe {
        while matched_bytes < sql.len() {
            statement = ffi::sqlite3_next_stmt(conn.handle(), statement);
            if statement.is_null() {
                break;
            }
            let text = ffi::sqlite3_sql(statement);
            let text = if text.is_null() { &[][..] } else { CStr::from_ptr(text).to_bytes() };
            if text.len() > matched_bytes && sql.starts_with(text) {
                best_match = NonNull::new(statement);
                matched_bytes = text.len();
            }
        }
    }
    best_match
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_is_read_as_explain_shows_it() {
        let conn = Connection::open_in_memory().unwrap();
        let schema = "CREATE TABLE t(a, b, c AS (abs(a))); CREATE INDEX i ON t(b);
            CREATE TRIGGER r AFTER INSERT ON t BEGIN SELECT new.a; END";
        conn.execute_batch(schema).unwrap();
        let sql = "WITH RECURSIVE n(i) AS (SELECT 'one' UNION SELECT x'00' FROM n)
            INSERT INTO t SELECT upper(i) || ?, sum(count(*)) OVER () FROM n, json_each('[1]') LEFT JOIN t GROUP BY value, a
            UNION ALL SELECT * FROM (SELECT a, b FROM t ORDER BY b, a LIMIT 9); -- more";
        let mut explain = conn.prepare(format!("EXPLAIN {sql}")).unwrap();
        let shown = explain.query_map([0], |row| Ok((row.get(1)?, [row.get(2)?, row.get(3)?, row.get(4)?])));
        let shown: Vec<(String, [c_int; 3])> = shown.unwrap().map(Result::unwrap).collect();
        let _statement = conn.prepare(sql).unwrap();
        let _shorter = conn.prepare(sql.split_once("UNION ALL").unwrap().0).unwrap();

        let listed = |program: Program<'_>| {
            assert!(program.instructions().any(|one| one.text() == Some(c"one")));
            assert!(program.instructions().any(|one| one.function() == Some((c"upper", 1))));
            let called = program.subprograms().flat_map(Program::instructions);
            program.instructions().chain(called).map(|one| (one.opcode == op::MAKE_RECORD, one.operands)).collect()
        };
        let read: Vec<_> = read_compiled(&conn, sql, listed).unwrap();
        let shown: Vec<_> = shown.into_iter().map(|(name, operands)| (name == "MakeRecord", operands)).collect();
        assert_eq!(read, shown);
    }
}
