//! What the import of a SQLite file has found.

use std::path::PathBuf;

use rusqlite::Error as SqlError;
use telegraft_ports::{MachineFault, Rejection};
use telegraft_proto::v1::DataLoss;

use crate::trial::setup::TrialError;

/// What an import has made of a file. With a problem, there is no machine.
#[derive(Clone, Debug, Default)]
pub struct ImportReport {
    /// The tables, each with its number of rows.
    pub tables: Vec<(String, u64)>,
    /// All that a machine cannot take.
    pub problems: Vec<ImportProblem>,
    /// What people should know about the result.
    pub notes: Vec<String>,
    /// How the module has taken the schema.
    pub module: Option<TakenSchema>,
    /// What the module's migrations have lost of the file's data. The caller decides whether that is accepted.
    pub data_losses: Vec<DataLoss>,
}

/// Something in a file that a machine cannot take.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImportProblem {
    /// "table", "index", "view", "trigger", or "file" for the whole.
    pub kind: String,
    /// The object's name; empty for the whole file.
    pub name: String,
    /// What is wrong with it.
    pub why: String,
    /// What helps.
    pub remedy: Remedy,
}

/// What helps against an [`ImportProblem`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Remedy {
    /// The object must be changed, or left out.
    Change,
    /// It is a virtual table, which must be left out, or replaced by an ordinary one.
    Replace,
    /// A limit of the machine must be raised.
    Limit,
    /// Rows that violate a foreign key must be removed, or allowed.
    Orphans,
    /// The schema must be made that of the module, or the difference allowed.
    Schema,
    /// Values that would change must be corrected, or the difference allowed.
    Values,
    /// The file's schema version must be given.
    Version,
}

/// How a module has taken the schema of a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TakenSchema {
    /// The module's name and version.
    pub label: String,
    /// The module's schema version.
    pub schema: u32,
    /// The schema version that the file was taken to have; `None` if all migrations have run.
    pub from_schema: Option<u32>,
}

/// Why an import has no report.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// SQLite cannot open or read the file.
    #[error("it cannot be read")]
    Unreadable(#[from] SqlError),
    /// SQLite's check has found this damage.
    #[error("it is damaged: {0}")]
    Damaged(String),
    /// A program has ended in the middle of a transaction, which this file would undo.
    #[error("a transaction in it is unfinished, as the journal {} shows", .0.display())]
    HotJournal(PathBuf),
    /// The file has no object with a name that is to be left out.
    #[error("it has no table, index, view or trigger {0:?}")]
    NoSuchObject(String),
    /// The module cannot be activated.
    #[error("{}", .0.message())]
    Activation(Rejection),
    /// The module is no valid component, or the new machine cannot be written.
    #[error(transparent)]
    Trial(#[from] TrialError),
}

impl From<MachineFault> for ImportError {
    fn from(fault: MachineFault) -> Self {
        Self::Trial(fault.into())
    }
}

impl ImportReport {
    /// Adds a problem of the object with this kind and name.
    pub(super) fn refuse(&mut self, kind: &str, name: &str, why: String, remedy: Remedy) {
        self.problems.push(ImportProblem { kind: kind.to_owned(), name: name.to_owned(), why, remedy });
    }
}
