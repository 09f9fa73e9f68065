//! Splits lines of CSV into records and their fields (RFC 4180). A quote within a field without quotes is a character.

use std::{io, ops::Range};

use super::{
    errors::BadInput,
    lines::{Line, RECORD_BYTES_MAX, invalid_unicode},
    options::QuotingRules,
};

/// Maximum number of fields of a record. A sheet of Excel has so many columns.
const FIELDS_MAX: usize = 16_384;

const QUOTES_ADVICE: &str = "put the whole value in quotes, and write each quote within it twice; if the file has no such quotes, give --quoting";

/// How a file is split.
#[derive(Clone, Copy, Debug)]
pub(super) struct Dialect {
    pub delimiter: char,
    /// Whether spaces before a field may be padding, which does not belong to it.
    pub skips_spaces: bool,
    pub quoting: QuotingRules,
}

#[derive(Clone, Debug)]
struct Span {
    range: Range<usize>,
    is_quoted: bool,
    line: u64,
    /// The number of spaces with which it begins in the file.
    spaces: usize,
}

/// A field of a record.
#[derive(Clone, Copy, Debug)]
pub(super) struct Field<'a> {
    pub text: &'a str,
    pub is_quoted: bool,
    /// The line in which it begins.
    pub line: u64,
}

/// One line, or several if quotes enclose their ends.
#[derive(Debug, Default)]
pub(super) struct Record {
    /// The number of its first line.
    pub first_line: u64,
    /// The number of its last line.
    pub last_line: u64,
    /// Whether it begins with U+FEFF, as the header of a file with a byte order mark does.
    pub has_bom: bool,
    /// Why it cannot be split, with the line and the place.
    pub error: Option<Box<BadInput>>,
    /// The end of its last line.
    end: &'static str,
    text: String,
    spans: Vec<Span>,
    /// The indexes of the fields that are the mark for NULL of a file with escapes.
    null_fields: Vec<usize>,
    /// Only if tabs are the delimiters: the number of tabs in the first line, and whether every line has as many.
    tabs_per_line: Option<(usize, bool)>,
    /// The field whose closing quote has not come yet.
    open_field: Option<Span>,
}

impl Record {
    /// Reads a record from the lines that `next` gives; `None` at their end. If the dialect skips spaces, a field
    /// without quotes loses at most as many as `paddings` has for its place, and all if there is no such place.
    pub(super) fn read(
        dialect: Dialect,
        paddings: &[usize],
        mut next: impl FnMut() -> io::Result<Option<Line>>,
    ) -> io::Result<Option<Self>> {
        let Some(line) = next()? else { return Ok(None) };
        let mut record = Self { first_line: line.number, last_line: line.number, ..Self::default() };
        record.text.reserve(line.text.len());
        let unmarked = line.text.trim_start_matches('\u{feff}');
        record.has_bom = unmarked.len() < line.text.len();
        // After the first line, U+FEFF is a character of the first value, unless it is outside of that value's quotes.
        let skips_bom = line.number == 1 || (dialect.quoting.has_quotes && unmarked.starts_with('"'));
        record.add_line(dialect, paddings, &line, if skips_bom { unmarked } else { line.text.as_str() });
        while let Some(opening_line) = record.open_field.as_ref().map(|open| open.line) {
            let line = if record.text.len() <= RECORD_BYTES_MAX { next()? } else { None };
            let Some(line) = line else {
                record.fail(opening_line, BadInput::new("a quote opens here, and none closes it", QUOTES_ADVICE));
                break;
            };
            record.text.push_str(record.end);
            record.add_line(dialect, paddings, &line, &line.text);
        }
        Ok(Some(record))
    }

    /// Splits `rest`, the text of `line`, into fields. If the line ends within a field, that field stays open, and the
    /// next call continues it.
    fn add_line(&mut self, dialect: Dialect, paddings: &[usize], line: &Line, mut rest: &str) {
        self.last_line = line.number;
        self.end = line.end;
        let tabs = || line.text.matches('\t').count();
        self.tabs_per_line = (dialect.delimiter == '\t').then(|| match self.tabs_per_line {
            Some((first, is_even)) => (first, is_even && tabs() == first),
            None => (tabs(), true),
        });
        while self.spans.len() < FIELDS_MAX {
            let start = self.text.len();
            let padding = paddings.get(self.spans.len()).copied().unwrap_or(usize::MAX);
            let span = self.open_field.take().unwrap_or_else(|| {
                let spaces = rest.len() - rest.trim_start_matches(' ').len();
                let skipped = if dialect.skips_spaces { spaces } else { 0 };
                let inside = if dialect.quoting.has_quotes { rest[skipped..].strip_prefix('"') } else { None };
                let unpadded = &rest[skipped.min(padding)..];
                rest = inside.unwrap_or(unpadded);
                Span { range: start..start, is_quoted: inside.is_some(), line: line.number, spaces }
            });
            // What remains of the line after the field's quoted or escaped text. `None` if the field continues in the
            // next line.
            let after = if dialect.quoting.has_escapes {
                self.add_escaped(rest, &span, dialect.delimiter)
            } else if span.is_quoted {
                self.add_quoted(rest)
            } else {
                Some(rest)
            };
            let (before_delimiter, later_fields) = match after.and_then(|after| after.split_once(dialect.delimiter)) {
                Some((before_delimiter, later_fields)) => (before_delimiter, Some(later_fields)),
                None => (after.unwrap_or_default(), None),
            };
            if !span.is_quoted {
                self.text.push_str(before_delimiter);
            } else if !before_delimiter.trim().is_empty() {
                self.fail(span.line, BadInput::new("the value goes on after its closing quote", QUOTES_ADVICE));
            }
            if !line.is_valid && self.text[start..].contains(char::REPLACEMENT_CHARACTER) {
                self.fail(line.number, invalid_unicode());
            }
            if after.is_none() {
                self.open_field = Some(span);
                return;
            }
            self.spans.push(Span { range: span.range.start..self.text.len(), ..span });
            let Some(later_fields) = later_fields else { return };
            rest = later_fields;
        }
        let problem = format!("the row has more than {FIELDS_MAX} values");
        self.fail(line.number, BadInput::new(problem, "give a file that has one row in each line"));
    }

    /// Adds the text up to the closing quote, and returns what follows that; `None` if the line ends first.
    fn add_quoted<'a>(&mut self, mut rest: &'a str) -> Option<&'a str> {
        while let Some((text, after)) = rest.split_once('"') {
            self.text.push_str(text);
            let Some(after) = after.strip_prefix('"') else { return Some(after) };
            self.text.push('"');
            rest = after;
        }
        self.text.push_str(rest);
        None
    }

    /// Like [`Self::add_quoted`], for a field with backslash escapes. A field without quotes ends before its delimiter,
    /// and continues in the next line if this one ends with a backslash. Only `\N`, the mark for NULL, keeps its
    /// backslash.
    fn add_escaped<'a>(&mut self, mut rest: &'a str, span: &Span, delimiter: char) -> Option<&'a str> {
        let is_last = |after: &&str| after.is_empty() || after.starts_with(delimiter);
        if let Some(after) = rest
            .strip_prefix("\\N")
            .filter(|after| is_last(after) && !span.is_quoted && span.range.start == self.text.len())
        {
            self.text.push_str("\\N");
            self.null_fields.push(self.spans.len());
            return Some(after);
        }
        loop {
            let Some(at) = rest.find(['\\', if span.is_quoted { '"' } else { delimiter }]) else {
                self.text.push_str(rest);
                return (!span.is_quoted).then_some("");
            };
            self.text.push_str(&rest[..at]);
            let mut letters = rest[at..].chars();
            self.text.push(match (letters.next()?, letters.clone().next()) {
                ('\\', letter) => unescaped(letter?),
                ('"', Some('"')) if span.is_quoted => '"',
                _ => return Some(if span.is_quoted { letters.as_str() } else { &rest[at..] }),
            });
            letters.next();
            rest = letters.as_str();
        }
    }

    /// Records a problem with the field that is being read, unless the record has an earlier problem.
    fn fail(&mut self, line: u64, bad: Box<BadInput>) {
        self.error.get_or_insert(bad.at(line, Some(self.spans.len() + 1), None));
    }

    pub(super) fn fields(&self) -> impl ExactSizeIterator<Item = Field<'_>> {
        self.spans.iter().map(|span| self.field_of(span))
    }

    pub(super) fn field(&self, index: usize) -> Option<Field<'_>> {
        self.spans.get(index).map(|span| self.field_of(span))
    }

    /// For each field, the number of spaces with which it begins in the file.
    pub(super) fn leading_spaces(&self) -> Vec<usize> {
        self.spans.iter().map(|span| span.spaces).collect()
    }

    fn field_of(&self, span: &Span) -> Field<'_> {
        Field { text: &self.text[span.range.clone()], is_quoted: span.is_quoted, line: span.line }
    }

    /// Whether the field at an index is the mark for NULL of a file with escapes.
    pub(super) fn is_null(&self, index: usize) -> bool {
        self.null_fields.contains(&index)
    }

    /// Whether quotes join several lines, each of which has the tabs of a whole record with this many fields. The
    /// quotes may then be ordinary characters.
    pub(super) fn joins_records(&self, fields: usize) -> bool {
        self.first_line < self.last_line && fields > 1 && self.tabs_per_line == Some((fields - 1, true))
    }

    /// The memory that it takes, roughly.
    pub(super) fn bytes(&self) -> usize {
        self.text.len() + self.spans.len() * size_of::<Span>()
    }

    /// Whether no field has more than spaces, or the character with which DOS ends a file.
    pub(super) fn is_blank(&self) -> bool {
        self.error.is_none() && self.text.chars().all(|letter| letter.is_whitespace() || letter == '\u{1a}')
    }
}

/// The character that follows from a letter after a backslash, in what PostgreSQL and MySQL write.
fn unescaped(letter: char) -> char {
    match letter {
        '0' => '\0',
        'b' => '\u{8}',
        't' => '\t',
        'n' => '\n',
        'v' => '\u{b}',
        'f' => '\u{c}',
        'r' => '\r',
        'Z' => '\u{1a}',
        other => other,
    }
}
