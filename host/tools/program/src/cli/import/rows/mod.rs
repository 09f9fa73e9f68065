//! Adds the rows of CSV or JSON Lines to a table, in a way that can be resumed.
//!
//! The rows go through the log in batches. Each batch also advances the import's *mark* in the machine, which has the
//! number of imported rows and a digest of them. A command that finds a mark reads the file up to that row, checks that
//! the digest is the same, and sends the rest.
//!
//! | module | content |
//! |---|---|
//! | `args` | the options |
//! | `source` | the file's rows, their batches, and their digest |
//! | `sender` | the calls with their retries, and what is known to be imported |
//! | `report` | what the command prints |

mod args;
mod report;
mod sender;
mod source;

use std::{cell::Cell, path::Path, time::Duration};

use indicatif::{ProgressBar, ProgressStyle};
use telegraft_cli_base::{
    connect::{Connection, Target},
    failure::{Failure, in_one_line},
    files,
    output::{Output, counted},
    safe_text::one_line,
    signals::StopSignals,
    streams::stderr_line,
};
use telegraft_ports::{input, truncate_text};
use telegraft_proto::v1::{Consistency, GetImport, ImportProgress, ImportRows, Orphans, SelectRows};
use telegraft_rows::ReadError;
use tokio::{sync::mpsc, task::spawn_blocking};
use tonic::Code;

pub use self::args::RowsArgs;
use self::{
    report::{DryRunTally, ImportReporter, LISTED_MAX, input_failure},
    sender::{BatchSender, ConfirmedProgress, StopReason},
    source::RowSource,
};
use crate::cli::call::to_hex;

/// Maximum length of an id that is made from a file's name, in bytes.
const ID_BYTES_MAX: usize = 256;
/// How long an interrupted import waits for the answer to its last batch.
const LAST_ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// Time limit for checking the foreign keys at the end, unless `--timeout` sets another.
const ORPHAN_CHECK_TIMEOUT: Duration = Duration::from_secs(60);

/// Imports the rows of a file, or only checks them.
///
/// # Errors
///
/// Names the bad row, or returns the cluster's refusal. Says which rows are imported.
pub async fn run(
    target: &Target,
    file: &Path,
    args: &RowsArgs,
    is_dry_run: bool,
    output: Output,
) -> Result<(), Failure> {
    let bar = if output.json { ProgressBar::hidden() } else { ProgressBar::no_length() };
    let result = import(target, file, args, is_dry_run, output, &bar).await;
    bar.finish_and_clear();
    result
}

/// Imports the rows of `file` into a table in batches, and prints the result. Rows that an earlier run of the same
/// import has sent are skipped. A dry run only reads and checks the remaining rows, and sends none.
async fn import(
    target: &Target,
    file: &Path,
    args: &RowsArgs,
    is_dry_run: bool,
    output: Output,
    bar: &ProgressBar,
) -> Result<(), Failure> {
    let connection = target.connect().await?;
    let OpenImport { mut source, id, table } = open(&connection, file, args, bar).await?;
    let before = table.mark.clone().unwrap_or_default();
    let places = source.places();
    let report = ImportReporter { file, table: table.table.clone(), id: id.clone(), before: before.clone(), output };
    let mut reached = ConfirmedProgress { mark: before.clone(), ..ConfirmedProgress::default() };
    // The mark outlives the rows, so it does not show that they are still there.
    if before.changed > 0 && is_known_empty(&connection, &table.table, bar).await? {
        return Err(report.emptied_table_failure());
    }
    if before.position > 0 {
        bar.set_message("looking for the rows of an earlier run");
        let skipped;
        (skipped, source) = run_blocking(move || (source.skip_imported(&before), source)).await?;
        let line = skipped.map_err(|error| report.stop_failure(StopReason::Input(error), &reached))?;
        reached.line = line.ok_or_else(|| report.changed_file_failure())?;
    }
    if is_dry_run {
        bar.set_message("checking");
        let (checked, notes) = run_blocking(move || (check_rows(&mut source), source.notes())).await?;
        bar.finish_and_clear();
        return report.print_dry_run(&checked.map_err(|error| input_failure(file, &error))?, &notes);
    }
    let request = ImportRows {
        machine: target.machine.clone(),
        table: table.table.clone(),
        id,
        on_conflict: args.on_conflict().into(),
        source: input::name(file),
        origin: table.origin.clone(),
        allow_orphans: args.allow_orphans,
        ..ImportRows::default()
    };
    let mut sender = BatchSender { target, connection, table, places, request, reached };
    let sent = send_all(source, &mut sender, bar).await;
    bar.finish_and_clear();
    let mut notes = sent.map_err(|stop| report.stop_failure(stop, &sender.reached))?;
    if args.allow_orphans {
        notes.extend(describe_orphans(&sender.connection, &sender.table.table).await);
    }
    report.print_result(&sender.reached, &notes)
}

/// Whether `table` has no row. An import needs no permission to read, so without that one this only warns.
async fn is_known_empty(connection: &Connection, table: &str, bar: &ProgressBar) -> Result<bool, Failure> {
    let request = SelectRows {
        machine: connection.machine.clone(),
        sql: format!("SELECT 1 FROM \"{}\" LIMIT 1", table.replace('"', "\"\"")),
        consistency: Consistency::Linearizable.into(),
        ..SelectRows::default()
    };
    match connection.machines().select(connection.request(request)).await {
        Ok(answer) => Ok(answer.into_inner().values.is_empty()),
        Err(status) if status.code() == Code::PermissionDenied => {
            let warning = "it takes the permission `sql` to check that the table still has rows of the earlier run";
            bar.suspend(|| stderr_line(format_args!("warning: {warning}")));
            Ok(false)
        }
        Err(status) => Err(Failure::from_read_status("looking for the rows of an earlier run", &status)),
    }
}

/// After an import with `--allow-orphans`: notes about the rows whose foreign keys refer to no row, in the table and in
/// the tables that refer to it.
async fn describe_orphans(connection: &Connection, table: &str) -> Vec<String> {
    let request = GetImport {
        machine: connection.machine.clone(),
        table: table.to_owned(),
        with_orphans: true,
        ..GetImport::default()
    };
    let describe = |Orphans { table, parent, rows }| {
        let table = one_line(&table);
        let parent = one_line(&parent);
        format!(
            "in {table}, a foreign key refers to rows of {parent} that do not exist (rows: {rows}): import or repair them"
        )
    };
    match connection.data().progress(connection.request_within(request, ORPHAN_CHECK_TIMEOUT)).await {
        Ok(answer) => answer.into_inner().orphans.into_iter().map(describe).collect(),
        Err(status) => {
            vec![format!("the foreign keys could not be checked, so repeat this command: {}", in_one_line(&status))]
        }
    }
}

/// An import whose file is open.
struct OpenImport {
    source: RowSource,
    /// The name under which the machine keeps the import's mark.
    id: String,
    /// The table's columns and limits, and the import's mark.
    table: ImportProgress,
}

/// Finds the table, and opens the file for its columns.
async fn open(connection: &Connection, file: &Path, args: &RowsArgs, bar: &ProgressBar) -> Result<OpenImport, Failure> {
    let is_stream = files::is_stream(file);
    let of_name = || if is_stream { None } else { file.file_stem().map(|stem| stem.to_string_lossy().into_owned()) };
    let name = args.table.clone().or_else(of_name);
    let name = name.ok_or_else(|| {
        Failure::usage("name the table that gets the rows with --table; a SQLite file cannot come through a pipe")
    })?;
    let file_name = file.file_name().unwrap_or_default().to_string_lossy();
    let mut id = args.id.clone().unwrap_or_else(|| truncate_text(&file_name, ID_BYTES_MAX).to_owned());
    let mut table = fetch_progress(connection, &name, &id).await.map_err(|failure| {
        let note = match args.table {
            None if failure.details.is_table_missing => {
                "without --table, the table has the name of the file. An import of rows creates no table"
            }
            _ if failure.details.is_table_missing => "an import of rows creates no table, and does not write to a view",
            _ if failure.has_code(Code::NotFound) => "only the import of a SQLite file creates a machine",
            _ => return failure,
        };
        failure.with_note(note).with_default_machine_note(&connection.machine)
    })?;
    if let Some(column) = args.options().unknown_column(&source::columns(&table)) {
        return Err(Failure::usage(format!("the table {} has no column {column:?}", table.table)));
    }
    let path = file.to_owned();
    let own_args = args.clone();
    let own_table = table.clone();
    let own_bar = bar.clone();
    let opened = run_blocking(move || {
        let from = input::open(&path)?;
        let bytes = from.metadata().ok().filter(|found| found.is_file()).map(|found| found.len());
        if let Some(bytes) = bytes {
            own_bar.set_length(bytes);
        }
        let template =
            if bytes.is_some() { "{wide_bar} {percent}%, {eta} left: {msg}" } else { "{spinner} {bytes}: {msg}" };
        own_bar.set_style(ProgressStyle::with_template(template).unwrap_or_else(|_| own_bar.style()));
        RowSource::open(own_bar.wrap_read(from), &path, own_table, &own_args)
            .map(|mut source| (source.peek_chain(), source))
    });
    let (first, source) =
        opened.await?.map_err(|error| input_failure(file, &error).with_note("nothing was imported now"))?;
    if is_stream && args.id.is_none() {
        // A pipe has no name, so its id is made from the digest of its first row. The mark of that id is fetched only
        // now.
        id = format!("pipe {}", to_hex(&first.unwrap_or_default()[..8]));
        table.mark = fetch_progress(connection, &name, &id).await?.mark;
    }
    Ok(OpenImport { source, id, table })
}

/// Asks the machine for the description of `table`, and for how far the import `id` into it has come.
async fn fetch_progress(connection: &Connection, table: &str, id: &str) -> Result<ImportProgress, Failure> {
    let request = GetImport {
        machine: connection.machine.clone(),
        table: table.to_owned(),
        id: id.to_owned(),
        with_orphans: false,
    };
    let answer = connection.data().progress(connection.request(request)).await;
    Ok(answer.map_err(|status| Failure::from_read_status("the import", &status))?.into_inner())
}

/// Reads on another thread, so that this one keeps the connection alive and sees signals.
async fn run_blocking<T: Send + 'static>(read: impl FnOnce() -> T + Send + 'static) -> Result<T, Failure> {
    Ok(spawn_blocking(read).await.map_err(anyhow::Error::from)?)
}

/// For a dry run: reads the rest of a file, and counts its good and its bad rows.
fn check_rows(source: &mut RowSource) -> Result<DryRunTally, ReadError> {
    let mut checked = DryRunTally::default();
    loop {
        match source.next_batch() {
            Ok(rows) if rows.is_empty() => return Ok(checked),
            Ok(rows) => checked.good += rows.len() as u64,
            Err(ReadError::Bad(bad)) => {
                checked.bad += 1;
                checked.listed.extend((checked.listed.len() < LISTED_MAX).then_some(*bad));
            }
            Err(error) => return Err(error),
        }
    }
}

/// Sends the rest of a file. Another thread reads the next batch meanwhile. Returns the reader's notes.
///
/// After a signal no further batch is sent, but the one under way gets some time, so that the report knows its outcome.
async fn send_all(
    mut source: RowSource,
    sender: &mut BatchSender<'_>,
    bar: &ProgressBar,
) -> Result<Vec<String>, StopReason> {
    let mut signals = StopSignals::without_hangup().map_err(StopReason::Other)?;
    let is_interrupted = Cell::new(false);
    let (batch_sender, mut batches) = mpsc::channel(1);
    let reading = spawn_blocking(move || {
        loop {
            let batch = source.next_batch()?;
            if batch.is_empty() || batch_sender.blocking_send(batch).is_err() {
                return Ok(source.notes());
            }
        }
    });
    let interrupted = || StopReason::Other(Failure::refused("interrupted"));
    let sending = async {
        while let Some(batch) = batches.recv().await {
            if is_interrupted.get() {
                return Err(interrupted());
            }
            sender.send(&batch).await?;
            bar.set_message(counted(sender.reached.mark.position, "row"));
        }
        reading.await.map_err(|error| StopReason::Other(anyhow::Error::from(error).into()))?.map_err(StopReason::Input)
    };
    let gave_up = async {
        signals.wait().await;
        is_interrupted.set(true);
        tokio::time::sleep(LAST_ANSWER_TIMEOUT).await;
    };
    tokio::select! {
        sent = sending => sent,
        () = gave_up => Err(interrupted()),
    }
}
