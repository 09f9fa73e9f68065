//! What a statement and a call can return, in a machine and in plain SQLite.

use std::fmt;

use telegraft_machine::{Rows, Value};
use telegraft_ports::{Cause, cause::Limit};
use telegraft_sqlite::StoreError;

/// A description shows so many bytes of a long value.
const SHOWN_BYTES: usize = 24;

/// The answer to each statement of a call, unless the call has ended early.
pub type CallResult = Result<Vec<Answer>, CallEnd>;

/// What the module gets for one statement.
pub enum Answer {
    Changed(u64),
    Rows(Rows),
    Error(StoreError),
}

impl Answer {
    pub fn kind(&self) -> &'static str {
        match self {
            Answer::Changed(0) => "changed nothing",
            Answer::Changed(_) => "changed rows",
            Answer::Rows(rows) if rows.values.is_empty() => "returned nothing",
            Answer::Rows(_) => "returned rows",
            Answer::Error(StoreError::Constraint(_)) => "constraint",
            Answer::Error(StoreError::Invalid(_)) => "invalid",
            Answer::Error(StoreError::Denied(_)) => "denied",
            Answer::Error(StoreError::TooLarge(_)) => "too large",
        }
    }

    /// The host has words of its own for most errors, so only the text of a constraint is compared. It tells which
    /// constraint has failed.
    pub fn agrees_with(&self, other: &Answer) -> bool {
        match (self, other) {
            (Answer::Changed(count), Answer::Changed(other)) => count == other,
            (Answer::Rows(rows), Answer::Rows(other)) => rows == other,
            (Answer::Error(error @ StoreError::Constraint(_)), Answer::Error(other)) => error == other,
            _ => self.kind() == other.kind(),
        }
    }
}

impl fmt::Display for Answer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Answer::Changed(count) => write!(f, "{count} changed"),
            Answer::Rows(rows) => f.write_str(&describe_rows(rows)),
            Answer::Error(error) => write!(f, "{error:?}"),
        }
    }
}

/// Why a call has no reply. Such a write must leave nothing.
#[derive(Debug, PartialEq, Eq)]
pub enum CallEnd {
    ModuleFailure,
    Trap,
    LongKey,
    /// ON CONFLICT ROLLBACK has taken effect.
    TransactionLost,
    /// A foreign key is violated at the end of the write.
    ForeignKey,
    ColumnNotComputable,
    Limit(Limit),
    StatementMemory,
    /// No script should cause this.
    Other,
}

impl From<&Cause> for CallEnd {
    fn from(cause: &Cause) -> CallEnd {
        match cause {
            Cause::Module { .. } => CallEnd::ModuleFailure,
            Cause::Trapped { .. } => CallEnd::Trap,
            Cause::KeyTooLong(_) => CallEnd::LongKey,
            Cause::TransactionLost { .. } => CallEnd::TransactionLost,
            Cause::DeferredForeignKey | Cause::ReferencesLost { .. } | Cause::ReferenceUnusable { .. } => {
                CallEnd::ForeignKey
            }
            Cause::ColumnNotComputable { .. } => CallEnd::ColumnNotComputable,
            Cause::LimitReached { limit, .. } => CallEnd::Limit(*limit),
            Cause::StatementMemory { .. } => CallEnd::StatementMemory,
            _ => CallEnd::Other,
        }
    }
}

pub fn describe_rows(rows: &Rows) -> String {
    let describe_row = |row: &[Value]| row.iter().map(describe_value).collect::<Vec<_>>().join(", ");
    let described: Vec<String> = rows.values.chunks(rows.columns.len().max(1)).map(describe_row).collect();
    format!("{}: ({})", rows.columns.join(", "), described.join("), ("))
}

fn describe_value(value: &Value) -> String {
    let describe_bytes = |bytes: &[u8]| {
        if bytes.len() > SHOWN_BYTES {
            format!("'{}…' [{} bytes]", bytes[..SHOWN_BYTES].escape_ascii(), bytes.len())
        } else {
            format!("'{}'", bytes.escape_ascii())
        }
    };
    match value {
        Value::Null => "NULL".to_owned(),
        Value::Integer(number) => number.to_string(),
        Value::Real(number) => format!("{number:?}"),
        Value::Text(text) => describe_bytes(text.as_bytes()),
        Value::Blob(bytes) => format!("blob {}", describe_bytes(bytes)),
    }
}
