//! Runs a prepared statement, and again with a longer reach if it meets a longer value.
//!
//! A run never begins on top of a partial one. Each statement that writes has a statement journal, from which SQLite
//! undoes a run that fails. Three kinds of statements need more than that, and get a savepoint too:
//!
//! | statement | why the journal is not enough |
//! |---|---|
//! | DDL | SQLite's copy of the schema in memory may have changed. |
//! | a write with RETURNING | SQLite releases the journal at the first row, but the guest may be unable to take that row. |
//! | a write with the conflict clause FAIL | SQLite keeps its rows, but it may have to run again for the name of its constraint. |

use rusqlite::{Error as SqlError, ErrorCode, Statement, StatementStatus};
use telegraft_ports::MachineFault;

use super::{
    bind::bind,
    context::StatementContext,
    prepare::{PreparedStatement, StatementKind},
    rows::Sink,
    weigh::{insert_probes, measurement, memory_reach, reach_max},
};
use crate::{
    budget::{self, ExceededLimit},
    cost::{
        keys::{KEY_BYTES_MAX, KeyCheck, refuse_new_index},
        meter::STEPS_PER_TICK,
        reach,
    },
    effects::EffectsSavepoint,
    errors::{SqlEnd, fault, is_guest_error},
    frames::{Frames, Measurement, MeasurementMethod},
    policy::Compiling,
    value::{StoreError, Value},
    vdbe::{Instruction, Vdbe, has_kept_changes, new_keys::SortedKeys, probes::STEPS_PER_PROBE},
};

/// SQLite's message for a violated constraint whose text is longer than the reach.
const CONSTRAINT_UNNAMED: &str = "constraint failed";

const BEGIN_SAVEPOINT: &str = "SAVEPOINT _telegraft_statement";
const ROLL_BACK_TO_SAVEPOINT: &str = "ROLLBACK TO _telegraft_statement";
const RELEASE_SAVEPOINT: &str = "RELEASE _telegraft_statement";

/// What must follow a run of the statement.
#[derive(Clone, Copy)]
pub(super) enum NextStep {
    Done,
    /// The call has exceeded its step limit before the statement had the reach that it needs.
    OverSteps,
    /// The statement must begin again with this reach.
    Repeat(i32),
}

/// The result of running a statement.
pub(super) struct RunResult {
    pub(super) next_step: NextStep,
    /// Whether the statement was rolled back to its savepoint, after which SQLite may have discarded the schema.
    pub(super) is_rolled_back: bool,
    pub(super) stepped: StepResult,
    pub(super) before: StateBeforeRun,
}

/// The result of stepping through a statement.
pub(super) struct StepResult {
    /// An error if one of its rows could not be taken, or a key of its new index is too long.
    pub(super) sink_result: Result<(), SqlEnd>,
    /// SQLite's error, if there was one.
    pub(super) error: Option<SqlError>,
    /// Whether SQLite has returned a row.
    has_rows: bool,
    /// Set if it has needed too much memory. Then nothing else counts.
    pub(super) exceeded: Option<ExceededLimit>,
}

impl StepResult {
    /// Refuses the statement for something that it has met on its way. That replaces a later error of the statement, but
    /// not an interrupt or a fault of the host.
    fn refuse(&mut self, why: String) {
        if self.error.as_ref().is_none_or(|error| error.sqlite_error_code().is_some_and(is_guest_error)) {
            self.error = None;
            self.sink_result = Err(SqlEnd::Guest(StoreError::TooLarge(why)));
        }
    }
}

/// The state when a run began.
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
    let has_savepoint = !kind.read_only && (kind.ddl || kind.may_keep_rows || prepared.statement().column_count() > 0);
    if has_savepoint {
        run_as_host(context, BEGIN_SAVEPOINT)?;
    }
    let mut result = loop {
        let before = StateBeforeRun::capture(context);
        let stepped = step_with_journal(context, &mut prepared, sql, params, sink, reach)?;
        let next_step = decide_next_step(context, kind, reach, &stepped)?;
        let is_rolled_back = has_savepoint && needs_savepoint(kind, next_step, &stepped);
        match next_step {
            NextStep::Repeat(longer) if !is_rolled_back => {
                context.policy.effects().roll_back_to(&before.effects);
                reach = longer;
            }
            _ => break RunResult { next_step, is_rolled_back, stepped, before },
        }
    };
    drop(prepared);
    if kind.ddl {
        context.forget_schema();
    }
    if context.has_lost_transaction() {
        result.is_rolled_back = false;
    } else if has_savepoint {
        if result.is_rolled_back {
            run_as_host(context, ROLL_BACK_TO_SAVEPOINT)?;
            context.policy.effects().roll_back_to(&result.before.effects);
        }
        run_as_host(context, RELEASE_SAVEPOINT)?;
    }
    Ok(result)
}

/// Steps through the statement once. If SQLite finds that a write's program has expired, it would compile another one,
/// without a statement journal. The policy refuses that before anything has changed, and the host compiles it instead.
fn step_with_journal<'d>(
    context: &mut StatementContext<'d>,
    prepared: &mut PreparedStatement<'d>,
    sql: &str,
    params: &[Value],
    sink: &mut impl Sink,
    reach: i32,
) -> Result<StepResult, SqlEnd> {
    if let Some(stepped) = step(context, prepared, sql, params, sink, reach)? {
        return Ok(stepped);
    }
    prepared.compile_again(context, sql)?;
    bind(context, prepared, params)?;
    let stepped = step(context, prepared, sql, params, sink, reach)?;
    stepped.ok_or_else(|| SqlEnd::Ended(MachineFault::new("a statement has expired as soon as it was compiled").into()))
}

/// Steps through the statement once, and charges it. Returns `None`, and charges nothing, if it is a write whose
/// program has expired.
fn step<'d>(
    context: &mut StatementContext<'d>,
    prepared: &mut PreparedStatement<'d>,
    sql: &str,
    params: &[Value],
    sink: &mut impl Sink,
    reach: i32,
) -> Result<Option<StepResult>, SqlEnd> {
    let kind = prepared.kind;
    let sorted_keys = if kind.makes_index && reach > KEY_BYTES_MAX {
        insert_probes(context, prepared, sql, params)?;
        Some(context.read_program(sql, SortedKeys::of_program)?)
    } else {
        None
    };
    let memory_reach = memory_reach(context, prepared, reach);
    let measurement = measurement(context, prepared, sql, params, memory_reach)?;
    let is_sampled = measurement.as_ref().map(Measurement::method) == Some(MeasurementMethod::Sampling);
    let meter = &context.policy.call.meter;
    let on_probe = |vdbe: Vdbe<'_>, instruction: Instruction<'_>| {
        // The guest does not pay for the steps that a probe adds.
        meter.add_host_steps(STEPS_PER_PROBE);
        if let Some(keys) = &sorted_keys {
            keys.measure(vdbe, instruction);
        }
    };
    let frames = Frames::new(memory_reach, prepared.reserve.bytes(memory_reach), measurement, &on_probe);
    let reserved = frames.counted_bytes();
    if !context.bound.admits(reserved) {
        let exceeded = Some(ExceededLimit::Bound);
        return Ok(Some(StepResult { sink_result: Ok(()), error: None, has_rows: false, exceeded }));
    }
    // DDL writes no row into an existing index: a table that it creates from a query has none.
    let changes_rows = !kind.read_only && !kind.ddl;
    if changes_rows {
        let keys = context.keys()?;
        let check = (reach > KEY_BYTES_MAX).then(|| KeyCheck::new(context.rules));
        context.policy.effects().set_keys(Some(keys), check);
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
    context.policy.refuse_compiling(changes_rows);
    let (mut stepped, exceeded) = budget::run_within(context.bound, reserved, || {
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
    context.policy.effects().set_keys(None, None);
    if context.policy.allow_compiling() == Compiling::WasRefused {
        return Ok(None);
    }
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
    if let Some(why) = sorted_keys.as_ref().and_then(|keys| refuse_new_index(keys.longest_bytes())) {
        stepped.refuse(why);
    }
    Ok(Some(StepResult { exceeded, ..stepped }))
}

/// Steps the bound statement and passes each row to `sink`, until the rows end, the sink refuses one, or SQLite fails.
/// The result keeps the sink's refusal apart from SQLite's error, and has no `exceeded` yet.
fn take_rows(statement: &mut Statement<'_>, sink: &mut impl Sink) -> StepResult {
    let mut rows = statement.raw_query();
    let mut has_rows = false;
    loop {
        let (taken, failed) = match rows.next() {
            Ok(Some(row)) => {
                has_rows = true;
                match sink.row(row) {
                    Ok(()) => continue,
                    Err(end) => (Err(end), None),
                }
            }
            Ok(None) => (Ok(()), None),
            Err(e) => (Ok(()), Some(e)),
        };
        return StepResult { sink_result: taken, error: failed, has_rows, exceeded: None };
    }
}

/// Decides what follows a run with this reach.
fn decide_next_step(
    context: &mut StatementContext<'_>,
    kind: StatementKind,
    reach: i32,
    stepped: &StepResult,
) -> Result<NextStep, SqlEnd> {
    let Some(error) = &stepped.error else { return Ok(NextStep::Done) };
    if stepped.exceeded.is_some() || (!kind.read_only && context.has_lost_transaction()) {
        return Ok(NextStep::Done);
    }
    let is_too_short = match error {
        error if error.sqlite_error_code() == Some(ErrorCode::TooBig) => true,
        // SQLite leaves out the name of a constraint if the message would exceed the reach. A longer reach gets the
        // name.
        SqlError::SqliteFailure(error, Some(message)) if error.code == ErrorCode::ConstraintViolation => {
            message == CONSTRAINT_UNNAMED && !kind.ddl && reach < message_reach(context)?
        }
        _ => false,
    };
    let reach_max = reach_max(context, kind);
    Ok(if !is_too_short || reach >= reach_max {
        NextStep::Done
    } else if context.steps_left() < 0 {
        NextStep::OverSteps
    } else {
        NextStep::Repeat(reach::next(reach, reach_max))
    })
}

/// A reach that is enough for the message of every constraint.
fn message_reach(context: &mut StatementContext<'_>) -> Result<i32, SqlEnd> {
    // The names in a message may be longer than in the definition, where the table's stands only once.
    let message_bytes = context.schema_size()?.longest_bytes.saturating_mul(2);
    Ok(reach::reach(message_bytes, context.call.value_bytes.min(KEY_BYTES_MAX)))
}

/// Whether a run of a write must leave nothing, and the statement journal has not ensured that.
fn needs_savepoint(kind: StatementKind, next_step: NextStep, stepped: &StepResult) -> bool {
    let Some(error) = &stepped.error else { return matches!(stepped.sink_result, Err(SqlEnd::Guest(_))) };
    kind.ddl || stepped.has_rows || (has_kept_changes(error) && matches!(next_step, NextStep::Repeat(_)))
}

fn run_as_host(context: &StatementContext<'_>, sql: &str) -> Result<(), SqlEnd> {
    let done = context.policy.as_host(|| context.conn.prepare_cached(sql)?.raw_execute());
    done.map(drop).map_err(|e| SqlEnd::Ended(fault("a statement's savepoint failed", e).into()))
}
