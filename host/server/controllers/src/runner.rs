//! The task of one controller: scans its keys, starts the steps that are due, and acts on how they end.

use std::{
    collections::{BTreeMap, BTreeSet},
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
    time::Duration,
};

use futures::{StreamExt as _, stream::select_all};
use parking_lot::Mutex;
use telegraft_conditions::Subject;
use telegraft_config::settings::format_roughly;
use telegraft_retry::Backoff;
use telegraft_server_base::process::{panics, periodic, simulated::SimulatedConditions};
use tokio::{
    sync::watch,
    time::{Instant, sleep_until},
};

use crate::{
    controller::{Controller, Key as _, Next},
    handover::Handover,
    ownership::Ownership,
    record::{FailureCause, Record, Records},
    schedule::Schedule,
    spec::{Cancellation, Scope, Spec},
    steps::{Outcome, Step, Steps},
};

/// How long a host still reports the failure of a duty that it no longer has. If the cause is the same on all hosts,
/// the next host reports it within this time, so the condition has no gap.
const FORMER_DUTY_REPORTED: Duration = Duration::from_mins(2);
/// Maximum number of failing keys that are logged as warnings. One cause may fail thousands of keys.
const WARNINGS_MAX: usize = 10;

/// Why the task of a controller has woken.
enum Wake<K> {
    Stop,
    StepEnded(Step<K>, Outcome),
    Event,
    Timer,
}

/// The state of one controller's task.
pub(crate) struct Runner<C: Controller> {
    controller: Arc<C>,
    spec: Spec,
    /// `None` for a controller that has started before the host was a member. Only [`Scope::Host`] allows that.
    ownership: Option<Arc<dyn Ownership>>,
    record: Arc<Mutex<Record<C::Key>>>,
    /// The records of all controllers of the host.
    records: Records,
    schedule: Schedule<C::Key>,
    steps: Steps<C::Key>,
    /// The pauses of the keys whose last step has failed.
    backoffs: BTreeMap<C::Key, Backoff>,
    handover: Handover,
    next_scan_at: Option<Instant>,
    /// Until when the failures of a duty are reported that this host no longer has.
    former_duty_reported_until: Option<Instant>,
}

impl<C: Controller> Runner<C> {
    pub(crate) fn new(
        controller: Arc<C>,
        spec: Spec,
        ownership: Option<Arc<dyn Ownership>>,
        record: Arc<Mutex<Record<C::Key>>>,
        records: Records,
    ) -> Self {
        Self {
            controller,
            spec,
            ownership,
            record,
            records,
            schedule: Schedule::default(),
            steps: Steps::default(),
            backoffs: BTreeMap::new(),
            handover: Handover::default(),
            next_scan_at: None,
            former_duty_reported_until: None,
        }
    }

    /// Runs until `stop` is true.
    pub(crate) async fn run(mut self, mut stop: watch::Receiver<bool>) {
        let mut events = select_all(std::mem::take(&mut self.spec.events));
        if let Some(ownership) = &self.ownership
            && self.spec.scope == Scope::Cluster
        {
            events.push(ownership.duty_changes());
        }
        let mut wake = Wake::Event;
        loop {
            match wake {
                Wake::Stop => break,
                Wake::StepEnded(step, outcome) => self.end_step(step, outcome),
                Wake::Event => self.scan(true),
                Wake::Timer => {}
            }
            // The times are checked after every wake, so that a flood of events cannot starve them.
            if self.next_scan_at.is_some_and(|scan_at| scan_at <= Instant::now()) {
                self.scan(false);
            }
            self.check_stalls();
            self.start_due_steps();
            self.pass_on_failing_duty();
            let wake_at = self.next_wake_at();
            wake = tokio::select! {
                biased;
                _ = stop.wait_for(|is_stopped| *is_stopped) => Wake::Stop,
                Some((step, outcome)) = self.steps.next_end() => Wake::StepEnded(step, outcome),
                Some(()) = events.next() => Wake::Event,
                () = sleep_until(wake_at.unwrap_or_else(Instant::now)), if wake_at.is_some() => Wake::Timer,
            };
        }
        if self.spec.cancellation == Cancellation::Never {
            self.steps.detach();
        }
    }

    /// Whether the controller runs on this host now.
    fn is_active(&self) -> bool {
        self.spec.scope != Scope::Cluster || self.ownership.as_ref().is_some_and(|ownership| ownership.has_duties())
    }

    /// Whether the work of a key is this host's now.
    fn owns(&self, key: &C::Key) -> bool {
        if self.spec.scope != Scope::MachineLeader {
            return self.is_active();
        }
        self.ownership.as_ref().zip(key.group()).is_none_or(|(ownership, group)| ownership.leads_machine(group))
    }

    /// Asks the controller for its keys, queues those that are this host's, and forgets the others.
    fn scan(&mut self, is_event: bool) {
        let now = Instant::now();
        let is_active = self.is_active();
        let was_active = std::mem::replace(&mut self.record.lock().status.is_active, is_active);
        if is_active {
            self.former_duty_reported_until = None;
        } else if was_active {
            self.former_duty_reported_until = Some(now + FORMER_DUTY_REPORTED);
        }
        self.former_duty_reported_until.take_if(|until| *until <= now || !self.record.lock().has_failures());

        // A duty that another host has costs nothing here.
        let needs_keys = is_active || self.former_duty_reported_until.is_some();
        let interval = if needs_keys { self.spec.scan_interval } else { None };
        let periodic_at = interval.map(|interval| periodic::next(interval * self.controller.scan_stretch().max(1)));
        self.next_scan_at = periodic_at.into_iter().chain(self.former_duty_reported_until).min();
        let listed =
            if needs_keys { catch_unwind(AssertUnwindSafe(|| self.controller.keys())) } else { Ok(Vec::new()) };
        let mut keys = match listed {
            Ok(keys) => keys,
            Err(panic) => {
                self.next_scan_at = Some(now + self.spec.retry_pause_max);
                return self.add_failure(None, FailureCause::Panic, panics::message(&*panic));
            }
        };

        if is_active {
            keys.retain(|key| self.owns(key));
        }
        let listed: BTreeSet<&C::Key> = keys.iter().collect();
        let is_running = |key: &C::Key| is_active && self.steps.running.iter().any(|step| step.key == *key);
        self.record.lock().retain_failures(|key| listed.contains(key) || is_running(key));
        self.backoffs.retain(|key, _| listed.contains(key) || is_running(key));
        for index in 0..self.steps.running.len() {
            let is_owned = self.owns(&self.steps.running[index].key);
            let step = &mut self.steps.running[index];
            step.is_wanted = is_owned && listed.contains(&step.key);
            let must_cancel = match self.spec.cancellation {
                Cancellation::Never => false,
                Cancellation::WhenStalled => !is_owned,
                Cancellation::WhenObsolete => !step.is_wanted,
            };
            if must_cancel {
                step.task.abort();
            }
        }
        self.schedule.scan(if is_active { &keys } else { &[] }, is_event, now);
    }

    fn start_due_steps(&mut self) {
        let now = Instant::now();
        while self.steps.has_free_slot(self.spec.concurrency)
            && let Some(key) = self.schedule.start_due(now)
        {
            // The key may have waited for a long time since its scan.
            if self.owns(&key) {
                self.steps.start(self.controller.clone(), key);
            } else {
                self.schedule.forget(&key);
            }
        }
        self.record.lock().status.running_steps = self.steps.running.len();
    }

    /// Records how a step has ended, and plans the next one of its key.
    fn end_step(&mut self, step: Step<C::Key>, outcome: Outcome) {
        let Step { key, is_wanted, stalled_since, .. } = step;
        let pause = match outcome {
            Outcome::Finished(Next::AtNextScan) => {
                self.add_success(&key);
                None
            }
            Outcome::Finished(Next::After(pause)) => {
                self.add_success(&key);
                Some(pause)
            }
            Outcome::Finished(Next::Postponed(pause)) => Some(pause),
            Outcome::Failed(message) => {
                self.add_failure(Some(&key), FailureCause::Error, message);
                Some(self.next_retry_pause(&key))
            }
            Outcome::Panicked(message) => {
                self.add_failure(Some(&key), FailureCause::Panic, message);
                Some(self.next_retry_pause(&key))
            }
            // The stall was recorded when it was noticed.
            Outcome::Canceled if stalled_since.is_some() => Some(self.next_retry_pause(&key)),
            Outcome::Canceled => None,
        };
        let must_scan = match pause {
            Some(pause) => {
                self.schedule.enqueue(key, Instant::now() + pause);
                false
            }
            None => self.schedule.set_idle(key),
        };
        // A scan forgets the key if it is still not listed.
        if must_scan || !is_wanted {
            self.scan(false);
        }
    }

    fn next_retry_pause(&mut self, key: &C::Key) -> Duration {
        let new_backoff = || Backoff::new(self.spec.retry_pause_first, self.spec.retry_pause_max);
        self.backoffs.entry(key.clone()).or_insert_with(new_backoff).next_pause()
    }

    fn stall_limit(&self) -> Duration {
        SimulatedConditions::stall_limit(self.spec.name).unwrap_or(self.spec.stall_limit)
    }

    /// Reports the steps that have made no progress for too long, and cancels them if the controller allows that.
    fn check_stalls(&mut self) {
        let limit = self.stall_limit();
        let mut stalled_keys = Vec::new();
        for step in &mut self.steps.running {
            let advanced_at = step.progress.advanced_at();
            // A step that cannot be canceled may recover.
            if self.spec.cancellation == Cancellation::Never
                && step.stalled_since.take_if(|stalled_since| *stalled_since < advanced_at).is_some()
            {
                self.record.lock().remove_failure(&Some(step.key.clone()));
            }
            if step.stalled_since.is_none() && advanced_at.elapsed() >= limit {
                step.stalled_since = Some(advanced_at);
                stalled_keys.push(step.key.clone());
                if self.spec.cancellation != Cancellation::Never {
                    step.task.abort();
                }
            }
        }
        for key in stalled_keys {
            let message = format!("a step has made no progress for {}", format_roughly(limit));
            self.add_failure(Some(&key), FailureCause::Stall, message);
        }
    }

    fn pass_on_failing_duty(&mut self) {
        if self.spec.scope != Scope::Cluster {
            return;
        }
        let is_failing = self.is_active() && self.record.lock().status.failing_keys > 0;
        if self.handover.update(is_failing, || self.records.has_working_duty(), Instant::now())
            && let Some(ownership) = &self.ownership
        {
            tracing::warn!(controller = self.spec.name, "this host keeps failing at a duty, and offers it to another");
            ownership.pass_duties_on();
        }
    }

    /// The time for the controller's one timer. `None` if only an event or the end of a step needs the task.
    fn next_wake_at(&self) -> Option<Instant> {
        let due_at = if self.steps.has_free_slot(self.spec.concurrency) { self.schedule.next_due_at() } else { None };
        let watched = self.steps.running.iter().filter(|step| step.stalled_since.is_none());
        let stall_at = watched.map(|step| step.progress.advanced_at()).min().map(|at| at + self.stall_limit());
        [self.next_scan_at, due_at, stall_at, self.handover.due_at()].into_iter().flatten().min()
    }

    fn add_success(&mut self, key: &C::Key) {
        self.backoffs.remove(key);
        let mut record = self.record.lock();
        if let Some(failure) = record.add_success(key)
            && failure.is_condition
            && record.status.failing_keys < WARNINGS_MAX
        {
            tracing::info!("the controller {} works again for {}", self.spec.name, failure.subject);
        }
    }

    /// Records the failure of a key's step, or of the listing if there is no key.
    fn add_failure(&mut self, key: Option<&C::Key>, cause: FailureCause, message: String) {
        tracing::debug!(controller = self.spec.name, ?cause, "a step has failed: {message}");
        let subject = key.and_then(|key| self.subject_of(key)).unwrap_or(Subject::Host);
        let mut record = self.record.lock();
        if let Some(failure) = record.add_failure(key.cloned(), subject, cause, message, self.spec.tolerated_failures)
            && record.status.failing_keys <= WARNINGS_MAX
        {
            tracing::warn!("{}", record.describe(&failure));
        }
    }

    fn subject_of(&self, key: &C::Key) -> Option<Subject> {
        key.subject().or_else(|| Some(Subject::Machine(self.ownership.as_ref()?.machine_name(key.group()?))))
    }
}
