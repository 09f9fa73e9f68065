//! Converts the texts of one column to values. Owns what counts as ambiguous, and what the column's values have shown so far.

use super::{
    bad::{BadInput, Checked, shown},
    lines::Encoding,
    names,
    notes::{Note, Notes},
    options::Options,
};
use crate::{
    dates::{self, DateOrder, Readings},
    guard,
    numbers::{self, Decimal},
    value::{Column, Kind, Value},
};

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
pub(super) struct Cells {
    pub column: Column,
    options: Options,
    /// The order that the user has given, and whether for this column by its name.
    order: Option<(DateOrder, bool)>,
    /// Whether 1.234 has a decimal point unless something says otherwise, as in a file with commas between its values.
    expects_point: bool,
    /// Whether a number was read that way. No later one can show a decimal comma then.
    has_assumed_point: bool,
    /// What the first value that could be read in only one way has shown.
    seen_decimal: Option<Decimal>,
    seen_order: Option<DateOrder>,
    /// Whether all of its first values are dates; `None` before the first.
    has_dates: Option<bool>,
    /// Whether one of its first values was the word NULL, and has meant that.
    has_null_word: bool,
    /// The same for the other columns of the file.
    others: Shown,
    pub notes: Notes,
}

/// What the first values of columns have shown.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Shown {
    /// Number of the columns that have dates.
    dates: usize,
    has_null_word: bool,
}

impl Cells {
    pub(super) fn new(columns: &[Column], index: usize, options: &Options, expects_point: bool) -> Self {
        let is_this = |name: &String| names::find(columns, name) == Some(index);
        let orders = options.dates.iter().filter(|(name, _)| name.as_ref().is_none_or(is_this));
        let order = orders.map(|(name, order)| (*order, name.is_some())).max_by_key(|(_, is_named)| *is_named);
        let column = columns[index].clone();
        let options = options.clone();
        Self {
            column,
            options,
            order,
            expects_point,
            has_assumed_point: false,
            seen_decimal: None,
            seen_order: None,
            has_dates: None,
            has_null_word: false,
            others: Shown::default(),
            notes: Notes::default(),
        }
    }

    /// Learns from one of the first values, before any is read.
    pub(super) fn preview(&mut self, cell: Cell<'_>) {
        let text = cell.text.trim();
        self.has_null_word |= text.eq_ignore_ascii_case("NULL") && self.is_null(cell);
        if !text.is_empty() && !self.is_null(cell) {
            let is_date = || dates::readable(text).is_some() || dates::read(text).is_some();
            self.has_dates = Some(self.has_dates != Some(false) && is_date());
            // A bad value is reported when it is read.
            let _ = self.read(cell);
            self.has_assumed_point = false;
        }
    }

    /// Tells each column what all have shown, when their first values have been seen.
    pub(super) fn compare<'c>(all: impl Iterator<Item = &'c mut Self>) {
        let mut all: Vec<_> = all.collect();
        let dates = all.iter().filter(|one| one.has_dates == Some(true) || one.column.kind == Kind::Date).count();
        let others = Shown { dates, has_null_word: all.iter().any(|one| one.has_null_word) };
        for one in &mut all {
            (one.others, one.notes) = (others, Notes::default());
        }
    }

    /// The value of a cell; `None` for the column's default.
    pub(super) fn read(&mut self, cell: Cell<'_>) -> Checked<Option<Value>> {
        let value = self.convert(cell)?;
        if let Some(Value::Real(real)) = value
            && !cell.is_typed
        {
            let is_shortened =
                || self.column.kind == Kind::Any && self.column.converts_texts() && real.to_string() != cell.text;
            if !numbers::has_digits_of(real, cell.text) || is_shortened() {
                self.notes.add(Note::Rounded, cell.text);
            }
        }
        if let Some(Value::Text(text)) = &value
            && self.column.converts_texts()
            && let Some(number) = numbers::as_stored(text).filter(|number| number != text)
        {
            if !self.options.is_exact {
                return Err(BadInput::new(
                    format!(
                        "SQLite would store {} as {number}, because the column's type is not one for texts",
                        shown(text)
                    ),
                    "declare the column as TEXT; --exact takes such values all the same",
                ));
            }
            self.notes.add(Note::Number, text);
        }
        Ok(value)
    }

    fn convert(&mut self, cell: Cell<'_>) -> Checked<Option<Value>> {
        let kind = self.column.kind;
        let text = cell.text;
        if self.is_null(cell) {
            if kind.takes_texts() && !cell.is_typed && !text.is_empty() {
                self.notes.add(Note::Null, text);
            }
            return self.null().map(Some);
        }
        if !cell.is_text && !self.options.is_exact && text.eq_ignore_ascii_case("NULL") {
            self.keep_null_word(text)?;
        }
        let has_escapes = self.options.quoting.is_some_and(|quoting| quoting.has_escapes);
        if has_escapes && self.column.is_binary() {
            return self.bytes(text).map(Some);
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
        if let Some(blob) =
            text.strip_prefix("x'").or_else(|| text.strip_prefix("X'")).filter(|_| !cell.is_text && !has_escapes)
            && let Some(blob) = blob.strip_suffix('\'').and_then(from_hex)
        {
            if kind == Kind::Text && !cell.is_typed {
                self.notes.add(Note::Blob, text);
            }
            return Ok(Some(Value::Blob(blob)));
        }
        // As PostgreSQL writes it.
        if let Some(blob) =
            text.strip_prefix("\\x").filter(|_| !cell.is_typed && self.column.is_binary()).and_then(from_hex)
        {
            return Ok(Some(Value::Blob(blob)));
        }
        if self.options.is_exact {
            let number = if cell.is_text || kind == Kind::Text { None } else { literal(text) };
            return Ok(Some(number.unwrap_or_else(|| Value::Text(text.to_owned()))));
        }
        if let Some(text) = guard::behind(kind, text) {
            return Ok(Some(Value::Text(text.to_owned())));
        }
        match kind {
            Kind::Text | Kind::Any => self.text_or_other(cell),
            Kind::Date => self.date_or_number(cell),
            Kind::Integer | Kind::Real | Kind::Numeric => self.number(text.trim()),
        }
        .map(Some)
    }

    /// A blob in a file with escapes: in hexadecimal digits from PostgreSQL, and as it is from MySQL.
    fn bytes(&self, text: &str) -> Checked<Value> {
        if self.options.encoding != Encoding::Utf8 && !text.is_ascii() {
            return Err(BadInput::new(
                "the bytes of a blob cannot be read with --encoding",
                "have the database write them as \\x and hexadecimal digits",
            ));
        }
        Ok(Value::Blob(text.strip_prefix("\\x").and_then(from_hex).unwrap_or_else(|| text.into())))
    }

    fn is_null(&self, Cell { text, is_text, is_typed }: Cell<'_>) -> bool {
        let is_mark = text == "\\N" && !self.options.is_exact;
        let is_word = || text.eq_ignore_ascii_case("NULL") || text == "\\N";
        (!is_text && (is_mark || (is_typed || !self.column.kind.takes_texts()) && is_word()))
            || self.options.nulls.iter().any(|null| null == text)
    }

    /// Takes the word NULL for a text, unless the file uses it for NULL in other columns.
    fn keep_null_word(&mut self, text: &str) -> Checked<()> {
        if self.others.has_null_word {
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

    pub(super) fn null(&self) -> Checked<Value> {
        if self.column.refuses_null {
            return Err(BadInput::new("there is no value, and the column is NOT NULL", "fill in a value"));
        }
        Ok(Value::Null)
    }

    /// A value of a column that takes any text.
    fn text_or_other(&mut self, Cell { text, is_text, is_typed }: Cell<'_>) -> Checked<Value> {
        let may_be_date = match self.order {
            Some((_, is_named)) => is_named || self.has_dates == Some(true),
            None => self.has_dates == Some(true) && !(is_text && is_typed),
        };
        if may_be_date && let Some(date) = self.date(text.trim())? {
            // An account's number or a version looks like that too, and the flag may be meant for another column.
            let is_unnamed = matches!(self.order, Some((_, false))) && self.others.dates > 1;
            if is_unnamed && dates::read(text.trim()).is_some_and(|readings| readings.lacks_century) {
                return Err(BadInput::new(
                    format!("{} is ambiguous: it may be {date}, or a text that stays as it is", shown(text)),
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

    /// The number that a text in a column without a type is. 007, +49 and 12e3 are texts.
    fn untyped_number(&mut self, text: &str, is_typed: bool) -> Checked<Option<Value>> {
        let digits = text.strip_prefix('-').unwrap_or(text).as_bytes();
        match digits {
            _ if is_typed && !text.contains(',') => return Ok(literal(text)),
            [b'0', b'0'..=b'9', ..] => return Ok(None),
            [b'0'..=b'9', ..] if text.contains(['.', ',']) => {}
            [b'0'..=b'9', ..] => return Ok(text.parse().ok().map(Value::Integer)),
            _ => return Ok(None),
        }
        let is_number = |decimal| numbers::plain(text, decimal).is_some();
        match self.options.decimal {
            None if text.contains(',') && (is_number(Decimal::Point) || is_number(Decimal::Comma)) => {
                Err(BadInput::new(
                    format!("{} is ambiguous in a column without a type: it may be a number or a text", shown(text)),
                    "give the decimal sign of numbers with --decimal comma or --decimal point; --exact keeps the text",
                ))
            }
            given if is_number(given.unwrap_or(Decimal::Point)) => self.number(text).map(Some),
            _ => Ok(None),
        }
    }

    fn date_or_number(&mut self, Cell { text, is_typed, .. }: Cell<'_>) -> Checked<Value> {
        let trimmed = text.trim();
        if dates::is_iso(trimmed) {
            return Ok(Value::Text(trimmed.to_owned()));
        }
        if let Some(date) = dates::readable(trimmed).filter(|_| !matches!(self.order, Some((DateOrder::Keep, _)))) {
            self.notes.add(Note::Offset, text);
            return Ok(Value::Text(date.into_owned()));
        }
        let is_decided = is_typed || matches!(self.order, Some((DateOrder::Serial | DateOrder::Keep, _)));
        if !is_decided && let Some(date) = dates::of_serial(trimmed) {
            let problem =
                format!("{} is ambiguous: it may be a number, or a spreadsheet's form of {date}", shown(text));
            return Err(BadInput::new(problem, "decide with --dates serial, which converts it, or with --dates keep"));
        }
        match self.date(trimmed)?.map(Value::Text).or_else(|| literal(trimmed)) {
            Some(value) => Ok(value),
            None if matches!(self.order, Some((DateOrder::Keep, _))) => Ok(Value::Text(text.to_owned())),
            None => Err(BadInput::new(
                format!("{} is not a date", shown(text)),
                "write it like 2024-01-31; --dates keep stores texts as they are, and --null TEXT reads one as NULL",
            )),
        }
    }

    /// A local date in ISO 8601; `None` if the text is none, or stays as it is.
    fn date(&mut self, text: &str) -> Checked<Option<String>> {
        const ADVICE: &str = "decide with --dates day-first or --dates month-first, which store dates like 2024-01-31, or \
                              with --dates keep; --dates COLUMN=ORDER decides for one column";
        let given = self.order.map(|(order, _)| order);
        if given == Some(DateOrder::Keep) || dates::readable(text).is_some() {
            return Ok(None);
        }
        if let Some(date) = given.filter(|order| *order == DateOrder::Serial).and_then(|_| dates::of_serial(text)) {
            return Ok(Some(date));
        }
        let given = given.filter(|order| *order != DateOrder::Serial);
        let Some(Readings { day_first, month_first, lacks_century }) = dates::read(text) else { return Ok(None) };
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
        Err(BadInput::new(format!("{} {problem}", shown(text)), ADVICE))
    }

    fn number(&mut self, text: &str) -> Checked<Value> {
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
        let plain = self.plain(text)?;
        if self.column.kind != Kind::Real {
            self.check_rounded(text)?;
        }
        self.plain_number(&plain, text)
    }

    /// The value of a number as programs write it. `text` is its form in the file.
    pub(super) fn plain_number(&self, plain: &str, text: &str) -> Checked<Value> {
        let kind = if self.options.is_exact { Kind::Any } else { self.column.kind };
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
        Err(BadInput::new(format!("{} {problem}", shown(text)), advice))
    }

    /// A number as programs write it.
    fn plain(&mut self, text: &str) -> Checked<String> {
        const ADVICE: &str = "decide with --decimal point or --decimal comma";
        let point = numbers::plain(text, Decimal::Point);
        let comma = numbers::plain(text, Decimal::Comma);
        if point.is_some() != comma.is_some() {
            self.seen_decimal.get_or_insert(if point.is_some() || self.has_assumed_point {
                Decimal::Point
            } else {
                Decimal::Comma
            });
        }
        let is_usual = self.expects_point && self.column.kind != Kind::Integer && !text.contains(',');
        let known = self.options.decimal.or(self.seen_decimal);
        self.has_assumed_point |= known.is_none() && is_usual && point != comma;
        // Of two readings, one with a fraction would be a bad row among integers.
        let is_bad = |plain: &Option<String>| {
            let fraction = plain.as_ref().and_then(|plain| Some(plain.split_once('.')?.1));
            self.column.kind == Kind::Integer
                && fraction.is_some_and(|fraction| fraction.bytes().any(|digit| digit != b'0'))
        };
        let whole =
            (self.expects_point && is_bad(&comma) && point.is_some() && !is_bad(&point)).then_some(Decimal::Point);
        let decimal = known.or(is_usual.then_some(Decimal::Point)).or(whole);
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
        Err(BadInput::new(format!("{} {problem}", shown(text)), advice))
    }

    fn check_rounded(&self, text: &str) -> Checked<()> {
        if self.options.allows_rounded || !numbers::is_rounded(text) {
            return Ok(());
        }
        Err(BadInput::new(
            format!("{} looks like a long number whose last digits a spreadsheet has dropped", shown(text)),
            "format the column as text, enter its values again, and save the file; or take it with --allow-rounded",
        ))
    }
}

/// A number as SQL writes it, or as `telegraft sql --csv` writes infinity.
fn literal(text: &str) -> Option<Value> {
    let is_real = || text.ends_with("inf") || text.contains(['.', 'e', 'E']);
    text.parse().map(Value::Integer).ok().or_else(|| text.parse().ok().filter(|_| is_real()).map(Value::Real))
}

pub(super) fn from_hex(text: &str) -> Option<Vec<u8>> {
    let (pairs, []) = text.as_bytes().as_chunks::<2>() else { return None };
    let digit = |byte: u8| char::from(byte).to_digit(16);
    pairs.iter().map(|[high, low]| u8::try_from(digit(*high)? * 16 + digit(*low)?).ok()).collect()
}
