//! The controller of the running rollouts. A rollout has three stages: all hosts compile the module, a few machines try
//! it in dry runs and then activate it, and the rest follow. A rollback has only the last stage. Each step makes one.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use anyhow::Result;
use futures::future::join_all;
use parking_lot::Mutex;
use telegraft_conditions::Subject;
use telegraft_directory::{MachineOutcome, rollout_state_name};
use telegraft_proto::internal::{ReportRollout, RolloutRecord, rollout_record::Stage, rollout_task::Task};
use telegraft_raft::NodeId;
use telegraft_retry::Backoff;
use telegraft_server_controllers::{Controller, Key, Next, Progress, Scope, Spec};
use tokio::time::sleep;

use crate::{
    batches::{REPORT_INTERVAL, RolloutTurn},
    canaries,
    peers::TurnId,
    tasks::{TASK_TIME_MAX, Worker},
};

/// Number of steps at a time: one for each rollout that can be open, and one for its last turn, which may still wait
/// for machines.
const CONCURRENT_TURNS_MAX: usize = 32;
/// A compilation or a dry run shows no progress before it ends, so only one that exceeds its time limit hangs.
const STALL_LIMIT: Duration = TASK_TIME_MAX.saturating_add(Duration::from_mins(1));

/// Drives the running rollouts.
pub struct RolloutDriver {
    worker: Worker,
    /// The turns that this host has begun to drive, and whether all hosts have compiled their modules.
    is_compiled: Mutex<BTreeMap<TurnId, bool>>,
}

impl Key for TurnId {
    fn subject(&self) -> Option<Subject> {
        Some(Subject::Rollout(self.rollout))
    }
}

impl Controller for RolloutDriver {
    type Key = TurnId;

    fn spec(&self) -> Spec {
        Spec::new("rollouts", Scope::Cluster)
            .scan_on_change(self.worker.host.directory.subscribe())
            .concurrency(CONCURRENT_TURNS_MAX)
            .stall_limit(STALL_LIMIT)
            .retry_pause_max(Duration::from_secs(2))
    }

    fn keys(&self) -> Vec<TurnId> {
        let state = self.worker.host.directory.current();
        let running = state.rollouts.values().filter(|rollout| rollout.runs_in(rollout.turn));
        let turns: Vec<TurnId> =
            running.map(|rollout| TurnId { rollout: rollout.number, turn: rollout.turn }).collect();
        self.is_compiled.lock().retain(|id, _| turns.contains(id));
        turns
    }

    async fn reconcile(&self, id: &TurnId, progress: &Progress) -> Result<Next> {
        let turn = RolloutTurn { worker: &self.worker, id: *id, progress };
        let Some(rollout) = turn.record() else { return Ok(Next::AtNextScan) };
        let has_progressed = self.run_stage(&turn, &rollout).await?;
        if let Some(rollout) = turn.host().directory.current().rollouts.get(&id.rollout)
            && !rollout.runs_in(id.turn)
        {
            let state = rollout_state_name(rollout.state());
            tracing::info!(number = id.rollout, state, why = rollout.why, "this host's part of a rollout is over");
        }
        Ok(Next::After(if has_progressed { Duration::ZERO } else { REPORT_INTERVAL }))
    }
}

impl RolloutDriver {
    pub fn new(worker: Worker) -> Self {
        Self { worker, is_compiled: Mutex::default() }
    }

    /// Works on the stage that a rollout needs next. Returns whether that has brought the rollout further.
    async fn run_stage(&self, turn: &RolloutTurn<'_>, rollout: &RolloutRecord) -> Result<bool> {
        let is_compiled = *self.is_compiled.lock().entry(turn.id).or_insert_with(|| {
            tracing::info!(number = rollout.number, "this host drives a rollout");
            false
        });
        let state = turn.host().directory.current();
        let pending = state.machine_outcomes(rollout).filter(|(_, reached)| *reached == MachineOutcome::Pending);
        let pending: Vec<u64> = pending.map(|(machine, _)| machine.group).collect();
        // Without machines, only templates get the module. The calls to their first machine must not wait for a
        // compiler either.
        let needs_code = rollout.back.is_none() && (!pending.is_empty() || rollout.stage() == Stage::Compiling);
        if needs_code && !is_compiled {
            let is_compiled = turn.unless_over(compile(turn)).await.transpose()? == Some(true);
            self.is_compiled.lock().insert(turn.id, is_compiled);
            Ok(is_compiled)
        } else if pending.is_empty() {
            // There are no machines, or the last ones were dropped. Any report has the directory notice that.
            turn.report(ReportRollout::default()).await?;
            Ok(true)
        } else if rollout.stage() == Stage::Rest {
            Ok(!turn.run_tasks(&pending, rollout.at_once.max(1) as usize, Task::Step).await?.is_empty())
        } else {
            run_canaries(turn, rollout, &pending).await
        }
    }
}

/// Has all hosts that are up compile the module. Stops the rollout if one cannot, and returns whether it may go on.
async fn compile(turn: &RolloutTurn<'_>) -> Result<bool> {
    let failures = join_all(turn.worker.hosts().into_iter().map(|id| compile_on(turn, id))).await;
    let Some(stop) = failures.into_iter().flatten().next() else { return Ok(true) };
    turn.report(ReportRollout { stop, ..ReportRollout::default() }).await?;
    Ok(false)
}

/// Returns why a host cannot compile the module. One that does not answer, or whose disk has stalled, compiles it when
/// it applies the first activation.
async fn compile_on(turn: &RolloutTurn<'_>, id: NodeId) -> Option<String> {
    let mut backoff = Backoff::new(REPORT_INTERVAL, Duration::from_secs(1));
    let started_at = Instant::now();
    while !turn.host().is_down_or_stalled(id) && started_at.elapsed() < turn.host().settings.requests.timeout_max {
        if let Ok(reply) = turn.worker.run_on_host(id, turn.id, Task::Compile(true)).await {
            turn.progress.advance();
            return (!reply.refused.is_empty())
                .then(|| format!("host {id} cannot compile the module: {}", reply.refused));
        }
        sleep(backoff.next_pause()).await;
    }
    None
}

/// Tries the module on a few machines, and activates it on those. Returns whether the rest may follow. If all of them
/// have failed and the rollout goes on, others are chosen next.
async fn run_canaries(turn: &RolloutTurn<'_>, rollout: &RolloutRecord, pending: &[u64]) -> Result<bool> {
    let surveyed = turn.worker.survey_all(&rollout.machines).await;
    let module = rollout.module.clone().unwrap_or_default();
    let first = canaries::choose(pending, &surveyed, &module.digest, rollout.pause_after_first);
    if !first.is_empty() {
        if !enter_stage(turn, Stage::Trying, first.clone()).await? {
            return Ok(false);
        }
        let dry_runs = turn.unless_over(turn.run_tasks(&first, 1, Task::DryRun)).await;
        let mut passed = dry_runs.transpose()?.unwrap_or_default();
        // The smallest comes first, because a mistake costs least there.
        passed.reverse();
        if passed.is_empty()
            || !enter_stage(turn, Stage::First, Vec::new()).await?
            || turn.run_tasks(&passed, 1, Task::Step).await?.is_empty()
        {
            return Ok(false);
        }
    }
    enter_stage(turn, Stage::Rest, Vec::new()).await
}

/// Records a new stage, with the machines that are tried `first`. Returns `false` if the turn is over.
async fn enter_stage(turn: &RolloutTurn<'_>, stage: Stage, first: Vec<u64>) -> Result<bool> {
    if turn.record().is_none() {
        return Ok(false);
    }
    turn.report(ReportRollout { stage: stage.into(), first, ..ReportRollout::default() }).await?;
    Ok(true)
}
