//! Compares a machine's indexes with their tables without changing anything: in the live database, and in an unpacked
//! backup.

use std::{cell::RefCell, path::Path, sync::Arc};

use telegraft_ports::MachineFault;
use telegraft_sqlite::{BackgroundWork, Database, DuplicatedIndex, IndexFindings, on_large_stack};

use super::reader::MachineReader;
use crate::state::schema::DATABASE_FILE;

impl MachineReader {
    /// The UNIQUE indexes in which several rows have the same key. Cheap.
    #[must_use]
    pub fn duplicated_indexes(&self) -> Arc<Vec<DuplicatedIndex>> {
        self.published().duplicated_indexes()
    }

    /// The module's tables that have indexes.
    ///
    /// # Errors
    ///
    /// Only for failures of the host.
    pub fn indexed_tables(&self) -> Result<Vec<String>, MachineFault> {
        self.read(|database, _| database.indexed_tables())
    }

    /// Compares a table with its indexes, as background work, until `stop` returns true. Returns the indexes that a
    /// repair would change: those that differ, and those with duplicates that the machine has not recorded.
    ///
    /// # Errors
    ///
    /// If a page cannot be read, or is damaged.
    pub fn indexes_to_repair(&self, table: &str, stop: &dyn Fn() -> bool) -> Result<Vec<String>, MachineFault> {
        self.check_in_background(stop, |database, should_stop| {
            let IndexFindings { mut differing, mut duplicated, .. } = database.compare_indexes(table, should_stop)?;
            for recorded in database.duplicated_indexes()? {
                duplicated.remove(&recorded.index);
            }
            differing.append(&mut duplicated);
            Ok(differing.into_iter().collect())
        })
    }

    /// Checks that all pages form valid trees, as background work, until `stop` returns true.
    ///
    /// # Errors
    ///
    /// If a page cannot be read, or is damaged.
    pub fn check_pages(&self, stop: &dyn Fn() -> bool) -> Result<(), MachineFault> {
        self.check_in_background(stop, Database::check_pages)
    }

    /// Runs a `check` of the newest state, which must ask its second argument now and then whether to stop.
    fn check_in_background<T>(
        &self,
        stop: &dyn Fn() -> bool,
        check: impl Fn(&mut Database, &dyn Fn() -> bool) -> Result<T, MachineFault>,
    ) -> Result<T, MachineFault> {
        let background = RefCell::new(BackgroundWork::begin());
        let should_stop = || {
            background.borrow_mut().pause();
            stop() || self.is_replacement_waiting() || self.is_retired()
        };
        on_large_stack(|| self.read(|database, _| check(database, &should_stop)))
    }
}

/// Compares all indexes of the backup that is unpacked in `folder` with their tables.
///
/// # Errors
///
/// If its database cannot be read, or is damaged.
pub fn compare_indexes_in_folder(folder: &Path) -> Result<IndexFindings, MachineFault> {
    on_large_stack(|| {
        let mut database = Database::open_reader(&folder.join(DATABASE_FILE))?;
        let mut all_findings = IndexFindings::default();
        for table in database.indexed_tables()? {
            let findings = database.compare_indexes(&table, &|| false)?;
            all_findings.differing.extend(findings.differing);
            all_findings.duplicated.extend(findings.duplicated);
            all_findings.is_incomplete |= findings.is_incomplete;
        }
        database.close().map(|()| all_findings)
    })
}
