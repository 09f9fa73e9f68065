//! Values of SQL as the reports of trials show them.

use rusqlite::types::ValueRef;
use telegraft_ports::truncate_text;
use telegraft_sqlite::Value;

/// Maximum length of a value in a report, in bytes.
const SHOWN_BYTES_MAX: usize = 200;

/// A whole value, like a literal of SQL. Equal numbers have the same text, whether they are integers or not.
pub(super) fn literal(value: &Value) -> String {
    match value {
        Value::Null => "NULL".to_owned(),
        Value::Integer(integer) => integer.to_string(),
        Value::Real(real) => real.to_string(),
        Value::Text(text) => format!("'{}'", text.replace('\'', "''")),
        Value::Blob(blob) => {
            let digits = blob.iter().flat_map(|byte| [byte >> 4, byte & 15]);
            format!("x'{}'", digits.filter_map(|digit| char::from_digit(digit.into(), 16)).collect::<String>())
        }
    }
}

/// The beginning of a value's [literal].
pub(super) fn short_literal(value: ValueRef<'_>) -> String {
    let beginning = |bytes: &[u8]| bytes[..bytes.len().min(SHOWN_BYTES_MAX)].to_vec();
    shortened(&literal(&match value {
        ValueRef::Null => Value::Null,
        ValueRef::Integer(integer) => Value::Integer(integer),
        ValueRef::Real(real) => Value::Real(real),
        ValueRef::Text(text) => Value::Text(String::from_utf8_lossy(&beginning(text)).into_owned()),
        ValueRef::Blob(blob) => Value::Blob(beginning(blob)),
    }))
}

/// The beginning of a long text.
pub(super) fn shortened(text: &str) -> String {
    if text.len() > SHOWN_BYTES_MAX { format!("{}…", truncate_text(text, SHOWN_BYTES_MAX)) } else { text.to_owned() }
}
