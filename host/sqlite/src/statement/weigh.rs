//! Chooses the first reach of a statement, refuses DDL that no reach suffices for, and decides whether memory is
//! measured.

use super::{
    bind::bind,
    context::StatementContext,
    ddl::{QUOTED_BYTES, index_lookup_bytes, refuse_alteration, refuse_index},
    prepare::{PreparedStatement, StatementKind},
};
use crate::{
    budget::ProgramAccounting,
    cost::{keys::KEY_BYTES_MAX, reach},
    errors::SqlEnd,
    footprint::SHORT_BYTES_MAX,
    frames::{Measurement, MeasurementMethod},
    value::{StoreError, Value},
    vdbe::probes,
};
use telegraft_ports::MachineFault;

/// Parameters are taken for a batch if together they are longer than so many of the longest one. Decides results.
const BATCH_PARAMETERS: usize = 64;

/// The first reach of a statement: at least `reach_min`. `definition_bytes` is the length of the longest definition in
/// the schema. Also tells the statement's reserve how long the parameters are.
pub(super) fn choose_first_reach(
    context: &mut StatementContext<'_>,
    prepared: &mut PreparedStatement<'_>,
    sql: &str,
    params: &[Value],
    definition_bytes: usize,
    reach_min: i32,
) -> Result<i32, SqlEnd> {
    let kind = prepared.kind;
    let parameter_bytes = params.iter().map(parameter_length).sum::<usize>();
    let reserve = prepared.reserve;
    if reserve.is_large() {
        context.read_program(sql, |program| prepared.reserve.narrow(program, &lengths(params)))?;
    }
    if !kind.ddl {
        let text_bytes = context.definitions()?.longest_token().max(prepared.literal_bytes_max);
        let reach_for = |bytes: usize| reach::reach(text_bytes.max(bytes), context.call.value_bytes).max(reach_min);
        // All parameters may become one row, so the reach normally covers their sum. The parameters of a large batch
        // become many rows, and a reach for their sum would make its estimate of memory far too high, so there the
        // longest one decides.
        let longest = params.iter().map(parameter_length).max().unwrap_or(0);
        let is_batch = !context.bound.admits(2 * reserve.bytes(reach_for(parameter_bytes)))
            || (reserve.has_subprograms() && parameter_bytes > longest * BATCH_PARAMETERS);
        return Ok(reach_for(if is_batch { longest } else { parameter_bytes }));
    }
    let ddl_reach = context.call.ddl_reach;
    let reach = if kind.makes_index {
        if let Some(why) = refuse_index(context.rules, definition_bytes, sql) {
            return Err(SqlEnd::Guest(StoreError::TooLarge(why)));
        }
        // Most indexes read only short columns, whatever earlier DDL has met.
        let text_bytes = definition_bytes.max(index_lookup_bytes(sql));
        reach::reach(text_bytes, reach_max(context, kind)).max(ddl_reach.min(KEY_BYTES_MAX)).max(reach_min)
    } else {
        // SQLite writes definitions again, with quotes, and they may become longer.
        let text_bytes =
            (definition_bytes + sql.len().max(parameter_bytes)).saturating_mul(2).saturating_add(QUOTED_BYTES);
        reach::reach(text_bytes, context.call.value_bytes).max(ddl_reach)
    };
    if context.policy.is_alter_table() {
        if let Some(why) = refuse_alteration(context, definition_bytes, sql)? {
            return Err(SqlEnd::Guest(StoreError::TooLarge(why)));
        }
        context.check_steps()?;
    }
    Ok(reach)
}

/// The longest reach that a statement may get.
pub(super) fn reach_max(context: &StatementContext<'_>, kind: StatementKind) -> i32 {
    if kind.makes_index && context.rules.indexes_only_short_values { KEY_BYTES_MAX } else { context.call.value_bytes }
}

/// The reach by which the memory of a run with this reach is counted.
///
/// A search or a snippet [loads a column beyond the reach](telegraft_guest_text::LIFT), and its register keeps the
/// value. So such a statement counts as if its values could fill the largest short block. The release 0.5.0 did not do
/// that, and a replay of its entries must not either.
pub(super) fn memory_reach(context: &StatementContext<'_>, prepared: &PreparedStatement<'_>, reach: i32) -> i32 {
    if context.bound.programs == ProgramAccounting::Measured && prepared.reserve.loads_beyond_reach() {
        i32::try_from(SHORT_BYTES_MAX).unwrap_or(i32::MAX).max(reach)
    } else {
        reach
    }
}

/// The measurement for a run with this [`memory_reach`]; `None` if the estimate of the statement's memory counts alone.
/// Inserts probes into the statement if the measurement needs them.
pub(super) fn measurement<'d>(
    context: &mut StatementContext<'d>,
    prepared: &mut PreparedStatement<'d>,
    sql: &str,
    params: &[Value],
    reach: i32,
) -> Result<Option<Measurement>, SqlEnd> {
    let Some(bound_bytes) = context.bound.bytes else { return Ok(None) };
    // The check of foreign keys runs a statement of SQLite's own, whose steps would move the readings.
    if context.bound.programs != ProgramAccounting::Measured || context.policy.checks_keys() {
        return Ok(None);
    }
    let reserve = prepared.reserve;
    // Probes stay in the statement when it runs again with a longer reach.
    if !prepared.has_probes {
        match MeasurementMethod::choose(reserve, reach, bound_bytes, prepared.kind.ddl) {
            None => return Ok(None),
            Some(MeasurementMethod::Sampling) => {
                return Ok(Some(Measurement::by_sampling(reserve, reach, bound_bytes)));
            }
            Some(MeasurementMethod::Probes) => insert_probes(context, prepared, sql, params)?,
        }
    }
    context.read_program(sql, |program| Some(Measurement::by_probes(program, reserve, reach, bound_bytes)))
}

/// Inserts probes into the statement's compiled program. The statement is first taken out of the cache; if that
/// compiles it again, `params` are bound again.
pub(super) fn insert_probes<'d>(
    context: &mut StatementContext<'d>,
    prepared: &mut PreparedStatement<'d>,
    sql: &str,
    params: &[Value],
) -> Result<(), SqlEnd> {
    let is_compiled_again = prepared.take_out_of_cache(context, sql)?;
    if is_compiled_again {
        bind(context, prepared, params)?;
    }
    if probes::insert(context.conn, sql).is_none() {
        return Err(SqlEnd::Ended(MachineFault::new("cannot insert probes into a statement").into()));
    }
    prepared.has_probes = true;
    Ok(())
}

/// The lengths of parameters, in bytes.
fn lengths(params: &[Value]) -> Vec<i64> {
    params.iter().map(|param| (parameter_length(param) as u64).cast_signed()).collect()
}

/// The length of a parameter, in bytes.
fn parameter_length(param: &Value) -> usize {
    match param {
        Value::Text(text) => text.len(),
        Value::Blob(blob) => blob.len(),
        _ => 8,
    }
}
