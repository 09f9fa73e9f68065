//! Reads the rows of JSON Lines. Each object may have other keys, so the rows have values for all columns.

use std::{
    collections::{BTreeSet, HashMap},
    io::{self, Read},
};

use super::{
    cells::{Cell, ColumnReader, from_hex},
    errors::{BadInput, InputResult, ReadError, excerpt},
    json::{self, Json, SyntaxError},
    lines::{Line, Lines, invalid_unicode},
    names::{self, NameMeaning},
    notes::Note,
    options::{Guards, Options},
    row::{FilledColumn, Row},
};
use crate::{
    value::{Column, Kind, Value},
    write::BLOB_IN_TEXTS,
};

pub(super) struct JsonReader<R> {
    lines: Lines<R>,
    columns: Vec<Column>,
    options: Options,
    /// The reader of each column.
    column_readers: Vec<ColumnReader>,
    /// A cache of the meanings of keys. It is bounded, because a file may spell a column's name in any number of ways.
    keys: HashMap<String, NameMeaning>,
    /// The keys whose values were left out.
    left_out: BTreeSet<String>,
}

impl<R: Read> JsonReader<R> {
    pub(super) fn new(lines: Lines<R>, columns: &[Column], options: &Options) -> (Self, Vec<FilledColumn>) {
        let filled = columns.iter().enumerate().filter(|(_, column)| !column.is_generated);
        let filled = filled.map(|(column, _)| FilledColumn { column, place: None });
        let expects_point = true;
        // JSON has no guards.
        let options = &Options { guards: Some(Guards::Keep), ..options.clone() };
        let cells = (0..columns.len()).map(|index| ColumnReader::new(columns, index, options, expects_point)).collect();
        let reader = Self {
            lines,
            columns: columns.to_vec(),
            options: options.clone(),
            column_readers: cells,
            keys: HashMap::new(),
            left_out: BTreeSet::new(),
        };
        (reader, filled.collect())
    }

    /// Reads the next line that is not blank as a row. Returns `None` at the end of the input.
    pub(super) fn next(&mut self) -> Result<Option<Row>, ReadError> {
        while let Some(Line { number, text, is_valid, .. }) = self.lines.next()? {
            let text = text.trim_start_matches('\u{feff}');
            if !is_valid {
                return Err(invalid_unicode().at(number, None, None).into());
            }
            if !text.trim().is_empty() {
                return Ok(Some(self.read_row(number, text)?));
            }
        }
        Ok(None)
    }

    /// Parses the object in a line, matches its keys with the columns, and converts its values.
    fn read_row(&mut self, line: u64, text: &str) -> InputResult<Row> {
        let members =
            json::parse_object(text).map_err(|unexpected| syntax_problem(text, unexpected).at(line, None, None))?;
        let mut given: Vec<Option<Json<'_>>> = self.columns.iter().map(|_| None).collect();
        for (key, value) in members {
            let bad = match self.meaning(&key) {
                NameMeaning::LeftOut => {
                    if self.keys.contains_key(&*key) && !self.left_out.contains(&*key) {
                        self.left_out.insert(key.into_owned());
                    }
                    continue;
                }
                NameMeaning::Unknown => names::unknown_column_error(&self.columns, &key),
                NameMeaning::Column(index) if given[index].replace(value).is_none() => continue,
                NameMeaning::Column(_) => BadInput::new("the object has two values for this column", "remove one"),
            };
            return Err(bad.at(line, None, Some(&key)));
        }
        let filled = self.column_readers.iter_mut().zip(given).filter(|(cells, _)| !cells.column.is_generated);
        let mut values = Vec::new();
        let mut cleared = Vec::new();
        for (cells, given) in filled {
            let is_given = given.is_some();
            let value = member_value(cells, given, &self.options)
                .map_err(|bad| bad.at(line, None, Some(&cells.column.name)))?;
            if is_given && value.is_none() {
                cleared.push(values.len());
            }
            values.push(value);
        }
        Ok(Row { line, values, cleared })
    }

    /// What was left out or changed so far.
    pub(super) fn notes(&self) -> Vec<String> {
        let left_out = self.left_out.iter().map(|key| format!("the key {} is left out", excerpt(key)));
        left_out.chain(self.column_readers.iter().flat_map(|cells| cells.notes.texts(&cells.column.name))).collect()
    }

    /// What a key of an object means for the table's columns. Known keys are cached, because most lines repeat them.
    /// The cache is bounded, so that a file with ever new keys cannot fill the memory.
    fn meaning(&mut self, key: &str) -> NameMeaning {
        if let Some(meaning) = self.keys.get(key) {
            return *meaning;
        }
        let meaning = names::meaning(&self.columns, &self.options, key);
        if meaning != NameMeaning::Unknown && self.keys.len() < self.columns.len() + self.options.renames.len() {
            self.keys.insert(key.to_owned(), meaning);
        }
        meaning
    }
}

impl Options {
    /// A name that these options rename or leave out, and that no object of `json_lines` has as a key. Any object may
    /// be the first with a key, so this reads until it has found all names. `None` too if there is no object.
    ///
    /// # Errors
    ///
    /// If the stream fails.
    pub fn absent_key(&self, json_lines: impl Read) -> io::Result<Option<&str>> {
        let mut absent: Vec<&str> = self.renames.iter().map(|(from, _)| from.as_str()).collect();
        let mut lines = Lines::new(json_lines, self.encoding)?;
        let mut has_object = false;
        while !absent.is_empty()
            && let Some(line) = lines.next()?
        {
            // A bad line is reported when it is read as a row.
            let Ok(members) = json::parse_object(line.text.trim_start_matches('\u{feff}')) else { continue };
            has_object = true;
            absent.retain(|name| !members.iter().any(|(key, _)| names::are_alike(name, key)));
        }
        Ok(if has_object { absent.first().copied() } else { None })
    }
}

/// The problem of a line that cannot be parsed.
fn syntax_problem(text: &str, SyntaxError { expected, at }: SyntaxError) -> Box<BadInput> {
    let rest: String = text.chars().skip(at - 1).take(8).collect();
    if let Some(word) = ["NaN", "Infinity"].into_iter().find(|word| rest.starts_with(word)) {
        let advice =
            r#"write null instead, or {"real":"inf"} for infinity; Python writes neither with allow_nan=False"#;
        return BadInput::new(format!("JSON has no {word}, which is at character {at}"), advice);
    }
    if expected == json::OTHER_HALF {
        let problem =
            format!("a text has only half of a surrogate pair before character {at}, which is not valid Unicode");
        return BadInput::new(problem, "remove that \\u escape; a text was probably cut in the middle of an emoji");
    }
    let problem = format!("this is not a JSON object: expected {expected} at character {at}");
    BadInput::new(
        problem,
        "write one object in each line; `jq -c '.[]'` converts an array of objects, and `jq -c .` indented ones",
    )
}

/// The value of a member; `None` for the column's default.
fn member_value(cells: &mut ColumnReader, given: Option<Json<'_>>, options: &Options) -> InputResult<Option<Value>> {
    let kind = cells.column.kind;
    Ok(Some(match given {
        None if cells.column.has_default || !cells.column.refuses_null => return Ok(None),
        None | Some(Json::Null) => cells.null()?,
        Some(Json::Bool(is_true)) if kind == Kind::Text => Value::Text(is_true.to_string()),
        Some(Json::Bool(is_true)) => Value::Integer(is_true.into()),
        Some(Json::Number(text)) if kind == Kind::Text => Value::Text(text.to_owned()),
        Some(Json::Number(text)) => {
            let value = cells.read_normalized_number(text, text)?;
            cells.check_digits(&value, text)?;
            value
        }
        Some(Json::String(text)) => return cells.read(Cell { text: &text, is_text: true, is_typed: true }),
        Some(Json::Nested(text)) => match tagged_value(text, kind, options.is_exact) {
            Some(_) if kind == Kind::Text && !text.contains(BLOB_IN_TEXTS) => {
                return Err(BadInput::new(
                    format!("{} is ambiguous: it may be a blob, or an object that is stored as a text", excerpt(text)),
                    format!("--exact stores the text; for a blob, name the key {BLOB_IN_TEXTS}"),
                ));
            }
            Some(value) => {
                if cells.column.declared.contains("JSON") && !text.contains(BLOB_IN_TEXTS) {
                    cells.notes.add(if matches!(value, Value::Blob(_)) { Note::Blob } else { Note::Number }, text);
                }
                value
            }
            None if kind.takes_texts() || options.is_exact => Value::Text(text.to_owned()),
            None => {
                let problem = format!("{} is not a number or a date", excerpt(text));
                return Err(BadInput::new(problem, "import objects and arrays into a column of texts"));
            }
        },
    }))
}

/// Reads an object that stands for a value that JSON lacks, such as `{"blob":"0aff"}` or `{"real":"inf"}`. Returns
/// `None` for any other object.
fn tagged_value(text: &str, kind: Kind, is_exact: bool) -> Option<Value> {
    let members = json::parse_object(text).ok()?;
    let [(key, Json::String(text))] = &members[..] else { return None };
    match (&**key, &**text) {
        (BLOB_IN_TEXTS, hex) => from_hex(hex).map(Value::Blob),
        ("blob", hex) if kind != Kind::Text || !is_exact => from_hex(hex).map(Value::Blob),
        _ if kind == Kind::Text => None,
        ("real", "inf") => Some(Value::Real(f64::INFINITY)),
        ("real", "-inf") => Some(Value::Real(f64::NEG_INFINITY)),
        ("text", text) if !kind.takes_texts() => Some(Value::Text(text.to_owned())),
        _ => None,
    }
}
