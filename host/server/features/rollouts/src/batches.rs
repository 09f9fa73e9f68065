//! One turn of a rollout, as its driver works on machines: several at a time, with retries, and with their outcomes
//! reported in batches. An outcome that is lost with its driver costs only another step.
//!
//! A *turn* begins each time that a rollout is started, resumed or rolled back, and ends when it stops running. Tasks
//! name their turn, so that hosts refuse those of an earlier one.

use std::{
    collections::VecDeque,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use futures::{StreamExt as _, stream::FuturesUnordered};
use telegraft_directory::{MachineOutcome, command};
use telegraft_ports::chain;
use telegraft_proto::internal::{
    PendingWorkCounts, ReportRollout, RolloutOutcomes, RolloutRecord, RolloutTaskReply, directory_command::Body,
    rollout_task::Task, taken_step::Outcome,
};
use telegraft_server_controllers::Progress;
use telegraft_server_member::host::state::HostState;
use tokio::time::sleep_until;

use crate::{
    peers::TurnId,
    tasks::{TASK_TIME_MAX, Worker},
};

/// Interval between two reports, and pause before a machine is tried again.
pub const REPORT_INTERVAL: Duration = Duration::from_millis(200);
/// Number of failed attempts before a machine is given up, at least. Others may have kept it waiting.
const ATTEMPTS_MIN: usize = 5;

/// A machine that has no outcome yet.
struct PendingMachine {
    group: u64,
    /// When it may be tried.
    due: Instant,
    /// When its first attempt ended.
    first_tried: Option<Instant>,
    /// How many attempts have failed since it was last busy, and when the first of them did.
    failures: usize,
    failing_since: Option<Instant>,
}

/// The result of one attempt.
enum AttemptOutcome {
    /// The task is done, and the module may have taken over work. A dry run has no outcome to report.
    Passed(MachineOutcome<'static>, Option<PendingWorkCounts>),
    Refused(String),
    /// The machine is applying an entry.
    Busy,
    Failed(String),
    /// The machine was dropped.
    Gone,
}

impl AttemptOutcome {
    /// Interprets a host's reply to a rollout's task for one machine. A reply that is neither busy nor refused and has
    /// no outcome, as that of a dry run, passes and leaves the machine pending.
    fn from_reply(reply: RolloutTaskReply) -> Self {
        let refused = |why: &str| Self::Refused(why.to_owned());
        match reply.taken.map(|taken| taken.outcome()) {
            _ if reply.is_busy => Self::Busy,
            _ if !reply.refused.is_empty() => Self::Refused(reply.refused),
            None => Self::Passed(MachineOutcome::Pending, None),
            Some(Outcome::Activated | Outcome::RolledBack) => Self::Passed(MachineOutcome::Changed, reply.pending_work),
            Some(Outcome::Unchanged) => Self::Passed(MachineOutcome::Unchanged, None),
            Some(Outcome::Covered) => refused("another module was activated after the rollout's: roll that back first"),
            Some(Outcome::Refused) => refused("`telegraft machine history` says why"),
            Some(Outcome::Late) => refused("a later rollout has reached the machine"),
            Some(Outcome::Outdated | Outcome::Unspecified) => Self::Failed("its module keeps changing".to_owned()),
        }
    }
}

/// One turn of a rollout, on the directory's leader.
pub struct RolloutTurn<'a> {
    /// Carries out the tasks.
    pub worker: &'a Worker,
    /// Which turn of which rollout this is.
    pub id: TurnId,
    /// Advances whenever a task or a report ends.
    pub progress: &'a Progress,
}

impl RolloutTurn<'_> {
    /// This host.
    pub fn host(&self) -> &HostState {
        &self.worker.host
    }

    /// The rollout's record, as long as the turn lasts and this host leads.
    pub fn record(&self) -> Option<Arc<RolloutRecord>> {
        let leads = self.worker.directory.replica.group.leads();
        let directory = self.host().directory.current();
        directory.rollouts.get(&self.id.rollout).filter(|rollout| leads && rollout.runs_in(self.id.turn)).cloned()
    }

    /// Waits for `work`, unless the turn ends first.
    pub async fn unless_over<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let TurnId { rollout: number, turn } = self.id;
        let mut states = self.host().directory.subscribe();
        let until_over = async {
            let _ = states.wait_for(|state| !state.rollouts.get(&number).is_some_and(|one| one.runs_in(turn))).await;
        };
        tokio::select! {
            biased;
            () = until_over => None,
            done = work => Some(done),
        }
    }

    /// Has `task` carried out for machines, and reports their outcomes. Begins no further task when the turn is over,
    /// or when too many machines have refused. Returns those that have passed.
    pub async fn run_tasks(&self, groups: &[u64], at_once: usize, task: fn(u64) -> Task) -> Result<Vec<u64>> {
        let started_at = Instant::now();
        let mut refusals_left = self.refusals_allowed();
        let new =
            |&group| PendingMachine { group, due: started_at, first_tried: None, failures: 0, failing_since: None };
        let mut queue = groups.iter().map(new).collect::<VecDeque<_>>();
        let mut under_way = FuturesUnordered::new();
        let mut passed = Vec::new();
        let mut outcomes = RolloutOutcomes::default();
        let mut next_report = started_at + REPORT_INTERVAL;
        loop {
            if refusals_left.is_none() || self.record().is_none() {
                queue.clear();
            }
            while under_way.len() < at_once && queue.front().is_some_and(|next| next.due <= Instant::now()) {
                under_way.extend(queue.pop_front().map(|next| self.attempt(next, task)));
            }
            if under_way.is_empty() && queue.is_empty() {
                break;
            }
            let (machine, attempt) = tokio::select! {
                biased;
                () = sleep_until(next_report.into()) => {
                    // Failing would abandon the tasks that are under way, and the next report has these outcomes too.
                    if let Err(error) = self.report_outcomes(&mut outcomes).await {
                        tracing::debug!(number = self.id.rollout, "{}", chain(&*error));
                    }
                    next_report = Instant::now() + REPORT_INTERVAL;
                    continue;
                }
                Some(ended) = under_way.next() => ended,
            };
            self.progress.advance();
            let group = machine.group;
            match attempt {
                AttemptOutcome::Passed(reached, pending_work) => {
                    reached.add_to(&mut outcomes, group);
                    outcomes.pending_work.extend(pending_work);
                    passed.push(group);
                }
                AttemptOutcome::Refused(why) => {
                    MachineOutcome::Refused(&why).add_to(&mut outcomes, group);
                    refusals_left = refusals_left.and_then(|left| left.checked_sub(1));
                }
                AttemptOutcome::Gone => {}
                AttemptOutcome::Busy | AttemptOutcome::Failed(_) => match self.schedule_retry(machine, attempt) {
                    Ok(machine) => queue.push_back(machine),
                    Err(why) => MachineOutcome::Unavailable(&why).add_to(&mut outcomes, group),
                },
            }
        }
        self.report_outcomes(&mut outcomes).await?;
        Ok(passed)
    }

    /// How many more machines may refuse without stopping the rollout. `None` if too many have refused, or the turn is
    /// over. A rollback has no such limit, so that it returns as many machines as it can.
    fn refusals_allowed(&self) -> Option<u32> {
        let rollout = self.record()?;
        let allowed = if rollout.back.is_some() { u32::MAX } else { rollout.max_failures };
        allowed.checked_sub(self.host().directory.current().tally(&rollout).refused)
    }

    /// Has a host run the rollout's task for one machine, once, and returns `waiting` with the outcome. `task` makes
    /// the task from the machine's group. The outcome is `Gone` if the directory no longer has the machine.
    async fn attempt(&self, waiting: PendingMachine, task: fn(u64) -> Task) -> (PendingMachine, AttemptOutcome) {
        let Some(machine) = self.host().directory.current().machines.get(&waiting.group).cloned() else {
            return (waiting, AttemptOutcome::Gone);
        };
        let reply_future =
            self.worker.run_on_host(self.worker.host_for(&machine, waiting.failures), self.id, task(waiting.group));
        (
            waiting,
            reply_future
                .await
                .map_or_else(|refusal| AttemptOutcome::Failed(refusal.full_message()), AttemptOutcome::from_reply),
        )
    }

    /// Schedules the next attempt after one that has failed or found the machine busy, or says why the machine is given
    /// up. Failures must have lasted for `requests.timeout_max` and [`ATTEMPTS_MIN`] attempts. A machine may be busy
    /// for longer.
    fn schedule_retry(&self, mut waiting: PendingMachine, attempt: AttemptOutcome) -> Result<PendingMachine, String> {
        let now = Instant::now();
        let first_tried = *waiting.first_tried.get_or_insert(now);
        if let AttemptOutcome::Failed(why) = attempt {
            waiting.failures += 1;
            let has_waited =
                now - *waiting.failing_since.get_or_insert(now) >= self.host().settings.requests.timeout_max;
            // An attempt may have failed because the turn is over.
            if has_waited && waiting.failures >= ATTEMPTS_MIN && self.record().is_some() {
                return Err(why);
            }
        } else if now - first_tried > TASK_TIME_MAX {
            return Err("it is still applying an entry, or waits for disk space that others have reserved".to_owned());
        } else {
            waiting.failures = 0;
            waiting.failing_since = None;
        }
        Ok(PendingMachine { due: now + REPORT_INTERVAL, ..waiting })
    }

    /// Reports outcomes, and takes them away if that has succeeded.
    async fn report_outcomes(&self, outcomes: &mut RolloutOutcomes) -> Result<()> {
        if *outcomes != RolloutOutcomes::default() {
            self.report(ReportRollout { outcomes: Some(outcomes.clone()), ..ReportRollout::default() }).await?;
            *outcomes = RolloutOutcomes::default();
        }
        Ok(())
    }

    /// Reports to the directory, and waits until this host has applied the report.
    pub async fn report(&self, report: ReportRollout) -> Result<()> {
        let TurnId { rollout: number, turn } = self.id;
        let directory = &self.worker.directory.replica.writes;
        let report = ReportRollout { number, turn, time_us: self.host().clock.now_us(), ..report };
        let deadline = directory.deadline(None);
        let submitted = directory.submit(command(Body::ReportRollout(report)), deadline).await;
        let (index, _) = submitted.context("the rollout's progress was not recorded")?;
        let is_applied = self.host().directory.wait_until(deadline, |state| state.index >= index).await;
        ensure!(is_applied, "this host's copy of the directory lacks the rollout's progress");
        self.progress.advance();
        Ok(())
    }
}
