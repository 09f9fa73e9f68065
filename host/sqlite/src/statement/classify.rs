//! Converts SQLite's errors into results of a guest's statement.

use rusqlite::{Error as SqlError, ErrorCode};
use telegraft_ports::Cause;

use super::context::StatementContext;
use crate::{
    errors::{SqlEnd, end_call, fault, is_guest_error},
    functions,
    value::StoreError,
};

/// The error for a text without a statement that can run, such as a comment.
pub(super) fn empty_statement_error() -> StoreError {
    StoreError::Invalid("the statement is empty".to_owned())
}

/// Converts an error of SQLite into the result of the guest's statement. Takes the reason if the statement was refused.
pub(super) fn classify(context: &StatementContext<'_>, error: SqlError) -> SqlEnd {
    if let Some(why) = context.policy.take_denied() {
        return SqlEnd::Guest(StoreError::Denied(why));
    }
    let (code, message) = match &error {
        SqlError::SqliteFailure(e, message) => (e.code, message.clone()),
        SqlError::SqlInputError { error: e, msg, .. } => (e.code, Some(msg.clone())),
        SqlError::Empty => return SqlEnd::Guest(empty_statement_error()),
        SqlError::MultipleStatement => {
            return SqlEnd::Guest(StoreError::Invalid("one statement at a time".to_owned()));
        }
        SqlError::NulError(_) => {
            return SqlEnd::Guest(StoreError::Invalid("the statement contains a NUL".to_owned()));
        }
        _ => return SqlEnd::Ended(fault("a module's statement failed", error).into()),
    };
    let message = message.unwrap_or_else(|| format!("{code:?}"));
    if code == ErrorCode::OperationInterrupted {
        if context.policy.effects().exceeds_data_limit() {
            return context.data_exceeded();
        }
        return context.steps_exceeded();
    }
    if context.has_lost_transaction() && is_guest_error(code) {
        return end_call(Cause::TransactionLost { sqlite: message });
    }
    SqlEnd::Guest(match code {
        ErrorCode::ConstraintViolation => StoreError::Constraint(message),
        ErrorCode::TooBig => StoreError::TooLarge(context.value_too_long_message()),
        ErrorCode::AuthorizationForStatementDenied => StoreError::Denied(message),
        // On a writing connection this error comes from the file system.
        ErrorCode::ReadOnly if !context.writable => StoreError::Denied(message),
        code if is_guest_error(code) => match functions::refusal_for_message(&message) {
            Some(why) => StoreError::Denied(why),
            None => StoreError::Invalid(message),
        },
        _ => return SqlEnd::Ended(fault("a module's statement failed", error).into()),
    })
}
