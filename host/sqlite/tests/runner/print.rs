//! Formats outcomes as text.

use std::fmt::Write as _;

use telegraft_sqlite::{Rows, StoreError, Value};

use super::world::{EntryEnd, Outcome, Report};

/// Maximum length of texts and blobs that are printed completely. Longer ones are cut, and printed with their length.
const SHOWN_BYTES_MAX: usize = 100;

/// Maximum number of rows that are printed. Further rows are only counted.
const SHOWN_ROWS_MAX: usize = 40;

pub fn outcome(outcome: &Outcome, columns: bool) -> String {
    match outcome {
        Outcome::Changed(count) => format!("{count} changed"),
        Outcome::Rows(result) => rows(result, columns),
        Outcome::GuestError(StoreError::Constraint(why)) => format!("constraint: {why}"),
        Outcome::GuestError(StoreError::Invalid(why)) => format!("invalid: {why}"),
        Outcome::GuestError(StoreError::Denied(why)) => format!("denied: {why}"),
        Outcome::GuestError(StoreError::TooLarge(why)) => format!("too large: {why}"),
        Outcome::Ended(rejection) => format!("ended ({:?}): {}", rejection.code(), rejection.message()),
        Outcome::NotRun => "not run".to_owned(),
        Outcome::Canceled => "canceled".to_owned(),
    }
}

fn rows(result: &Rows, columns: bool) -> String {
    let width = result.columns.len().max(1);
    let mut lines = Vec::new();
    if columns {
        lines.push(format!("[{}]", result.columns.join(" | ")));
    }
    let count = result.values.len() / width;
    for row in result.values.chunks(width).take(SHOWN_ROWS_MAX) {
        lines.push(row.iter().map(value).collect::<Vec<_>>().join(" | "));
    }
    match count {
        0 => lines.push("no rows".to_owned()),
        count if count > SHOWN_ROWS_MAX => lines.push(format!("… {count} rows")),
        _ => (),
    }
    lines.join("\n")
}

fn value(value: &Value) -> String {
    match value {
        Value::Null => "null".to_owned(),
        Value::Integer(i) => i.to_string(),
        Value::Real(r) => format!("{r:?}"),
        Value::Text(text) => {
            let mut shown = String::from("'");
            for c in text.chars().scan(0, |bytes, c| {
                *bytes += c.len_utf8();
                (*bytes <= SHOWN_BYTES_MAX).then_some(c)
            }) {
                match c {
                    '\'' => shown.push_str("''"),
                    c if c.is_control() => shown.extend(c.escape_default()),
                    c => shown.push(c),
                }
            }
            cut(shown, text.len())
        }
        Value::Blob(blob) => {
            let mut shown = String::from("x'");
            for byte in blob.iter().take(SHOWN_BYTES_MAX) {
                let _ = write!(shown, "{byte:02x}");
            }
            cut(shown, blob.len())
        }
    }
}

fn cut(mut shown: String, bytes: usize) -> String {
    if bytes > SHOWN_BYTES_MAX {
        let _ = write!(shown, "…' ({bytes} bytes)");
    } else {
        shown.push('\'');
    }
    shown
}

/// The result of the entry, if those of its statements do not imply it.
pub fn end(end: EntryEnd) -> &'static str {
    match end {
        EntryEnd::Done | EntryEnd::Undone => "",
        EntryEnd::Lost => "the transaction is lost",
        EntryEnd::ForeignKeys => "refused: a deferred foreign key is violated",
    }
}

/// The effects of the entry on the data.
pub fn effects(report: &Report) -> String {
    let mut line = format!("effects: {} bytes", report.grown);
    for (table, changes) in &report.tables {
        let _ = write!(line, ", {table} +{} ~{} -{}", changes.inserted, changes.updated, changes.deleted);
    }
    if report.ddl {
        line.push_str(", the schema");
    }
    let digest = report.digest.to_hex();
    let _ = write!(line, ", rows {}", digest.get(..16).unwrap_or_default());
    line
}
