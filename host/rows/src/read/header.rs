//! Finds the header of CSV and its delimiter: of the first records, the one that names most of the table's columns.

use std::collections::BTreeSet;

use super::{
    errors::{BadInput, InputResult, excerpt},
    lines::{Line, invalid_unicode},
    names::{self, NameMeaning},
    options::{Options, QuotingRules},
    records::{Dialect, Field, Record},
};
use crate::{
    guard,
    value::{Column, Kind},
};

/// The delimiters that are recognized. Of two that fit equally well, the first counts.
const DELIMITERS: [char; 4] = [',', ';', '\t', '|'];

/// How the records of a file are to be read.
#[derive(Debug)]
pub(super) struct Header {
    pub dialect: Dialect,
    /// The name of each field, and its meaning. Those without a name are unknown.
    pub fields: Vec<(String, NameMeaning)>,
    /// The number of spaces before each name.
    pub paddings: Vec<usize>,
    /// Whether all names are in quotes.
    pub is_quoted: bool,
    /// The line after which the rows begin.
    pub last_line: u64,
    /// Number of records above the header that are not empty, such as a sheet's title.
    pub title_records: usize,
}

/// Finds the header in the first lines of a file.
pub(super) fn find(lines: &[Line], columns: &[Column], options: &Options) -> InputResult<Header> {
    let declared = lines.first().and_then(declared_delimiter);
    let lines = &lines[usize::from(declared.is_some())..];
    let given = options.delimiter.or(declared);
    let delimiters = given.as_ref().map_or(&DELIMITERS[..], std::slice::from_ref);
    let quoting = options.quoting.unwrap_or_default();
    if options.lacks_header {
        return Ok(Header {
            last_line: declared.is_some().into(),
            ..positional_header(lines, columns, delimiters, quoting)
        });
    }
    // Each record is tried as the header, in each dialect. The first one that names the most columns wins.
    let mut best: Option<(usize, Header, Record)> = None;
    let mut first_naming_line = u64::MAX;
    for (delimiter, skips_spaces) in delimiters.iter().flat_map(|delimiter| [(*delimiter, false), (*delimiter, true)]) {
        let dialect = Dialect { delimiter, skips_spaces, quoting };
        for (titles, record) in records(lines, dialect).enumerate() {
            let header = header_from_record(&record, Header::new(dialect, titles), columns, options);
            let known =
                header.fields.iter().filter(|(name, meaning)| !name.is_empty() && *meaning != NameMeaning::Unknown);
            let count = known.map(|(name, _)| name).collect::<BTreeSet<_>>().len();
            if count > 0 && !is_comment(&record) {
                first_naming_line = first_naming_line.min(record.first_line);
            }
            if count > best.as_ref().map_or(0, |(most, ..)| *most) {
                best = Some((count, header, record));
            }
        }
    }
    let Some((_, header, mut record)) = best else { return Err(missing_header_error(lines, columns)) };
    if let Some(bad) = record.error.take() {
        return Err(bad);
    }
    check_titles(lines, &header, &record, first_naming_line)?;
    check_renames(&header, record.first_line, options)?;
    check(&header, record.first_line, columns)?;
    Ok(header)
}

/// Whether a record is a comment such as `# Exported: May 1, 2024`.
fn is_comment(record: &Record) -> bool {
    record.field(0).is_some_and(|field| field.text.starts_with("# "))
}

/// Checks that no record above the header's `record` may be another header or a row, because they are all left out.
/// `first_naming_line` is the first line that names a column, in any dialect.
fn check_titles(lines: &[Line], header: &Header, record: &Record, first_naming_line: u64) -> InputResult<()> {
    let filled = |one: &Record| one.fields().filter(|field| !field.text.trim().is_empty()).count();
    let names_count = filled(record);
    // In a file of one column, only the empty line below it tells a title from a value.
    let is_lone_title =
        |above: &Record| header.title_records == 1 && filled(above) == 1 && above.last_line + 1 < record.first_line;
    let row = records(lines, header.dialect)
        .take(header.title_records)
        .find(|above| filled(above) >= names_count && !is_comment(above) && !is_lone_title(above));
    let line = row.map_or(first_naming_line, |row| row.first_line.min(first_naming_line));
    if line >= record.first_line {
        return Ok(());
    }
    let bad = BadInput::new(
        format!("this may be a header or a row, but line {} fits best as the header", record.first_line),
        "remove this line if it is a title, and correct its names if it is the header. Import joined files one by one, \
         and a file without a header with --no-header",
    );
    Err(bad.at(line, None, None))
}

/// Checks that the header has each name that the user renames or leaves out.
fn check_renames(header: &Header, line: u64, options: &Options) -> InputResult<()> {
    let is_absent = |from: &str| !header.fields.iter().any(|(name, _)| names::are_alike(from, name));
    let Some((from, _)) = options.renames.iter().find(|(from, _)| is_absent(from)) else { return Ok(()) };
    let bad = BadInput::new(
        format!("--column names {}, which is not in the header", excerpt(from)),
        "write the name before the = as the header has it, or leave that --column out",
    );
    Err(bad.at(line, None, None))
}

impl Header {
    fn new(dialect: Dialect, titles: usize) -> Self {
        Self {
            dialect,
            fields: Vec::new(),
            paddings: Vec::new(),
            is_quoted: false,
            last_line: 0,
            title_records: titles,
        }
    }
}

/// The delimiter in a first line `sep=;`, which Excel reads.
fn declared_delimiter(line: &Line) -> Option<char> {
    let text = line.text.trim_start_matches('\u{feff}').trim_matches('"');
    let (word, rest) = text.split_at_checked(4)?;
    if word.eq_ignore_ascii_case("sep=") { rest.parse().ok() } else { None }
}

/// The records that are not empty.
fn records(lines: &[Line], dialect: Dialect) -> impl Iterator<Item = Record> {
    let mut lines = lines.iter().cloned();
    std::iter::from_fn(move || Record::read(dialect, &[], || Ok(lines.next())).ok()?)
        .filter(|record| !record.is_blank())
}

/// Completes `header` on the assumption that `record` is the file's header.
fn header_from_record(record: &Record, mut header: Header, columns: &[Column], options: &Options) -> Header {
    for Field { text, .. } in record.fields() {
        let name = if options.is_exact { text } else { guard::strip(Kind::Text, text).unwrap_or(text) };
        header.fields.push((name.trim().to_owned(), names::meaning(columns, options, name)));
    }
    header.paddings = record.leading_spaces();
    header.dialect.skips_spaces |= header.paddings.len() > 1 && !header.paddings[1..].contains(&0);
    Header { is_quoted: record.fields().all(|field| field.is_quoted), last_line: record.last_line, ..header }
}

/// Makes up a header for a file without one, whose records have the table's columns in their order.
fn positional_header(lines: &[Line], columns: &[Column], delimiters: &[char], quoting: QuotingRules) -> Header {
    let filled = columns.iter().enumerate().filter(|(_, column)| !column.is_generated);
    let fields: Vec<_> = filled.map(|(index, column)| (column.name.clone(), NameMeaning::Column(index))).collect();
    let dialect = |delimiter: &char| Dialect { delimiter: *delimiter, skips_spaces: false, quoting };
    // The delimiters are tried in reverse, so that the comma, which may also be part of a number, comes last.
    let fits = |dialect: &Dialect| {
        fields.len() > 1 && records(lines, *dialect).next().is_some_and(|first| first.fields().len() >= fields.len())
    };
    let fitting = delimiters.iter().rev().map(dialect).find(fits);
    let dialect = fitting.unwrap_or_else(|| dialect(delimiters.first().unwrap_or(&',')));
    // A query's result has the generated columns too.
    let has_all = records(lines, dialect).next().is_some_and(|first| first.fields().len() == columns.len());
    let meaning = |(index, column): (usize, &Column)| {
        (column.name.clone(), if column.is_generated { NameMeaning::LeftOut } else { NameMeaning::Column(index) })
    };
    let fields = if has_all { columns.iter().enumerate().map(meaning).collect() } else { fields };
    let titles = 0;
    Header { fields, ..Header::new(dialect, titles) }
}

/// The error for a file in which no header was found.
fn missing_header_error(lines: &[Line], columns: &[Column]) -> Box<BadInput> {
    let Some(first) = lines.iter().find(|line| !line.text.trim_start_matches('\u{feff}').trim().is_empty()) else {
        return BadInput::new("the file is empty", "give a file with a header and rows").at(1, None, None);
    };
    let names = names::column_list(columns);
    let text = excerpt(&first.text);
    let bad = BadInput::new(
        format!("there is no header with the table's columns ({names}): the file begins with {text}"),
        "add a header, give the columns of its names with --column 'NAME=COLUMN', or give its delimiter with --delimiter. \
         With --no-header, each row has the table's columns in their order",
    );
    if first.is_valid { bad } else { invalid_unicode() }.at(first.number, None, None)
}

/// Checks that each name means another column, and that no column is missing which needs values.
fn check(header: &Header, line: u64, columns: &[Column]) -> InputResult<()> {
    let mut named = BTreeSet::new();
    for (place, (name, meaning)) in (1..).zip(&header.fields) {
        let bad = match meaning {
            NameMeaning::Unknown if !name.is_empty() => names::unknown_column_error(columns, name),
            NameMeaning::Column(index) if !named.insert(*index) => {
                BadInput::new(format!("the header names the column {} twice", excerpt(name)), "remove or rename one")
            }
            _ => continue,
        };
        return Err(bad.at(line, Some(place), None));
    }
    let is_needed = |column: &Column| column.refuses_null && !column.has_default && !column.is_generated;
    let bad = match columns.iter().enumerate().find(|(index, column)| is_needed(column) && !named.contains(index)) {
        Some((_, Column { name, .. })) => BadInput::new(
            format!("the header lacks the column {}, which is NOT NULL and has no default", excerpt(name)),
            "add that column to the file",
        ),
        None if named.is_empty() => BadInput::new("all columns are left out", "keep at least one"),
        None => return Ok(()),
    };
    Err(bad.at(line, None, None))
}
