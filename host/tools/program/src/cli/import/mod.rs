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
    /// Accept rows whose foreign keys refer to rows that do not exist, or that come later; says how many are left
    #[arg(long)]
    allow_orphans: bool,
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
    let mut of_file = args.sqlite.clone();
    let mut of_rows = args.rows.clone();
    (of_file.allow_orphans, of_rows.allow_orphans) = (args.allow_orphans, args.allow_orphans);
    let name = input::name(&args.file);
    match is_sqlite(&args.file)? {
        true if args.rows.are_given() => Err(Failure::usage(format!(
            "{name} is a SQLite file, which becomes a machine as a whole: leave out the options for CSV and JSON Lines"
        ))),
        true => sqlite::run(target, &args.file, &of_file, args.dry_run, output).await,
        false if args.sqlite.are_given() => Err(Failure::usage(format!(
            "{name} is not a SQLite file, so its rows are added to a table: leave out the options for a SQLite file"
        ))),
        false => rows::run(target, &args.file, &of_rows, args.dry_run, output).await,
    }
}

/// Whether a file is a SQLite database. One that only its name calls so is refused, like a backup or a dump. A pipe is none:
/// SQLite must seek.
fn is_sqlite(file: &Path) -> Result<bool, Failure> {
    if files::is_stream(file) {
        return Ok(false);
    }
    let content = Content::of(file).map_err(|error| files::not_read(file, &error))?;
    let name = input::name(file);
    let is_named = |usual: &str| file.extension().is_some_and(|own| own.eq_ignore_ascii_case(usual));
    let mistake = match content {
        Content::Sqlite => return Ok(true),
        Content::Archive => {
            "is a tar archive\n  what to do: `telegraft restore` reads a backup; unpack any other archive"
        }
        Content::Other if is_compressed(file) => {
            "is compressed\n  what to do: unpack it first. Rows may also come through a pipe, with - as the file and --table"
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

/// Whether a file begins like one of gzip, zstd, xz or bzip2.
fn is_compressed(file: &Path) -> bool {
    let mut start = [0; 10];
    let is_read = File::open(file).and_then(|mut file| file.read_exact(&mut start)).is_ok();
    let is_bzip = start.starts_with(b"BZh") && start.ends_with(b"1AY&SY");
    is_read
        && (is_bzip || [&b"\x1f\x8b"[..], b"\x28\xb5\x2f\xfd", b"\xfd7zXZ"].iter().any(|mark| start.starts_with(mark)))
}
