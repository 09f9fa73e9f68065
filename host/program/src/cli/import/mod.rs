//! `telegraft import`: tells what kind of file it has been given.

mod findings;
mod rows;
mod sqlite;

use std::{
    fs::File,
    io::Read as _,
    path::{Path, PathBuf},
};

use clap::Args;
use telegraft_cli_base::{connect::Target, failure::Failure, files, output::Output};
use telegraft_ports::input;

use self::{rows::RowsArgs, sqlite::SqliteArgs};

/// The beginning of every SQLite file.
const SQLITE_HEADER: &[u8] = b"SQLite format 3\0";
/// The extensions that SQLite files usually have.
const SQLITE_EXTENSIONS: [&str; 4] = ["db", "db3", "sqlite", "sqlite3"];

/// `telegraft import`
#[derive(Args, Debug)]
pub struct ImportArgs {
    /// A SQLite file, CSV or JSON Lines; - for rows from standard input
    file: PathBuf,
    /// Check the whole file, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    sqlite: SqliteArgs,
    #[command(flatten)]
    rows: RowsArgs,
}

/// Imports a file.
///
/// # Errors
///
/// Says what is wrong with the file, or returns the cluster's refusal.
pub async fn run(target: &Target, args: &ImportArgs, output: Output) -> Result<(), Failure> {
    let name = input::name(&args.file);
    match is_sqlite(&args.file)? {
        true if args.rows.are_given() => Err(Failure::usage(format!(
            "{name} is a SQLite file, which becomes a machine as a whole: leave out the options for CSV and JSON Lines"
        ))),
        true => sqlite::run(target, &args.file, &args.sqlite, args.dry_run, output).await,
        false if args.sqlite.are_given() => Err(Failure::usage(format!(
            "{name} is not a SQLite file, so its rows are added to a table: leave out the options for a SQLite file"
        ))),
        false => rows::run(target, &args.file, &args.rows, args.dry_run, output).await,
    }
}

/// Whether a file is a SQLite database. One that only its name calls so is refused. A pipe is none: SQLite must seek.
fn is_sqlite(file: &Path) -> Result<bool, Failure> {
    if files::is_stream(file) {
        return Ok(false);
    }
    let mut header = Vec::new();
    let read = File::open(file).and_then(|opened| opened.take(SQLITE_HEADER.len() as u64).read_to_end(&mut header));
    read.map_err(|error| files::not_read(file, &error))?;
    let is_named_so =
        file.extension().is_some_and(|own| SQLITE_EXTENSIONS.iter().any(|usual| own.eq_ignore_ascii_case(usual)));
    if is_named_so && header != SQLITE_HEADER {
        let what = if header.is_empty() { "it is empty" } else { "it may be encrypted, compressed or damaged" };
        return Err(Failure::usage(format!("{} does not begin like a SQLite file: {what}", input::name(file))));
    }
    Ok(header == SQLITE_HEADER)
}
