//! Lets statements find all rows of a [duplicated](super::duplicates) key.
//!
//! SQLite's planner trusts a UNIQUE index: it stops at the first row of a key, and leaves out DISTINCT and parts of
//! ORDER BY. So while a statement is compiled, the indexes with duplicates look like ordinary ones.
//!
//! The same flag makes SQLite check new keys, so some statements are compiled again with the real definitions:
//!
//! | statement | why it needs them |
//! |---|---|
//! | a write that stores a key in such an index | The key must be checked. |
//! | an upsert on that key, and a write that checks a foreign key to it | SQLite refuses these without a UNIQUE index. |
//! | DDL | It may rebuild the index, or check foreign keys. |

#![allow(unsafe_code, reason = "SQLite has no public interface for this")]

use std::{
    collections::BTreeSet,
    ffi::{CString, c_int},
};

use rusqlite::{CachedStatement, Connection};

use crate::{
    internals::sys,
    policy::Policy,
    vdbe::{Program, op, read_compiled},
};

/// Makes UNIQUE indexes look like ordinary ones, until it is dropped. The schema must not change meanwhile.
#[must_use]
pub(super) struct HiddenUniquenessGuard<'c> {
    conn: &'c Connection,
    indexes: Vec<(CString, sys::TelegraftUniqueIndex)>,
}

impl<'c> HiddenUniquenessGuard<'c> {
    /// SQLite must have loaded the schema. Names of no index are ignored.
    pub(super) fn new(conn: &'c Connection, index_names: &[String]) -> Self {
        let mut indexes = Vec::new();
        for name in index_names.iter().filter_map(|name| CString::new(name.as_str()).ok()) {
            // SAFETY: the connection is open, and no other thread uses it or its schema.
            let index = unsafe { sys::telegraft_hide_uniqueness(conn.handle().cast(), name.as_ptr()) };
            if index.root_page != 0 {
                indexes.push((name, index));
            }
        }
        Self { conn, indexes }
    }

    /// Whether this program, without its subprograms, can store a key in one of the indexes.
    fn is_key_stored_by(&self, program: Program<'_>) -> bool {
        let is_hidden = |root_page: c_int| self.indexes.iter().any(|(_, index)| index.root_page == root_page);
        let hidden_cursors: BTreeSet<c_int> = program
            .instructions()
            .filter(|instruction| instruction.opcode == op::OPEN_WRITE && is_hidden(instruction.operands[1]))
            .map(|instruction| instruction.operands[0])
            .collect();
        program.instructions().any(|instruction| {
            instruction.opcode == op::IDX_INSERT && hidden_cursors.contains(&instruction.operands[0])
        })
    }
}

impl Drop for HiddenUniquenessGuard<'_> {
    fn drop(&mut self) {
        for (name, index) in &self.indexes {
            // SAFETY: as in `new`.
            unsafe { sys::telegraft_show_uniqueness(self.conn.handle().cast(), name.as_ptr(), index.conflict_action) };
        }
    }
}

/// Compiles a guest's statement in a database whose `duplicated_indexes` have duplicates. If there are any, the
/// statement must not return to the cache: SQLite would compile it again by itself when it expires.
pub(crate) fn compile_despite_duplicates<'c>(
    conn: &'c Connection,
    policy: &Policy,
    duplicated_indexes: &[String],
    sql: &str,
) -> rusqlite::Result<CachedStatement<'c>> {
    if duplicated_indexes.is_empty() {
        return conn.prepare_cached(sql);
    }
    let hidden = HiddenUniquenessGuard::new(conn, duplicated_indexes);
    if let Ok(statement) = conn.prepare_cached(sql) {
        let stores_key =
            |program: Program<'_>| program.subprograms().chain([program]).any(|part| hidden.is_key_stored_by(part));
        if !policy.is_ddl() && read_compiled(conn, sql, stores_key) == Some(false) {
            return Ok(statement);
        }
        statement.discard();
    }
    drop(hidden);
    policy.begin_prepare();
    conn.prepare_cached(sql)
}
