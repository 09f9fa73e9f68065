//! Compares a table that was copied with the file's. The machine's SQLite computes generated columns again, and may get
//! other values than the program that wrote the file. A conflict clause can then even drop a row. And not all UTF-16
//! has a form in UTF-8.

use std::collections::BTreeMap;

use rusqlite::{Connection, params_from_iter, types::ValueRef};
use telegraft_sqlite::{fault, quote};

use super::{
    report::{ImportError, ImportReport, Remedy},
    source::{ByteOrder, SourceFile},
};

/// Number of columns that are read together with their key. A SELECT has at most 2,000.
const COLUMNS_PER_PASS: usize = 1_000;
/// Number of rows that are named for one column.
const NAMED_MAX: usize = 5;
/// Bytes of a value that are shown.
const SHOWN_BYTES_MAX: usize = 60;

/// The rows that differ in one way.
#[derive(Default)]
struct RowDifferences {
    count: u64,
    examples: Vec<String>,
}

impl RowDifferences {
    fn add(&mut self, name: impl FnOnce() -> String) {
        self.count += 1;
        self.examples.extend((self.examples.len() < NAMED_MAX).then(name));
    }

    fn describe(&self) -> String {
        let more = if self.count > self.examples.len() as u64 { "; …" } else { "" };
        format!("(rows: {}): {}{more}", self.count, self.examples.join("; "))
    }
}

/// Reports each column whose stored values differ in `copy`, and the rows that it lacks. Other values are only noted
/// with `allows_differences`.
pub(super) fn compare(
    source: &SourceFile,
    copy: &Connection,
    table: &str,
    allows_differences: bool,
    report: &mut ImportReport,
) -> Result<(), ImportError> {
    let columns = source.stored_columns(table)?;
    columns
        .chunks(COLUMNS_PER_PASS)
        .try_for_each(|columns| compare_columns(source, copy, table, columns, allows_differences, report))
}

/// Compares some `columns` of a table, row by row. Each row of the file is looked up in `copy` by its key, or by its
/// position if the table has no usable key.
fn compare_columns(
    source: &SourceFile,
    copy: &Connection,
    table: &str,
    columns: &[String],
    allows_differences: bool,
    report: &mut ImportReport,
) -> Result<(), ImportError> {
    let unread = |error| fault("cannot read the new database", error);
    let name = quote(table);
    let keys = source.key(table)?;
    let decode = source.utf16()?;
    let quoted: Vec<String> = columns.iter().map(|column| quote(column)).collect();
    // The texts of a file in UTF-16 are read as their bytes and decoded here, because SQLite's conversion would hide
    // what it changes.
    let unconverted = quoted.iter().map(|column| match decode {
        Some(_) => format!("iif(typeof({column}) = 'text', CAST({column} AS BLOB), {column})"),
        None => column.clone(),
    });
    let listed: Vec<String> = unconverted.chain(keys.iter().cloned()).collect();
    let mut scan = source.conn.prepare(format!("SELECT {} FROM {name} NOT INDEXED", listed.join(",")))?;
    let select = format!("SELECT {} FROM {name}", quoted.join(","));
    let conditions: String = keys.iter().map(|key| format!(" AND {key} = ?")).collect();
    let mut by_key = copy.prepare(format!("{select} WHERE 1{conditions}")).map_err(unread)?;
    let mut in_order = copy.prepare(format!("{select} NOT INDEXED")).map_err(unread)?;
    let mut rows = scan.raw_query();
    let mut copies = in_order.raw_query();

    let mut number = 0_u64;
    let mut lost = RowDifferences::default();
    let mut changed = BTreeMap::<usize, RowDifferences>::new();
    while let Some(row) = rows.next()? {
        number += 1;
        let key = (columns.len()..listed.len()).map(|at| row.get_ref(at)).collect::<Result<Vec<_>, _>>()?;
        let describe_row = || match key[..] {
            [] => format!("row {number}"),
            _ => format!("key {}", key.iter().copied().map(format_value).collect::<Vec<_>>().join(", ")),
        };
        let mut found = by_key.query(params_from_iter(key.iter())).map_err(unread)?;
        let copied = if keys.is_empty() { copies.next() } else { found.next() };
        let Some(copied) = copied.map_err(unread)? else {
            lost.add(describe_row);
            continue;
        };
        for at in 0..columns.len() {
            let old = row.get_ref(at)?;
            let new = copied.get_ref(at).map_err(unread)?;
            let text = match (decode, old, new) {
                (Some(decode), ValueRef::Blob(bytes), ValueRef::Text(_)) => decode_utf16(bytes, decode),
                _ => None,
            };
            let old = text.as_deref().map_or(old, ValueRef::from);
            if old != new {
                changed
                    .entry(at)
                    .or_default()
                    .add(|| format!("{} becomes {} at {}", format_value(old), format_value(new), describe_row()));
            }
        }
    }
    for (at, found) in changed {
        let change = format!("the import changes values of {table}.{} {}", columns[at], found.describe());
        if allows_differences {
            report.notes.push(change);
        } else {
            report.refuse("table", table, change, Remedy::Values);
        }
    }
    if lost.count > 0 {
        let why = format!("its ON CONFLICT clause would drop rows, because their values change {}", lost.describe());
        report.refuse("table", table, why, Remedy::Change);
    }
    Ok(())
}

/// `None` unless the bytes are valid UTF-16.
fn decode_utf16(bytes: &[u8], decode: ByteOrder) -> Option<String> {
    char::decode_utf16(bytes.as_chunks().0.iter().copied().map(decode)).map(Result::ok).collect()
}

/// Formats a value for a message. A text or blob is cut after `SHOWN_BYTES_MAX` bytes, and then ends with an ellipsis.
fn format_value(value: ValueRef<'_>) -> String {
    let more = |bytes: &[u8]| if bytes.len() > SHOWN_BYTES_MAX { "…" } else { "" };
    match value {
        ValueRef::Null => "NULL".to_owned(),
        ValueRef::Integer(integer) => integer.to_string(),
        ValueRef::Real(real) => format!("{real:?}"),
        ValueRef::Text(text) => {
            format!("{:?}{}", String::from_utf8_lossy(text.get(..SHOWN_BYTES_MAX).unwrap_or(text)), more(text))
        }
        ValueRef::Blob(blob) => {
            let digits: String = blob.iter().take(SHOWN_BYTES_MAX).map(|byte| format!("{byte:02x}")).collect();
            format!("x'{digits}'{}", more(blob))
        }
    }
}
