//! Reads SQLite's compiled programs (<https://www.sqlite.org/opcode.html>). The only public interface to them is
//! EXPLAIN, which compiles a statement again and cannot tell which part of it runs. So this file declares the
//! beginnings of the structures in `vdbe.h` and `vdbeInt.h`. Cargo.toml pins the version of SQLite that has them, and a
//! test compares what is read with EXPLAIN.

#![allow(unsafe_code, reason = "SQLite has no interface to these structures")]

pub(crate) mod probes;

use std::{
    ffi::{CStr, c_char, c_int, c_void},
    ops::RangeInclusive,
    ptr::{self, NonNull},
    slice,
};

use rusqlite::{Connection, ffi};

/// Declares opcodes, and their names for the test.
macro_rules! opcodes {
    ($($name:ident = $number:literal),* $(,)?) => {
        /// The opcodes that this crate tells apart.
        pub(crate) mod op {
            $(pub(crate) const $name: u8 = $number;)*
            #[cfg(test)]
            pub(super) const ALL: &[(&str, u8)] = &[$((stringify!($name), $name)),*];
        }
    };
}

opcodes! {
    JUMP = 14, PURE_FUNC = 66, FUNCTION = 67, INTEGER = 72, STRING = 74, BLOB = 78, VARIABLE = 79, MOVE = 80, COPY = 81,
    S_COPY = 82, COLUMN = 95, MAKE_RECORD = 98, CONCAT = 112, OPEN_READ = 113, STRING8 = 118, SORTER_OPEN = 120,
    SORTER_DATA = 134, ROW_DATA = 135, PARAM = 158, AGG_STEP = 163, AGG_STEP1 = 164, AGG_VALUE = 165, V_OPEN = 174, V_COLUMN = 177,
    INIT = 8, GOTO = 9, GOSUB = 10, INIT_COROUTINE = 11, YIELD = 12, NOT = 19, SORTER_NEXT = 37, PREV = 38, NEXT = 39, OR = 43,
    AND = 44, ROW_SET_READ = 47, PROGRAM = 49, V_NEXT = 64, RETURN = 68, END_COROUTINE = 69, HALT = 71,
}

/// The opcodes that SQLite marks as jumps: from `VFilter` to `Filter`.
const JUMPS: RangeInclusive<u8> = 6..=65;
/// `SequenceTest`, `SeekScan` and `SorterCompare`, which jump too.
const OTHER_JUMPS: [u8; 3] = [121, 125, 133];

/// Kinds of an instruction's fourth operand.
const P4_INT32: i8 = -3;
const P4_SUBPROGRAM: i8 = -4;
const P4_FUNCCTX: i8 = -14;

/// The beginning of `Vdbe`, which a `sqlite3_stmt` is. While a subprogram runs, the fields are those of its frame.
#[repr(C)]
pub(crate) struct Vdbe {
    links: [*const c_void; 4],
    parameters: c_int,
    registers: c_int,
    cursors: c_int,
    state: [c_int; 3],
    totals: [i64; 6],
    first_register: *const c_void,
    arguments: *const c_void,
    first_cursor: *const c_void,
    first_parameter: *const c_void,
    instructions: *const Instruction,
    length: c_int,
}

/// The beginning of `SubProgram`: a trigger, or the action of a foreign key.
#[repr(C)]
struct SubProgram {
    instructions: *const Instruction,
    length: c_int,
    registers: c_int,
    cursors: c_int,
}

/// The beginning of `sqlite3_context`: one call of a function.
#[repr(C)]
struct FunctionCall {
    result: *const c_void,
    function: *const FuncDef,
    links: [*const c_void; 2],
    /// The address of the instruction that makes the call.
    address: c_int,
    error: c_int,
    flags: [u8; 2],
    arguments: u16,
}

/// The beginning of `FuncDef`.
#[repr(C)]
pub(crate) struct FuncDef {
    arguments: i16,
    flags: u32,
    links: [*const c_void; 6],
    name: *const c_char,
}

impl FuncDef {
    /// The function's name, as it was registered.
    pub(crate) fn name(&self) -> &CStr {
        // SAFETY: only SQLite makes this structure, and a function's name lasts as long as the function.
        unsafe { CStr::from_ptr(self.name) }
    }
}

/// `VdbeOp`.
#[derive(Clone, Copy)]
#[repr(C)]
pub(crate) struct Instruction {
    pub(crate) opcode: u8,
    p4_kind: i8,
    pub(crate) p5: u16,
    pub(crate) operands: [c_int; 3],
    p4: Operand,
}

#[derive(Clone, Copy)]
#[repr(C)]
union Operand {
    number: c_int,
    pointer: *const c_void,
}

/// A statement's own program, or a subprogram.
#[derive(Clone, Copy)]
pub(crate) struct Program<'p> {
    pub(crate) instructions: &'p [Instruction],
    /// Each cursor has one of them.
    pub(crate) registers: u32,
    pub(crate) cursors: u32,
}

/// A [`Program`] that is kept while SQLite runs it, and changes its instructions.
#[derive(Clone, Copy)]
pub(crate) struct StoredProgram {
    instructions: *const [Instruction],
    registers: u32,
    cursors: u32,
}

impl Program<'_> {
    pub(crate) fn stored(self) -> StoredProgram {
        StoredProgram { instructions: self.instructions, registers: self.registers, cursors: self.cursors }
    }
}

impl StoredProgram {
    /// The program.
    ///
    /// # Safety
    ///
    /// Its statement exists, and takes no step while the result is used.
    pub(crate) unsafe fn get<'p>(self) -> Program<'p> {
        // SAFETY: the caller ensures it.
        Program { instructions: unsafe { &*self.instructions }, registers: self.registers, cursors: self.cursors }
    }
}

impl Vdbe {
    /// The program that runs, or else the statement's own.
    pub(crate) fn program(&self) -> Program<'_> {
        // SAFETY: only SQLite makes this structure, and a compiled statement owns so many instructions.
        let instructions = unsafe { slice::from_raw_parts(self.instructions, self.length.unsigned_abs() as usize) };
        Program { instructions, registers: self.registers.unsigned_abs(), cursors: self.cursors.unsigned_abs() }
    }

    /// The registers of the running frame. Their address tells it from all others of this run.
    pub(crate) fn first_register(&self) -> *const c_void {
        self.first_register
    }

    /// The pointers to the cursors of the running frame.
    pub(crate) fn first_cursor(&self) -> *const c_void {
        self.first_cursor
    }
}

impl Instruction {
    /// The subprogram that it calls.
    pub(crate) fn called(&self) -> Option<Program<'_>> {
        // SAFETY: the kind says what the operand is. The statement owns its subprograms.
        (self.p4_kind == P4_SUBPROGRAM).then(|| unsafe {
            let SubProgram { instructions, length, registers, cursors } = *self.p4.pointer.cast::<SubProgram>();
            Program {
                instructions: slice::from_raw_parts(instructions, length.unsigned_abs() as usize),
                registers: (registers + cursors.max(1)).unsigned_abs(),
                cursors: cursors.unsigned_abs(),
            }
        })
    }

    /// The first register that it may fill with a text or a blob other than a literal, and the number of such
    /// registers.
    pub(crate) fn filled(&self) -> (c_int, c_int) {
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
            opcode if JUMPS.contains(&opcode) || OTHER_JUMPS.contains(&opcode) => &self.operands[1..],
            _ => &[],
        }
    }

    /// Its second operand, if that is an address to jump to. Three operators lie among the opcodes that jump.
    pub(crate) fn branch(&self) -> Option<c_int> {
        let is_operator = matches!(self.opcode, op::NOT | op::OR | op::AND);
        (!is_operator && !self.jumps().is_empty()).then_some(self.operands[1])
    }

    /// Whether a function builds the value that it fills a register with.
    pub(crate) fn builds(&self) -> bool {
        matches!(
            self.opcode,
            op::FUNCTION | op::PURE_FUNC | op::AGG_STEP | op::AGG_STEP1 | op::AGG_VALUE | op::V_COLUMN
        )
    }

    /// The name of the function that it calls, and the number of arguments. An aggregate has them only once it has run.
    pub(crate) fn function(&self) -> Option<(&CStr, c_int)> {
        // SAFETY: the kind says what the operand is. A function and its name last as long as the connection.
        (self.p4_kind == P4_FUNCCTX).then(|| unsafe {
            let call = &*self.p4.pointer.cast::<FunctionCall>();
            ((*call.function).name(), c_int::from(call.arguments))
        })
    }

    /// Its fourth operand, if that is a number.
    pub(crate) fn number(&self) -> Option<c_int> {
        // SAFETY: the kind says what the operand is.
        if self.p4_kind == P4_INT32 { Some(unsafe { self.p4.number }) } else { None }
    }

    /// The literal text that it loads. `String8` turns itself into `String` when it first runs.
    pub(crate) fn text(&self) -> Option<&CStr> {
        // SAFETY: the operand of these opcodes is a text that ends with a NUL.
        matches!(self.opcode, op::STRING8 | op::STRING).then(|| unsafe { CStr::from_ptr(self.p4.pointer.cast()) })
    }
}

/// Reads the program of the statement that was last compiled from `sql`, which must still exist. `read` must not use
/// the connection.
pub(crate) fn read_compiled<T>(conn: &Connection, sql: &str, read: impl FnOnce(Program<'_>) -> T) -> Option<T> {
    let statement = find_compiled(conn, sql)?;
    // SAFETY: a `sqlite3_stmt` is a `Vdbe`, and nothing uses the connection while it is read.
    Some(read(unsafe { statement.cast::<Vdbe>().as_ref() }.program()))
}

/// The statement that was last compiled from `sql`. rusqlite does not pass on a statement's address, so this searches
/// for its text.
fn find_compiled(conn: &Connection, sql: &str) -> Option<NonNull<ffi::sqlite3_stmt>> {
    // rusqlite trims the text, and SQLite keeps it up to the end of its first statement.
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
    use std::collections::BTreeMap;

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
        let mut explain = conn.prepare(&format!("EXPLAIN {sql}")).unwrap();
        let shown = explain.query_map([0], |row| Ok((row.get(1)?, [row.get(2)?, row.get(3)?, row.get(4)?])));
        let shown: Vec<(String, [c_int; 3])> = shown.unwrap().map(Result::unwrap).collect();
        let mut statement = conn.prepare(sql).unwrap();
        let _shorter = conn.prepare(sql.split_once("UNION ALL").unwrap().0).unwrap();
        let listed = |program: Program<'_>| {
            let called = program.instructions.iter().find_map(Instruction::called).unwrap();
            assert!(program.instructions.iter().any(|one| one.text() == Some(c"one")));
            assert!(program.instructions.iter().any(|one| one.function() == Some((c"upper", 1))));
            program.instructions.iter().chain(called.instructions).map(|one| (one.opcode, one.operands)).collect()
        };
        let fresh: Vec<_> = read_compiled(&conn, sql, listed).unwrap();
        assert!(fresh.iter().map(|one| one.1).eq(shown.iter().map(|one| one.1)));

        statement.execute([0]).unwrap();
        let mut numbers = BTreeMap::new();
        for (((name, _), before), after) in shown.iter().zip(fresh).zip(read_compiled(&conn, sql, listed).unwrap()) {
            numbers.insert(name.to_uppercase(), before.0);
            match &**name {
                _ if before.0 == after.0 => None,
                "String8" => numbers.insert("STRING".to_owned(), after.0),
                "AggStep" => numbers.insert("AGGSTEP1".to_owned(), after.0),
                _ => panic!("{name} changes when it runs"),
            };
        }
        for sql in ["SELECT NOT a, a OR b, a AND b FROM t ORDER BY rowid DESC", "DELETE FROM t WHERE a RETURNING a"] {
            let mut explain = conn.prepare(&format!("EXPLAIN {sql}")).unwrap();
            let names = explain.query_map([], |row| row.get::<_, String>(1)).unwrap();
            let names: Vec<String> = names.map(|name| name.unwrap().to_uppercase()).collect();
            let _statement = conn.prepare(sql).unwrap();
            let opcodes = |program: Program<'_>| program.instructions.iter().map(|one| one.opcode).collect::<Vec<_>>();
            numbers.extend(names.into_iter().zip(read_compiled(&conn, sql, opcodes).unwrap()));
        }
        for (name, number) in op::ALL {
            assert_eq!(numbers.get(&name.replace('_', "")), Some(number), "{name}");
        }
    }
}
