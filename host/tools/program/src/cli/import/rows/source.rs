//! The rows of a file, as an import sends them. This file defines what a mark means: its position is a number of rows,
//! and its state is a chain of SHA-256 over their values. Since the chain covers values and not bytes, a file is
//! recognized even if it was saved again in another form.

use std::{
    fs::File,
    io::{self, BufRead as _, BufReader, Cursor, Read},
    path::Path,
};

use prost::{Message as _, length_delimiter_len};
use ring::digest::{Context, SHA256};
use telegraft_cli_base::{files, output::format_count};
use telegraft_proto::v1::{ImportMark, ImportProgress, SqlValue, TableColumn, sql_value::Value as Sql};
use telegraft_rows::{BadInput, Column, Format, Kind, Options, ReadError, Reader, Value};

use super::args::RowsArgs;

/// Maximum number of rows of a batch. Clients' writes wait while a batch is applied.
const BATCH_ROWS_MAX: usize = 2_000;
/// Maximum size of a batch, in bytes, unless one row is larger.
const BATCH_BYTES_MAX: usize = 256 << 10;

/// How much of a pipe is searched for the keys that `--column` names, in bytes. A pipe cannot be read twice.
const SEARCHED_BYTES_MAX: u64 = 4 << 20;

/// The bytes that are reserved for each column of a row, in addition to its value. They cover a gap with its position
/// in the request, and what a host adds to each value of a column that has gaps.
const GAP_BYTES: usize = 6;

/// A row with its place in the file.
#[derive(Debug)]
pub struct NumberedRow {
    /// Its number among the rows, from 1.
    pub number: u64,
    pub line: u64,
    /// The digest of all rows up to this one.
    pub chain: [u8; 32],
    /// The indexes of the table's columns for which it has values.
    pub columns: Vec<usize>,
    pub values: Vec<SqlValue>,
    /// The columns that the row clears, so that they get their defaults. An existing row keeps its values in the
    /// columns that are neither here nor in `columns`.
    pub cleared: Vec<usize>,
    /// The encoded size of the values, and of a gap for each other column.
    bytes: usize,
}

/// The columns of a table, for a reader.
pub fn columns(table: &ImportProgress) -> Vec<Column> {
    let column = |column: &TableColumn| Column {
        name: column.name.clone(),
        kind: Kind::from_declared_type(&column.r#type),
        // In a STRICT table, ANY converts nothing.
        declared: if table.strict && column.r#type.eq_ignore_ascii_case("ANY") {
            String::new()
        } else {
            column.r#type.to_ascii_uppercase()
        },
        refuses_null: column.not_null && !column.rowid,
        has_default: !column.default.is_empty(),
        is_generated: column.generated,
    };
    table.columns.iter().map(column).collect()
}

/// Reads a file. All methods may block.
pub struct RowSource {
    reader: Reader<Box<dyn Read + Send>>,
    table: ImportProgress,
    /// The number of the last row that was read.
    last_number: u64,
    /// The digest of all rows up to that one.
    last_chain: [u8; 32],
    /// The next row or error, if it was read but not returned yet.
    ahead: Option<Result<NumberedRow, ReadError>>,
}

impl RowSource {
    /// Reads the beginning of `from`, which is the file at `path`.
    pub fn open(
        from: impl Read + Send + 'static,
        path: &Path,
        table: ImportProgress,
        args: &RowsArgs,
    ) -> Result<Self, ReadError> {
        let mut from = BufReader::new(from);
        let detected_format = detect_format(path, from.fill_buf()?)?;
        let format = args.format().unwrap_or(detected_format);
        if format == Format::JsonLines
            && let Some(flag) = args.flag_for_csv()
        {
            let problem = format!("this is JSON Lines, and {flag} is only for CSV");
            let advice = format!("leave {flag} out, or give --format csv");
            return Err(Box::new(BadInput { line: 1, problem, advice, ..BadInput::default() }).into());
        }
        let options = args.options();
        let has_renamed_keys = format == Format::JsonLines && !options.renames.is_empty();
        let head = if has_renamed_keys { check_renamed_keys(&mut from, path, &options)? } else { Vec::new() };
        let from: Box<dyn Read + Send> = Box::new(Cursor::new(head).chain(from));
        let reader = Reader::new(from, format, &columns(&table), &options)?;
        Ok(Self { reader, table, last_number: 0, last_chain: [0; 32], ahead: None })
    }

    /// For each of the table's columns, its place in a record of CSV.
    pub fn places(&self) -> Vec<Option<usize>> {
        let place = |index| self.reader.filled_columns().iter().find(|filled| filled.column == index)?.place;
        (0..self.table.columns.len()).map(place).collect()
    }

    /// What was left out or changed so far.
    pub fn notes(&self) -> Vec<String> {
        self.reader.notes()
    }

    /// The chain of the next row, which stays to be read; `None` if there is none, or it is bad.
    pub fn peek_chain(&mut self) -> Option<[u8; 32]> {
        self.ahead = self.next().transpose();
        Some(self.ahead.as_ref()?.as_ref().ok()?.chain)
    }

    /// Reads the rows that an import has sent before. Returns the line of the last one; `None` if the file has other
    /// rows.
    pub fn skip_imported(&mut self, mark: &ImportMark) -> Result<Option<u64>, ReadError> {
        while let Some(row) = self.next()? {
            if row.number == mark.position {
                return Ok((row.chain[..] == mark.state[..]).then_some(row.line));
            }
        }
        Ok(None)
    }

    /// The next rows; none at the end. An error comes after all rows before it.
    pub fn next_batch(&mut self) -> Result<Vec<NumberedRow>, ReadError> {
        let bytes_max = BATCH_BYTES_MAX.min(self.table.request_bytes_max as usize);
        let Some(first) = self.next()? else { return Ok(Vec::new()) };
        let mut bytes = first.bytes;
        let mut rows = vec![first];
        while rows.len() < BATCH_ROWS_MAX {
            match self.next().transpose() {
                Some(Ok(row)) if bytes + row.bytes <= bytes_max => {
                    bytes += row.bytes;
                    rows.push(row);
                }
                other => {
                    self.ahead = other;
                    break;
                }
            }
        }
        Ok(rows)
    }

    /// Reads the next row, and extends the chain of digests by the names of its columns and its values.
    fn next(&mut self) -> Result<Option<NumberedRow>, ReadError> {
        if let Some(ahead) = self.ahead.take() {
            return ahead.map(Some);
        }
        let Some(row) = self.reader.next_row()? else { return Ok(None) };
        let mut digested = self.last_chain.to_vec();
        let count = row.values.len();
        let mut columns = Vec::with_capacity(count);
        let mut values = Vec::with_capacity(count);
        let mut cleared = Vec::new();
        let mut bytes = count * GAP_BYTES;
        for (place, (filled, value)) in self.reader.filled_columns().iter().zip(row.values).enumerate() {
            cleared.extend(row.cleared.binary_search(&place).is_ok().then_some(filled.column));
            let value = value.map(to_sql_value);
            if let Some(value) = &value {
                prost::encoding::string::encode(1, &self.table.columns[filled.column].name, &mut digested);
                prost::encoding::message::encode(2, value, &mut digested);
            }
            // NULL for a row id asks for a new one. It is left out, because an update would give the new id to the
            // existing row.
            let value = value.filter(|value| value.value.is_some() || !self.table.columns[filled.column].rowid);
            let Some(value) = value else { continue };
            bytes += 1 + length_delimiter_len(value.encoded_len()) + value.encoded_len();
            columns.push(filled.column);
            values.push(value);
        }
        let mut digest = Context::new(&SHA256);
        digest.update(&digested);
        self.last_number += 1;
        self.last_chain.copy_from_slice(digest.finish().as_ref());
        let row = NumberedRow {
            number: self.last_number,
            line: row.line,
            chain: self.last_chain,
            columns,
            values,
            cleared,
            bytes,
        };
        self.check_size(&row).map(|()| Some(row))
    }

    /// Refuses a row that cannot be sent or stored, and names its longest value.
    fn check_size(&self, row: &NumberedRow) -> Result<(), ReadError> {
        let ImportProgress { request_bytes_max, value_bytes_max, .. } = self.table;
        let longest = row.values.iter().zip(&row.columns).max_by_key(|(value, _)| value.encoded_len());
        let too_long = |max| {
            format!("the row has {} bytes, and at most {} fit", format_count(row.bytes as u64), format_count(max))
        };
        let (problem, advice) = match longest.map(|(value, _)| value.encoded_len() as u64) {
            None => return Ok(()),
            Some(bytes) if bytes > value_bytes_max => {
                (too_long(value_bytes_max), "raise the limit with `telegraft machine limits --set value_bytes=SIZE`")
            }
            Some(_) if row.bytes as u64 > request_bytes_max => (
                too_long(request_bytes_max),
                "raise the hosts' requests.payload_bytes_max; rows of 4 MiB or more can only come from a SQLite file",
            ),
            Some(_) => return Ok(()),
        };
        let place = longest.and_then(|(_, index)| self.places()[*index]);
        let column = longest.map(|(_, index)| self.table.columns[*index].name.clone());
        Err(ReadError::Bad(Box::new(BadInput { line: row.line, place, column, problem, advice: advice.to_owned() })))
    }
}

/// Checks that JSON Lines has each key that `--column` names, before any row is sent. `from` is the file at `path`.
/// Returns the bytes that were taken from it.
fn check_renamed_keys(from: impl Read, path: &Path, options: &Options) -> Result<Vec<u8>, ReadError> {
    let mut head = Vec::new();
    let absent = if files::is_stream(path) {
        from.take(SEARCHED_BYTES_MAX).read_to_end(&mut head)?;
        options.absent_key(head.as_slice())?
    } else {
        options.absent_key(File::open(path)?)?
    };
    let Some(key) = absent else { return Ok(head) };
    let mut problem = format!("--column names {key:?}, which is a key of no object");
    let mut advice = "write the name before the = as the file has it, or leave that --column out".to_owned();
    if head.len() as u64 == SEARCHED_BYTES_MAX {
        problem += &format!(" in the first {} MiB of the pipe", SEARCHED_BYTES_MAX >> 20);
        advice += ". If the key comes later, save the rows as a file, and import that";
    }
    Err(Box::new(BadInput { line: 1, problem, advice, ..BadInput::default() }).into())
}

/// The format of a file with this name and this beginning.
fn detect_format(path: &Path, head: &[u8]) -> io::Result<Format> {
    if head.starts_with(b"SQLite format 3\0") {
        return Err(io::Error::other("it is a SQLite file, which cannot come through a pipe: give its name"));
    }
    // Byte order marks and the zeros of UTF-16 are skipped too.
    let first = head.iter().find(|byte| byte.is_ascii_graphic());
    Ok(match &*path.extension().unwrap_or_default().to_string_lossy().to_ascii_lowercase() {
        "csv" | "tsv" | "tab" => Format::Csv,
        "json" | "jsonl" | "ndjson" => Format::JsonLines,
        _ if first == Some(&b'{') => Format::JsonLines,
        _ => Format::Csv,
    })
}

/// Converts a value that was read from the file to the API's form, in which NULL is an absent value.
fn to_sql_value(value: Value) -> SqlValue {
    let value = match value {
        Value::Null => None,
        Value::Integer(integer) => Some(Sql::Integer(integer)),
        Value::Real(real) => Some(Sql::Real(real)),
        Value::Text(text) => Some(Sql::Text(text)),
        Value::Blob(blob) => Some(Sql::Blob(blob.into())),
    };
    SqlValue { value }
}
