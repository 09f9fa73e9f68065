//! The controller of deferred machines. A revision that has finished without some machines *owes* them its changes.
//! Each machine is a key of its own, so one that stays away holds up no other.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use anyhow::{Context as _, Result};
use parking_lot::Mutex;
use prost::Message as _;
use telegraft_conditions::Subject;
use telegraft_directory::OWED_REASON_BYTES_MAX;
use telegraft_ports::truncate_text;
use telegraft_project::owed_machines;
use telegraft_proto::{
    internal::{ReportRevision, RevisionFence, directory_command::Body},
    v1::RevisionProgress,
};
use telegraft_reconciler::CatchUpError;
use telegraft_retry::Backoff;
use telegraft_server_access::who::Who;
use telegraft_server_cluster::{machines::DirectoryHandle, requester::Requester};
use telegraft_server_controllers::{Cancellation, Controller, Key, Next, Progress, Scope, Spec};
use tokio::sync::Semaphore;

use crate::own_api::{Deployments, stall_limit};

/// Interval at which this host looks whether an owed machine has its hosts back. That needs no call.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The pauses after attempts that got no answer.
const PAUSES_AFTER_SILENCE: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(10));
/// Pause after a refusal. It is long because each attempt copies the machine for a dry run.
const PAUSE_AFTER_REFUSAL: Duration = Duration::from_secs(300);
/// Number of a project's machines that are tried at once, like those of a rollout.
const MACHINES_PER_PROJECT_MAX: usize = 8;
/// The same for all projects. It is larger, so that the slow machines of one project hold up no other.
const CONCURRENT_MACHINES_MAX: usize = 64;

/// Applies revisions to the machines that they owe.
pub struct DeferredMachines {
    deployments: Arc<Deployments>,
    directory: DirectoryHandle,
    /// The pauses of the machines whose last attempt got no answer.
    backoffs: Mutex<BTreeMap<OwedMachineKey, Backoff>>,
    /// The attempts that each project may still begin.
    permits: Mutex<BTreeMap<String, Arc<Semaphore>>>,
}

/// A machine that a revision owes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct OwedMachineKey {
    project: String,
    number: u64,
    machine: String,
    /// A machine that is dropped becomes a new key, so it does not wait out the pause after a refusal.
    exists: bool,
}

impl Key for OwedMachineKey {
    fn subject(&self) -> Option<Subject> {
        Some(Subject::Machine(self.machine.clone()))
    }
}

impl Controller for DeferredMachines {
    type Key = OwedMachineKey;

    fn spec(&self) -> Spec {
        Spec::new("deferred_machines", Scope::Cluster)
            .scan_on_change(self.directory.host.directory.subscribe())
            .scan_on_change(self.deployments.is_serving.subscribe())
            .concurrency(CONCURRENT_MACHINES_MAX)
            .stall_limit(stall_limit(&self.directory.host))
            .cancellation(Cancellation::WhenObsolete)
    }

    fn keys(&self) -> Vec<OwedMachineKey> {
        let mut keys = Vec::new();
        if !*self.deployments.is_serving.borrow() {
            return keys;
        }
        let state = self.directory.host.directory.current();
        for record in state.owing_revisions() {
            let Some(revision) = state.revision(&record.project, record.number) else { continue };
            keys.extend(owed_machines(&revision).map(|machine| OwedMachineKey {
                project: record.project.clone(),
                number: record.number,
                machine: machine.to_owned(),
                exists: state.machine(machine).is_some(),
            }));
        }
        self.backoffs.lock().retain(|key, _| state.is_owing(&key.project, key.number));
        self.permits.lock().retain(|project, _| state.is_owing(project, state.last_revision(project)));
        keys
    }

    async fn reconcile(&self, key: &OwedMachineKey, progress: &Progress) -> Result<Next> {
        if self.lacks_majority(&key.machine) {
            return Ok(Next::Postponed(POLL_INTERVAL));
        }
        let Ok(_permit) = self.permits_of(&key.project).try_acquire_owned() else {
            return Ok(Next::Postponed(POLL_INTERVAL));
        };
        let project = key.project.as_str();
        let number = key.number;
        let machine = key.machine.as_str();
        let state = self.directory.current_state(self.directory.replica.writes.deadline(None)).await?;
        let record = state.owing_revisions().find(|one| one.project == project && one.number == number);
        let Some(catch_up) = record.and_then(|record| record.catch_up.clone()) else { return Ok(Next::AtNextScan) };
        let author = Who::of_revision(catch_up.actor, RevisionFence { project: project.to_owned(), number });
        if state.machine(machine).is_some() {
            let revision = state.revision(project, number).context("the directory lacks the revision")?;
            let history = state.revisions(project);
            let api = self.deployments.api_for_step(author.clone(), progress)?;
            match Box::pin(api.catch_up(project, &revision, &history, machine)).await {
                Ok(()) => tracing::info!(project, number, machine, "a revision has reached a deferred machine"),
                // The machine is the cause, and the project has a condition for as long as the machine is owed.
                Err(CatchUpError::Transient(status)) => {
                    tracing::debug!(project, number, machine, why = status.message(), "a deferred machine is not back");
                    let pause = self.backoffs.lock().entry(key.clone()).or_insert(PAUSES_AFTER_SILENCE).next_pause();
                    return Ok(Next::Postponed(pause));
                }
                Err(CatchUpError::Refused(why)) => {
                    tracing::warn!(project, number, machine, why, "a deferred machine refuses its revision");
                    self.report(key, author, |stored| note_refusal(stored, machine, &why)).await?;
                    return Ok(Next::After(PAUSE_AFTER_REFUSAL));
                }
            }
        }
        self.report(key, author, |stored| stored.owed.retain(|owed| owed.machine != machine)).await?;
        Ok(Next::AtNextScan)
    }
}

impl DeferredMachines {
    pub fn new(deployments: Arc<Deployments>, directory: DirectoryHandle) -> Self {
        Self { deployments, directory, backoffs: Mutex::default(), permits: Mutex::default() }
    }

    fn permits_of(&self, project: &str) -> Arc<Semaphore> {
        let new_permits = || Arc::new(Semaphore::new(MACHINES_PER_PROJECT_MAX));
        self.permits.lock().entry(project.to_owned()).or_insert_with(new_permits).clone()
    }

    /// Whether a machine exists, and too few of its hosts are connected to this one.
    fn lacks_majority(&self, machine: &str) -> bool {
        let host = &self.directory.host;
        host.directory.current().machine(machine).is_some_and(|record| {
            record.voters.iter().filter(|id| !host.is_down(**id)).count() <= record.voters.len() / 2
        })
    }

    /// Has the directory store a change of the revision's progress.
    async fn report(
        &self,
        key: &OwedMachineKey,
        author: Who,
        change: impl FnOnce(&mut RevisionProgress),
    ) -> Result<()> {
        let host = &*self.directory.host;
        let revision = host.directory.current().revision(&key.project, key.number);
        let stored = revision.and_then(|revision| revision.progress).unwrap_or_default();
        let mut progress = stored.clone();
        change(&mut progress);
        if progress == stored {
            return Ok(());
        }
        progress.changed_us = host.clock.now_us();
        let progress = progress.encode_to_vec().into();
        let report = ReportRevision { project: key.project.clone(), number: key.number, progress };
        let requester = Requester { who: author, timeout: None, host, directory: &self.directory.replica.writes };
        requester.change_directory(Body::ReportRevision(report)).await.context("the outcome was not recorded")?;
        Ok(())
    }
}

fn note_refusal(progress: &mut RevisionProgress, machine: &str, why: &str) {
    if let Some(owed) = progress.owed.iter_mut().find(|owed| owed.machine == machine) {
        truncate_text(why, OWED_REASON_BYTES_MAX).clone_into(&mut owed.why);
    }
}
