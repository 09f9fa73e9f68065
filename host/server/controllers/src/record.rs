//! A controller's successes and failures. Its task writes them, and `telegraft status` and the metrics read them.

use std::{collections::BTreeMap, sync::Arc, time::SystemTime};

use parking_lot::Mutex;
use telegraft_conditions::{Condition, Kind, Subject};

use crate::spec::Scope;

/// How a step has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureCause {
    /// It has returned an error.
    Error,
    /// It has made no progress for too long.
    Stall,
    /// It has panicked, which is a bug.
    Panic,
}

/// The failures of one key since its last success.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// What the key is about.
    pub subject: Subject,
    /// How the last step has failed.
    pub cause: FailureCause,
    /// Why the last step has failed.
    pub message: String,
    /// When the first of these steps has failed.
    pub since: SystemTime,
    /// When the last of these steps has failed.
    pub last_at: SystemTime,
    /// Number of these steps.
    pub count: u32,
    /// Whether the failures are more than the controller tolerates, and so are a condition.
    pub is_condition: bool,
}

/// What operators see of one controller on one host.
#[derive(Clone, Debug)]
pub struct ControllerStatus {
    /// The controller's name.
    pub name: &'static str,
    /// Where it runs.
    pub scope: Scope,
    /// Whether it runs on this host now. That is false for a duty that another host has.
    pub is_active: bool,
    /// Number of its steps that are running.
    pub running_steps: usize,
    /// Number of its steps that have succeeded since the host's start.
    pub succeeded_steps: u64,
    /// Number of its steps that have failed, hung or panicked since the host's start.
    pub failed_steps: u64,
    /// Number of keys whose failures are a condition.
    pub failing_keys: usize,
    /// When a step has last succeeded.
    pub last_success_at: Option<SystemTime>,
    /// The newest failure, even if its key has succeeded since.
    pub last_failure: Option<Failure>,
}

/// The record of one controller.
pub(crate) struct Record<K> {
    pub(crate) status: ControllerStatus,
    kind: &'static Kind,
    /// The key `None` stands for the listing of the keys.
    failures: BTreeMap<Option<K>, Failure>,
}

impl<K: Ord + Clone> Record<K> {
    /// The record of a controller that has made no step. Its failures are conditions of this `kind`.
    pub(crate) fn new(name: &'static str, scope: Scope, kind: &'static Kind) -> Self {
        let status = ControllerStatus {
            name,
            scope,
            is_active: false,
            running_steps: 0,
            succeeded_steps: 0,
            failed_steps: 0,
            failing_keys: 0,
            last_success_at: None,
            last_failure: None,
        };
        Self { status, kind, failures: BTreeMap::new() }
    }

    /// Records a successful step. Returns the failure that it has ended.
    pub(crate) fn add_success(&mut self, key: &K) -> Option<Failure> {
        self.status.succeeded_steps += 1;
        self.status.last_success_at = Some(SystemTime::now());
        self.remove_failure(&Some(key.clone()))
    }

    /// Records a failed step. Returns the key's failure if that has just become a condition.
    pub(crate) fn add_failure(
        &mut self,
        key: Option<K>,
        subject: Subject,
        cause: FailureCause,
        message: String,
        tolerated_count: u32,
    ) -> Option<Failure> {
        let now = SystemTime::now();
        let earlier = self.remove_failure(&key);
        let was_condition = earlier.as_ref().is_some_and(|earlier| earlier.is_condition);
        let since = earlier.as_ref().map_or(now, |earlier| earlier.since);
        let count = earlier.map_or(1, |earlier| earlier.count.saturating_add(1));
        let is_condition = was_condition || cause != FailureCause::Error || count > tolerated_count;
        let failure = Failure { subject, cause, message, since, last_at: now, count, is_condition };
        self.status.failed_steps += 1;
        self.status.failing_keys += usize::from(is_condition);
        self.status.last_failure = Some(failure.clone());
        self.failures.insert(key, failure.clone());
        (is_condition && !was_condition).then_some(failure)
    }

    /// Forgets the failure of a key, and returns it.
    pub(crate) fn remove_failure(&mut self, key: &Option<K>) -> Option<Failure> {
        let failure = self.failures.remove(key)?;
        self.status.failing_keys -= usize::from(failure.is_condition);
        Some(failure)
    }

    /// Forgets the failures of all keys but those that `keeps` accepts.
    pub(crate) fn retain_failures(&mut self, keeps: impl Fn(&K) -> bool) {
        self.failures.retain(|key, _| key.as_ref().is_some_and(&keeps));
        self.status.failing_keys = self.failures.values().filter(|failure| failure.is_condition).count();
    }

    /// Whether the last step of any key has failed.
    pub(crate) fn has_failures(&self) -> bool {
        !self.failures.is_empty()
    }

    /// Says in one line what a failure is.
    pub(crate) fn describe(&self, failure: &Failure) -> String {
        let name = self.status.name;
        let place = match &failure.subject {
            Subject::Host | Subject::Cluster => String::new(),
            subject => format!(" for {subject}"),
        };
        let verb = match failure.cause {
            FailureCause::Error => "fails",
            FailureCause::Stall => "hangs",
            FailureCause::Panic => "has panicked",
        };
        let successor = if self.status.is_active { "" } else { " (another host has taken it over)" };
        format!("the controller {name} {verb}{place}{successor}: {}", failure.message)
    }
}

/// A record, whatever its type of keys.
pub(crate) trait AnyRecord: Send + Sync {
    /// What operators see of the controller.
    fn status(&self) -> ControllerStatus;

    /// The failures that are conditions.
    fn failures(&self) -> Vec<Failure>;

    /// The same as conditions.
    fn conditions(&self) -> Vec<Condition>;
}

impl<K: Ord + Clone + Send> AnyRecord for Mutex<Record<K>> {
    fn status(&self) -> ControllerStatus {
        self.lock().status.clone()
    }

    fn failures(&self) -> Vec<Failure> {
        self.lock().failures.values().filter(|failure| failure.is_condition).cloned().collect()
    }

    fn conditions(&self) -> Vec<Condition> {
        let record = self.lock();
        let failures = record.failures.values().filter(|failure| failure.is_condition);
        let condition = |failure: &Failure| {
            Condition::new(record.kind, failure.subject.clone(), record.describe(failure)).since(failure.since)
        };
        failures.map(condition).collect()
    }
}

/// The records of all controllers of a host, by their names. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct Records(pub(crate) Arc<Mutex<BTreeMap<&'static str, Arc<dyn AnyRecord>>>>);

impl Records {
    /// What operators see of each controller, in the order of the names.
    pub(crate) fn statuses(&self) -> Vec<ControllerStatus> {
        self.0.lock().values().map(|record| record.status()).collect()
    }

    /// Whether a duty that does not fail is in the middle of a step.
    pub(crate) fn has_working_duty(&self) -> bool {
        let is_working = |status: &ControllerStatus| {
            status.scope == Scope::Cluster && status.running_steps > 0 && status.failing_keys == 0
        };
        self.statuses().iter().any(is_working)
    }
}
