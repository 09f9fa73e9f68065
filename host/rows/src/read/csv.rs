//! Reads the rows of CSV.

use std::{
    collections::VecDeque,
    io::{self, Read},
};

use super::{
    cells::{Cell, ColumnReader, is_export_literal},
    errors::{BadInput, InputResult, ReadError, excerpt},
    header::{self, Header},
    lines::{Line, Lines},
    names::NameMeaning,
    notes::Note,
    options::Options,
    records::{Field, Record},
    row::{FilledColumn, Row},
};
use crate::{
    numbers::{self, Decimal},
    value::{Column, Kind, Value},
};

/// Number of lines in which the header is looked for.
const HEAD_LINES_MAX: usize = 100;
/// Number of records that show how numbers and dates are written, before the first is read.
const PREVIEW_RECORDS_MAX: usize = 1_000;
/// Maximum number of bytes that are read ahead, for the header and for the preview each.
const AHEAD_BYTES_MAX: usize = 4 << 20;

/// Which fields a file has in quotes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum QuotedFields {
    /// Those that need them, and maybe others.
    Needed,
    /// The header and all texts, as in an export. So a value without quotes is no text.
    Texts,
    /// Its numbers too, so that quotes do not mark texts.
    All,
}

pub(super) struct CsvReader<R> {
    lines: Lines<R>,
    /// What was read ahead. The records come before the lines.
    lines_ahead: VecDeque<Line>,
    records_ahead: VecDeque<Record>,
    header: Header,
    /// The readers of the filled columns, each with the index of its field.
    column_readers: Vec<(usize, ColumnReader)>,
    quoted: QuotedFields,
    /// Whether the header and one of the first texts have quotes, although that text needs none.
    quotes_some_texts: bool,
    options: Options,
    /// Whether one of the first values is `\N`, as in a file with escapes.
    has_null_mark: bool,
    /// Number of the empty rows that were left out before the last row.
    empty_rows: u64,
}

impl<R: Read> CsvReader<R> {
    /// Reads the header. Also returns the columns that it names.
    pub(super) fn new(
        mut lines: Lines<R>,
        columns: &[Column],
        options: &Options,
    ) -> Result<(Self, Vec<FilledColumn>), ReadError> {
        lines.keeps_returns = options.quoting.is_some_and(|quoting| quoting.has_escapes);
        let mut head = Vec::new();
        let mut bytes = 0;
        while head.len() < HEAD_LINES_MAX && bytes < AHEAD_BYTES_MAX {
            let Some(line) = lines.next()? else { break };
            bytes += line.text.len();
            head.push(line);
        }
        let header = header::find(&head, columns, options)?;
        let mut filled = Vec::new();
        let mut cells = Vec::new();
        for (field, (_, meaning)) in header.fields.iter().enumerate() {
            let NameMeaning::Column(column) = *meaning else { continue };
            filled.push(FilledColumn { column, place: Some(field + 1) });
            cells.push((field, ColumnReader::new(columns, column, options, header.dialect.delimiter == ',')));
        }
        let lines_ahead = head.into_iter().filter(|line| line.number > header.last_line).collect();
        let records_ahead = VecDeque::new();
        let options = options.clone();
        let mut reader = Self {
            lines,
            lines_ahead,
            records_ahead,
            header,
            column_readers: cells,
            quoted: QuotedFields::Needed,
            quotes_some_texts: false,
            options,
            has_null_mark: false,
            empty_rows: 0,
        };
        reader.preview()?;
        Ok((reader, filled))
    }

    /// Reads the first records ahead, and learns from them what quotes mean, and how numbers and dates are written.
    fn preview(&mut self) -> io::Result<()> {
        let mut records = VecDeque::new();
        let mut bytes = 0;
        while records.len() < PREVIEW_RECORDS_MAX && bytes < AHEAD_BYTES_MAX {
            let Some(record) = self.next_record()? else { break };
            bytes += record.bytes();
            records.push_back(record);
        }
        // In a file that `export` wrote, quotes mark texts, and a column of numbers has no quoted number. So if every
        // field is quoted and some are such numbers, another program has quoted everything.
        let has_number = |record: &Record| {
            let of_numbers = self.column_readers.iter().filter(|(_, cells)| !cells.column.kind.takes_texts());
            let is_number =
                |text| [Decimal::Point, Decimal::Comma].iter().any(|sign| numbers::normalize(text, *sign).is_some());
            of_numbers.filter_map(|(index, _)| record.field(*index)).any(|field| is_number(field.text))
        };
        let is_quoted = |record: &Record| record.is_blank() || record.fields().all(|field| field.is_quoted);
        let quotes_all = !self.options.is_exact
            && !self.header.dialect.quoting.has_escapes
            && records.iter().all(is_quoted)
            && records.iter().any(has_number);
        self.quoted = if quotes_all {
            QuotedFields::All
        } else if self.header.is_quoted && !records.iter().any(|record| self.has_unquoted_text(record)) {
            QuotedFields::Texts
        } else {
            QuotedFields::Needed
        };
        let needs_quotes = |text: &str| text.contains([self.header.dialect.delimiter, '"', '\n', '\r']);
        let has_needless_quotes =
            |record: &Record| self.text_fields(record).any(|(_, field)| field.is_quoted && !needs_quotes(field.text));
        self.quotes_some_texts = self.header.is_quoted && records.iter().any(has_needless_quotes);
        for record in records.iter().filter(|record| record.error.is_none()) {
            for (index, cells) in &mut self.column_readers {
                if let Some(field) = record.field(*index) {
                    cells.preview(to_cell(record, *index, field, &self.header, self.quoted));
                    self.has_null_mark |= field.text == "\\N" && !field.is_quoted;
                }
            }
        }
        ColumnReader::finish_preview(self.column_readers.iter_mut().map(|(_, cells)| cells));
        self.records_ahead = records;
        Ok(())
    }

    /// The fields of a record whose columns take texts, each with its index.
    fn text_fields<'a>(&'a self, record: &'a Record) -> impl Iterator<Item = (usize, Field<'a>)> {
        let of_texts = self.column_readers.iter().filter(|(_, cells)| cells.column.kind.takes_texts());
        of_texts.filter_map(move |(index, _)| Some((*index, record.field(*index)?)))
    }

    /// Whether a record has a text without quotes. A quoted header alone does not show that a file quotes its texts,
    /// because its names may need the quotes.
    fn has_unquoted_text(&self, record: &Record) -> bool {
        let is_null = |text: &str| self.options.nulls.iter().any(|null| null == text);
        !record.is_blank()
            && self.text_fields(record).any(|(index, field)| {
                !(field.is_quoted || is_export_literal(field.text) || is_null(field.text) || record.is_null(index))
            })
    }

    fn next_record(&mut self) -> io::Result<Option<Record>> {
        if let Some(record) = self.records_ahead.pop_front() {
            return Ok(Some(record));
        }
        let next = || self.lines_ahead.pop_front().map_or_else(|| self.lines.next(), |line| Ok(Some(line)));
        Record::read(self.header.dialect, &self.header.paddings, next)
    }

    /// The next row; `None` at the end. Blank records are skipped, unless their spaces are a text. Those with all
    /// their fields are counted for a note, unless they are at the end of the file.
    pub(super) fn next(&mut self) -> Result<Option<Row>, ReadError> {
        let mut empty_rows = 0;
        while let Some(mut record) = self.next_record()? {
            if let Some(mut bad) = record.error.take() {
                bad.column = bad.place.and_then(|place| self.name_at(place - 1)).map(str::to_owned);
                return Err(bad.into());
            }
            let has_all_fields = record.fields().len() == self.header.fields.len();
            // A file with escapes comes from a database, which writes no line that is not a row.
            let is_dumped = has_all_fields && self.header.dialect.quoting.has_escapes;
            if !record.is_blank() || is_dumped || self.has_blank_text(&record, has_all_fields) {
                self.empty_rows += empty_rows;
                return Ok(Some(self.read_row(&record)?));
            }
            empty_rows += u64::from(has_all_fields);
        }
        Ok(None)
    }

    /// Whether a blank record has a text: one that its quotes mark, or whitespace in a column of texts.
    fn has_blank_text(&self, record: &Record, has_all_fields: bool) -> bool {
        record.fields().any(|field| field.is_quoted && to_cell(record, 0, field, &self.header, self.quoted).is_text)
            || self
                .text_fields(record)
                .any(|(_, field)| (has_all_fields || field.is_quoted) && field.text.contains(char::is_whitespace))
    }

    fn name_at(&self, index: usize) -> Option<&str> {
        self.header.fields.get(index).map(|(name, _)| &**name).filter(|name| !name.is_empty())
    }

    /// Checks a record, and converts its fields to values. A field that a short record lacks counts as empty.
    fn read_row(&mut self, record: &Record) -> InputResult<Row> {
        self.check_quoting(record)?;
        self.check_shape(record)?;
        let quotes_all = self.quoted == QuotedFields::All;
        let mut values = Vec::with_capacity(self.column_readers.len());
        for (index, cells) in &mut self.column_readers {
            let field = record.field(*index).unwrap_or(Field { text: "", is_quoted: false, line: record.last_line });
            let value = cells.read(to_cell(record, *index, field, &self.header, self.quoted));
            let locate = |bad: Box<BadInput>| bad.at(field.line, Some(*index + 1), Some(&cells.column.name));
            let value = value.map_err(locate)?;
            let is_bare_text = !field.is_quoted && !self.options.is_exact && matches!(value, Some(Value::Text(_)));
            if is_bare_text && self.quotes_some_texts && field.text.eq_ignore_ascii_case("NULL") {
                return Err(locate(BadInput::new(
                    format!("{} is ambiguous among texts in quotes: it may be a text, or mean NULL", field.text),
                    format!("read it as NULL with --null {}, or keep the text with --exact", field.text),
                )));
            }
            if is_bare_text && self.header.dialect.skips_spaces && *index > 0 && field.text.starts_with(' ') {
                return Err(locate(BadInput::new(
                    "the first spaces are ambiguous: they may be a part of the text, or align the column",
                    "remove them, or keep them with quotes around the text",
                )));
            }
            let loses_empty_text = quotes_all
                && field.is_quoted
                && field.text.is_empty()
                && cells.column.kind.takes_texts()
                && !matches!(value, Some(Value::Text(_)));
            // A program that quotes its header too has no other way to write an empty cell. A database quotes only the
            // values, and has another mark for NULL.
            if loses_empty_text && !self.header.is_quoted && !self.options.nulls.iter().any(String::is_empty) {
                return Err(locate(BadInput::new(
                    "\"\" is ambiguous in a file that has its numbers in quotes too: it may be an empty text, or mean NULL",
                    "read it as NULL with --null '', or keep the text with --exact",
                )));
            }
            values.push(value);
            if quotes_all && field.text.is_empty() && cells.column.kind == Kind::Text && !cells.column.refuses_null {
                cells.notes.add(Note::Null, "");
            }
        }
        let cleared = (0..values.len()).filter(|place| values[*place].is_none()).collect();
        Ok(Row { line: record.first_line, values, cleared })
    }

    /// Checks a record of a file that may be a database's dump, unless the user has given `--quoting`. A dump has tabs
    /// or `\N`, and its quotes and backslashes may mean something else than in RFC 4180. Refuses the record if it is
    /// ambiguous, and adds a note if another reading is merely possible.
    fn check_quoting(&mut self, record: &Record) -> InputResult<()> {
        let has_tabs = self.header.dialect.delimiter == '\t';
        if self.options.quoting.is_some() || !(has_tabs || self.has_null_mark) || self.header.is_quoted {
            return Ok(());
        }
        if record.joins_records(self.header.fields.len()) {
            let problem = format!(
                "a quote is ambiguous: it may open a value that goes on to line {}, or be a character",
                record.last_line
            );
            return Err(BadInput::new(problem, "decide with --quoting csv or --quoting none").at(
                record.first_line,
                None,
                None,
            ));
        }
        for (index, cells) in &mut self.column_readers {
            let Some(Field { text, is_quoted, line }) = record.field(*index) else { continue };
            let has_escape = !(is_quoted && has_tabs)
                && (["\\t", "\\n", "\\r", "\\\\"].iter().any(|escape| text.contains(escape)) || text.ends_with('\\'));
            if has_escape && self.has_null_mark && !self.options.is_exact {
                let problem =
                    format!("{} is ambiguous: the file has \\N, so a backslash may begin an escape", excerpt(text));
                let bad = BadInput::new(
                    problem,
                    if has_tabs {
                        "decide with --quoting backslash, for PostgreSQL and MySQL, or with --quoting none"
                    } else {
                        "decide with --quoting both, for MySQL, or with --quoting csv"
                    },
                );
                return Err(bad.at(line, Some(*index + 1), Some(&cells.column.name)));
            } else if has_escape {
                cells.notes.add(Note::Escape, text);
            } else if has_tabs
                && is_quoted
                && cells.column.kind.takes_texts()
                && !text.contains(['\t', '\n', '\r', '"', ','])
            {
                // A spreadsheet writes no quotes that a value does not need.
                let problem =
                    format!("the quotes around {} are ambiguous: they may be a part of the text", excerpt(text));
                let bad =
                    BadInput::new(problem, "decide with --quoting csv, which removes them, or with --quoting none");
                return Err(bad.at(line, Some(*index + 1), Some(&cells.column.name)));
            }
        }
        Ok(())
    }

    /// Checks that a record has a field for each name of the header, and no other value.
    fn check_shape(&self, record: &Record) -> InputResult<()> {
        let names = &self.header.fields;
        let count = record.fields().len();
        for (index, field) in record.fields().enumerate() {
            if names.get(index).is_none_or(|(_, meaning)| *meaning == NameMeaning::Unknown)
                && !field.text.trim().is_empty()
            {
                let advice = if index < names.len() {
                    "name its column in the header, or leave out the columns without a name with --column =".to_owned()
                } else {
                    format!(
                        "put values that contain {:?} in quotes; if that is not the file's delimiter, give it with --delimiter",
                        self.header.dialect.delimiter
                    )
                };
                let bad = BadInput::new(format!("the value {} has no column", excerpt(field.text)), advice);
                return Err(bad.at(field.line, Some(index + 1), None));
            }
        }
        if !self.options.allows_short_rows && (count..names.len()).any(|index| self.name_at(index).is_some()) {
            let advice = "complete or remove the row; with --allow-short-rows, the missing values count as empty";
            let bad = BadInput::new("the row ends before this column", advice);
            return Err(bad.at(record.last_line, Some(count + 1), self.name_at(count)));
        }
        // Concatenated files repeat their header, with its byte order mark if it has one.
        let is_name =
            |text: &str, name: &str| text.trim_start_matches('\u{feff}').trim() == name.trim_start_matches('\u{feff}');
        let is_header = || record.fields().zip(names).all(|(field, (name, _))| is_name(field.text, name));
        let may_be_header = record.has_bom || (self.column_readers.len() > 1 && self.quoted != QuotedFields::Texts);
        if may_be_header && is_header() {
            let advice = if self.options.lacks_header { "leave out --no-header" } else { "remove the line" };
            return Err(BadInput::new("the row has the names of the columns", advice).at(
                record.first_line,
                None,
                None,
            ));
        }
        Ok(())
    }

    /// What was left out or changed so far.
    pub(super) fn notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        if self.header.title_records > 0 {
            notes.push(format!("the header is in line {}; the lines above it are left out", self.header.last_line));
        }
        let left_out =
            self.header.fields.iter().filter(|(name, meaning)| *meaning == NameMeaning::LeftOut && !name.is_empty());
        notes.extend(left_out.map(|(name, _)| format!("the column {} is left out", excerpt(name))));
        if self.empty_rows > 0 {
            notes.push(format!("rows without any value are left out: {}", self.empty_rows));
        }
        notes.extend(self.column_readers.iter().flat_map(|(_, cells)| cells.notes.texts(&cells.column.name)));
        notes
    }
}

/// Makes a cell of a field, by deciding whether its quotes mark it as a text. They do not if all fields of the file
/// have quotes. In a file that does not quote all its texts, they also do not if the field needs them for its
/// delimiters.
fn to_cell<'a>(record: &Record, index: usize, field: Field<'a>, header: &Header, quoted: QuotedFields) -> Cell<'a> {
    // Such a file has one mark for NULL, so whatever else could be taken for that is a text.
    if header.dialect.quoting.has_escapes && !field.is_quoted {
        let is_null = record.is_null(index);
        let is_text = !is_null && (matches!(field.text, "" | "\\N") || field.text.eq_ignore_ascii_case("NULL"));
        return Cell { text: field.text, is_text, is_typed: is_null };
    }
    // A text without quotes may still come after the preview.
    let is_typed = quoted == QuotedFields::Texts && (field.is_quoted || is_export_literal(field.text));
    let is_text =
        field.is_quoted && quoted != QuotedFields::All && (is_typed || !field.text.contains(header.dialect.delimiter));
    Cell { text: field.text, is_text, is_typed }
}
