//! The failures and warnings of backups and restores, as commands print them.

use std::{borrow::Borrow, fmt, io};

use telegraft_cli_base::{
    failure::Failure,
    files::read_failure,
    output::{counted, quoted},
    safe_text::one_line,
    streams::stderr_line,
};
use telegraft_restore::{
    error::{Candidate, Error},
    points::format_time,
};

use crate::cli::many::abbreviate_names;

/// Maximum number of machines whose reasons an error gives.
const REASONS_MAX: usize = 5;

/// Prints a warning.
pub fn warn(text: &str) {
    stderr_line(format_args!("warning: {text}"));
}

/// The failure of a command that cannot read, plan or replay backups.
pub fn restore_failure(error: impl Borrow<Error>) -> Failure {
    let error: &Error = error.borrow();
    match error {
        Error::Usage(message) => Failure::usage(message),
        Error::Refused(message) => Failure::refused(message),
        Error::NotRead(file, error) => read_failure(file, error),
        Error::NoCluster(place) => Failure::usage(format!(
            "{} has no scheduled backups of a cluster\n  what to do: name the place that `backups.folder` has named, with a \
             folder for each machine. To restore one machine from its folder, use `telegraft restore` with --at and --into",
            quoted(place)
        )),
        Error::WhichCluster(place, all) => {
            let lines: String = all.iter().map(describe_candidate).collect();
            Failure::usage(format!("choose among the clusters with backups in {}, by --origin:{lines}", quoted(place)))
        }
        Error::Unreachable(lost) => unreachable_point_failure(lost),
    }
}

/// A line about a cluster, by which people can recognize it.
fn describe_candidate(Candidate { cluster, machines, span_us }: &Candidate) -> String {
    let span = span_us.map(|(from, to)| format!(", from {} to {}", format_time(from), format_time(to)));
    format!("\n  {cluster} has backups of {}{}", counted(*machines, "machine"), span.unwrap_or_default())
}

/// The failure of a plan in which the backups of these machines do not lead to the point.
fn unreachable_point_failure(lost: &[(String, Error)]) -> Failure {
    let reason = |(name, why): &(String, Error)| {
        format!("\n  {}: {}", escape_line(name), restore_failure(why).message.replace('\n', "\n  "))
    };
    let names = lost.iter().map(|(name, _)| name.as_str());
    let reasons = lost.iter().take(REASONS_MAX).map(reason);
    let mut failure = Failure::refused(format!(
        "nothing was restored, because of {}: {}{}\n  what to do: choose another point, or restore the others with --partial",
        counted(lost.len() as u64, "machine"),
        abbreviate_names(names.clone()),
        reasons.collect::<String>()
    ));
    failure.details.add("failed", names.collect::<Vec<_>>());
    failure
}

/// The failure of reading a backup. The error names it.
pub fn unusable_backup_failure(why: &anyhow::Error) -> Failure {
    Failure::usage(format!("{why:#}"))
}

/// The failure of writing a backup.
pub fn backup_write_failure(error: io::Error) -> Failure {
    Failure::refused(format!("the backup cannot be written: {}", telegraft_ports::chain(&error)))
}

/// Escapes a text from a backup, which is untrusted, so that it can be printed within a line.
pub fn escape_line(text: impl fmt::Display) -> String {
    one_line(&text.to_string()).into_owned()
}
