//! The steps of rollouts: activations and rollbacks that are safe to repeat, and harmless if they come late.
//!
//! The machine has a row for each recent rollout that has reached it. The highest turn of these rows is a fence: a
//! driver that was deposed cannot undo what a rollback or a later rollout has done. A row also names the rollout's
//! activation, so that exactly this one is rolled back, whether the directory has learned of it or not.
//!
//! One more row is a separate fence, for the settings and limits that revisions change.

use bytes::Bytes;
use prost::Message as _;
use rusqlite::{Connection, OptionalExtension as _, params};
use telegraft_ports::{CallAbort, Cause, MachineFault};
use telegraft_proto::internal::{RevisionTurn, RolloutStep, TakenStep, command::Body, taken_step::Outcome};
use telegraft_raft::Index;

use super::activations::activations;
use crate::{
    core::{
        Core,
        batch::{Batch, MemoryState},
    },
    state::schema::{ROLLOUTS_TABLE, has_rollouts_table, host_sql},
};

/// Number of rollouts whose rows are kept: more than the directory keeps of one prefix.
const ROWS_MAX: i64 = 64;
/// Key of the row for revisions. No rollout has a negative one.
const REVISIONS_ROW: i64 = -1;

/// What the machine knows of one rollout.
#[derive(Clone, Copy, Default)]
struct RolloutRow {
    /// The turn of its last step, and that step's outcome.
    turn: u64,
    outcome: Outcome,
    /// Index of its activation; 0 if it has made none.
    activation: Index,
}

/// What a step is to do.
#[derive(Clone, Copy)]
enum StepPlan {
    /// Only answer with this outcome. The step is late, repeated or outdated.
    Answer(Outcome),
    /// Store this row, which raises the fence, and leave the active module alone.
    Record(RolloutRow),
    /// Activate or roll back, and then store this row.
    Switch(RolloutRow),
}

/// The rollout's step that an entry is, if it is one.
fn step_of(body: &Body) -> Option<&RolloutStep> {
    match body {
        Body::Activate(activate) => activate.step.as_ref(),
        Body::Rollback(rollback) => rollback.step.as_ref(),
        _ => None,
    }
}

impl Core {
    /// Whether the next entry is a step that leaves the active module alone.
    pub(crate) fn is_idle_step(&self, now: &MemoryState, body: &Body) -> Result<bool, MachineFault> {
        let Some(step) = step_of(body) else { return Ok(false) };
        Ok(!matches!(self.plan_step(now, now.meta.applied + 1, step, body)?, StepPlan::Switch(_)))
    }

    /// Applies an activation or a rollback that is a `step`.
    pub(crate) fn apply_rollout_step(
        &mut self,
        batch: &mut Batch,
        step: &RolloutStep,
        body: &Body,
    ) -> Result<Bytes, CallAbort> {
        let index = batch.meta().applied;
        let (row, reply) = match (self.plan_step(batch.state(), index, step, body)?, body) {
            (StepPlan::Answer(outcome), _) => return Ok(step_reply(outcome, &[])),
            (StepPlan::Switch(row), Body::Activate(activate)) => (row, self.activate(batch, index, activate)?),
            (StepPlan::Switch(row), Body::Rollback(rollback)) => (row, self.roll_back(batch, index, rollback)?),
            (StepPlan::Record(row) | StepPlan::Switch(row), _) => (row, Bytes::new()),
        };
        write_row(self.conn()?, step, row)?;
        Ok(step_reply(row.outcome, &reply))
    }

    /// Rejects a revision's change of settings or limits if the machine has applied a later one. Otherwise raises the
    /// fence of revisions to `turn`, even if no value changes.
    pub(crate) fn check_revision_fence(&self, turn: RevisionTurn) -> Result<(), CallAbort> {
        let conn = self.conn()?;
        let changed_rows = host_sql("the turn of a revision", || {
            if !has_rollouts_table(conn)? {
                conn.execute_batch(ROLLOUTS_TABLE)?;
            }
            conn.prepare_cached(
                "INSERT INTO _telegraft_rollouts VALUES (?1, ?2, ?3, 0, 0) \
                 ON CONFLICT DO UPDATE SET origin = ?2, turn = ?3 WHERE origin <> ?2 OR turn <= ?3",
            )?
            .execute([REVISIONS_ROW, turn.origin.cast_signed(), turn.index.cast_signed()])
        })?;
        if changed_rows == 0 { Err(Cause::LateStep.into()) } else { Ok(()) }
    }

    /// If the refused entry is a rollout's step, records that outcome in the rollout's row. A repetition of the step
    /// then gets the answer at once, so a migration that takes longer than its driver waits is not run again.
    pub(super) fn note_refused_step(&self, body: &Body) -> Result<(), MachineFault> {
        let Some(step) = step_of(body) else { return Ok(()) };
        let (fence, stored) = read_fence_and_row(self.conn()?, step)?;
        // An operator may skip any entry, also a late or a repeated step. Such a step must not change the row.
        if step.turn < fence || step.turn == stored.turn {
            return Ok(());
        }
        write_row(self.conn()?, step, RolloutRow { turn: step.turn, outcome: Outcome::Refused, ..stored })
    }

    /// Decides what a rollout's step, the entry `body` at `index`, has to do in the state `now`. Changes nothing.
    fn plan_step(
        &self,
        now: &MemoryState,
        index: Index,
        step: &RolloutStep,
        body: &Body,
    ) -> Result<StepPlan, MachineFault> {
        let (fence, stored) = read_fence_and_row(self.conn()?, step)?;
        let active = now.active.as_ref().map(|active| &active.record);
        if step.turn < fence {
            return Ok(StepPlan::Answer(Outcome::Late));
        }
        if step.turn == stored.turn {
            return Ok(StepPlan::Answer(stored.outcome));
        }
        // The driver has decided on this step when another activation was in effect.
        if step.activated != active.map_or(0, |record| record.activated_index) {
            return Ok(StepPlan::Answer(Outcome::Outdated));
        }
        let is_active = |digest: &[u8]| active.is_some_and(|record| record.digest.0 == digest);
        // The position of the rollout's activation on the stack: 0 if it is the newest, and `None` if the rollout has
        // made none, or it is no longer on the stack.
        let depth = self.activations()?.iter().position(|activation| activation.at == stored.activation);
        let row = |outcome| RolloutRow { turn: step.turn, outcome, ..stored };
        Ok(match body {
            Body::Activate(activate) if !is_active(&activate.digest) => {
                StepPlan::Switch(RolloutRow { activation: index, ..row(Outcome::Activated) })
            }
            // The module is active already, but with another setting of reuse.
            Body::Activate(activate) if active.is_some_and(|record| record.reuse != activate.reuse) => {
                StepPlan::Switch(row(Outcome::Activated))
            }
            // This rollout has activated the module in an earlier turn.
            Body::Activate(_) if depth == Some(0) => StepPlan::Record(row(Outcome::Activated)),
            Body::Rollback(rollback) if depth == Some(0) || (step.of_all && is_active(&rollback.from)) => {
                StepPlan::Switch(row(Outcome::RolledBack))
            }
            // A later activation lies on top of the rollout's, and is left alone.
            Body::Rollback(_) if depth.is_some() => StepPlan::Record(row(Outcome::Covered)),
            Body::Rollback(_) if stored.outcome == Outcome::RolledBack => StepPlan::Record(row(Outcome::RolledBack)),
            _ => StepPlan::Record(row(Outcome::Unchanged)),
        })
    }
}

/// Whether the active module was activated by the rollout of this step.
pub(crate) fn is_activated_by(conn: &Connection, step: &RolloutStep) -> Result<bool, MachineFault> {
    let (_, row) = read_fence_and_row(conn, step)?;
    Ok(activations(conn)?.first().is_some_and(|newest| newest.at == row.activation))
}

/// The reply to a step. It begins with the `reply` of the activation or the rollback, whose fields have other numbers.
fn step_reply(outcome: Outcome, reply: &[u8]) -> Bytes {
    [reply, &TakenStep { outcome: outcome.into() }.encode_to_vec()].concat().into()
}

/// The fence for a step, and the row of its rollout.
fn read_fence_and_row(conn: &Connection, step: &RolloutStep) -> Result<(u64, RolloutRow), MachineFault> {
    host_sql("the rollouts", || {
        if !has_rollouts_table(conn)? {
            return Ok((0, RolloutRow::default()));
        }
        let rollout = step.rollout.cast_signed();
        let origin = step.origin.cast_signed();
        let fence: i64 = conn
            .prepare_cached(
                "SELECT coalesce(max(turn), 0) FROM _telegraft_rollouts WHERE rollout >= 0 AND origin = ?1",
            )?
            .query_row([origin], |row| row.get(0))?;
        let known = conn
            .prepare_cached("SELECT turn, outcome, at FROM _telegraft_rollouts WHERE rollout = ?1 AND origin = ?2")?
            .query_row([rollout, origin], |row| {
                Ok(RolloutRow {
                    turn: row.get::<_, i64>(0)?.cast_unsigned(),
                    outcome: Outcome::try_from(row.get::<_, i64>(1)? as i32).unwrap_or_default(),
                    activation: row.get::<_, i64>(2)?.cast_unsigned(),
                })
            })
            .optional()?;
        Ok((fence.cast_unsigned(), known.unwrap_or_default()))
    })
}

/// Writes the row of a step's rollout, and removes old ones. Those of another origin are from before a recovery of the
/// cluster.
fn write_row(conn: &Connection, step: &RolloutStep, row: RolloutRow) -> Result<(), MachineFault> {
    host_sql("the rollouts", || {
        if !has_rollouts_table(conn)? {
            conn.execute_batch(ROLLOUTS_TABLE)?;
        }
        let [rollout, origin, turn, at] = [step.rollout, step.origin, row.turn, row.activation].map(u64::cast_signed);
        conn.prepare_cached("INSERT OR REPLACE INTO _telegraft_rollouts VALUES (?1, ?2, ?3, ?4, ?5)")?
            .execute(params![rollout, origin, turn, i32::from(row.outcome), at])?;
        conn.prepare_cached(
            "DELETE FROM _telegraft_rollouts WHERE rollout >= 0 AND (origin <> ?1 OR turn <= \
             (SELECT turn FROM _telegraft_rollouts WHERE rollout >= 0 AND origin = ?1 ORDER BY turn DESC LIMIT 1 OFFSET ?2))",
        )?
        .execute([origin, ROWS_MAX])
        .map(drop)
    })
}

/// Removes all rows from a state with which another log begins.
pub(crate) fn forget_all(conn: &Connection) -> Result<(), MachineFault> {
    host_sql("the rollouts", || conn.execute_batch("DROP TABLE IF EXISTS _telegraft_rollouts"))
}
