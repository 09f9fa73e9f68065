//! Sends the batches of an import, one at a time and with retries, and keeps track of which rows are known to be
//! imported.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use bytes::Bytes;
use telegraft_cli_base::{
    connect::{Connection, Target},
    failure::{Failure, may_have_been_done, was_rejected},
    older_hosts::row_violation,
};
use telegraft_proto::v1::{BadRow, ImportMark, ImportProgress, ImportRows, ImportedRows, bad_row::Violation};
use telegraft_rows::{BadInput, ReadError};
use tonic::{Code, Status};

use super::source::NumberedRow;

/// Deadline of a batch, and the time for which it is sent again, unless `--timeout` sets another.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Pause before a batch is sent again.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Why an import ends before its file does.
pub enum StopReason {
    /// A row is bad, or the file cannot be read.
    Input(ReadError),
    Other(Failure),
}

/// How far an import has come.
#[derive(Clone, Debug, Default)]
pub struct ConfirmedProgress {
    pub mark: ImportMark,
    /// The line of the last imported row; 0 if it is not known.
    pub line: u64,
    /// Number of the following rows that were sent without an answer.
    pub unsure: u64,
}

/// The connection of one import.
pub struct BatchSender<'a> {
    pub target: &'a Target,
    pub connection: Connection,
    pub table: ImportProgress,
    /// The place of each column in a record of CSV.
    pub places: Vec<Option<usize>>,
    /// What all batches have in common.
    pub request: ImportRows,
    pub reached: ConfirmedProgress,
}

impl BatchSender<'_> {
    /// Imports rows, up to the first that the machine refuses.
    ///
    /// A batch is applied as a whole or not at all. So if the machine refuses one, a shorter beginning of it is sent,
    /// until all rows before the bad one are imported and the bad one is the first.
    pub async fn send(&mut self, mut rows: &[NumberedRow]) -> Result<(), StopReason> {
        let mut count = rows.len();
        while let Some(last) = rows.get(..count.min(rows.len())).and_then(<[_]>::last) {
            count = count.min(rows.len());
            let request = self.request(&rows[..count], last).map_err(StopReason::Other)?;
            match self.send_with_retries(&request, count as u64).await {
                Ok(ImportedRows { bad_row: Some(bad), .. }) if bad.row == 0 || count == 1 => {
                    return Err(StopReason::Input(ReadError::Bad(self.describe_bad_row(&rows[0], bad))));
                }
                Ok(ImportedRows { bad_row: Some(bad), .. }) => count = (bad.row as usize).min(count - 1),
                // The mark shows that the batch is imported, either by this attempt or by an earlier one without an
                // answer.
                Ok(ImportedRows { mark: Some(mark), .. })
                    if mark.position == last.number && mark.state[..] == last.chain =>
                {
                    self.reached = ConfirmedProgress { mark, line: last.line, unsure: 0 };
                    rows = &rows[count..];
                }
                Ok(ImportedRows { mark, .. }) => {
                    self.reached = ConfirmedProgress { mark: mark.unwrap_or_default(), line: 0, unsure: 0 };
                    let message = "the import is not where this command has left it: another command runs it too, or the \
                                   machine was restored or rolled back";
                    return Err(StopReason::Other(Failure::refused(message)));
                }
                // A rejection for a deferred foreign key or for a limit names no row, so the row is found by bisection.
                Err(status) if was_rejected(&status) && count > 1 => count /= 2,
                Err(status) => {
                    let doing = format!("importing from line {} on", rows[0].line);
                    return Err(StopReason::Other(Failure::from_read_status(&doing, &status)));
                }
            }
        }
        Ok(())
    }

    /// The request for a batch, whose final row is `last`. Its values form a table with all columns that any of the
    /// rows names. A row may lack some of these columns, and the request lists the positions of such gaps.
    fn request(&self, rows: &[NumberedRow], last: &NumberedRow) -> Result<ImportRows, Failure> {
        let named: BTreeSet<usize> =
            rows.iter().flat_map(|row| row.columns.iter().chain(&row.cleared)).copied().collect();
        let mut columns: Vec<usize> = named.into_iter().collect();
        if columns.is_empty() {
            // A statement needs a column, even for rows that have only defaults.
            columns.extend(self.table.columns.iter().position(|column| !column.generated));
        }
        let mut values = Vec::new();
        let mut missing = Vec::new();
        let mut defaults = Vec::new();
        for row in rows {
            let mut given = vec![None; self.table.columns.len()];
            row.columns.iter().zip(&row.values).for_each(|(column, value)| given[*column] = Some(value));
            for column in &columns {
                if given[*column].is_none() {
                    let gaps = if row.cleared.contains(column) { &mut defaults } else { &mut missing };
                    gaps.extend(u32::try_from(values.len()).ok());
                }
                values.push(given[*column].cloned().unwrap_or_default());
            }
        }
        if !self.table.takes_gaps && (self.request.allow_orphans || missing.len() + defaults.len() > 0) {
            return Err(Failure::refused(
                "the host runs an earlier release, which cannot take these rows: finish the upgrade first",
            ));
        }
        Ok(ImportRows {
            from: self.reached.mark.position,
            to: Some(ImportMark {
                position: last.number,
                state: Bytes::copy_from_slice(&last.chain),
                ..ImportMark::default()
            }),
            columns: columns.iter().map(|index| self.table.columns[*index].name.clone()).collect(),
            values,
            missing,
            defaults,
            ..self.request.clone()
        })
    }

    /// Sends a batch with this many `rows` until a host answers it. The batch names the mark that it follows, so it is
    /// never applied twice.
    async fn send_with_retries(&mut self, request: &ImportRows, rows: u64) -> Result<ImportedRows, Status> {
        let started_at = Instant::now();
        let mut is_unsure = false;
        loop {
            self.reached.unsure = rows;
            let answer = self.connection.data().import(self.connection.request_within(request.clone(), TIMEOUT)).await;
            let status = match answer {
                Ok(answer) => {
                    self.reached.unsure = 0;
                    return Ok(answer.into_inner());
                }
                Err(status) => status,
            };
            // Once an attempt may have been applied, only an answer of the machine itself settles that.
            is_unsure = !was_rejected(&status) && (is_unsure || may_have_been_done(&status));
            self.reached.unsure = if is_unsure { rows } else { 0 };
            let is_transient =
                matches!(status.code(), Code::Unavailable | Code::ResourceExhausted | Code::DeadlineExceeded);
            let may_succeed = !was_rejected(&status) && (is_transient || may_have_been_done(&status));
            if !may_succeed || started_at.elapsed() > self.target.timeout.or(TIMEOUT) {
                return Err(status);
            }
            tokio::time::sleep(RETRY_PAUSE).await;
            // The hosts after this one come first.
            let mut target = self.target.clone();
            let current = target.hosts.iter().position(|address| *address == self.connection.address);
            target.hosts.rotate_left(current.map_or(0, |current| current + 1));
            if let Ok(connection) = target.connect().await {
                self.connection = connection;
            }
        }
    }

    /// The problem of a row that the machine has refused.
    fn describe_bad_row(&self, row: &NumberedRow, bad_row: BadRow) -> Box<BadInput> {
        let all = || row.columns.iter().map(|index| (*index, &self.table.columns[*index]));
        let violation = row_violation(&bad_row);
        let BadRow { columns, message, .. } = bad_row;
        // SQLite does not name the columns of a foreign key, so all columns that have one are named.
        let is_reference = violation == Violation::ForeignKey;
        let named =
            all().filter(|(_, column)| columns.contains(&column.name) || is_reference && !column.references.is_empty());
        let (indexes, names): (Vec<_>, Vec<_>) = named.map(|(index, column)| (index, &*column.name)).unzip();
        let advice = match violation {
            Violation::Unique => "correct or remove the row, or give --on-conflict skip or --on-conflict update",
            Violation::ForeignKey => {
                "correct the row, or first import the one that it refers to. If that comes later in this file, or if two tables \
                 refer to each other, add --allow-orphans, which checks the keys at the end"
            }
            Violation::Other | Violation::Unspecified => "correct or remove the row",
        };
        Box::new(BadInput {
            line: row.line,
            place: if let [only] = indexes[..] { self.places[only] } else { None },
            column: (!names.is_empty()).then(|| names.join(if is_reference { " or " } else { " and " })),
            problem: message,
            advice: advice.to_owned(),
        })
    }
}
