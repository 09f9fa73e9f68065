//! Runs a prepared statement: again with a longer reach if it meets a longer value, and within a savepoint of its own
//! if its call was restarted.

use std::ops::ControlFlow;

use rusqlite::{Error as SqlError, ErrorCode, Statement, StatementStatus};

use super::{
    context::StatementContext,
    prepare::{PreparedStatement, StatementKind},
    rows::Sink,
    weigh::{measurement, memory_reach},
};
use crate::{
    budget::{self, ExceededLimit},
    cost::{
        keys::KEY_BYTES_MAX,
        meter::STEPS_PER_TICK,
        reach::{self, REACH_MIN},
    },
    effects::EffectsSavepoint,
    errors::{SqlEnd, fault},
    frames::{Frames, Measurement, MeasurementMethod},
    value::Value,
};

/// SQLite's message for a violated constraint whose text is longer than the reach.
const CONSTRAINT_UNNAMED: &str = "constraint failed";

/// What must follow a run of the statement.
pub(super) enum NextStep {
    Done,
    /// The call has exceeded its step limit before the statement had the reach that it needs.
    OverSteps,
    /// The statement was rolled back, and must begin again with this reach.
    RollBack(i32),
    /// The whole call must be restarted, with this `restart_reach`.
    CallAgain(i32),
    /// The statement was rolled back, because the guest does not get its result.
    Undone,
}

/// The result of running a statement.
pub(super) struct RunResult {
    pub(super) next_step: NextStep,
    pub(super) stepped: StepResult,
    pub(super) before: StateBeforeRun,
}

/// The result of stepping through a statement.
pub(super) struct StepResult {
    /// An error if one of its rows could not be taken.
    pub(super) sink_result: Result<(), SqlEnd>,
    /// SQLite's error, if there was one.
    pub(super) error: Option<SqlError>,
    /// Set if it has needed too much memory. Then nothing else counts.
    pub(super) exceeded: Option<ExceededLimit>,
}

/// The state when the statement began.
pub(super) struct StateBeforeRun {
    /// Number of row changes on the connection.
    pub(super) changes: u64,
    /// Logical bytes that the entry had added to the data.
    pub(super) growth_bytes: i64,
    pub(super) effects: EffectsSavepoint,
}

impl StateBeforeRun {
    fn capture(context: &StatementContext<'_>) -> StateBeforeRun {
        let effects = context.policy.effects();
        StateBeforeRun {
            changes: context.conn.total_changes(),
            growth_bytes: effects.growth_bytes(),
            effects: effects.savepoint(),
        }
    }
}

/// Runs the statement to its end, beginning with this reach, and drops it. It was prepared from `sql`, and has these
/// parameters.
pub(super) fn run<'d>(
    context: &mut StatementContext<'d>,
    mut prepared: PreparedStatement<'d>,
    sql: &str,
    params: &[Value],
    sink: &mut impl Sink,
    mut reach: i32,
) -> Result<RunResult, SqlEnd> {
    let kind = prepared.kind;
    // In a restarted call, each statement that writes gets a savepoint, so that the call never has to restart for it
    // again.
    let has_savepoint = context.call.restart_reach.is_some() && !kind.read_only && !kind.ddl;
    if has_savepoint {
        savepoint(context, "SAVEPOINT")?;
    }
    let before = StateBeforeRun::capture(context);
    // The names in a message may be longer than in the definition, where the table's stands only once.
    let message_bytes = context.schema_size()?.longest_bytes.saturating_mul(2);
    let message_reach = reach::reach(message_bytes, context.call.value_bytes.min(KEY_BYTES_MAX));
    let rules = RetryRules { kind, has_savepoint, message_reach };
    let (stepped, then) = loop {
        let memory_reach = memory_reach(context, &prepared, reach);
        let measurement = measurement(context, &mut prepared, sql, params, memory_reach)?;
        let stepped = step(context, &mut prepared, sink, reach, memory_reach, measurement)?;
        match decide_next_step(context, rules, reach, &before, &stepped) {
            ControlFlow::Continue(longer) => reach = longer,
            ControlFlow::Break(then) => break (stepped, then),
        }
    };
    drop(prepared);
    if kind.ddl {
        context.forget_schema();
    }
    if has_savepoint && !context.conn.is_autocommit() {
        if matches!(then, NextStep::RollBack(_) | NextStep::Undone) {
            savepoint(context, "ROLLBACK TO")?;
            context.policy.effects().roll_back_to(&before.effects);
        }
        savepoint(context, "RELEASE")?;
    }
    Ok(RunResult { next_step: then, stepped, before })
}

/// Steps through the statement once, and charges it.
fn step(
    context: &mut StatementContext<'_>,
    prepared: &mut PreparedStatement<'_>,
    sink: &mut impl Sink,
    reach: i32,
    memory_reach: i32,
    measurement: Option<Measurement>,
) -> Result<StepResult, SqlEnd> {
    let kind = prepared.kind;
    let is_sampled = measurement.as_ref().map(Measurement::method) == Some(MeasurementMethod::Sampling);
    let meter = &context.policy.call.meter;
    let add_host_steps = |steps| meter.add_host_steps(steps);
    let frames = Frames::new(memory_reach, prepared.reserve.bytes(memory_reach), measurement, &add_host_steps);
    let reserved = frames.counted_bytes();
    if !context.bound.admits(reserved) {
        return Ok(StepResult { sink_result: Ok(()), error: None, exceeded: Some(ExceededLimit::Bound) });
    }
    // DDL writes no row into an existing index: a table that it creates from a query has none.
    if !kind.read_only && !kind.ddl {
        let keys = context.keys()?;
        context.policy.effects().set_keys(Some((keys, reach > KEY_BYTES_MAX)));
    }
    let offset = prepared.offset;
    let allowance = if prepared.searches { context.allowance() } else { 0 };
    let has_frames = context.bound.counts_programs() && (kind.ddl || prepared.reserve.has_subprograms());
    let is_traced = has_frames || prepared.has_probes;
    let statement = prepared.statement();
    sink.begin(statement);
    // Steps are counted from here to `end_steps`. The counter is at zero, because it was reset when it was last read.
    let limit = context.limit_values(reach);
    context.policy.begin_steps(context.steps_left(), reach, offset);
    meter.set_allowance(allowance);
    let (stepped, exceeded) = budget::run_within(context.bound, reserved, || {
        let mut run = || take_rows(statement, sink);
        if is_sampled {
            frames.traced(context.conn, || context.policy.while_measuring(context.conn, &|| frames.measure(), run))
        } else if is_traced {
            frames.traced(context.conn, run)
        } else {
            run()
        }
    });
    let charged = context.policy.end_steps();
    drop(limit);
    context.policy.effects().set_keys(None);
    // SQLite's counter wraps around at 32 bits, so the steps of probes are subtracted in the same way.
    #[allow(clippy::cast_possible_truncation, reason = "only the lower 32 bits are wanted")]
    let probe_steps = meter.host_steps() as i32;
    let mut steps = i64::from(statement.reset_status(StatementStatus::VmStep).wrapping_sub(probe_steps));
    // SQLite's own statements within DDL (such as a check of all rows) are counted only by ticks. And its counter has
    // 32 bits, which the migration of a large machine may exceed.
    if kind.ddl || meter.ticked_cost() >= i64::from(i32::MAX) - STEPS_PER_TICK {
        steps = steps.max(meter.ticked_steps());
    }
    context.call.allowance = context.call.allowance.saturating_sub(meter.waived_steps(steps));
    context.charge(meter.cost(steps).saturating_add(charged));
    Ok(StepResult { exceeded, ..stepped })
}

/// Steps the bound statement and passes each row to `sink`, until the rows end, the sink refuses one, or SQLite fails.
/// The result keeps the sink's refusal apart from SQLite's error, and has no `exceeded` yet.
fn take_rows(statement: &mut Statement<'_>, sink: &mut impl Sink) -> StepResult {
    let mut rows = statement.raw_query();
    loop {
        let (taken, failed) = match rows.next() {
            Ok(Some(row)) => match sink.row(row) {
                Ok(()) => continue,
                Err(end) => (Err(end), None),
            },
            Ok(None) => (Ok(()), None),
            Err(e) => (Ok(()), Some(e)),
        };
        return StepResult { sink_result: taken, error: failed, exceeded: None };
    }
}

/// What decides whether and how a statement may run again. It is the same for all its runs.
#[derive(Clone, Copy)]
struct RetryRules {
    kind: StatementKind,
    /// Whether the statement has a savepoint of its own, by which it can be undone.
    has_savepoint: bool,
    /// A reach that is enough for the text of every constraint.
    message_reach: i32,
}

/// Decides what follows a run with this reach. Returns `Continue` with a longer reach if the statement has changed
/// nothing and can simply run again, and otherwise `Break` with what its caller must do.
fn decide_next_step(
    context: &StatementContext<'_>,
    rules: RetryRules,
    reach: i32,
    before: &StateBeforeRun,
    stepped: &StepResult,
) -> ControlFlow<NextStep, i32> {
    let RetryRules { kind, has_savepoint, message_reach } = rules;
    if stepped.exceeded.is_some() {
        return ControlFlow::Break(NextStep::Done);
    }
    if !kind.read_only && matches!(stepped.sink_result, Err(SqlEnd::Guest(_))) {
        // The guest gets an error for a row, so the statement must be undone. But SQLite had made all its changes
        // before it returned the first row, and does not undo them.
        return ControlFlow::Break(if has_savepoint { NextStep::Undone } else { NextStep::CallAgain(REACH_MIN) });
    }
    let too_long = match &stepped.error {
        Some(error) if error.sqlite_error_code() == Some(ErrorCode::TooBig) => true,
        // SQLite leaves out the name of a constraint if the message would exceed the reach. A longer reach gets the
        // name.
        Some(SqlError::SqliteFailure(error, Some(message))) if error.code == ErrorCode::ConstraintViolation => {
            message == CONSTRAINT_UNNAMED && reach < message_reach && !kind.ddl && !context.conn.is_autocommit()
        }
        _ => false,
    };
    let reach_max = if kind.makes_index { KEY_BYTES_MAX } else { context.call.value_bytes };
    if !too_long || reach >= reach_max {
        return ControlFlow::Break(NextStep::Done);
    }
    if context.steps_left() < 0 {
        return ControlFlow::Break(NextStep::OverSteps);
    }
    let longer = reach::next(reach, reach_max);
    if kind.ddl {
        ControlFlow::Break(NextStep::CallAgain(longer))
    } else if has_savepoint {
        ControlFlow::Break(NextStep::RollBack(longer))
    } else if context.policy.effects().savepoint().rows_seen != before.effects.rows_seen {
        ControlFlow::Break(NextStep::CallAgain(REACH_MIN))
    } else {
        ControlFlow::Continue(longer)
    }
}

/// Begins, rolls back to, or releases the savepoint of a statement.
fn savepoint(context: &StatementContext<'_>, what: &str) -> Result<(), SqlEnd> {
    let run = || context.conn.prepare_cached(&format!("{what} _telegraft_statement"))?.raw_execute();
    let done = context.policy.as_host(run);
    done.map(drop).map_err(|e| SqlEnd::Ended(fault("a statement's savepoint failed", e).into()))
}
