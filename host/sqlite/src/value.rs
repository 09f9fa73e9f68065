//! Values, results and errors of a guest's statements.

/// A SQLite value.
#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    /// NULL.
    Null,
    /// A 64-bit integer.
    Integer(i64),
    /// A 64-bit float.
    Real(f64),
    /// A text in UTF-8.
    Text(String),
    /// A blob.
    Blob(Vec<u8>),
}

/// The rows that a statement returned.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Rows {
    /// Names of the columns.
    pub columns: Vec<String>,
    /// The values, row by row.
    pub values: Vec<Value>,
}

/// Why a statement failed, as reported to the guest. The guest may continue with another statement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoreError {
    /// A constraint was violated.
    Constraint(String),
    /// The statement is invalid, or its parameters do not match.
    Invalid(String),
    /// The statement is not available to a module.
    Denied(String),
    /// A value, a row or the statement is too large.
    TooLarge(String),
}

impl StoreError {
    /// The error's text.
    #[must_use]
    pub fn into_message(self) -> String {
        match self {
            Self::Constraint(why) | Self::Invalid(why) | Self::Denied(why) | Self::TooLarge(why) => why,
        }
    }
}
