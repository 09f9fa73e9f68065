//! Drives the running rollouts while this host leads the directory. A rollout has three stages: all hosts compile the
//! module, a few machines try it in dry runs and then activate it, and the rest follow. A rollback has only the last
//! stage.

use std::{collections::BTreeSet, time::Instant};

use futures::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use telegraft_directory::{MachineOutcome, rollout_state_name};
use telegraft_proto::internal::{ReportRollout, RolloutRecord, rollout_record::Stage, rollout_task::Task};
use telegraft_raft::NodeId;
use tokio::time::sleep;

use crate::{
    batches::{POLL_INTERVAL, RolloutTurn},
    canaries,
    peers::TurnId,
    tasks::Worker,
};

/// Runs as long as the host, and sleeps while it has no rollout to drive.
pub async fn drive_rollouts(worker: Worker) {
    let mut states = worker.machines.shared().host.directory.subscribe();
    let mut leadership = worker.machines.directory.replica.group.watch_leadership();
    let mut driven = BTreeSet::new();
    let mut drivers = FuturesUnordered::new();
    loop {
        let state = states.borrow_and_update().clone();
        for rollout in state.rollouts.values() {
            let turn =
                RolloutTurn { worker: worker.clone(), id: TurnId { rollout: rollout.number, turn: rollout.turn } };
            if turn.record().is_some() && driven.insert(turn.id) {
                drivers.push(drive(turn));
            }
        }
        drop(state);
        tokio::select! {
            biased;
            Some(ended) = drivers.next() => driven.retain(|id| *id != ended),
            changed = leadership.changed() => if changed.is_err() { return },
            changed = states.changed() => if changed.is_err() { return },
        }
    }
}

/// Works until the turn is over, or this host no longer leads. Returns the turn's id.
async fn drive(turn: RolloutTurn) -> TurnId {
    let number = turn.id.rollout;
    let mut is_compiled = false;
    tracing::info!(number, "this host drives a rollout");
    while let Some(rollout) = turn.record() {
        let state = turn.host().directory.current();
        let pending = state.machine_outcomes(&rollout).filter(|(_, reached)| *reached == MachineOutcome::Pending);
        let pending: Vec<u64> = pending.map(|(machine, _)| machine.group).collect();
        // Without machines, only templates get the module. The calls to their first machine must not wait for a
        // compiler either.
        let needs_code = rollout.back.is_none() && (!pending.is_empty() || rollout.stage() == Stage::Compiling);
        let has_progressed = if needs_code && !is_compiled {
            is_compiled = turn.unless_over(compile(&turn)).await == Some(true);
            is_compiled
        } else if pending.is_empty() {
            // There are no machines, or the last ones were dropped. Any report has the directory notice that.
            turn.report(ReportRollout::default()).await
        } else if rollout.stage() == Stage::Rest {
            !turn.run_tasks(&pending, rollout.at_once.max(1) as usize, Task::Step).await.is_empty()
        } else {
            run_canaries(&turn, &rollout, &pending).await
        };
        if !has_progressed {
            sleep(POLL_INTERVAL).await;
        }
    }
    if let Some(rollout) = turn.host().directory.current().rollouts.get(&number) {
        tracing::info!(
            number,
            state = rollout_state_name(rollout.state()),
            why = rollout.why,
            "this host's part of a rollout is over"
        );
    }
    turn.id
}

/// Has all hosts that are up compile the module. Stops the rollout if one cannot, and returns whether it may go on.
async fn compile(turn: &RolloutTurn) -> bool {
    let failures = join_all(turn.worker.hosts().into_iter().map(|id| compile_on(turn, id))).await;
    let Some(stop) = failures.into_iter().flatten().next() else { return true };
    turn.report(ReportRollout { stop, ..ReportRollout::default() }).await;
    false
}

/// Returns why a host cannot compile the module. One that does not answer, or whose disk has stalled, compiles it when
/// it applies the first activation.
async fn compile_on(turn: &RolloutTurn, id: NodeId) -> Option<String> {
    let started_at = Instant::now();
    while !turn.host().is_down_or_stalled(id) && started_at.elapsed() < turn.host().settings.requests.timeout_max {
        if let Ok(reply) = turn.worker.run_on_host(id, turn.id, Task::Compile(true)).await {
            return (!reply.refused.is_empty())
                .then(|| format!("host {id} cannot compile the module: {}", reply.refused));
        }
        sleep(POLL_INTERVAL).await;
    }
    None
}

/// Tries the module on a few machines, and activates it on those. Returns whether the rest may follow. If all of them
/// have failed and the rollout goes on, others are chosen next.
async fn run_canaries(turn: &RolloutTurn, rollout: &RolloutRecord, pending: &[u64]) -> bool {
    let enter = async |stage: Stage, first: Vec<u64>| {
        turn.record().is_some()
            && turn.report(ReportRollout { stage: stage.into(), first, ..ReportRollout::default() }).await
    };
    let surveyed = turn.worker.survey_all(&rollout.machines).await;
    let module = rollout.module.clone().unwrap_or_default();
    let first = canaries::choose(pending, &surveyed, &module.digest);
    if !first.is_empty() {
        if !enter(Stage::Trying, first.clone()).await {
            return false;
        }
        let mut passed = turn.unless_over(turn.run_tasks(&first, 1, Task::DryRun)).await.unwrap_or_default();
        // The smallest comes first, because a mistake costs least there.
        passed.reverse();
        if passed.is_empty()
            || !enter(Stage::First, Vec::new()).await
            || turn.run_tasks(&passed, 1, Task::Step).await.is_empty()
        {
            return false;
        }
    }
    enter(Stage::Rest, Vec::new()).await
}
