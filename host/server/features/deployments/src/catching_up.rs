//! Brings deferred machines up to date, while this host leads the directory. A revision that has finished without some
//! machines *owes* them its changes. Each machine is retried at its own pace, so one that stays away holds up no other.

use std::time::Duration;

use futures::{FutureExt as _, future::join_all};
use prost::Message as _;
use telegraft_directory::OWED_REASON_BYTES_MAX;
use telegraft_ports::truncate_text;
use telegraft_project::owed_machines;
use telegraft_proto::{
    internal::{ReportRevision, RevisionFence, directory_command::Body},
    v1::{Revision, RevisionProgress},
};
use telegraft_reconciler::{CatchUpError, ClusterApi};
use telegraft_server_access::who::Who;
use telegraft_server_cluster::{machines::Machines, requester::Requester};
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep},
};

use crate::own_api::Deployments;

/// Interval at which this host looks whether an owed machine has been dropped, or has its hosts back. That needs no
/// call.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Longest pause after an attempt that got no answer. The pause doubles from [`POLL_INTERVAL`].
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// Pause after a refusal. It is long because each attempt copies the machine for a dry run.
const PAUSE_AFTER_REFUSAL: Duration = Duration::from_secs(300);
/// Number of machines that are tried at once, like those of a rollout.
const CONCURRENT_MACHINES_MAX: usize = 8;

/// The work of applying one revision to the machines that it owes.
pub struct CatchUp<'a> {
    project: &'a str,
    revision: Revision,
    history: Vec<Revision>,
    /// Both act for the revision's author.
    requester: Requester<'a>,
    api: ClusterApi,
    permits: Semaphore,
}

impl<'a> CatchUp<'a> {
    /// Reads the revision. `None` if it owes nothing, or the directory does not answer.
    pub async fn begin(
        deployments: &Deployments,
        machines: &'a Machines,
        project: &'a str,
        number: u64,
    ) -> Option<Self> {
        let host = &*machines.shared().host;
        let directory = &machines.directory.replica.writes;
        let state = machines.directory.current_state(directory.deadline(None)).await.ok()?;
        let record = state.owing_revisions().find(|one| one.project == project && one.number == number)?;
        let actor = record.catch_up.as_ref()?.actor.clone();
        let who = Who::of_revision(actor, RevisionFence { project: project.to_owned(), number });
        Some(Self {
            project,
            revision: state.revision(project, number)?,
            history: state.revisions(project),
            api: deployments.api(who.clone()).ok()?,
            requester: Requester { who, timeout: None, host, directory },
            permits: Semaphore::new(CONCURRENT_MACHINES_MAX),
        })
    }

    /// Works until the directory knows that no machine is owed any more.
    pub async fn finish(&self) {
        let mut tasks = Vec::new();
        for machine in owed_machines(&self.revision) {
            tasks.push(self.settle(machine).boxed());
        }
        join_all(tasks).await;
    }

    /// Brings one machine up to date, and then removes it from the revision's list of owed machines.
    async fn settle(&self, machine: &str) {
        self.bring_up_to_date(machine).await;
        while !self.report(|progress| progress.owed.retain(|owed| owed.machine != machine)).await {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Works until a machine has the revision, or no longer exists.
    async fn bring_up_to_date(&self, machine: &str) {
        let project = self.project;
        let number = self.revision.number;
        let mut pause = POLL_INTERVAL;
        let mut next_attempt = Instant::now();
        while let Some(has_majority) = self.has_majority(machine) {
            if !has_majority || Instant::now() < next_attempt {
                sleep(POLL_INTERVAL).await;
                continue;
            }
            let permit = self.permits.acquire().await;
            let attempt = self.api.catch_up(project, &self.revision, &self.history, machine).boxed().await;
            drop(permit);
            match attempt {
                Ok(()) => return tracing::info!(project, number, machine, "a revision has reached a deferred machine"),
                Err(CatchUpError::Transient(status)) => {
                    tracing::debug!(project, number, machine, why = status.message(), "a deferred machine is not back");
                    pause = PAUSE_MAX.min(2 * pause);
                }
                Err(CatchUpError::Refused(why)) => {
                    tracing::warn!(project, number, machine, why, "a deferred machine refuses its revision");
                    pause = if self.report_refusal(machine, &why).await { PAUSE_AFTER_REFUSAL } else { PAUSE_MAX };
                }
            }
            next_attempt = Instant::now() + pause;
        }
    }

    /// Whether most hosts of a machine are connected to this one; `None` if there is no such machine.
    fn has_majority(&self, machine: &str) -> Option<bool> {
        let state = self.requester.host.directory.current();
        let voters = &state.machine(machine)?.voters;
        Some(voters.iter().filter(|id| !self.requester.host.is_down(**id)).count() > voters.len() / 2)
    }

    async fn report_refusal(&self, machine: &str, why: &str) -> bool {
        let note = |progress: &mut RevisionProgress| {
            if let Some(owed) = progress.owed.iter_mut().find(|owed| owed.machine == machine) {
                truncate_text(why, OWED_REASON_BYTES_MAX).clone_into(&mut owed.why);
            }
        };
        self.report(note).await
    }

    /// Reports a change of the revision's progress. Returns whether the directory has it.
    async fn report(&self, change: impl FnOnce(&mut RevisionProgress)) -> bool {
        let number = self.revision.number;
        let revision = self.requester.host.directory.current().revision(self.project, number);
        let stored = revision.and_then(|revision| revision.progress).unwrap_or_default();
        let mut progress = stored.clone();
        change(&mut progress);
        if progress == stored {
            return true;
        }
        progress.changed_us = self.requester.host.clock.now_us();
        let report =
            ReportRevision { project: self.project.to_owned(), number, progress: progress.encode_to_vec().into() };
        self.requester.change_directory(Body::ReportRevision(report)).await.is_ok()
    }
}
