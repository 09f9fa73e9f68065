//! Says exactly what an import of rows has done, whether it has succeeded or not.

use std::path::Path;

use serde_json::{Value, json};
use telegraft_cli_base::{
    failure::Failure,
    files,
    output::{Output, counted, format_count, format_time},
    streams::stderr_line,
};
use telegraft_ports::input;
use telegraft_proto::v1::ImportMark;
use telegraft_rows::{BadInput, ReadError};

use super::sender::{ConfirmedProgress, StopReason};

/// Maximum number of bad rows that a dry run lists.
pub const LISTED_MAX: usize = 20;

/// What a dry run has found in the rows that are not imported yet.
#[derive(Default)]
pub struct DryRunTally {
    pub good: u64,
    pub bad: u64,
    /// The first bad rows.
    pub listed: Vec<BadInput>,
}

/// An import, as it was when this command began.
pub struct ImportReporter<'a> {
    pub file: &'a Path,
    pub table: String,
    pub id: String,
    pub before: ImportMark,
    pub output: Output,
}

/// The failure of a file that cannot be read, or has a bad header or row.
pub fn input_failure(file: &Path, error: &ReadError) -> Failure {
    match error {
        ReadError::Io(error) => files::read_failure(file, error),
        ReadError::Bad(bad) => {
            let mut failure = Failure::usage(format!("{}, {bad}\n  what to do: {}", input::name(file), bad.advice));
            failure.details.add("bad_row", as_json(bad));
            failure
        }
    }
}

fn as_json(BadInput { line, place, column, problem, advice }: &BadInput) -> Value {
    json!({ "line": line, "place": place, "column": column, "problem": problem, "advice": advice })
}

/// The numbers of rows in the report of an import.
struct RowCounts {
    /// The rows that this command has read.
    read: u64,
    /// Those of them that have changed the table. The others were skipped.
    changed: u64,
    /// The rows that earlier commands have read.
    before: u64,
}

impl ImportReporter<'_> {
    /// Compares the present `mark` with that from before this command.
    fn counts(&self, mark: &ImportMark) -> RowCounts {
        RowCounts {
            read: mark.position.saturating_sub(self.before.position),
            changed: mark.changed.saturating_sub(self.before.changed),
            before: self.before.position,
        }
    }

    fn as_json(&self, ConfirmedProgress { mark, line, unsure }: &ConfirmedProgress) -> Value {
        let RowCounts { read, changed, before } = self.counts(mark);
        json!({
            "table": self.table, "id": self.id, "rows": changed, "skipped": read.saturating_sub(changed), "rows_before": before,
            "rows_unsure": unsure, "last_line": (*line > 0).then_some(line), "index": mark.index,
        })
    }

    /// Prints the result of a complete import.
    pub fn print_result(&self, reached: &ConfirmedProgress, notes: &[String]) -> Result<(), Failure> {
        let RowCounts { read, changed, before } = self.counts(&reached.mark);
        let table = &self.table;
        let mut text = format!("imported {} into {table}", counted(changed, "row"));
        if read > changed {
            text += &format!(", and skipped {}", format_count(read - changed));
        }
        if before > 0 && read > 0 {
            text += &format!(", after the {} of an earlier run", format_count(before));
        } else if before > 0 {
            let rows = counted(before, "row");
            let when = format_time(self.before.time_us);
            text += &format!(
                ": the import of this file, with {rows}, has ended at {when}. To repeat it, give another --id"
            );
        }
        self.print(self.as_json(reached), &text, notes)
    }

    fn print(&self, mut json: Value, text: &str, notes: &[String]) -> Result<(), Failure> {
        if self.output.json {
            json["notes"] = notes.into();
            return self.output.json(&json);
        }
        notes.iter().for_each(|note| stderr_line(format_args!("note: {note}")));
        self.output.line(text);
        Ok(())
    }

    /// The failure of an import that has ended early.
    pub fn stop_failure(&self, stop: StopReason, reached: &ConfirmedProgress) -> Failure {
        let ConfirmedProgress { mark, line, unsure } = reached;
        let mut done = match mark.position {
            0 => "no row is imported".to_owned(),
            1 => format!("the first row is imported into {}", self.table),
            rows => format!("the first {} rows are imported into {}", format_count(rows), self.table),
        };
        if *line > 0 {
            done += &format!(", up to the one in line {line}");
        }
        if mark.position > mark.changed {
            done += &format!(", but for {} that it has skipped", format_count(mark.position - mark.changed));
        }
        if *unsure > 0 {
            done += &format!("; the outcome of the next {} is not known", format_count(*unsure));
        }
        let failure = match stop {
            StopReason::Input(error) => input_failure(self.file, &error),
            StopReason::Other(failure) => failure,
        };
        let mut failure =
            failure.with_note(&format!("{done}. The same command continues from there, and adds no row twice"));
        failure.details.add("imported", self.as_json(reached));
        failure
    }

    /// The failure of a file whose first rows are not those that were imported.
    pub fn changed_file_failure(&self) -> Failure {
        let rows = counted(self.before.position, "row");
        let when = format_time(self.before.time_us);
        Failure::refused(format!(
            "{} does not begin with the {rows} that the import {:?} has put into {} until {when}: the file or the options have \
             changed, or another release has read the file differently, so nothing was imported now\n  \
             what to do: to continue that import, undo the change, or use that release. To import all rows of this \
             file, give it a new --id NAME; --on-conflict skip or update then deals with keys that the table has",
            input::name(self.file),
            self.id,
            self.table
        ))
    }

    /// The failure of an import whose table has lost the rows of an earlier run.
    pub fn emptied_table_failure(&self) -> Failure {
        let rows = counted(self.before.changed, "row");
        let when = format_time(self.before.time_us);
        Failure::refused(format!(
            "{} is empty, although the import {:?} has put {rows} into it until {when}, so nothing was imported now\n  \
             what to do: to import all rows of this file again, give it a new --id NAME. If a trigger or the module \
             has moved the earlier rows elsewhere, first remove them from the file",
            self.table, self.id
        ))
    }

    /// Prints the result of a dry run, and fails if it has found bad rows.
    pub fn print_dry_run(
        &self,
        DryRunTally { good, bad, listed }: &DryRunTally,
        notes: &[String],
    ) -> Result<(), Failure> {
        let table = &self.table;
        let before = self.before.position;
        let mut lines = Vec::new();
        for (at, one) in listed.iter().enumerate() {
            lines.push(one.to_string());
            if listed[..at].iter().all(|earlier| earlier.advice != one.advice) {
                lines.push(format!("  what to do: {}", one.advice));
            }
        }
        let earlier =
            if before > 0 { format!(", after the {} of an earlier run", format_count(before)) } else { String::new() };
        lines.push(format!(
            "{} can be read for {table}{earlier}. Nothing was imported, so keys and CHECK constraints are not checked",
            counted(*good, "row")
        ));
        let listed: Vec<Value> = listed.iter().map(as_json).collect();
        let json = json!({ "table": table, "dry_run": true, "rows": good, "rows_before": before, "bad": bad, "bad_rows": listed });
        self.print(json, &lines.join("\n"), notes)?;
        if *bad > 0 {
            Err(Failure::usage(format!("{} has {}", input::name(self.file), counted(*bad, "bad row"))))
        } else {
            Ok(())
        }
    }
}
