//! The conditions of the jobs in `follow` that hang or fail. They are computed when somebody asks, so a job needs no
//! timer, and they appear even if `follow` itself is held up.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use telegraft_conditions::{Condition, Subject, kinds::machines::REPLICA_CHANGE_STUCK};
use telegraft_config::settings::format_roughly;
use telegraft_directory::ReplicaAction;
use telegraft_ports::chain;
use telegraft_proto::internal::MachineRecord;
use telegraft_server_base::process::simulated::SimulatedConditions;

use super::replica_jobs::Job;

/// Time after which a job is reported. Only the rebuild of a very large database takes longer without a cause.
const STALL_LIMIT: Duration = Duration::from_secs(60);
/// The name under which a test shortens that time, as it does for a controller.
const SIMULATED_NAME: &str = "replica_jobs";

/// The jobs that are running or have failed, by group.
#[derive(Default)]
pub(super) struct StuckJobs {
    running: Mutex<BTreeMap<u64, RunningJob>>,
    failures: Mutex<BTreeMap<u64, Condition>>,
}

struct RunningJob {
    job: Job,
    /// The directory no longer has the name of a dropped machine.
    subject: Subject,
    started_at: Instant,
}

impl StuckJobs {
    /// Notes that a job has begun.
    pub(super) fn begin(&self, group: u64, job: Job, record: Option<&MachineRecord>) {
        let subject = record.map_or(Subject::Host, |record| Subject::Machine(record.name.clone()));
        self.running.lock().insert(group, RunningJob { job, subject, started_at: Instant::now() });
    }

    /// Notes that a job has ended. If it could not remove its replica, `error` says why.
    pub(super) fn end(&self, group: u64, error: Option<&anyhow::Error>) {
        let Some(RunningJob { subject, .. }) = self.running.lock().remove(&group) else { return };
        let Some(error) = error else { return self.forget_failure(group) };
        let message = format!("a replica that is not needed any more cannot be removed yet: {}", chain(&**error));
        let condition = Condition::new(&REPLICA_CHANGE_STUCK, subject, message.clone());
        if self.failures.lock().insert(group, condition).is_none() {
            tracing::warn!(group, "{message}");
        }
    }

    /// Forgets the failure of a job that is done, or no longer due.
    pub(super) fn forget_failure(&self, group: u64) {
        self.failures.lock().remove(&group);
    }

    /// One condition for each job that has run for too long, or whose last attempt has failed.
    pub(super) fn conditions(&self) -> Vec<Condition> {
        self.conditions_with_limit(SimulatedConditions::stall_limit(SIMULATED_NAME).unwrap_or(STALL_LIMIT))
    }

    fn conditions_with_limit(&self, stall_limit: Duration) -> Vec<Condition> {
        let mut by_group = self.failures.lock().clone();
        for (group, running) in self.running.lock().iter() {
            if running.started_at.elapsed() >= stall_limit {
                let message = format!(
                    "{} the replica of {} has taken more than {} on this host",
                    activity(running.job),
                    running.subject,
                    format_roughly(stall_limit)
                );
                by_group.insert(*group, Condition::new(&REPLICA_CHANGE_STUCK, running.subject.clone(), message));
            }
        }
        by_group.into_values().collect()
    }
}

/// What a job does to a replica, for messages.
fn activity(job: Job) -> &'static str {
    match job {
        Job::Placement(ReplicaAction::Start) => "starting",
        Job::Placement(ReplicaAction::Leave | ReplicaAction::Drop) => "removing",
        Job::Rebuild => "rebuilding",
        Job::Resume => "restarting",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record() -> MachineRecord {
        MachineRecord { name: "shop".to_owned(), ..MachineRecord::default() }
    }

    #[test]
    fn a_job_is_a_condition_from_the_stall_limit_until_its_end() {
        let jobs = StuckJobs::default();
        jobs.begin(2, Job::Placement(ReplicaAction::Start), Some(&record()));
        assert_eq!(jobs.conditions_with_limit(Duration::MAX), []);
        let conditions = jobs.conditions_with_limit(Duration::ZERO);
        assert_eq!(conditions.len(), 1);
        assert!(conditions[0].message.starts_with("starting the replica of the machine shop"), "{conditions:?}");
        jobs.end(2, None);
        assert_eq!(jobs.conditions_with_limit(Duration::ZERO), []);
    }

    #[test]
    fn a_failed_removal_is_a_condition_until_an_attempt_succeeds() {
        let jobs = StuckJobs::default();
        let leave = Job::Placement(ReplicaAction::Leave);
        jobs.begin(2, leave, Some(&record()));
        jobs.end(2, Some(&anyhow::anyhow!("read-only file system")));
        jobs.begin(2, leave, Some(&record()));
        let conditions = jobs.conditions_with_limit(Duration::MAX);
        assert_eq!(conditions[0].subject, Subject::Machine("shop".to_owned()));
        assert!(conditions[0].message.ends_with("read-only file system"), "{conditions:?}");
        jobs.end(2, None);
        assert_eq!(jobs.conditions_with_limit(Duration::MAX), []);
    }
}
