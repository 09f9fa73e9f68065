//! Reads rows for a table.
//!
//! | module | owns |
//! |---|---|
//! | `errors`, `notes`, `options`, `row` | what is wrong, what was changed, what the user says, and what is read |
//! | `lines` | encodings and line ends |
//! | `names`, `cells` | the column of a name, and the value of a text |
//! | `records`, `header`, `csv` | CSV: its syntax, its header, its rows |
//! | `json`, `json_lines` | JSON Lines: its syntax, its rows |

mod cells;
mod csv;
pub mod errors;
mod header;
mod json;
mod json_lines;
pub mod lines;
mod names;
mod notes;
pub mod options;
mod records;
pub mod row;

use std::io::Read;

use self::{
    csv::CsvReader,
    errors::ReadError,
    json_lines::JsonReader,
    lines::Lines,
    options::Options,
    row::{FilledColumn, Row},
};
use crate::value::{Column, Format};

/// Reads rows from a stream, which needs no buffer.
pub struct Reader<R> {
    format: FormatReader<R>,
    filled: Vec<FilledColumn>,
}

enum FormatReader<R> {
    Csv(Box<CsvReader<R>>),
    JsonLines(Box<JsonReader<R>>),
}

impl Options {
    /// A name that these options give as a column's, and that none of the columns has.
    #[must_use]
    pub fn unknown_column(&self, columns: &[Column]) -> Option<&str> {
        let renamed = self.renames.iter().map(|(_, to)| to).filter(|to| !to.is_empty());
        let mut named = renamed.chain(self.dates.iter().filter_map(|(name, _)| name.as_ref()));
        named.find(|name| names::find(columns, name).is_none()).map(String::as_str)
    }
}

impl<R: Read> Reader<R> {
    /// Begins to read rows for a table with these columns.
    ///
    /// # Errors
    ///
    /// If the stream fails, or its header does not fit the table.
    pub fn new(from: R, format: Format, columns: &[Column], options: &Options) -> Result<Self, ReadError> {
        let lines = Lines::new(from, options.encoding)?;
        Ok(match format {
            Format::Csv => {
                let (reader, filled) = CsvReader::new(lines, columns, options)?;
                Self { format: FormatReader::Csv(Box::new(reader)), filled }
            }
            Format::JsonLines => {
                let (reader, filled) = JsonReader::new(lines, columns, options);
                Self { format: FormatReader::JsonLines(Box::new(reader)), filled }
            }
        })
    }

    /// The columns for which each row has a value.
    #[must_use]
    pub fn filled_columns(&self) -> &[FilledColumn] {
        &self.filled
    }

    /// The next row; `None` at the end. Empty rows are skipped.
    ///
    /// # Errors
    ///
    /// If the row is bad, or the stream fails.
    pub fn next_row(&mut self) -> Result<Option<Row>, ReadError> {
        match &mut self.format {
            FormatReader::Csv(reader) => reader.next(),
            FormatReader::JsonLines(reader) => reader.next(),
        }
    }

    /// What was left out or changed so far, for people.
    #[must_use]
    pub fn notes(&self) -> Vec<String> {
        match &self.format {
            FormatReader::Csv(reader) => reader.notes(),
            FormatReader::JsonLines(reader) => reader.notes(),
        }
    }
}
