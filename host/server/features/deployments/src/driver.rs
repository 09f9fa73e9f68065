//! The controller of the running revisions. A revision's changes are made in the name of its author, and their
//! progress is reported to the directory.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use prost::Message as _;
use telegraft_conditions::Subject;
use telegraft_directory::{ClusterFeature, State};
use telegraft_ports::truncate_text;
use telegraft_project::{AccessSteps, Change, ObservedCluster, Plan, Step, machines_of, owed_machines, plan};
use telegraft_proto::{
    Selector,
    internal::{ReportRevision, RevisionFence, RevisionRun, Rule, directory_command::Body, rollout_record},
    v1::{HiddenValue, OwedMachine, Revision, RevisionProgress, Rollout, revision_progress},
};
use telegraft_reconciler::{ClusterApi, Driver, reconcile};
use telegraft_server_access::who::Who;
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_cluster::{machines::DirectoryHandle, requester::Requester};
use telegraft_server_controllers::{Cancellation, Controller, Key, Next, Progress, Scope, Spec};
use tokio::{
    sync::{Mutex, OnceCell, watch},
    task::block_in_place,
    time::sleep,
};
use tonic::Status;

use crate::{
    hidden_values::{Hasher, rebind_command, unseal},
    own_api::{Deployments, stall_limit},
};

/// Pause before a report of progress, so that quick changes make one write.
const REPORT_PAUSE: Duration = Duration::from_millis(100);
/// Maximum length of the reason in a report, in bytes. The directory keeps no more.
const WHY_BYTES_MAX: usize = 8 << 10;
/// Number of projects that are deployed at a time. Most of a deployment is waiting, so this is generous.
const CONCURRENT_REVISIONS_MAX: usize = 64;
/// How long a host that lacks a revision's key of secrets leaves the revision to others. After that, the revision
/// fails, because all hosts may lack the key.
const KEY_WAIT_MAX: Duration = Duration::from_secs(45);

/// Deploys the running revisions. One step takes a revision from its stored progress to its end.
pub struct RunningRevisions {
    deployments: Arc<Deployments>,
    directory: DirectoryHandle,
    setbacks: parking_lot::Mutex<BTreeMap<RevisionKey, Setbacks>>,
}

/// What a revision's failed steps leave for its next one.
#[derive(Default)]
struct Setbacks {
    /// When this host first could not decrypt the revision's secrets.
    lacks_key_since: Option<Instant>,
    /// The revision's end, which the directory may not have, and the directory's term in which it was reached. In a
    /// later term, another host may have brought the revision further.
    unrecorded_end: Option<(u64, RevisionProgress)>,
}

/// One revision of a project.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct RevisionKey {
    project: String,
    number: u64,
}

impl Key for RevisionKey {
    fn subject(&self) -> Option<Subject> {
        Some(Subject::Project(self.project.clone()))
    }
}

impl Controller for RunningRevisions {
    type Key = RevisionKey;

    fn spec(&self) -> Spec {
        Spec::new("revisions", Scope::Cluster)
            .scan_on_change(self.directory.host.directory.subscribe())
            .scan_on_change(self.deployments.is_serving.subscribe())
            .concurrency(CONCURRENT_REVISIONS_MAX)
            .stall_limit(stall_limit(&self.directory.host))
            .retry_pause_max(Duration::from_secs(2))
            // No change may begin after an operator has canceled the revision.
            .cancellation(Cancellation::WhenObsolete)
    }

    fn keys(&self) -> Vec<RevisionKey> {
        if !*self.deployments.is_serving.borrow() {
            return Vec::new();
        }
        let state = self.directory.host.directory.current();
        self.setbacks.lock().retain(|key, _| state.is_running(&key.project, key.number));
        state.running_revisions().map(|one| RevisionKey { project: one.project.clone(), number: one.number }).collect()
    }

    async fn reconcile(&self, key: &RevisionKey, progress: &Progress) -> anyhow::Result<Next> {
        let Some(driver) = RevisionDriver::begin(self, key, progress).await? else { return Ok(Next::AtNextScan) };
        let term = self.directory.replica.group.watch_leadership().borrow().term;
        let end = match self.with_setbacks(key, |setbacks| setbacks.unrecorded_end.clone()) {
            // Another plan would repeat the change that has failed.
            Some((reached_in, end)) if reached_in == term => end,
            Some(_) | None => {
                self.check_keys(key, &driver).await?;
                Box::pin(driver.deploy()).await
            }
        };
        self.with_setbacks(key, |setbacks| setbacks.unrecorded_end = Some((term, end.clone())));
        driver.write_progress(end).await.context("the end of the revision was not recorded")?;
        Ok(Next::AtNextScan)
    }
}

impl RunningRevisions {
    pub fn new(deployments: Arc<Deployments>, directory: DirectoryHandle) -> Self {
        Self { deployments, directory, setbacks: parking_lot::Mutex::default() }
    }

    fn with_setbacks<T>(&self, key: &RevisionKey, access: impl FnOnce(&mut Setbacks) -> T) -> T {
        access(self.setbacks.lock().entry(key.clone()).or_default())
    }

    /// Fails for a while if this host cannot decrypt a revision's secrets, so that the duty moves to one that can.
    async fn check_keys(&self, key: &RevisionKey, driver: &RevisionDriver<'_>) -> anyhow::Result<()> {
        let Err(refusal) = driver.hidden_values().await else { return Ok(()) };
        let since = self.with_setbacks(key, |setbacks| *setbacks.lacks_key_since.get_or_insert_with(Instant::now));
        let has_other_hosts = self.directory.host.directory.current().present_hosts().count() > 1;
        if has_other_hosts && since.elapsed() < KEY_WAIT_MAX { Err(refusal.into()) } else { Ok(()) }
    }
}

/// One revision, on the directory's leader.
struct RevisionDriver<'a> {
    deployments: &'a Deployments,
    project: &'a str,
    revision: Revision,
    history: Vec<Revision>,
    sealed: Vec<Rule>,
    /// Both act for the author.
    requester: Requester<'a>,
    api: ClusterApi,
    progress: watch::Sender<RevisionProgress>,
    /// The progress that the directory has. Its lock keeps an older report from overtaking a newer one.
    stored: Mutex<RevisionProgress>,
    /// Set once the fences of all machines from [`machines_to_fence`] are raised.
    fenced: OnceCell<()>,
}

impl<'a> RevisionDriver<'a> {
    /// Reads the revision from the current directory. `None` if it no longer runs.
    async fn begin(
        controller: &'a RunningRevisions,
        key: &'a RevisionKey,
        step_progress: &Progress,
    ) -> Result<Option<Self>, Refusal> {
        let deployments = &*controller.deployments;
        let host = &*controller.directory.host;
        let directory = &controller.directory.replica.writes;
        let project = key.project.as_str();
        let number = key.number;
        // A new leader may not have applied the last reports of the one before.
        let state = controller.directory.current_state(directory.deadline(None)).await?;
        let record = state.running_revisions().find(|one| one.project == project && one.number == number);
        let Some(RevisionRun { actor, sealed }) = record.and_then(|record| record.run.clone()) else { return Ok(None) };
        let Some(revision) = state.revision(project, number) else { return Ok(None) };
        let who = Who::of_revision(actor, RevisionFence { project: project.to_owned(), number });
        Ok(Some(Self {
            deployments,
            project,
            api: deployments.api_for_step(who.clone(), step_progress)?.deferring(revision.deferred.clone()),
            revision,
            history: state.revisions(project),
            sealed,
            stored: Mutex::default(),
            requester: Requester { who, timeout: None, host, directory },
            progress: watch::Sender::default(),
            fenced: OnceCell::new(),
        }))
    }

    /// Deploys the revision, and returns its final progress.
    async fn deploy(&self) -> RevisionProgress {
        let project = self.project;
        let number = self.revision.number;
        tracing::info!(project, number, "this host drives a revision");
        let changes = self.progress.subscribe();
        let initial_progress = self.revision.progress.clone().unwrap_or_default();
        // One call may take that long, as when it waits for a migration.
        let call_timeout = self.requester.host.settings.requests.timeout_max.saturating_mul(2);
        let mut end = tokio::select! {
            biased;
            end = reconcile(self, initial_progress, call_timeout) => end,
            never = self.keep_reporting(changes) => match never {},
        };
        if end.state() == revision_progress::State::Done {
            // This report may be repeated, and a later one that lacks a machine means that the machine was reached.
            let owed = |name: &String| OwedMachine { machine: name.clone(), why: String::new() };
            end.owed = self.revision.deferred.iter().map(owed).collect();
        }
        tracing::info!(project, number, state = end.state().as_str_name(), "a revision has ended");
        end
    }

    /// Stores the revision's progress in the directory whenever it changes, until this future is dropped. It pauses
    /// first, so that quick changes make one write. A write that fails is tried again.
    async fn keep_reporting(&self, mut changes: watch::Receiver<RevisionProgress>) -> Infallible {
        loop {
            // The sender is a part of `self`.
            let _ = changes.changed().await;
            sleep(REPORT_PAUSE).await;
            changes.mark_unchanged();
            if !self.store_progress().await {
                changes.mark_changed();
            }
        }
    }

    /// Returns whether the directory has the newest progress.
    async fn store_progress(&self) -> bool {
        let mut stored = self.stored.lock().await;
        let newest = self.progress.borrow().clone();
        if *stored != newest && self.write_progress(newest.clone()).await.is_err() {
            return false;
        }
        *stored = newest;
        true
    }

    /// Has the directory store a progress.
    async fn write_progress(&self, mut progress: RevisionProgress) -> Result<(), Refusal> {
        if !self.can_be_canceled() {
            progress.made.clear();
        }
        let progress = RevisionProgress {
            changed_us: self.requester.host.clock.now_us(),
            why: truncate_text(&progress.why, WHY_BYTES_MAX).to_owned(),
            ..progress
        };
        let project = self.project.to_owned();
        let number = self.revision.number;
        let progress = progress.encode_to_vec().into();
        self.requester
            .change_directory(Body::ReportRevision(ReportRevision { project, number, progress }))
            .await
            .map(drop)
    }

    fn can_be_canceled(&self) -> bool {
        self.requester.host.directory.current().supports(ClusterFeature::Deferrals)
    }

    async fn fence_unfinished_machines(&self) -> Result<(), Status> {
        for machine in machines_to_fence(&self.revision, &self.history) {
            self.api.fence(&machine).await?;
        }
        Ok(())
    }

    /// Decrypts the revision's hidden values. Reads the key file again if a key is missing.
    async fn hidden_values(&self) -> Result<Vec<HiddenValue>, Refusal> {
        let mut keys = self.deployments.keys.current();
        if self.sealed.iter().any(|rule| unseal(&keys, rule).is_err()) {
            keys = self.deployments.keys.fresh().await?;
        }
        self.sealed.iter().map(|rule| unseal(&keys, rule)).collect()
    }
}

impl Driver for RevisionDriver<'_> {
    fn api(&self) -> &ClusterApi {
        &self.api
    }

    async fn plan(&self, access_steps: AccessSteps) -> Result<(ObservedCluster, Plan), Status> {
        self.fenced.get_or_try_init(|| self.fence_unfinished_machines()).await?;
        let values = self.hidden_values().await?;
        let hasher = Hasher::new(self.deployments.keys.current(), self.project, Some(&self.revision));
        let observed = hasher.observe(&self.api, self.requester.host, &self.revision).await?;
        let planned = block_in_place(|| plan(&self.revision, &self.history, &observed, &values, access_steps));
        Ok((observed, planned))
    }

    async fn apply_step(
        &self,
        Step { target, change, .. }: Step,
        _: &ObservedCluster,
    ) -> Result<Option<Rollout>, Status> {
        // A cancellation reports what the directory knows, so no step may begin before the directory has heard of it.
        if self.can_be_canceled() && !self.store_progress().await {
            return Err(Refusal::new(Cause::NoLeader, "the directory has not taken the revision's progress").into());
        }
        let Change::SecretDestinations(name, destinations) = change else {
            return self.api.apply_change(&target, change).await;
        };
        let given = self.hidden_values().await?;
        let state = self.requester.host.directory.current();
        let keys = self.deployments.keys.current();
        self.requester.change_rules(rebind_command(&state, &keys, &target, &name, destinations, &given)?).await?;
        Ok(None)
    }

    async fn await_rollout(&self, number: u64) {
        let is_over =
            |state: &State| state.rollouts.get(&number).is_none_or(|one| one.state() != rollout_record::State::Running);
        self.requester
            .host
            .directory
            .wait_until(Instant::now() + self.requester.host.settings.requests.timeout_max, is_over)
            .await;
    }

    fn report(&self, progress: &RevisionProgress) {
        self.progress.send_if_modified(|known| std::mem::replace(known, progress.clone()) != *progress);
    }
}

/// The machines of `revision` whose fences must be raised first, because earlier revisions have left them unfinished:
/// the named machines of a failed revision, and those that a finished one owes.
///
/// A change of the earlier revision may still be on its way to such a machine. If the machine already has the wanted
/// state, no step of this revision would raise its fence, and the late change would be applied.
fn machines_to_fence(revision: &Revision, history: &[Revision]) -> Vec<String> {
    let covers = |selectors: &[String], name: &str| selectors.iter().any(|selector| Selector(selector).covers(name));
    let mut unfinished = BTreeSet::<String>::new();
    for earlier in history.iter().rev().filter(|one| one.number < revision.number) {
        let selectors = machines_of(earlier);
        if earlier.progress.as_ref().is_some_and(|end| end.state() == revision_progress::State::Done) {
            unfinished.retain(|name| !covers(&selectors, name));
            unfinished.extend(owed_machines(earlier).map(str::to_owned));
        } else {
            unfinished.extend(selectors.into_iter().filter(|name| !Selector(name).is_prefix()));
        }
    }
    let selectors = machines_of(revision);
    unfinished.into_iter().filter(|name| covers(&selectors, name) && !revision.deferred.contains(name)).collect()
}

#[cfg(test)]
mod tests {
    use telegraft_proto::v1::{
        Manifest, WantedMachines,
        revision_progress::State::{Done, Failed, Running},
    };

    use super::*;

    #[test]
    fn the_machines_of_a_failed_revision_are_fenced_until_one_with_them_is_done() {
        let wanted = |name: &str| WantedMachines { machines: name.to_owned(), ..WantedMachines::default() };
        let history =
            [(3, Running, "a b c t-*"), (2, Done, "a"), (1, Failed, "a b t-*")].map(|(number, state, names)| {
                Revision {
                    number,
                    manifest: Some(Manifest {
                        machines: names.split(' ').map(wanted).collect(),
                        ..Manifest::default()
                    }),
                    progress: Some(RevisionProgress { state: state.into(), ..RevisionProgress::default() }),
                    ..Revision::default()
                }
            });
        assert_eq!(machines_to_fence(&history[1], &history), ["a"]);
        assert_eq!(machines_to_fence(&history[0], &history), ["b"]);
    }
}
