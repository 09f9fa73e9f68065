//! Chooses the first reach of a statement, refuses DDL that no reach suffices for, and decides whether memory is measured.

use super::{
    context::Context,
    ddl::{QUOTED_BYTES, name_bytes, refuse_alteration, refuse_index},
    prepare::Prepared,
};
use crate::{
    budget::Programs,
    cost::{
        compiling::longest_token,
        keys::KEY_BYTES_MAX,
        reach::{self, REACH_MIN},
    },
    errors::SqlEnd,
    frames::Measurement,
    value::{StoreError, Value},
};

/// Parameters are taken for a batch if together they are longer than so many of the longest one. Decides results.
const BATCH_PARAMETERS: usize = 64;

/// The first reach of a statement: at least `least`, unless it is DDL. `definition_bytes` is the length of the longest
/// definition in the schema. Also tells the statement's reserve how long the parameters are.
pub(super) fn weigh(
    context: &mut Context<'_>,
    prepared: &mut Prepared<'_>,
    sql: &str,
    params: &[Value],
    definition_bytes: usize,
    least: i32,
) -> Result<i32, SqlEnd> {
    let kind = prepared.kind;
    let passed = params.iter().map(bytes).sum::<usize>();
    let reserve = prepared.reserve;
    if reserve.is_large() {
        context.read_program(sql, |program| prepared.reserve.narrow(program, &lengths(params)))?;
    }
    if !kind.ddl {
        let written = context.definitions()?.longest_token().max(literal(sql));
        let reach_for = |bytes: usize| reach::reach(written.max(bytes), context.call.value_bytes).max(least);
        // All parameters may become one row. But those of a large batch do not, and their sum would use up its memory.
        let longest = params.iter().map(bytes).max().unwrap_or(0);
        let is_batch = !context.bound.admits(2 * reserve.bytes(reach_for(passed)))
            || (reserve.has_subprograms() && passed > longest * BATCH_PARAMETERS);
        return Ok(reach_for(if is_batch { longest } else { passed }));
    }
    let restart_reach = context.call.restart_reach.unwrap_or(REACH_MIN);
    let reach = if kind.makes_index {
        if let Some(why) = refuse_index(definition_bytes, sql) {
            return Err(SqlEnd::Guest(StoreError::TooLarge(why)));
        }
        reach::reach(definition_bytes.max(name_bytes(sql)), KEY_BYTES_MAX).max(restart_reach).min(KEY_BYTES_MAX)
    } else {
        // SQLite writes definitions again, with quotes, and they may become longer.
        let written = (definition_bytes + sql.len().max(passed)).saturating_mul(2).saturating_add(QUOTED_BYTES);
        reach::reach(written, context.call.value_bytes).max(restart_reach)
    };
    if context.policy.alters() {
        if let Some(why) = refuse_alteration(context, definition_bytes, sql)? {
            return Err(SqlEnd::Guest(StoreError::TooLarge(why)));
        }
        context.check_steps()?;
    }
    Ok(reach)
}

/// The measurement for a run with this reach; `None` if the estimate of the statement's memory counts alone.
pub(super) fn measurement(
    context: &Context<'_>,
    prepared: &Prepared<'_>,
    sql: &str,
    params: &[Value],
    reach: i32,
) -> Result<Option<Measurement>, SqlEnd> {
    let Some(bound_bytes) = context.bound.bytes else { return Ok(None) };
    // DDL and the check of foreign keys run statements of SQLite's own, whose steps would move the readings.
    let has_inner_statements = prepared.kind.ddl || context.policy.checks_keys();
    if context.bound.programs != Programs::Measured || has_inner_statements {
        return Ok(None);
    }
    let Some(mut measurement) = Measurement::new(prepared.reserve, reach, bound_bytes) else { return Ok(None) };
    if measurement.has_large_program() {
        context.read_program(sql, |program| measurement.outline_own_program(program, &lengths(params)))?;
    }
    Ok(Some(measurement))
}

/// The lengths of parameters, in bytes.
fn lengths(params: &[Value]) -> Vec<i64> {
    params.iter().map(|param| (bytes(param) as u64).cast_signed()).collect()
}

/// Maximum length of the statement's literals, in bytes.
fn literal(sql: &str) -> usize {
    // Do not search the text if it is too short to matter.
    let is_short = usize::try_from(REACH_MIN).is_ok_and(|min| sql.len() <= min);
    if is_short { sql.len() } else { longest_token(sql) }
}

/// The length of a parameter, in bytes.
fn bytes(param: &Value) -> usize {
    match param {
        Value::Text(text) => text.len(),
        Value::Blob(blob) => blob.len(),
        _ => 8,
    }
}
