//! The reconcile loop of a deployment: observe the cluster, plan, and carry out the steps, until a fresh plan is empty.
//! After a failure, the loop plans again instead of repeating a step of the old plan. This file decides when a
//! deployment has failed.

use std::time::{Duration, Instant};

use telegraft_project::{AccessSteps, ObservedCluster, Plan, Step};
use telegraft_proto::v1::{
    GetRollout, Project, RevisionProgress, Rollout, revision_progress::State, rollout, rollouts_client::RolloutsClient,
};
use telegraft_retry::Backoff;
use tonic::{Code, Status};

use crate::{
    api::{ClusterApi, LONG_TIMEOUT, READ_TIMEOUT, RETRY_PAUSE, call},
    failures::{failed_progress, is_outdated, is_transient},
};

/// Maximum number of plans that turn out not to be the last one. Needing more means that somebody undoes the steps.
pub(crate) const PLANS_MAX: u32 = 8;
/// Maximum number of finished steps that a progress lists. Every report contains the whole list.
const MADE_LISTED_MAX: usize = 100;
/// Maximum length of each text in that list, in characters.
const MADE_CHARACTERS_MAX: usize = 200;
/// The pauses after transient failures.
const RETRY_PAUSES: Backoff = Backoff::new(RETRY_PAUSE, Duration::from_secs(2));

/// Whoever deploys a revision: the directory's leader, or the command line.
pub trait Driver: Sync {
    /// The cluster.
    fn api(&self) -> &ClusterApi;
    /// Observes the cluster, and plans what is left.
    fn plan(&self, access_steps: AccessSteps) -> impl Future<Output = Result<(ObservedCluster, Plan), Status>> + Send;
    /// Carries out a step, like [`ClusterApi::apply_change`]. `observed` is the state from which the step was planned.
    fn apply_step(
        &self,
        step: Step,
        observed: &ObservedCluster,
    ) -> impl Future<Output = Result<Option<Rollout>, Status>> + Send;
    /// Waits until the rollout with this number may have ended.
    fn await_rollout(&self, number: u64) -> impl Future<Output = ()> + Send;
    /// Receives the progress so far, to store or to show it.
    fn report(&self, progress: &RevisionProgress);
}

/// Continues a deployment from its `progress`, and returns its final progress. The deployment fails when the cluster
/// refuses a step, when transient failures have lasted for `retry_timeout`, or after `PLANS_MAX` plans.
pub async fn reconcile(driver: &impl Driver, progress: RevisionProgress, retry_timeout: Duration) -> RevisionProgress {
    let mut reconciler = Reconciler {
        driver,
        // Rollouts come after all steps that set access.
        access_steps_left: (progress.rollout != 0).then_some(0),
        progress,
        fewest_steps_left: u32::MAX,
        failing_since: None,
        backoff: RETRY_PAUSES,
        step_rolls_back: false,
    };
    let steps_undone = || Status::failed_precondition("the step was made several times, and something else undoes it");
    let mut plans = 0_u32;
    let mut last_error = steps_undone();
    while plans < PLANS_MAX {
        match reconciler.run_round().await {
            Ok(true) => {
                let steps = reconciler.progress.steps_done;
                return RevisionProgress {
                    state: State::Done.into(),
                    steps,
                    steps_done: steps,
                    ..RevisionProgress::default()
                };
            }
            Ok(false) => {
                plans += 1;
                last_error = steps_undone();
            }
            Err(status) => {
                last_error = status;
                if is_outdated(&last_error) {
                    // The host that has answered may be behind.
                    tokio::time::sleep(RETRY_PAUSE * plans).await;
                    plans += 1;
                } else if !is_transient(&last_error)
                    || !reconciler.pause_before_retry(last_error.message(), retry_timeout).await
                {
                    break;
                }
            }
        }
    }
    failed_progress(reconciler.progress, &last_error)
}

/// Separates the target from the text in `RevisionProgress.step`. No name of a machine or prefix contains it.
const TARGET_SEPARATOR: &str = ": ";

/// Formats a step for `RevisionProgress.step`. [`step_target`] reads the target back.
fn describe_step(target: &str, text: &str) -> String {
    format!("{target}{TARGET_SEPARATOR}{text}")
}

/// The machine or prefix of the step that is being made or has failed; empty if there is no such step.
///
/// The directory stores a progress in its replicated state, where the step is one string. The API documents its
/// form, `TARGET: TEXT`.
pub fn step_target(progress: &RevisionProgress) -> &str {
    progress.step.split_once(TARGET_SEPARATOR).map_or("", |(target, _)| target)
}

/// The state of one run of the reconcile loop.
struct Reconciler<'d, D> {
    driver: &'d D,
    progress: RevisionProgress,
    /// Number of steps that set access and are still to be made; `None` until that is known.
    access_steps_left: Option<usize>,
    /// The fewest steps that were ever left. Only getting below this counts as progress.
    fewest_steps_left: u32,
    /// When the first transient failure since the last progress happened.
    failing_since: Option<Instant>,
    backoff: Backoff,
    /// Whether the current step is itself the rollback of a rollout, so that the state "rolled back" means success.
    step_rolls_back: bool,
}

impl<D: Driver> Reconciler<'_, D> {
    /// Makes a plan, and carries out its steps. Returns whether the plan was empty, which means that the deployment is
    /// done.
    async fn run_round(&mut self) -> Result<bool, Status> {
        // First wait for the rollout of an earlier round. A new plan would start it again, even if it has stopped or
        // was canceled meanwhile.
        if self.progress.rollout != 0 {
            self.finish_step().await?;
        }
        let access_steps = if self.access_steps_left == Some(0) { AccessSteps::Made } else { AccessSteps::Pending };
        let (observed, Plan { steps, obstacles, record, resized, .. }) = self.driver.plan(access_steps).await?;
        if !obstacles.is_empty() {
            self.progress.step.clear();
            return Err(Status::failed_precondition(obstacles.join("\n")));
        }
        self.access_steps_left = Some(steps.iter().filter(|step| step.change.sets_access()).count());
        let steps_left = u32::try_from(steps.len()).unwrap_or(u32::MAX);
        // A step may have been made although its reply or its report was lost.
        self.progress.steps = self.progress.steps.max(self.progress.steps_done.saturating_add(steps_left));
        if self.progress.steps - steps_left > self.progress.steps_done {
            self.list_as_made();
        }
        self.progress.steps_done = self.progress.steps - steps_left;
        if steps.is_empty() {
            self.await_replicas(&resized).await?;
            if !has_record(&observed, &record) {
                self.driver.api().set_record(record).await?;
            }
        }
        for step in steps {
            let sets_access = step.change.sets_access();
            self.progress.step = describe_step(&step.target, &step.text);
            self.driver.report(&self.progress);
            if let Some(rollout) = self.driver.apply_step(step, &observed).await? {
                self.progress.rollout = rollout.number;
                self.step_rolls_back = rollout.rolls_back;
                self.progress.why.clear();
                self.driver.report(&self.progress);
            }
            self.access_steps_left = self.access_steps_left.map(|left| left - usize::from(sets_access));
            self.finish_step().await?;
        }
        Ok(steps_left == 0)
    }

    /// Waits until some names and prefixes have their replicas. The step that has asked for these may have been made by
    /// an earlier leader or revision, which did not see the end of it.
    async fn await_replicas(&mut self, resized: &[String]) -> Result<(), Status> {
        for machines in resized {
            self.progress.step = describe_step(machines, "wait for the replicas");
            self.driver.report(&self.progress);
            self.driver.api().resize(machines, 0, LONG_TIMEOUT).await?;
        }
        Ok(())
    }

    /// Waits for the step's rollout, if it has one, and counts the step.
    async fn finish_step(&mut self) -> Result<(), Status> {
        while self.progress.rollout != 0 {
            let number = self.progress.rollout;
            self.driver.await_rollout(number).await;
            let current =
                call!(self.driver.api(), READ_TIMEOUT, RolloutsClient.get(GetRollout { number, with_outcomes: false }));
            if current.as_ref().is_err_and(|status| status.code() == Code::NotFound) {
                // The cluster forgets old rollouts. The next plan shows what this one has left.
                self.progress.rollout = 0;
            }
            let current = current?;
            match current.state() {
                rollout::State::Running => self.failing_since = None,
                rollout::State::Done => self.progress.rollout = 0,
                rollout::State::RolledBack if self.step_rolls_back => self.progress.rollout = 0,
                _ => return Err(unfinished_rollout_error(&current)),
            }
        }
        self.progress.steps_done += 1;
        self.list_as_made();
        self.progress.why.clear();
        let steps_left = self.progress.steps.saturating_sub(self.progress.steps_done);
        if steps_left < self.fewest_steps_left {
            self.fewest_steps_left = steps_left;
            self.failing_since = None;
        }
        Ok(())
    }

    /// Moves the step that was under way to the list of those that were made.
    fn list_as_made(&mut self) {
        let step = std::mem::take(&mut self.progress.step);
        if !step.is_empty() && self.progress.made.len() < MADE_LISTED_MAX {
            self.progress.made.push(step.chars().take(MADE_CHARACTERS_MAX).collect());
        }
    }

    /// Reports a transient failure, and pauses before the next attempt. Returns `false`, without a pause, if such
    /// failures have lasted for `retry_timeout`.
    async fn pause_before_retry(&mut self, why: &str, retry_timeout: Duration) -> bool {
        if self.failing_since.is_none() {
            self.backoff.reset();
        }
        let failing_for = self.failing_since.get_or_insert_with(Instant::now).elapsed();
        if failing_for < retry_timeout {
            self.progress.why = why.to_owned();
            self.driver.report(&self.progress);
            tokio::time::sleep(self.backoff.next_pause()).await;
        }
        failing_for < retry_timeout
    }
}

/// Whether the cluster has this record of a project. The field `revision` is not compared, because the directory sets
/// it.
pub(crate) fn has_record(observed: &ObservedCluster, record: &Project) -> bool {
    let found = observed.projects.iter().find(|one| one.name == record.name);
    found.is_some_and(|found| *record == Project { revision: record.revision, ..found.clone() })
}

/// The failure of a step whose rollout no longer runs, and has not succeeded.
fn unfinished_rollout_error(ended: &Rollout) -> Status {
    let state = match ended.state() {
        rollout::State::Paused => "paused",
        rollout::State::Canceled => "canceled",
        rollout::State::RolledBack => "rolled back",
        _ => "stopped",
    };
    let why = if ended.why.is_empty() { String::new() } else { format!(": {}", ended.why) };
    Status::failed_precondition(format!("rollout {} is {state}{why}", ended.number))
}

#[cfg(test)]
mod tests {
    use std::{
        future::ready,
        sync::atomic::{AtomicUsize, Ordering::Relaxed},
    };

    use telegraft_project::Change;

    use super::*;

    /// A cluster without rollouts, whose plans have one step until that was `tried` as often as `needed`.
    struct ScriptedDriver {
        api: ClusterApi,
        needed: usize,
        tried: AtomicUsize,
        answer: Code,
    }

    impl Driver for ScriptedDriver {
        fn api(&self) -> &ClusterApi {
            &self.api
        }

        async fn plan(&self, _: AccessSteps) -> Result<(ObservedCluster, Plan), Status> {
            let (target, text, details, dry_runs) = Default::default();
            let step = Step { target, text, details, dry_runs, change: Change::Replicas(3) };
            let mut plan = Plan::default();
            plan.steps.extend((self.tried.load(Relaxed) < self.needed).then_some(step));
            Ok((ObservedCluster { projects: vec![Project::default()], ..ObservedCluster::default() }, plan))
        }

        async fn apply_step(&self, _: Step, _: &ObservedCluster) -> Result<Option<Rollout>, Status> {
            self.tried.fetch_add(1, Relaxed);
            if self.answer == Code::Ok { Ok(None) } else { Err(Status::new(self.answer, "why")) }
        }

        async fn await_rollout(&self, _: u64) {}

        fn report(&self, _: &RevisionProgress) {}
    }

    /// How a deployment ends that has waited for a `rollout`, and how often its step was tried.
    async fn deploy_with_script(rollout: u64, needed: usize, answer: Code, retry_timeout: Duration) -> (State, usize) {
        let api = ClusterApi::new(|_| Box::pin(ready(Err(Status::not_found("no such rollout")))));
        let driver = ScriptedDriver { api, needed, tried: AtomicUsize::new(0), answer };
        let end = reconcile(&driver, RevisionProgress { rollout, ..RevisionProgress::default() }, retry_timeout).await;
        (end.state(), driver.tried.into_inner())
    }

    #[tokio::test]
    async fn a_new_plan_follows_a_lost_reply_and_a_forgotten_rollout() {
        assert_eq!(deploy_with_script(0, 1, Code::Unavailable, Duration::MAX).await, (State::Done, 1));
        assert_eq!(deploy_with_script(7, 1, Code::Ok, Duration::ZERO).await, (State::Done, 1));
    }

    #[tokio::test]
    async fn a_step_that_is_refused_unanswered_or_undone_ends_the_deployment() {
        assert_eq!(deploy_with_script(0, usize::MAX, Code::InvalidArgument, Duration::MAX).await, (State::Failed, 1));
        assert_eq!(deploy_with_script(0, usize::MAX, Code::DeadlineExceeded, Duration::ZERO).await, (State::Failed, 1));
        assert_eq!(
            deploy_with_script(0, usize::MAX, Code::Ok, Duration::MAX).await,
            (State::Failed, PLANS_MAX as usize)
        );
    }

    #[test]
    fn the_target_of_a_step_is_read_back_from_its_progress() {
        let progress = RevisionProgress { step: describe_step("shop-*", "set: a, b"), ..RevisionProgress::default() };
        assert_eq!(progress.step, "shop-*: set: a, b");
        assert_eq!(step_target(&progress), "shop-*");
        assert_eq!(step_target(&RevisionProgress::default()), "");
    }
}
