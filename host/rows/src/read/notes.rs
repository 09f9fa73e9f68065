//! Notes for the user about values that a reader has converted, or may have misread. Each kind of note is reported once
//! for each column.

use std::collections::BTreeMap;

use super::errors::excerpt;

/// What has happened to a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Note {
    /// A text has become a date.
    Date,
    /// A time's offset has got another form.
    Offset,
    /// An empty value in quotes has become NULL.
    Null,
    /// The word NULL has stayed a text.
    NullWord,
    /// An object has become a blob.
    Blob,
    /// SQLite stores a text as a number.
    Number,
    /// A number has lost digits.
    Rounded,
    /// A value between tabs has kept what may be an escape.
    Escape,
}

/// The notes of one column: how often each applies, and the first value.
#[derive(Debug, Default)]
pub(super) struct Notes(BTreeMap<Note, (u64, String)>);

impl Notes {
    pub(super) fn add(&mut self, note: Note, value: &str) {
        self.0.entry(note).or_insert_with(|| (0, excerpt(value))).0 += 1;
    }

    /// The notes for people.
    pub(super) fn texts(&self, column: &str) -> impl Iterator<Item = String> {
        self.0.iter().map(move |(note, (count, first))| {
            let what = match note {
                Note::Date => "became a date like 2024-01-31; --dates COLUMN=keep keeps such texts",
                Note::Offset => "got an offset like +01:00 or Z, the forms that SQLite's functions read",
                Note::Null => "became NULL",
                Note::NullWord => "stayed a text; --null reads it as NULL",
                Note::Blob => "became a blob; a column of the type TEXT would keep the object",
                Note::Number => "became a number, as the column's type has SQLite store it",
                Note::Rounded => "became a real that has other digits; a column of texts would keep them",
                Note::Escape => {
                    "kept its backslashes; --quoting backslash reads them as PostgreSQL and MySQL mean them"
                }
            };
            let more = if *count > 1 { format!(" (and {} more)", count - 1) } else { String::new() };
            format!("in the column {}, {first}{more} {what}", excerpt(column))
        })
    }
}
