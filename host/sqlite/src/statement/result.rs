//! Decides the result of a statement that has run.

use rusqlite::Error as SqlError;
use telegraft_ports::Cause;

use super::{
    classify::classify,
    context::StatementContext,
    ddl::DdlTableSizes,
    prepare::StatementKind,
    run::{StateBeforeRun, StepResult},
};
use crate::{
    cost::keys::KEY_BYTES_MAX,
    errors::{SqlEnd, end_call},
    value::StoreError,
    vdbe::has_kept_changes,
};

/// The number of rows that the statement changed, or why its result does not count. `resized` are the tables that it
/// creates, drops or alters, if it is DDL.
pub(super) fn decide_result(
    context: &mut StatementContext<'_>,
    kind: StatementKind,
    stepped: StepResult,
    before: &StateBeforeRun,
    resized: Option<DdlTableSizes>,
) -> Result<u64, SqlEnd> {
    if let Some(exceeded) = stepped.exceeded {
        // What the statement has noted depends on where it has ended, so it is discarded, and not left for the next
        // statement.
        let _ =
            (context.policy.took_rowid_max(), context.policy.effects().take_long_key(), context.policy.take_denied());
        return Err(context.memory_exceeded(exceeded));
    }
    if context.policy.took_rowid_max() {
        return Err(end_call(Cause::RowIdMax));
    }
    if let Some(key) = context.policy.effects().take_long_key() {
        return Err(end_call(Cause::KeyTooLong(key)));
    }
    if context.policy.call.meter.is_exhausted() {
        return Err(context.steps_exceeded());
    }
    if let Some(error) = stepped.error {
        return Err(failure(context, kind, before, error));
    }
    if let Some(resized) = resized
        && stepped.sink_result.is_ok()
    {
        resized.account(context)?;
    }
    if context.policy.effects().exceeds_data_limit() {
        return Err(context.data_exceeded());
    }
    context.check_steps()?;
    stepped.sink_result?;
    // Statements that count no rows (DDL, REINDEX) leave SQLite's count of the previous statement.
    let counted = !kind.ddl && context.conn.total_changes() != before.changes;
    Ok(if counted { context.conn.changes() } else { 0 })
}

/// Converts SQLite's error into the statement's result. If SQLite has rolled back the statement, also undoes the growth
/// of the data.
fn failure(context: &StatementContext<'_>, kind: StatementKind, before: &StateBeforeRun, error: SqlError) -> SqlEnd {
    let is_undone = !has_kept_changes(&error);
    let end = match classify(context, error) {
        SqlEnd::Guest(StoreError::TooLarge(_)) if kind.makes_index && context.rules.indexes_only_short_values => {
            let why =
                format!("a key of the index, or a value that it is made from, has more than {KEY_BYTES_MAX} bytes");
            SqlEnd::Guest(StoreError::TooLarge(why))
        }
        end => end,
    };
    let effects = context.policy.effects();
    effects.unlist(&before.effects, is_undone);
    if is_undone {
        effects.set_growth_bytes(before.growth_bytes);
    }
    end
}
