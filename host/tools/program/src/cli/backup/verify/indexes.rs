//! The part of `telegraft backup verify` that compares a backup's indexes with their tables. It unpacks one machine at a
//! time into the temporary folder.
//!
//! An index that differs does not fail the command, because the rows are complete and a restore rebuilds the index.

use std::collections::BTreeSet;

use anyhow::anyhow;
use serde::Serialize;
use telegraft_cli_base::streams::stderr_line;
use telegraft_machine::{IndexFindings, compare_indexes_in_folder, read_backup};
use telegraft_object_store::{Content, Location, shared::open_backup};
use telegraft_ports::{FaultKind, MachineFault, chain};
use telegraft_restore::{check::Findings, scratch::scratch_folder};

use crate::cli::backup::failures::{escape_line, restore_failure};

const RUNBOOK: &str = "docs/operating/repair/indexes.md";

/// What the comparison has found in the backup of one machine.
#[derive(Default, Serialize)]
pub struct IndexReport {
    machine: String,
    /// The indexes that a restore rebuilds.
    differing: BTreeSet<String>,
    /// The UNIQUE indexes in which several rows have the same key.
    duplicated: BTreeSet<String>,
    /// Why not all indexes were compared.
    not_compared: Option<String>,
    /// Why the database cannot be used.
    pub damage: Option<String>,
}

impl IndexReport {
    /// Compares the indexes in the complete `backup` of a machine.
    pub async fn of_backup(machine: &str, backup: Content) -> Self {
        let report = Self { machine: machine.to_owned(), ..Self::default() };
        match unpack_and_compare(backup).await {
            Ok(Ok(IndexFindings { differing, duplicated, is_incomplete })) => {
                let why = "a table has too many findings, or values that cannot be computed";
                Self { differing, duplicated, not_compared: is_incomplete.then(|| why.to_owned()), ..report }
            }
            Ok(Err(fault)) if fault.kind == FaultKind::Damaged => {
                Self { damage: Some(format!("the database of {machine} is damaged: {}", fault.message)), ..report }
            }
            Ok(Err(fault)) => Self::not_compared(machine, &chain(&fault)),
            Err(why) => Self::not_compared(machine, &format!("no temporary copy could be made (TMPDIR): {why:#}")),
        }
    }

    /// Compares the indexes in the newest scheduled backup of a machine that the `findings` call sound. The older ones
    /// are left out, because each would have to be put together and read once more.
    pub async fn of_newest_backup(machine: &str, location: &Location, findings: &Findings) -> Option<Self> {
        let newest = findings.backups.iter().rfind(|backup| !findings.verdict.excludes(&backup.name()))?;
        Some(match open_backup(location, &newest.name()).await {
            Ok(backup) => Self::of_backup(machine, backup).await,
            Err(why) => Self::not_compared(machine, &format!("{why:#}")),
        })
    }

    /// The report of a backup whose indexes could not be compared.
    pub fn not_compared(machine: &str, why: &str) -> Self {
        Self { machine: machine.to_owned(), not_compared: Some(why.to_owned()), ..Self::default() }
    }

    /// Tells the user what was found, unless that is nothing.
    pub fn print_notes(&self) {
        let machine = &self.machine;
        let list = |indexes: &BTreeSet<String>| indexes.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
        let note = |text: String| stderr_line(format_args!("note: {}", escape_line(&text)));
        if !self.differing.is_empty() {
            note(format!(
                "these indexes of {machine} differ from their tables: {}. A restore rebuilds them, and keeps all rows; see \
                 {RUNBOOK}",
                list(&self.differing)
            ));
        }
        if !self.duplicated.is_empty() {
            note(format!(
                "these UNIQUE indexes of {machine} have duplicate keys: {}. A restore keeps all rows; see {RUNBOOK}",
                list(&self.duplicated)
            ));
        }
        if let Some(why) = &self.not_compared {
            note(format!("not all indexes of {machine} were compared with their tables: {why}"));
        }
    }
}

/// The outer error says why the backup could not be unpacked.
async fn unpack_and_compare(backup: Content) -> anyhow::Result<Result<IndexFindings, MachineFault>> {
    let folder = scratch_folder().map_err(|error| anyhow!(restore_failure(error).message))?;
    let compare = move |from| -> anyhow::Result<_> {
        let reserve_bytes = 0;
        read_backup(from, Some((folder.path(), reserve_bytes)))?;
        Ok(compare_indexes_in_folder(folder.path()))
    };
    backup.read_blocking(compare).await?
}
