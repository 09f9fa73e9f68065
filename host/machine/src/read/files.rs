//! Tells the host about the machine's files, and takes what makes their links.

use std::sync::Arc;

use rusqlite::Connection;
use telegraft_ports::MachineFault;
use telegraft_sqlite::stored_files::{self, Linker, StoredFile};

use super::reader::MachineReader;
use crate::state::{files::FileTotals, schema::host_sql};

impl MachineReader {
    /// Sets what makes the links of reads. Only the first call has an effect.
    pub fn set_linker(&self, linker: Arc<dyn Linker>) {
        self.published().set_linker(linker);
    }

    /// A summary of the files as of the last commit. Cheap.
    #[must_use]
    pub fn file_totals(&self) -> FileTotals {
        self.published().files()
    }

    /// The file with this id, in any state.
    ///
    /// # Errors
    ///
    /// Only for failures of the host.
    pub fn file(&self, id: &str) -> Result<Option<StoredFile>, MachineFault> {
        self.read_files(|conn| stored_files::get(conn, id))
    }

    /// At most `limit` files of all states, by their ids, after the given one.
    ///
    /// # Errors
    ///
    /// Only for failures of the host.
    pub fn files(&self, after: &str, limit: usize) -> Result<Vec<StoredFile>, MachineFault> {
        self.read_files(|conn| stored_files::list_all(conn, after, limit))
    }

    fn read_files<T: Default>(&self, read: impl FnOnce(&Connection) -> rusqlite::Result<T>) -> Result<T, MachineFault> {
        self.read(|database, _| {
            let conn = database.host();
            host_sql("the files", || if stored_files::has_tables(conn)? { read(conn) } else { Ok(T::default()) })
        })
    }
}
