//! `telegraft export`: writes a machine as a SQLite file, or a table or a query as CSV or JSON Lines. The host makes
//! the file. This command receives it, and gives it its name only when it is complete.

use std::{
    fs::File,
    io::{self, ErrorKind, Write},
    path::{Path, PathBuf},
    time::Duration,
};

use clap::{Args, ValueEnum};
use indicatif::{HumanBytes, ProgressBar, ProgressStyle};
use serde_json::json;
use telegraft_cli_base::{
    connect::Target,
    failure::Failure,
    files::{self, Destination, FileKind},
    output::{Output, counted, format_count, quoted},
    signals::StopSignals,
    streams::stderr_line,
};
use telegraft_proto::v1::{
    Consistency, ExportMachine, ExportedFile, export_machine, export_part::Part, exports_client::ExportsClient,
};

use super::call::Freshness;

/// How long to wait for the export to begin, and for each of its parts, unless `--timeout` sets another time.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The examples in the command's help.
pub const HELP: &str = "\
Examples:
  telegraft export shop.db --machine shop                an ordinary SQLite file with all tables
  telegraft export orders.csv --table orders --bom       for Excel
  telegraft export big.jsonl --query \"SELECT * FROM orders WHERE total > 100\"
  telegraft export - --table orders | gzip > orders.csv.gz

The file has one state, with every write that was acknowledged before, and may have any size. `telegraft import` reads all three \
formats.";

/// `telegraft export`
#[derive(Args, Debug)]
pub struct ExportArgs {
    /// The file to write, or - for standard output
    file: PathBuf,
    /// Export the rows of this table or view
    #[arg(long, value_name = "NAME", conflicts_with = "query")]
    table: Option<String>,
    /// Export the rows of this statement; -: standard input
    #[arg(long, value_name = "SELECT …")]
    query: Option<String>,
    /// The file's format [default: as its name says; otherwise csv for rows, and sqlite for a machine]
    #[arg(long)]
    format: Option<Format>,
    /// Write all texts unchanged. Otherwise, one that a spreadsheet would take for a formula gets a ' in front
    #[arg(long)]
    exact: bool,
    /// Begin CSV with a byte order mark, without which Excel does not read it as UTF-8
    #[arg(long)]
    bom: bool,
    /// Replace the file even if it is a SQLite database or a backup
    #[arg(long)]
    replace: bool,
    #[command(flatten)]
    freshness: Freshness,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Format {
    Sqlite,
    Csv,
    Jsonl,
}

impl ExportArgs {
    /// The format that `--format` or the file's name chooses. Fails if the other flags do not fit that format.
    fn format(&self) -> Result<Format, Failure> {
        let has_rows = self.table.is_some() || self.query.is_some();
        let extension = self.file.extension().unwrap_or_default().to_string_lossy().to_ascii_lowercase();
        let format = match (self.format, &*extension) {
            (Some(format), _) => format,
            (None, "db" | "db3" | "sqlite" | "sqlite3") => Format::Sqlite,
            (None, "csv") => Format::Csv,
            (None, "jsonl" | "ndjson") => Format::Jsonl,
            (None, "json" | "tsv" | "xlsx" | "xls" | "ods" | "sql" | "parquet" | "gz" | "zst" | "zip") => {
                return Err(Failure::usage(format!(
                    "an export is not a .{extension} file\n  what to do: name it .db, .csv or .jsonl, or give --format; to \
                     compress it, export to - and use a pipe"
                )));
            }
            (None, _) if has_rows => Format::Csv,
            (None, _) => Format::Sqlite,
        };
        let mistake = match format {
            Format::Sqlite if has_rows => "a SQLite file has all tables: leave out --table and --query, or export CSV",
            Format::Csv | Format::Jsonl if !has_rows => {
                "CSV and JSON Lines have the rows of one table or statement: give --table or --query; `telegraft sql --schema` \
                 lists the tables"
            }
            Format::Sqlite | Format::Jsonl if self.bom => "--bom is only for CSV",
            _ => return Ok(format),
        };
        Err(Failure::usage(mistake))
    }

    /// Builds the request for an export. The query `-` is read from standard input. The export is linearizable unless
    /// the arguments ask for another freshness.
    fn request(&self, machine: &str, format: Format) -> Result<ExportMachine, Failure> {
        let sql = match self.query.as_deref() {
            Some("-") => files::read_text(Path::new("-"))?,
            query => query.unwrap_or_default().to_owned(),
        };
        let format = match format {
            Format::Sqlite => export_machine::Format::Sqlite,
            Format::Csv => export_machine::Format::Csv,
            Format::Jsonl => export_machine::Format::JsonLines,
        };
        let (consistency, min_index) = self.freshness.fields_if_given().unwrap_or((Consistency::Linearizable, 0));
        Ok(ExportMachine {
            machine: machine.to_owned(),
            format: format.into(),
            table: self.table.clone().unwrap_or_default(),
            sql,
            exact: self.exact,
            bom: self.bom,
            consistency: consistency.into(),
            min_index,
        })
    }
}

/// Writes an export, and says what it has.
///
/// # Errors
///
/// Returns the cluster's refusal, or why the file cannot be written. An existing file is unchanged then.
pub async fn run(target: &Target, args: &ExportArgs, output: Output) -> Result<(), Failure> {
    let format = args.format()?;
    let request = args.request(&target.machine, format)?;
    let not_written = |error: io::Error| files::write_failure(&args.file, &error);
    let destination = Destination::open(&args.file).map_err(|error| Failure::usage(not_written(error).message))?;
    if let Destination::File(path) = &destination
        && !args.replace
    {
        check_replaceable(path)?;
    }
    let bar = if output.json { ProgressBar::hidden() } else { ProgressBar::new_spinner() };
    let received = match &destination {
        Destination::Stream(stream) => receive(target, request, stream, &bar).await,
        Destination::File(path) => receive_into_file(target, request, path, &bar).await,
    };
    bar.finish_and_clear();
    let ExportedFile { index, bytes, rows, guarded } = match received {
        Ok(exported) => exported,
        // The reader of the pipe has seen enough, as with `| head`.
        Err(ExportError::NotWritten(error)) if error.kind() == ErrorKind::BrokenPipe => return Ok(()),
        Err(ExportError::NotWritten(error)) => return Err(not_written(error)),
        Err(ExportError::Failed(failure)) => return Err(failure.with_default_machine_note(&target.machine)),
    };
    let what = format!("{} at index {} ({})", counted(rows, "row"), format_count(index), HumanBytes(bytes));
    let format = format.to_possible_value().map(|value| value.get_name().to_owned());
    let file = args.file.to_string_lossy();
    let result =
        json!({ "file": file, "format": format, "index": index, "rows": rows, "bytes": bytes, "guarded": guarded });
    match (destination, output.json) {
        (Destination::File(_), true) => return output.json(&result),
        (Destination::Stream(_), true) => return Ok(()),
        (Destination::File(_), false) => output.line(&format!("{} has {what}", quoted(&args.file))),
        (Destination::Stream(_), false) => stderr_line(what),
    }
    if guarded > 0 {
        stderr_line(format_args!(
            "note: a ' was put before {} that could be taken for something else, such as a formula; `telegraft import \
             --guards remove` removes it, and --exact leaves it out",
            counted(guarded, "text")
        ));
    }
    Ok(())
}

/// Refuses a file that may be the only copy of a database, as when someone means `import`.
fn check_replaceable(file: &Path) -> Result<(), Failure> {
    let what = match FileKind::detect(file) {
        Ok(FileKind::Sqlite) => "a SQLite database",
        Ok(FileKind::Archive) => "a backup or another archive",
        _ => return Ok(()),
    };
    Err(Failure::usage(format!(
        "{} exists, and is {what}\n  what to do: choose another name, or add --replace, which loses what the file has now",
        quoted(file)
    )))
}

/// Why an export is incomplete.
enum ExportError {
    NotWritten(io::Error),
    Failed(Failure),
}

impl From<io::Error> for ExportError {
    fn from(error: io::Error) -> Self {
        Self::NotWritten(error)
    }
}

impl From<Failure> for ExportError {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

/// Receives an export into a temporary file next to `path`, and then renames that to `path`. Only its owner may read
/// the file.
async fn receive_into_file(
    target: &Target,
    request: ExportMachine,
    path: &Path,
    bar: &ProgressBar,
) -> Result<ExportedFile, ExportError> {
    for suffix in ["-wal", "-journal"] {
        let mut journal = path.as_os_str().to_owned();
        journal.push(suffix);
        // SQLite would apply a leftover journal to the new file, and damage it.
        if Path::new(&journal).metadata().is_ok_and(|metadata| metadata.len() > 0) {
            let why = format!("a program has it open, or has left {}: choose another name", journal.display());
            return Err(io::Error::other(why).into());
        }
    }
    let mut signals = StopSignals::without_hangup()?;
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
    // A missing folder is detected here, because the error of creating the draft would show the draft's random name.
    folder.metadata()?;
    let draft = tempfile::Builder::new().prefix(".export-").suffix(".part").tempfile_in(folder)?;
    let exported = tokio::select! {
        exported = receive(target, request, draft.as_file(), bar) => exported?,
        () = signals.wait() => return Err(Failure::refused("interrupted: no file was written").into()),
    };
    draft.as_file().sync_all()?;
    draft.persist(path).map_err(io::Error::from)?;
    File::open(folder)?.sync_all()?;
    Ok(exported)
}

/// Requests the export, and writes its bytes to `to`. Fails unless their number is the one that the host has announced.
async fn receive(
    target: &Target,
    request: ExportMachine,
    mut to: &File,
    bar: &ProgressBar,
) -> Result<ExportedFile, ExportError> {
    let show = |template| bar.set_style(ProgressStyle::with_template(template).unwrap_or_else(|_| bar.style()));
    let failed = |status| Failure::from_read_status("the export", &status);
    let connection = target.connect().await?;
    let request = connection.request_within(request, TIMEOUT);
    let mut parts = ExportsClient::new(connection.channel.clone()).export(request).await.map_err(failed)?.into_inner();
    show("{spinner} reading the machine: {bytes}");
    let mut exported = None;
    let mut received = 0;
    loop {
        let part = tokio::time::timeout(target.timeout.or(TIMEOUT), parts.message()).await;
        let part = part.map_err(|_| Failure::refused("the export is incomplete: the host sends nothing"))?;
        let Some(part) = part.map_err(failed)? else { break };
        match part.part {
            Some(Part::Written(bytes)) => bar.set_position(bytes),
            Some(Part::File(file)) => {
                show("receiving {wide_bar} {bytes}/{total_bytes}");
                bar.set_length(file.bytes);
                exported = Some(file);
            }
            Some(Part::Data(data)) => {
                to.write_all(&data)?;
                received += data.len() as u64;
                bar.set_position(received);
            }
            None => {}
        }
    }
    let complete = exported.filter(|file| file.bytes == received);
    Ok(complete.ok_or_else(|| Failure::refused("the export is incomplete: the host has ended it early"))?)
}
