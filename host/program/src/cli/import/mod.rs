//! `telegraft import`: tells what kind of file it has been given.

mod findings;
mod rows;
mod sqlite;

use std::path::{Path, PathBuf};

use clap::Args;
use telegraft_cli_base::{
    connect::Target,
    failure::Failure,
    files::{self, Content},
    output::Output,
};
use telegraft_ports::input;

use self::{rows::RowsArgs, sqlite::SqliteArgs};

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

/// Whether a file is a SQLite database. One that only its name calls so is refused, like a backup or a dump. A pipe is none:
/// SQLite must seek.
fn is_sqlite(file: &Path) -> Result<bool, Failure> {
    if files::is_stream(file) {
        return Ok(false);
    }
    let (content, name) = (Content::of(file).map_err(|error| files::not_read(file, &error))?, input::name(file));
    let is_named = |usual: &str| file.extension().is_some_and(|own| own.eq_ignore_ascii_case(usual));
    let mistake = match content {
        Content::Sqlite => return Ok(true),
        Content::Archive => {
            "is a tar archive\n  what to do: `telegraft restore` reads a backup; unpack any other archive"
        }
        Content::Empty if SQLITE_EXTENSIONS.into_iter().any(is_named) => {
            "does not begin like a SQLite file: it is empty"
        }
        Content::Other if SQLITE_EXTENSIONS.into_iter().any(is_named) => {
            "does not begin like a SQLite file: it may be encrypted, compressed or damaged"
        }
        Content::Other if is_named("sql") => {
            "is named like a dump of SQL statements\n  what to do: make a SQLite file of it with `sqlite3 app.db < FILE`, and import that"
        }
        Content::Empty | Content::Other => return Ok(false),
    };
    Err(Failure::usage(format!("{name} {mistake}")))
}
