//! Writes rows, so that a reader for the same columns gives the same values. Lines end with a line feed.
//!
//! | value | CSV | JSON Lines |
//! |---|---|---|
//! | NULL | nothing; `NULL` at the start of a row that has nothing else | `null` |
//! | integer | `-7` | `-7` |
//! | real | `1.0`, `1e300`, `9e999` for infinity | the same, but `{"real":"inf"}` |
//! | real in a column of integers | `1.5e0` | `1.5e0` |
//! | text | in quotes, with a [guard] if it needs one | a string |
//! | text in a column of numbers or dates | with a guard | `{"text":"…"}` |
//! | blob | `x'0aff'` | `{"blob":"0aff"}`, with the key `$blob` in a column of texts |

use std::{
    collections::BTreeSet,
    io::{self, Write},
};

use crate::{
    guard,
    value::{Format, Kind, ValueRef},
};

/// The key of a blob in a column of texts. Other files have objects with the key `blob` there, and mean their text.
pub(crate) const BLOB_IN_TEXTS: &str = "$blob";

/// How rows are written.
#[derive(Clone, Copy, Debug)]
pub struct Style {
    /// The format.
    pub format: Format,
    /// Whether texts are written without guards and marks. Only an exact reader gives the same values then.
    pub is_exact: bool,
    /// Whether CSV begins with a byte order mark, without which Excel does not read it as UTF-8.
    pub has_bom: bool,
}

/// Writes rows to a stream, which should have a buffer.
#[derive(Debug)]
pub struct Writer<W> {
    to: W,
    style: Style,
    /// For each column: what comes before its value, and its kind.
    columns: Vec<(Vec<u8>, Kind)>,
    guarded_count: u64,
}

impl<W: Write> Writer<W> {
    /// Begins a file with these columns: their names and kinds.
    ///
    /// # Errors
    ///
    /// Those of the stream.
    pub fn new(to: W, style: Style, columns: &[(String, Kind)]) -> io::Result<Self> {
        let names: Vec<String> = columns.iter().map(|(name, _)| name.clone()).collect();
        let mut writer = Self { to, style, columns: Vec::new(), guarded_count: 0 };
        if style.has_bom && style.format == Format::Csv {
            writer.to.write_all("\u{feff}".as_bytes())?;
        }
        for (key, (name, kind)) in distinct_names(&names).iter().zip(columns) {
            let mut before = if writer.columns.is_empty() { Vec::new() } else { b",".to_vec() };
            if style.format == Format::Csv {
                writer.to.write_all(&before)?;
                writer.write_csv_text(Kind::Text, name)?;
            } else {
                write_json_string(&mut before, key)?;
                before.push(b':');
            }
            writer.columns.push((before, *kind));
        }
        if style.format == Format::Csv {
            writer.to.write_all(b"\n")?;
        }
        Ok(writer)
    }

    /// Writes a row, which has a value for each column.
    ///
    /// # Errors
    ///
    /// Those of the stream.
    pub fn row(&mut self, values: &[ValueRef<'_>]) -> io::Result<()> {
        let is_csv = self.style.format == Format::Csv;
        if !is_csv {
            self.to.write_all(b"{")?;
        } else if values.iter().all(|value| *value == ValueRef::Null) {
            // Readers skip empty rows.
            self.to.write_all(b"NULL")?;
        }
        for (at, value) in values.iter().enumerate() {
            let Some((before, kind)) = self.columns.get(at) else { break };
            self.to.write_all(before)?;
            match *value {
                ValueRef::Integer(integer) => write!(self.to, "{integer}"),
                ValueRef::Real(real) if real.is_finite() && *kind == Kind::Integer => write!(self.to, "{real:e}"),
                ValueRef::Real(real) if real.is_finite() => write!(self.to, "{real:?}"),
                other if is_csv => self.write_csv_value(*kind, other),
                other => self.write_json_value(*kind, other),
            }?;
        }
        self.to.write_all(if is_csv { b"\n" } else { b"}\n" })
    }

    /// The number of texts that have got a `'` in front.
    pub fn guarded_count(&self) -> u64 {
        self.guarded_count
    }

    /// The stream, which is not flushed.
    pub fn into_inner(self) -> W {
        self.to
    }

    /// Writes a value that is not a finite number.
    fn write_csv_value(&mut self, kind: Kind, value: ValueRef<'_>) -> io::Result<()> {
        match value {
            // A spreadsheet would take -inf for a formula.
            ValueRef::Real(real) => self.to.write_all(if real < 0.0 { b"-9e999" } else { b"9e999" }),
            ValueRef::Text(text) => self.write_csv_text(kind, text),
            ValueRef::Blob(blob) => write_hex(&mut self.to, "x'", "'", blob),
            ValueRef::Null | ValueRef::Integer(_) => Ok(()),
        }
    }

    /// Writes a text as a quoted field, with its own quotes doubled. Unless the style is exact, a text that needs a
    /// [guard] gets an apostrophe in front, and is counted in `guarded_count`.
    fn write_csv_text(&mut self, kind: Kind, text: &str) -> io::Result<()> {
        let is_guarded = !self.style.is_exact && guard::is_needed(kind, text);
        self.guarded_count += u64::from(is_guarded);
        self.to.write_all(if is_guarded { b"\"'" } else { b"\"" })?;
        for part in text.split_inclusive('"') {
            self.to.write_all(part.as_bytes())?;
            if part.ends_with('"') {
                self.to.write_all(b"\"")?;
            }
        }
        self.to.write_all(b"\"")
    }

    /// Writes a value that is not a finite number.
    fn write_json_value(&mut self, kind: Kind, value: ValueRef<'_>) -> io::Result<()> {
        match value {
            ValueRef::Real(real) => write!(self.to, "{{\"real\":\"{real}\"}}"),
            ValueRef::Text(text) if !self.style.is_exact && guard::is_unusual(kind, text) => {
                self.to.write_all(b"{\"text\":")?;
                write_json_string(&mut self.to, text)?;
                self.to.write_all(b"}")
            }
            ValueRef::Text(text) => write_json_string(&mut self.to, text),
            ValueRef::Blob(blob) if kind == Kind::Text => {
                write_hex(&mut self.to, &format!("{{\"{BLOB_IN_TEXTS}\":\""), "\"}", blob)
            }
            ValueRef::Blob(blob) => write_hex(&mut self.to, "{\"blob\":\"", "\"}", blob),
            ValueRef::Null | ValueRef::Integer(_) => self.to.write_all(b"null"),
        }
    }
}

fn write_hex(to: &mut impl Write, before: &str, after: &str, bytes: &[u8]) -> io::Result<()> {
    let digit = |half: u8| if half < 10 { b'0' + half } else { b'a' + half - 10 };
    to.write_all(before.as_bytes())?;
    bytes.iter().try_for_each(|byte| to.write_all(&[digit(byte >> 4), digit(byte & 15)]))?;
    to.write_all(after.as_bytes())
}

/// Writes a text as a JSON string. Only quotes, backslashes and the control characters below the space are escaped.
fn write_json_string(to: &mut impl Write, text: &str) -> io::Result<()> {
    let is_escaped = |byte: &u8| matches!(byte, b'"' | b'\\' | ..b' ');
    to.write_all(b"\"")?;
    for part in text.as_bytes().split_inclusive(is_escaped) {
        let Some((last, plain)) = part.split_last().filter(|(last, _)| is_escaped(last)) else {
            to.write_all(part)?;
            continue;
        };
        to.write_all(plain)?;
        match last {
            b'"' | b'\\' => to.write_all(&[b'\\', *last]),
            b'\n' => to.write_all(b"\\n"),
            b'\r' => to.write_all(b"\\r"),
            b'\t' => to.write_all(b"\\t"),
            _ => write!(to, "\\u{last:04x}"),
        }?;
    }
    to.write_all(b"\"")
}

/// The names of columns as keys of an object. Equal ones get numbers, as in SQLite's subqueries: `id`, `id:1`.
#[must_use]
pub fn distinct_names(columns: &[String]) -> Vec<String> {
    let mut seen = BTreeSet::new();
    let unique = |name: &String| {
        let numbered = (1..).map(|number| format!("{name}:{number}"));
        let name = [name.clone()].into_iter().chain(numbered).find(|name| !seen.contains(name)).unwrap_or_default();
        seen.insert(name.clone());
        name
    };
    columns.iter().map(unique).collect()
}
