//! Converts the texts of one column to values, and decides what counts as ambiguous.
//!
//! A value such as `1,234` or `01/02/2024` has two readings. An option decides between them, or else another value of
//! the same column that has only one. To find such values, the first rows of a CSV file are *previewed* before any is
//! read.

use super::{
    errors::{BadInput, InputResult, excerpt},
    lines::Encoding,
    names,
    notes::{Note, Notes},
    options::{Guards, Options},
};
use crate::{
    dates::{self, DateOrder, DateReadings},
    guard,
    numbers::{self, Decimal},
    value::{Column, Kind, Value},
};

/// 2^53. From here on, not every whole number is a real.
const WHOLE_REALS_END: f64 = 9_007_199_254_740_992.0;

/// A value in a file.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cell<'a> {
    pub text: &'a str,
    /// Whether the file marks it as a text.
    pub is_text: bool,
    /// Whether the file marks all its texts, so that any other value is a literal.
    pub is_typed: bool,
}

/// The reader of one column's values.
#[derive(Debug)]
pub(super) struct ColumnReader {
    pub column: Column,
    options: Options,
    /// The order of dates that the user has given for this column.
    date_option: Option<DateOption>,
    /// Whether 1.234 has a decimal point unless something says otherwise, as in a file with commas between its values.
    expects_point: bool,
    /// Whether an ambiguous number was read with a decimal point, because of `expects_point`. A later number can then
    /// no longer switch the column to a decimal comma.
    has_assumed_point: bool,
    /// The decimal sign of the first number that had only one reading.
    seen_decimal: Option<Decimal>,
    /// The order of the first date that had only one reading.
    seen_order: Option<DateOrder>,
    /// Whether all previewed values are dates; `None` until one was previewed.
    has_dates: Option<bool>,
    /// Whether a previewed value was the word NULL, and has meant NULL.
    has_null_word: bool,
    /// What the preview has shown of all columns of the file.
    file_summary: PreviewSummary,
    pub notes: Notes,
}

/// The `--dates` option that applies to a column.
#[derive(Clone, Copy, Debug)]
struct DateOption {
    order: DateOrder,
    /// Whether the option names this column. Otherwise it applies to all columns.
    names_column: bool,
}

/// What the preview has shown of all columns together.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PreviewSummary {
    /// Number of the columns that have dates.
    date_columns: usize,
    has_null_word: bool,
}

impl ColumnReader {
    /// The reader for the column at `index` among the table's `columns`. With `expects_point`, an ambiguous number such
    /// as 1.234 has a decimal point, unless something says otherwise.
    pub(super) fn new(columns: &[Column], index: usize, options: &Options, expects_point: bool) -> Self {
        let is_this = |name: &String| names::find(columns, name) == Some(index);
        let orders = options.dates.iter().filter(|(name, _)| name.as_ref().is_none_or(is_this));
        // An option that names the column wins over one for all columns.
        let order = orders
            .map(|(name, order)| DateOption { order: *order, names_column: name.is_some() })
            .max_by_key(|option| option.names_column);
        let column = columns[index].clone();
        let options = options.clone();
        Self {
            column,
            options,
            date_option: order,
            expects_point,
            has_assumed_point: false,
            seen_decimal: None,
            seen_order: None,
            has_dates: None,
            has_null_word: false,
            file_summary: PreviewSummary::default(),
            notes: Notes::default(),
        }
    }

    /// The order of dates that the user has given for this column.
    fn given_date_order(&self) -> Option<DateOrder> {
        self.date_option.map(|option| option.order)
    }

    /// Learns from one of the first values, before any is read.
    pub(super) fn preview(&mut self, cell: Cell<'_>) {
        let text = cell.text.trim();
        self.has_null_word |= text.eq_ignore_ascii_case("NULL") && self.is_null(cell);
        if !text.is_empty() && !self.is_null(cell) {
            let is_date = || dates::normalize_iso(text).is_some() || dates::parse_local(text).is_some();
            self.has_dates = Some(self.has_dates != Some(false) && is_date());
            // A bad value is reported when it is read.
            let _ = self.read(cell);
            self.has_assumed_point = false;
        }
    }

    /// Ends the preview: tells each column what the preview has shown of all columns, and discards the notes that it
    /// caused.
    pub(super) fn finish_preview<'c>(readers: impl Iterator<Item = &'c mut Self>) {
        let mut readers: Vec<_> = readers.collect();
        let dates =
            readers.iter().filter(|reader| reader.has_dates == Some(true) || reader.column.kind == Kind::Date).count();
        let summary =
            PreviewSummary { date_columns: dates, has_null_word: readers.iter().any(|reader| reader.has_null_word) };
        for reader in &mut readers {
            reader.file_summary = summary;
            reader.notes = Notes::default();
        }
    }

    /// The value of a cell; `None` for the column's default. Refuses a number that loses digits. Also refuses a text
    /// that SQLite would store as a different number, such as `007` in a column of the type `UUID`, unless the
    /// import is exact.
    pub(super) fn read(&mut self, cell: Cell<'_>) -> InputResult<Option<Value>> {
        let value = self.convert(cell)?;
        if let Some(Value::Real(real)) = value {
            let is_respelled = !cell.is_typed
                && self.column.kind == Kind::Any
                && self.column.converts_texts()
                && real.to_string() != cell.text;
            if is_respelled && self.options.decimal.is_none() && !self.options.is_exact {
                return Err(BadInput::new(
                    format!(
                        "SQLite would store {} as {real}, because the column's type is not one for texts",
                        excerpt(cell.text)
                    ),
                    "declare the column as TEXT; --decimal point reads such values as numbers",
                ));
            }
            if is_respelled && self.keeps_digits(real, cell.text) {
                self.notes.add(Note::Rounded, cell.text);
            }
        }
        if let Some(value) = &value {
            self.check_digits(value, cell.text)?;
        }
        if let Some(Value::Text(text)) = &value
            && self.column.converts_texts()
            && let Some(number) = numbers::as_stored_by_sqlite(text).filter(|number| number != text)
        {
            if !self.options.is_exact {
                return Err(BadInput::new(
                    format!(
                        "SQLite would store {} as {number}, because the column's type is not one for texts",
                        excerpt(text)
                    ),
                    "declare the column as TEXT; --exact takes such values all the same",
                ));
            }
            self.notes.add(Note::Number, text);
        }
        Ok(value)
    }

    /// Whether a real has the digits of its `text`, or is infinity as an export writes it.
    fn keeps_digits(&self, real: f64, text: &str) -> bool {
        // Programs write a real of this size with an exponent, so without one it is an integer, whose digits all count.
        let is_long_integer = real.abs() >= WHOLE_REALS_END && !text.contains(['e', 'E']);
        let is_approximate = !is_long_integer && !matches!(self.column.kind, Kind::Integer | Kind::Numeric);
        numbers::keeps_digits(real, text, is_approximate) || text.trim_start_matches('-') == "9e999"
    }

    /// Refuses a value that is stored as a real with other digits than its `text`, unless the user allows it.
    pub(super) fn check_digits(&mut self, value: &Value, text: &str) -> InputResult<()> {
        let real = match value {
            Value::Real(real) => *real,
            Value::Integer(integer) if self.column.kind == Kind::Real => *integer as f64,
            _ => return Ok(()),
        };
        if self.keeps_digits(real, text) {
            return Ok(());
        }
        if !self.options.allows_rounded {
            return Err(BadInput::new(
                format!("{} would be rounded to the real {real:?}", excerpt(text)),
                "import it into a column of texts, which keeps all digits; or round it with --allow-rounded",
            ));
        }
        self.notes.add(Note::Rounded, text);
        Ok(())
    }

    /// Interprets a cell's text. The first rule that applies decides: NULL, an empty value, a blob, an exact import, a
    /// guarded text, and last the kind of the column.
    fn convert(&mut self, cell: Cell<'_>) -> InputResult<Option<Value>> {
        let kind = self.column.kind;
        let text = cell.text;
        if self.is_null(cell) {
            if kind.takes_texts() && !cell.is_typed && !self.options.nulls.iter().any(|null| null == text) {
                return Err(BadInput::new(
                    "\\N is ambiguous: it may be a text, or mean NULL as in a database's dump",
                    "read it as NULL with --null '\\N', or with --quoting backslash for the text format of PostgreSQL or \
                     MySQL; keep the text with quotes around it, or with --exact",
                ));
            }
            return self.null().map(Some);
        }
        if !cell.is_text && !self.options.is_exact && text.eq_ignore_ascii_case("NULL") {
            self.keep_null_word(text)?;
        }
        let has_escapes = self.options.quoting.is_some_and(|quoting| quoting.has_escapes);
        if has_escapes && self.column.is_binary() {
            return self.escaped_blob(text).map(Some);
        }
        let is_literal = kind.takes_texts() || self.options.is_exact;
        let is_empty = if is_literal { text.is_empty() && !cell.is_text } else { text.trim().is_empty() };
        if is_empty {
            return match &self.column {
                Column { refuses_null: true, has_default: true, .. } => Ok(None),
                Column { refuses_null: true, .. } if kind.takes_texts() => Ok(Some(Value::Text(String::new()))),
                _ => self.null().map(Some),
            };
        }
        // A blob as SQL writes it: x'0aff'. In a column of texts that is a text, unless the file marks all its texts.
        if !cell.is_text
            && (cell.is_typed || kind != Kind::Text)
            && !has_escapes
            && let Some(blob) = text.strip_prefix("x'").or_else(|| text.strip_prefix("X'"))
            && let Some(blob) = blob.strip_suffix('\'').and_then(from_hex)
        {
            return Ok(Some(Value::Blob(blob)));
        }
        // A blob as PostgreSQL writes it: \x0aff.
        if !cell.is_typed
            && self.column.is_binary()
            && let Some(blob) = text.strip_prefix("\\x").and_then(from_hex)
        {
            return Ok(Some(Value::Blob(blob)));
        }
        if self.options.is_exact {
            let number = if cell.is_text || kind == Kind::Text { None } else { number_literal(text) };
            return Ok(Some(number.unwrap_or_else(|| Value::Text(text.to_owned()))));
        }
        match (guard::strip(kind, text), self.options.guards) {
            (Some(unguarded), Some(Guards::Remove)) => return Ok(Some(Value::Text(unguarded.to_owned()))),
            (Some(_), None) => {
                return Err(BadInput::new(
                    format!("{} is ambiguous: its ' may be a part of the text, or a guard before it", excerpt(text)),
                    "decide with --guards remove, for a file of `telegraft export`, or with --guards keep",
                ));
            }
            (Some(_), Some(Guards::Keep)) | (None, _) => {}
        }
        match kind {
            Kind::Text | Kind::Any => self.text_or_other(cell),
            Kind::Date => self.date_or_number(cell),
            Kind::Integer | Kind::Real | Kind::Numeric => self.read_number(text.trim()),
        }
        .map(Some)
    }

    /// A blob in a file with escapes: in hexadecimal digits from PostgreSQL, and as it is from MySQL.
    fn escaped_blob(&self, text: &str) -> InputResult<Value> {
        if self.options.encoding != Encoding::Utf8 && !text.is_ascii() {
            return Err(BadInput::new(
                "the bytes of a blob cannot be read with --encoding",
                "have the database write them as \\x and hexadecimal digits",
            ));
        }
        Ok(Value::Blob(text.strip_prefix("\\x").and_then(from_hex).unwrap_or_else(|| text.into())))
    }

    /// Whether a cell means NULL. The texts of `--null` always do. Otherwise the cell must not be marked as a text, and
    /// be `\N`, or the word NULL where that cannot be an ordinary text.
    fn is_null(&self, Cell { text, is_text, is_typed }: Cell<'_>) -> bool {
        if self.options.nulls.iter().any(|null| null == text) {
            return true;
        }
        if is_text {
            return false;
        }
        let cannot_be_text = is_typed || !self.column.kind.takes_texts();
        if text == "\\N" {
            cannot_be_text || !self.options.is_exact
        } else {
            cannot_be_text && text.eq_ignore_ascii_case("NULL")
        }
    }

    /// Takes the word NULL for a text, unless the file uses it for NULL in other columns.
    fn keep_null_word(&mut self, text: &str) -> InputResult<()> {
        if self.file_summary.has_null_word {
            return Err(BadInput::new(
                format!("{text:?} is ambiguous: it may be a text, or mean NULL as it does in other columns"),
                format!(
                    "keep this text with quotes around it, or with --exact; --null {text} reads it as NULL, with or without quotes"
                ),
            ));
        }
        self.notes.add(Note::NullWord, text);
        Ok(())
    }

    /// NULL, or an error if the column refuses it.
    pub(super) fn null(&self) -> InputResult<Value> {
        if self.column.refuses_null {
            return Err(BadInput::new("there is no value, and the column is NOT NULL", "fill in a value"));
        }
        Ok(Value::Null)
    }

    /// The value of a cell in a column that takes any text. It stays a text, unless it is a local date in a column of
    /// dates, or a number in a column without a type.
    fn text_or_other(&mut self, Cell { text, is_text, is_typed }: Cell<'_>) -> InputResult<Value> {
        let may_be_date = match self.date_option {
            Some(option) => option.names_column || self.has_dates == Some(true),
            None => self.has_dates == Some(true) && !(is_text && is_typed),
        };
        if may_be_date && let Some(date) = self.convert_local_date(text.trim())? {
            // An account number or a version can look like a date with a year of two digits. If several columns have
            // dates, an option that names no column may be meant for another one.
            let may_mean_other_column =
                self.date_option.is_some_and(|option| !option.names_column) && self.file_summary.date_columns > 1;
            if may_mean_other_column && dates::parse_local(text.trim()).is_some_and(|readings| readings.lacks_century) {
                return Err(BadInput::new(
                    format!("{} is ambiguous: it may be {date}, or a text that stays as it is", excerpt(text)),
                    "decide for this column too, with --dates COLUMN=keep or --dates COLUMN=ORDER",
                ));
            }
            self.notes.add(Note::Date, text);
            return Ok(Value::Text(date));
        }
        if !is_text {
            self.check_rounded(text)?;
            if self.column.kind == Kind::Any
                && let Some(number) = self.untyped_number(text, is_typed)?
            {
                return Ok(number);
            }
        }
        Ok(Value::Text(text.to_owned()))
    }

    /// Reads a text in a column without a type as a number. `None` if it stays a text, as 007, +49 and 12e3 do.
    fn untyped_number(&mut self, text: &str, is_typed: bool) -> InputResult<Option<Value>> {
        let digits = text.strip_prefix('-').unwrap_or(text).as_bytes();
        match digits {
            _ if is_typed && !text.contains(',') => return Ok(number_literal(text)),
            [b'0', b'0'..=b'9', ..] => return Ok(None),
            [b'0'..=b'9', ..] if text.contains(['.', ',']) => {}
            [b'0'..=b'9', ..] => return Ok(text.parse().ok().map(Value::Integer)),
            _ => return Ok(None),
        }
        let is_number = |decimal| numbers::normalize(text, decimal).is_some();
        match self.options.decimal {
            None if text.contains(',') && (is_number(Decimal::Point) || is_number(Decimal::Comma)) => {
                Err(BadInput::new(
                    format!("{} is ambiguous in a column without a type: it may be a number or a text", excerpt(text)),
                    "give the decimal sign of numbers with --decimal comma or --decimal point; --exact keeps the text",
                ))
            }
            given if is_number(given.unwrap_or(Decimal::Point)) => self.read_number(text).map(Some),
            _ => Ok(None),
        }
    }

    /// The value of a cell in a column of dates, which may hold ISO 8601 or numbers, such as Unix times.
    fn date_or_number(&mut self, Cell { text, is_typed, .. }: Cell<'_>) -> InputResult<Value> {
        let trimmed = text.trim();
        if dates::is_iso(trimmed) {
            return Ok(Value::Text(trimmed.to_owned()));
        }
        let keeps_texts = self.given_date_order() == Some(DateOrder::Keep);
        if !keeps_texts && let Some(date) = dates::normalize_iso(trimmed) {
            self.notes.add(Note::Offset, text);
            return Ok(Value::Text(date.into_owned()));
        }
        let is_decided = is_typed || keeps_texts || self.given_date_order() == Some(DateOrder::Serial);
        if !is_decided && let Some(date) = dates::from_serial(trimmed) {
            let problem =
                format!("{} is ambiguous: it may be a number, or a spreadsheet's form of {date}", excerpt(text));
            return Err(BadInput::new(problem, "decide with --dates serial, which converts it, or with --dates keep"));
        }
        match self.convert_local_date(trimmed)?.map(Value::Text).or_else(|| number_literal(trimmed)) {
            Some(value) => Ok(value),
            None if keeps_texts => Ok(Value::Text(text.to_owned())),
            None => Err(BadInput::new(
                format!("{} is not a date", excerpt(text)),
                "write it like 2024-01-31; --dates keep stores texts as they are, and --null TEXT reads one as NULL",
            )),
        }
    }

    /// Converts a local date to ISO 8601. Returns `None` if the text is not a local date, or if dates are to be kept.
    fn convert_local_date(&mut self, text: &str) -> InputResult<Option<String>> {
        const ADVICE: &str = "decide with --dates day-first or --dates month-first, which store dates like 2024-01-31, or \
                              with --dates keep; --dates COLUMN=ORDER decides for one column";
        let given = self.given_date_order();
        if given == Some(DateOrder::Keep) || dates::normalize_iso(text).is_some() {
            return Ok(None);
        }
        if given == Some(DateOrder::Serial)
            && let Some(date) = dates::from_serial(text)
        {
            return Ok(Some(date));
        }
        let given = given.filter(|order| *order != DateOrder::Serial);
        let Some(DateReadings { day_first, month_first, lacks_century }) = dates::parse_local(text) else {
            return Ok(None);
        };
        // A date such as 31/01/2024 has only one reading, which shows the order of the whole column.
        if day_first.is_none() || month_first.is_none() {
            self.seen_order.get_or_insert(if day_first.is_some() {
                DateOrder::DayFirst
            } else {
                DateOrder::MonthFirst
            });
        }
        let problem = match (given.or(self.seen_order), day_first, month_first) {
            (None, Some(one), Some(other)) if one != other => format!("is ambiguous: it may be {one} or {other}"),
            _ if given.is_none() && lacks_century => {
                "is ambiguous: its year has two digits, which --dates reads as 1930 to 2029".to_owned()
            }
            _ if given.is_none() && self.column.kind != Kind::Date => {
                "is ambiguous: it may be a date, or a text that stays as it is".to_owned()
            }
            (None | Some(DateOrder::DayFirst), Some(date), _) | (Some(DateOrder::MonthFirst), _, Some(date)) => {
                return Ok(Some(date));
            }
            (order, ..) => {
                let first = if order == Some(DateOrder::DayFirst) { "day" } else { "month" };
                let whose = if given.is_some() { "--dates says" } else { "other dates of this column have it" };
                format!("is not a date with the {first} first, as {whose}")
            }
        };
        Err(BadInput::new(format!("{} {problem}", excerpt(text)), ADVICE))
    }

    /// The value of a text in a column of numbers. Words for true and false become 1 and 0.
    fn read_number(&mut self, text: &str) -> InputResult<Value> {
        if let Ok(integer) = text.parse() {
            return Ok(Value::Integer(integer));
        }
        match &*text.to_ascii_lowercase() {
            "true" | "t" | "yes" => return Ok(Value::Integer(1)),
            "false" | "f" | "no" => return Ok(Value::Integer(0)),
            letter @ ("y" | "n") if self.column.declared.contains("BOOL") => {
                return Ok(Value::Integer((letter == "y").into()));
            }
            "inf" | "infinity" => return Ok(Value::Real(f64::INFINITY)),
            "-inf" | "-infinity" => return Ok(Value::Real(f64::NEG_INFINITY)),
            _ => {}
        }
        let plain = self.normalize_number(text)?;
        if self.column.kind != Kind::Real {
            self.check_rounded(text)?;
        }
        self.read_normalized_number(&plain, text)
    }

    /// The value of a number as programs write it. `text` is its form in the file.
    pub(super) fn read_normalized_number(&self, plain: &str, text: &str) -> InputResult<Value> {
        let kind = if self.options.is_exact { Kind::Any } else { self.column.kind };
        // In a column of integers, 12.00 is the integer 12.
        let is_zero = |fraction: &str| kind == Kind::Integer && fraction.bytes().all(|digit| digit == b'0');
        let whole = plain.split_once('.').filter(|(_, fraction)| is_zero(fraction)).map_or(plain, |(whole, _)| whole);
        if let Ok(integer) = whole.parse() {
            return Ok(Value::Integer(integer));
        }
        let (problem, advice) = match plain.parse::<f64>() {
            _ if kind != Kind::Real && !whole.contains(['.', 'e', 'E']) => {
                ("does not fit into an integer of 64 bits", "correct it, or import it into a column of texts")
            }
            // An export marks the reals of such a column with an exponent.
            Ok(real) if kind == Kind::Integer && real.fract() != 0.0 && !plain.contains('e') => {
                ("is not a whole number", "correct it; --exact stores values whatever their columns' types are")
            }
            Ok(real) => return Ok(Value::Real(real)),
            Err(_) => ("is not a number", "correct it"),
        };
        Err(BadInput::new(format!("{} {problem}", excerpt(text)), advice))
    }

    /// Rewrites a number as programs write it, with a point and without groups. If the text has two readings, as
    /// `1,234` does, this chooses the decimal sign, or fails as ambiguous.
    fn normalize_number(&mut self, text: &str) -> InputResult<String> {
        const ADVICE: &str = "decide with --decimal point or --decimal comma";
        let point = numbers::normalize(text, Decimal::Point);
        let comma = numbers::normalize(text, Decimal::Comma);
        // A number with only one reading shows the decimal sign of the whole column.
        if point.is_some() != comma.is_some() {
            self.seen_decimal.get_or_insert(if point.is_some() || self.has_assumed_point {
                Decimal::Point
            } else {
                Decimal::Comma
            });
        }
        let is_bad_integer = |plain: &Option<String>| {
            let fraction = plain.as_ref().and_then(|plain| Some(plain.split_once('.')?.1));
            self.column.kind == Kind::Integer
                && fraction.is_some_and(|fraction| fraction.bytes().any(|digit| digit != b'0'))
        };
        let decimal = if let Some(known) = self.options.decimal.or(self.seen_decimal) {
            Some(known)
        } else if !self.expects_point {
            None
        } else if self.column.kind != Kind::Integer && !text.contains(',') {
            self.has_assumed_point |= point != comma;
            Some(Decimal::Point)
        } else if is_bad_integer(&comma) && point.is_some() && !is_bad_integer(&point) {
            // In a column of integers, 1,234 is 1234: the other reading has a fraction, and would be refused.
            Some(Decimal::Point)
        } else {
            None
        };
        let (problem, advice) = match (decimal, point, comma) {
            (None, Some(one), Some(other)) if one != other => {
                (format!("is ambiguous: it may be {one} or {other}"), ADVICE)
            }
            (None | Some(Decimal::Point), Some(plain), _) | (Some(Decimal::Comma), _, Some(plain)) => return Ok(plain),
            (Some(decimal), Some(_), _) | (Some(decimal), _, Some(_)) => {
                let whose =
                    if self.options.decimal.is_some() { "--decimal says" } else { "others of this column have it" };
                let problem = format!("is not a number with a decimal {}, as {whose}", decimal.name());
                (
                    problem,
                    "write all numbers with the same decimal sign, and name it with --decimal point or --decimal comma",
                )
            }
            _ => (
                "is not a number".to_owned(),
                "correct it, or save the column without units and formats. --null TEXT reads a text as NULL, and --exact \
                 stores values whatever their columns' types are",
            ),
        };
        Err(BadInput::new(format!("{} {problem}", excerpt(text)), advice))
    }

    /// Refuses a number such as 1.23E+15, whose digits a spreadsheet has dropped, unless the user allows it.
    fn check_rounded(&self, text: &str) -> InputResult<()> {
        if self.options.allows_rounded || !numbers::is_rounded(text) {
            return Ok(());
        }
        Err(BadInput::new(
            format!("{} looks like a long number whose last digits a spreadsheet has dropped", excerpt(text)),
            "format the column as text, enter its values again, and save the file; or take it with --allow-rounded",
        ))
    }
}

/// A number as SQL writes it, or as `telegraft sql --csv` writes infinity.
fn number_literal(text: &str) -> Option<Value> {
    if let Ok(integer) = text.parse() {
        return Some(Value::Integer(integer));
    }
    let is_real = text.ends_with("inf") || text.contains(['.', 'e', 'E']);
    if is_real { text.parse().ok().map(Value::Real) } else { None }
}

/// Whether an export may write this without quotes: NULL, a blob or a number, each in the export's own spelling.
pub(super) fn is_export_literal(text: &str) -> bool {
    if let Some(hex) = text.strip_prefix("x'").and_then(|rest| rest.strip_suffix('\'')) {
        return hex.bytes().all(|byte| byte.is_ascii_hexdigit());
    }
    let is_code = matches!(text.as_bytes(), [b'+', ..] | [b'0', b'0'..=b'9', ..]);
    matches!(text, "" | "NULL") || (!is_code && number_literal(text).is_some())
}

pub(super) fn from_hex(text: &str) -> Option<Vec<u8>> {
    let (pairs, []) = text.as_bytes().as_chunks::<2>() else { return None };
    let digit = |byte: u8| char::from(byte).to_digit(16);
    pairs.iter().map(|[high, low]| u8::try_from(digit(*high)? * 16 + digit(*low)?).ok()).collect()
}
