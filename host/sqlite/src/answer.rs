//! The answers of this crate's own SQL functions, and their errors.

use rusqlite::{
    Error as SqlError,
    types::{Assign, ToSql, ValueRef},
};

/// The answer of a replacement function. Text may be any bytes that SQLite accepts as text.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum FunctionResult {
    Null,
    Integer(i64),
    Real(f64),
    Text(Vec<u8>),
    Blob(Vec<u8>),
    /// The argument at this position, unchanged.
    Argument(usize),
}

impl ToSql for FunctionResult {
    fn to_sql(&self, target: Assign<'_>) -> rusqlite::Result<()> {
        match self {
            FunctionResult::Null => target.assign_null(),
            FunctionResult::Integer(i) => target.assign_int(*i),
            FunctionResult::Real(r) => target.assign_real(*r),
            FunctionResult::Text(t) => ValueRef::Text(t).to_sql(target),
            FunctionResult::Blob(b) => target.assign_transient_blob(b),
            FunctionResult::Argument(i) => target.assign_arg(*i),
        }
    }
}

impl From<ValueRef<'_>> for FunctionResult {
    fn from(value: ValueRef<'_>) -> Self {
        match value {
            ValueRef::Null => FunctionResult::Null,
            ValueRef::Integer(i) => FunctionResult::Integer(i),
            ValueRef::Real(r) => FunctionResult::Real(r),
            ValueRef::Text(t) => FunctionResult::Text(t.to_vec()),
            ValueRef::Blob(b) => FunctionResult::Blob(b.to_vec()),
        }
    }
}

/// An error with one of SQLite's codes, and SQLite's text for it.
pub(crate) fn sqlite_error(code: i32) -> SqlError {
    SqlError::SqliteFailure(rusqlite::ffi::Error::new(code), None)
}

/// SQLite's error for a value that exceeds the limit.
pub(crate) fn too_big() -> SqlError {
    sqlite_error(rusqlite::ffi::SQLITE_TOOBIG)
}

/// Gives a function's error with a message the code that SQLite's own functions use. rusqlite would report it as a
/// violated constraint.
pub(crate) fn with_generic_code(error: SqlError) -> SqlError {
    match error {
        SqlError::SqliteFailure(_, None) => error,
        _ => SqlError::SqliteFailure(rusqlite::ffi::Error::new(rusqlite::ffi::SQLITE_ERROR), Some(error.to_string())),
    }
}

/// Converts an error of the private connection into an error of the function. Keeps the original function's message, or
/// only the code if the caller did not cause the error (out of memory, for example).
pub(crate) fn as_function_error(error: SqlError) -> SqlError {
    match error {
        SqlError::SqliteFailure(e, Some(message)) if e.code == rusqlite::ErrorCode::Unknown => {
            SqlError::UserFunctionError(message.into())
        }
        SqlError::SqliteFailure(e, _) => SqlError::SqliteFailure(e, None),
        other => other,
    }
}
