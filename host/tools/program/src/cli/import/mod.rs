//! `telegraft import`: finds out whether it has been given a SQLite file or rows, and runs the import for that kind.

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
    files::{self, FileKind},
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
    let name = input::name(&args.file);
    if is_sqlite(&args.file)? {
        if args.rows.are_given() {
            return Err(Failure::usage(format!(
                "{name} is a SQLite file, which becomes a machine as a whole: leave out the options for CSV and JSON Lines"
            )));
        }
        let mut sqlite_args = args.sqlite.clone();
        sqlite_args.allow_orphans = args.allow_orphans;
        sqlite::run(target, &args.file, &sqlite_args, args.dry_run, output).await
    } else {
        if args.sqlite.are_given() {
            return Err(Failure::usage(format!(
                "{name} is not a SQLite file, so its rows are added to a table: leave out the options for a SQLite file"
            )));
        }
        let mut rows_args = args.rows.clone();
        rows_args.allow_orphans = args.allow_orphans;
        rows::run(target, &args.file, &rows_args, args.dry_run, output).await
    }
}

/// Whether a file is a SQLite database; otherwise it is read as rows. Fails for a file that is clearly neither: an
/// archive, a compressed file, a SQL dump, or a file that only has the name of a database. A pipe never counts as a
/// database, because SQLite must seek.
fn is_sqlite(file: &Path) -> Result<bool, Failure> {
    if files::is_stream(file) {
        return Ok(false);
    }
    let content = FileKind::detect(file).map_err(|error| files::read_failure(file, &error))?;
    let name = input::name(file);
    let has_extension = |extension: &str| file.extension().is_some_and(|actual| actual.eq_ignore_ascii_case(extension));
    let mistake = match content {
        FileKind::Sqlite => return Ok(true),
        FileKind::Archive => {
            "is a tar archive\n  what to do: `telegraft restore` reads a backup; unpack any other archive"
        }
        FileKind::Other if is_compressed(file) => {
            "is compressed\n  what to do: unpack it first. Rows may also come through a pipe, with - as the file and --table"
        }
        FileKind::Empty if SQLITE_EXTENSIONS.into_iter().any(has_extension) => {
            "does not begin like a SQLite file: it is empty"
        }
        FileKind::Other if SQLITE_EXTENSIONS.into_iter().any(has_extension) => {
            "does not begin like a SQLite file: it may be encrypted, compressed or damaged"
        }
        FileKind::Other if has_extension("sql") => {
            "is named like a dump of SQL statements\n  what to do: make a SQLite file of it with `sqlite3 app.db < FILE`, and import that"
        }
        FileKind::Empty | FileKind::Other => return Ok(false),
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
