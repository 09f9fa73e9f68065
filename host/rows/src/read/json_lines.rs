//! Reads the rows of JSON Lines. Each object may have other keys, so the rows have values for all columns.

use std::{collections::HashMap, io::Read};

use super::{
    bad::{BadInput, Checked, ReadError, shown},
    cells::{Cell, Cells, from_hex},
    json::{self, Json, Unexpected},
    lines::{Line, Lines, not_valid},
    names::{self, Meaning},
    options::Options,
    row::{Filled, Row},
};
use crate::value::{Column, Kind, Value};

pub(super) struct JsonReader<R> {
    lines: Lines<R>,
    columns: Vec<Column>,
    options: Options,
    /// The reader of each column.
    cells: Vec<Cells>,
    /// The meanings of some keys that were seen.
    keys: HashMap<String, Meaning>,
}

impl<R: Read> JsonReader<R> {
    pub(super) fn new(lines: Lines<R>, columns: &[Column], options: &Options) -> (Self, Vec<Filled>) {
        let filled = columns.iter().enumerate().filter(|(_, column)| !column.is_generated);
        let filled = filled.map(|(column, _)| Filled { column, place: None });
        let cells = (0..columns.len()).map(|index| Cells::new(columns, index, options, true)).collect();
        let reader = Self { lines, columns: columns.to_vec(), options: options.clone(), cells, keys: HashMap::new() };
        (reader, filled.collect())
    }

    pub(super) fn next(&mut self) -> Result<Option<Row>, ReadError> {
        while let Some(Line { number, text, is_valid, .. }) = self.lines.next()? {
            let text = text.trim_start_matches('\u{feff}');
            if !is_valid {
                return Err(not_valid().at(number, None, None).into());
            }
            if !text.trim().is_empty() {
                return Ok(Some(self.row(number, text)?));
            }
        }
        Ok(None)
    }

    fn row(&mut self, line: u64, text: &str) -> Checked<Row> {
        let members = json::object(text).map_err(|Unexpected { expected, at }| {
            let problem = format!("this is not a JSON object: expected {expected} at character {at}");
            let advice = "write one object in each line; `jq -c '.[]'` converts an array of objects, and `jq -c .` indented ones";
            BadInput::new(problem, advice).at(line, None, None)
        })?;
        let mut given: Vec<Option<Json<'_>>> = self.columns.iter().map(|_| None).collect();
        for (key, value) in members {
            let bad = match self.meaning(&key) {
                Meaning::LeftOut => continue,
                Meaning::Unknown => names::unknown(&self.columns, &key),
                Meaning::Column(index) if given[index].replace(value).is_none() => continue,
                Meaning::Column(_) => BadInput::new("the object has two values for this column", "remove one"),
            };
            return Err(bad.at(line, None, Some(&key)));
        }
        let filled = self.cells.iter_mut().zip(given).filter(|(cells, _)| !cells.column.is_generated);
        let values = filled.map(|(cells, given)| {
            value(cells, given, &self.options).map_err(|bad| bad.at(line, None, Some(&cells.column.name)))
        });
        Ok(Row { line, values: values.collect::<Checked<_>>()? })
    }

    fn meaning(&mut self, key: &str) -> Meaning {
        if let Some(meaning) = self.keys.get(key) {
            return *meaning;
        }
        let meaning = names::meaning(&self.columns, &self.options, key);
        if meaning != Meaning::Unknown && self.keys.len() < self.columns.len() + self.options.renames.len() {
            self.keys.insert(key.to_owned(), meaning);
        }
        meaning
    }
}

/// The value of a member; `None` for the column's default.
fn value(cells: &mut Cells, given: Option<Json<'_>>, options: &Options) -> Checked<Option<Value>> {
    let kind = cells.column.kind;
    Ok(Some(match given {
        None if cells.column.has_default || !cells.column.refuses_null => return Ok(None),
        None | Some(Json::Null) => cells.null()?,
        Some(Json::Bool(is_true)) if kind == Kind::Text => Value::Text(is_true.to_string()),
        Some(Json::Bool(is_true)) => Value::Integer(is_true.into()),
        Some(Json::Number(text)) if kind == Kind::Text => Value::Text(text.to_owned()),
        Some(Json::Number(text)) => cells.plain_number(text, text)?,
        // JSON has no guards.
        Some(Json::String(text)) if kind.takes_texts() && text.starts_with('\'') => Value::Text(text.into_owned()),
        Some(Json::String(text)) => return cells.read(Cell { text: &text, is_text: true, is_typed: true }),
        Some(Json::Nested(text)) => match marked(text, kind) {
            Some(value) => value,
            None if kind.takes_texts() || options.is_exact => Value::Text(text.to_owned()),
            None => {
                let problem = format!("{} is not a number or a date", shown(text));
                return Err(BadInput::new(problem, "import objects and arrays into a column of texts"));
            }
        },
    }))
}

/// The value of an object that stands for what JSON does not have.
fn marked(text: &str, kind: Kind) -> Option<Value> {
    let members = json::object(text).ok()?;
    let [(key, Json::String(text))] = &members[..] else { return None };
    match (&**key, &**text) {
        ("blob", hex) => from_hex(hex).map(Value::Blob),
        ("real", "inf") => Some(Value::Real(f64::INFINITY)),
        ("real", "-inf") => Some(Value::Real(f64::NEG_INFINITY)),
        ("text", text) if !kind.takes_texts() => Some(Value::Text(text.to_owned())),
        _ => None,
    }
}
