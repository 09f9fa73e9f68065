//! Binds the values of a statement's parameters.

use rusqlite::types::Null;

use super::{classify::classify, context::StatementContext, prepare::PreparedStatement};
use crate::{
    errors::SqlEnd,
    value::{StoreError, Value},
};

/// Binds one value to each parameter, within the guest's limit on the length of values.
pub(super) fn bind(
    context: &StatementContext<'_>,
    prepared: &mut PreparedStatement<'_>,
    params: &[Value],
) -> Result<(), SqlEnd> {
    let statement = prepared.statement();
    if statement.parameter_count() != params.len() {
        let message =
            format!("the statement has {} parameters, {} were given", statement.parameter_count(), params.len());
        return Err(SqlEnd::Guest(StoreError::Invalid(message)));
    }
    let _limit = context.limit_values(context.call.value_bytes);
    for (i, param) in params.iter().enumerate() {
        let bound = match param {
            Value::Null => statement.raw_bind_parameter(i + 1, Null),
            Value::Integer(v) => statement.raw_bind_parameter(i + 1, v),
            Value::Real(v) => statement.raw_bind_parameter(i + 1, v),
            Value::Text(v) => statement.raw_bind_parameter(i + 1, v.as_str()),
            Value::Blob(v) => statement.raw_bind_parameter(i + 1, v.as_slice()),
        };
        bound.map_err(|e| classify(context, e))?;
    }
    Ok(())
}
