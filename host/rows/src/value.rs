//! Formats, values and columns.

/// The format of a file of rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// A header, and a record for each row (RFC 4180).
    Csv,
    /// A JSON object in each line.
    JsonLines,
}

/// A value of SQLite.
#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    /// NULL.
    Null,
    /// A 64-bit integer.
    Integer(i64),
    /// A 64-bit float.
    Real(f64),
    /// A text.
    Text(String),
    /// A blob.
    Blob(Vec<u8>),
}

/// A borrowed [`Value`].
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum ValueRef<'a> {
    /// NULL.
    Null,
    /// A 64-bit integer.
    Integer(i64),
    /// A 64-bit float.
    Real(f64),
    /// A text.
    Text(&'a str),
    /// A blob.
    Blob(&'a [u8]),
}

impl<'a> From<&'a Value> for ValueRef<'a> {
    fn from(value: &'a Value) -> Self {
        match value {
            Value::Null => Self::Null,
            Value::Integer(integer) => Self::Integer(*integer),
            Value::Real(real) => Self::Real(*real),
            Value::Text(text) => Self::Text(text),
            Value::Blob(blob) => Self::Blob(blob),
        }
    }
}

/// What a column is meant to hold.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Kind {
    /// Whole numbers.
    Integer,
    /// Floats.
    Real,
    /// Either of them.
    Numeric,
    /// Dates, with or without a time: as ISO 8601, or as numbers.
    Date,
    /// Texts.
    Text,
    /// Anything.
    #[default]
    Any,
}

impl Kind {
    /// The kind of a column with this declared type. The order is that of SQLite's affinities
    /// (<https://www.sqlite.org/datatype3.html#determination_of_column_affinity>), but an unknown type such as `UUID`
    /// is not taken for a number.
    #[must_use]
    pub fn from_declared_type(declared: &str) -> Self {
        const BY_PART: [(&[&str], Kind); 6] = [
            (&["INT"], Kind::Integer),
            (&["CHAR", "CLOB", "TEXT"], Kind::Text),
            (&["BLOB"], Kind::Any),
            (&["REAL", "FLOA", "DOUB"], Kind::Real),
            (&["DATE", "TIMESTAMP"], Kind::Date),
            (&["NUMERIC", "NUMBER", "DEC", "BOOL", "MONEY"], Kind::Numeric),
        ];
        let declared = declared.to_ascii_uppercase();
        let found = BY_PART.iter().find(|(parts, _)| parts.iter().any(|part| declared.contains(part)));
        found.map_or(Self::Any, |(_, kind)| *kind)
    }

    /// Whether every text is a usual value.
    pub(crate) fn takes_texts(self) -> bool {
        matches!(self, Self::Text | Self::Any)
    }
}

/// A column of the table that rows are read for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Column {
    /// Its name.
    pub name: String,
    /// What it holds.
    pub kind: Kind,
    /// Its declared type, in capitals.
    pub declared: String,
    /// Whether NULL is refused. Not so for a row id, which SQLite then chooses.
    pub refuses_null: bool,
    /// Whether it has a default value.
    pub has_default: bool,
    /// Whether SQLite computes it. A file's values for it are left out.
    pub is_generated: bool,
}

impl Column {
    /// Whether SQLite stores a text as a number if it looks like one. That includes types such as `STRING`, `UUID` and
    /// `JSON`.
    pub(crate) fn converts_texts(&self) -> bool {
        self.kind != Kind::Text && !self.declared.is_empty() && !self.declared.contains("BLOB")
    }

    /// Whether it is meant for blobs.
    pub(crate) fn is_binary(&self) -> bool {
        ["BLOB", "BYTEA", "BINARY"].iter().any(|part| self.declared.contains(part))
    }
}
