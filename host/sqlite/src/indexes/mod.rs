//! Compares the guest's indexes with their tables, and rebuilds those that differ.
//!
//! An index can differ although no page is damaged: a bug has written it, or another version of SQLite has computed its
//! expressions. The table is then right, and the index follows from it. So a repair changes no row, and replicas with
//! equal rows have equal indexes afterward, whichever of them had to rebuild one.
//!
//! An index that lacked an entry may have let a second row take a UNIQUE key. [`duplicates`] keeps both rows.

pub(crate) mod duplicates;
pub(crate) mod hidden_uniqueness;
mod unique_index;

use std::{cell::Cell, collections::BTreeSet};

use rusqlite::{Connection, ErrorCode};
use telegraft_ports::{FaultKind, MachineFault};

use self::hidden_uniqueness::HiddenUniquenessGuard;
use crate::{
    connection::Database,
    errors::{fault, is_guest_error},
    frames::STEPS_PER_MEASUREMENT,
    names::quote,
};

/// Number of findings after which SQLite ends its check of a table.
const FINDINGS_MAX: usize = 100;

/// Number of SQLite's steps between two calls of `should_stop`: a few milliseconds.
const STEPS_PER_STOP_CHECK: u64 = 100_000;

/// The steps that the comparison of any table may take. SQLite also computes generated columns that no index uses, and
/// no write has paid for those.
const STEPS_BASE: u64 = 100_000_000;
/// The further steps for each byte of the database. Ordinary tables need less than one.
const STEPS_PER_BYTE: u64 = 16;

/// The beginning of SQLite's finding about pages that form no valid tree.
const DAMAGED_TREE_PREFIX: &str = "*** in database";
/// The beginning of its finding about two rows with one key.
const DUPLICATE_PREFIX: &str = "non-unique entry in index ";
/// The beginning of its finding about an index that has more or fewer entries than its table has rows.
const WRONG_COUNT_PREFIX: &str = "wrong # of entries in index ";

/// What the comparison of a table with its indexes has found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IndexFindings {
    /// The indexes that lack the entry of a row, or have an entry of none.
    pub differing: BTreeSet<String>,
    /// The UNIQUE indexes in which two rows have the same key.
    pub duplicated: BTreeSet<String>,
    /// Whether the comparison has ended early: it was stopped, has taken too long, has found too much, or has met a
    /// value that cannot be computed.
    pub is_incomplete: bool,
}

impl IndexFindings {
    /// Adds a finding of SQLite about a table with these `indexes`. Findings about columns are left out. This reads
    /// text, because SQLite reports its findings in no other form.
    fn add(&mut self, finding: &str, indexes: &[String]) {
        let is_named = |index: &&String| {
            finding.ends_with(&format!(" index {index}")) || finding.starts_with(&format!("index {index} stores "))
        };
        let named_indexes = indexes.iter().filter(is_named).cloned();
        if finding.starts_with(DUPLICATE_PREFIX) {
            self.duplicated.extend(named_indexes);
        } else {
            self.differing.extend(named_indexes);
        }
    }
}

/// Whether a finding of [`Database::quick_check`] only says that an index differs from its table. SQLite reports
/// damaged pages first, so a file whose first finding is this one has none.
#[must_use]
pub fn is_about_an_index(finding: &str) -> bool {
    finding.starts_with(WRONG_COUNT_PREFIX)
}

impl Database {
    /// The guest's tables that have indexes, by name.
    ///
    /// # Errors
    ///
    /// If the schema cannot be read.
    pub fn indexed_tables(&self) -> Result<Vec<String>, MachineFault> {
        let sql = "SELECT DISTINCT tbl_name FROM sqlite_schema \
                   WHERE type = 'index' AND substr(tbl_name, 1, 11) <> '_telegraft_' ORDER BY tbl_name";
        let list = || -> rusqlite::Result<_> { self.conn.prepare(sql)?.query_map([], |row| row.get(0))?.collect() };
        list().map_err(|error| fault("cannot list the tables with indexes", error))
    }

    /// Compares a table with all of its indexes, row by row, and writes nothing. Calls `should_stop` every few
    /// milliseconds. Beyond the page cache, it needs one bit of memory for each page of the database.
    ///
    /// # Errors
    ///
    /// If a page cannot be read; with [`FaultKind::Damaged`] if the pages themselves are damaged.
    pub fn compare_indexes(
        &mut self,
        table: &str,
        should_stop: &dyn Fn() -> bool,
    ) -> Result<IndexFindings, MachineFault> {
        let failed = |error| fault(&format!("cannot compare the table {table} with its indexes"), error);
        let indexes = indexes_of(&self.conn, table).map_err(failed)?;
        if indexes.is_empty() {
            return Ok(IndexFindings::default());
        }
        let mut recorded = duplicates::recorded_names(&self.conn).map_err(failed)?;
        recorded.retain(|name| indexes.contains(name));
        // Duplicates that are known must not use up SQLite's findings.
        let pragma = format!("PRAGMA main.integrity_check({})", quote(table));
        let messages = self.check_integrity(&pragma, &recorded, should_stop).map_err(failed)?;
        let is_incomplete = messages.as_ref().is_none_or(|messages| messages.len() >= FINDINGS_MAX);
        let messages = messages.unwrap_or_default();
        if let Some(message) = messages.iter().find(|message| message.starts_with(DAMAGED_TREE_PREFIX)) {
            return Err(damage(format!("the pages of the table {table} or of its indexes are damaged"), message));
        }
        let duplicated = recorded.into_iter().collect();
        let mut findings = IndexFindings { differing: BTreeSet::new(), duplicated, is_incomplete };
        messages.iter().for_each(|message| findings.add(message, &indexes));
        Ok(findings)
    }

    /// Checks that the pages of all tables and indexes form valid trees. Calls `should_stop` every few milliseconds.
    ///
    /// # Errors
    ///
    /// If a page cannot be read; with [`FaultKind::Damaged`] if the pages are damaged.
    pub fn check_pages(&mut self, should_stop: &dyn Fn() -> bool) -> Result<(), MachineFault> {
        let checked = self.check_integrity("PRAGMA main.quick_check(1)", &[], should_stop);
        let messages = checked.map_err(|error| fault("cannot check the database", error))?.unwrap_or_default();
        match messages.iter().find(|message| *message != "ok" && !is_about_an_index(message)) {
            Some(message) => Err(damage("the pages of the database are damaged".to_owned(), message)),
            None => Ok(()),
        }
    }

    /// Runs one of SQLite's checks (<https://www.sqlite.org/pragma.html#pragma_integrity_check>), which accepts
    /// duplicates in the `duplicated_indexes`. Returns its findings; `None` if it was stopped, took too many steps, or
    /// could not compute a value.
    fn check_integrity(
        &mut self,
        pragma: &str,
        duplicated_indexes: &[String],
        should_stop: &dyn Fn() -> bool,
    ) -> rusqlite::Result<Option<Vec<String>>> {
        // A CHECK constraint may depend on the time of the entry that wrote the row, and there is no entry now.
        self.conn.pragma_update(None, "ignore_check_constraints", true)?;
        let hidden = HiddenUniquenessGuard::new(&self.conn, duplicated_indexes);
        let checked = self.run_bounded_check(pragma, should_stop);
        drop(hidden);
        self.conn.pragma_update(None, "ignore_check_constraints", false)?;
        // That setting has expired all compiled statements.
        self.forget_schema();
        checked
    }

    fn run_bounded_check(&self, sql: &str, should_stop: &dyn Fn() -> bool) -> rusqlite::Result<Option<Vec<String>>> {
        let pragma = |name| self.conn.pragma_query_value(None, name, |row| row.get::<_, u32>(0)).map(u64::from);
        let steps_max = STEPS_BASE + STEPS_PER_BYTE * pragma("page_count")? * pragma("page_size")?;
        let steps = Cell::new(0);
        let may_continue = || {
            steps.set(steps.get() + u64::from(STEPS_PER_MEASUREMENT.unsigned_abs()));
            !steps.get().is_multiple_of(STEPS_PER_STOP_CHECK) || (steps.get() <= steps_max && !should_stop())
        };
        let check = || -> rusqlite::Result<Vec<String>> {
            let mut statement = self.conn.prepare(sql)?;
            statement.query_map([], |row| row.get(0))?.collect()
        };
        let ends_only_the_check = |code| code == ErrorCode::OperationInterrupted || is_guest_error(code);
        match self.policy.while_measuring(&self.conn, &may_continue, check) {
            Err(error) if error.sqlite_error_code().is_some_and(ends_only_the_check) => Ok(None),
            checked => checked.map(Some),
        }
    }

    /// Compares all of the guest's indexes with their tables, rebuilds them where needed, and records their
    /// [duplicates]. Returns the names of those that it has rebuilt. No guest may have the connection. Calls
    /// `report_progress` every few milliseconds with the table that it is comparing.
    ///
    /// # Errors
    ///
    /// As for [`Database::compare_indexes`], or if a page cannot be written. The connection must not be used any more.
    pub fn repair_indexes(&mut self, report_progress: &dyn Fn(&str)) -> Result<Vec<String>, MachineFault> {
        let failed = |error| fault("cannot rebuild an index", error);
        let mut suspect_indexes = BTreeSet::new();
        for table in self.indexed_tables()? {
            let never_stop = || {
                report_progress(&table);
                false
            };
            let IndexFindings { differing, duplicated, is_incomplete } = self.compare_indexes(&table, &never_stop)?;
            if is_incomplete {
                suspect_indexes.extend(indexes_of(&self.conn, &table).map_err(failed)?);
            }
            suspect_indexes.extend(differing);
            // The layout of an index decides which of two equal keys an upsert meets. A rebuild gives all replicas the
            // same one.
            suspect_indexes.extend(duplicated);
        }
        if suspect_indexes.is_empty() {
            self.review_duplicates()?;
            return Ok(Vec::new());
        }
        duplicates::suspend_unique_checks(&self.conn).map_err(failed)?;
        let mut rebuilt_indexes = Vec::new();
        for index in suspect_indexes {
            match self.conn.execute_batch(format!("REINDEX main.{}", quote(&index))) {
                Ok(()) => rebuilt_indexes.push(index),
                // An expression cannot be computed for some row. The index stays as it is, on all replicas.
                Err(error) if error.sqlite_error_code().is_some_and(is_guest_error) => {}
                Err(error) => return Err(failed(error)),
            }
        }
        self.record_duplicates()?;
        Ok(rebuilt_indexes)
    }
}

/// The fault for a `finding` of SQLite about damaged pages.
fn damage(message: String, finding: &str) -> MachineFault {
    MachineFault::new(message).caused_by(finding.replace('\n', " ")).with_kind(FaultKind::Damaged)
}

/// The names of a table's indexes. The primary key of a table without row ids is the table itself, and is left out.
fn indexes_of(conn: &Connection, table: &str) -> rusqlite::Result<Vec<String>> {
    let mut statement = conn.prepare("SELECT name FROM sqlite_schema WHERE type = 'index' AND tbl_name = ?1")?;
    statement.query_map([table], |row| row.get(0))?.collect()
}
