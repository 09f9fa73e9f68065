//! Starts and stops machines as the directory changes.
//!
//! This is a task and no controller, because the host cannot serve without it, and because a call that waits for its
//! machine moves that start ahead of thousands of others. `stuck_jobs` reports the jobs that hang or fail.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use imbl::ordmap::DiffItem;
use telegraft_directory::{DIRECTORY_GROUP, State, has_replica};
use telegraft_proto::internal::MachineRecord;
use telegraft_retry::Backoff;
use tokio::{sync::mpsc, task::spawn_blocking, time::Instant};

use super::{
    directory_handle::DirectoryHandle,
    forwarding::Forwarding,
    orders::needs_restart_to_resume,
    replica_jobs::{Job, ReplicaJobs},
    stuck_jobs::StuckJobs,
};

/// Maximum number of machines that start or stop at once. Each start waits for the disk several times.
const JOBS_MAX: usize = 8;
/// Pauses before the next attempt at jobs that could not be done. They also say how soon a replica is removed that others
/// replace.
const RETRY_PAUSES: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(3));
/// How long a host that starts waits for the directory's newest state before it starts its machines. Shorter than calls
/// wait.
const DIRECTORY_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Compares the replicas that run on this host with those that the directory wants, and runs a job for each difference.
pub(super) struct ReplicaReconciler {
    jobs: Arc<ReplicaJobs>,
    directory: DirectoryHandle,
    forwarding: Forwarding,
    stuck_jobs: Arc<StuckJobs>,
    /// The directory's state when `waiting` was last updated.
    known: Arc<State>,
    /// Groups with something to do. A group has one job at a time.
    waiting: BTreeMap<u64, Job>,
    /// Groups whose job could not be done, and the time of the next attempt.
    failed: BTreeSet<u64>,
    retry_at: Instant,
    backoff: Backoff,
    /// The running jobs. Each returns its group, and whether it is done.
    running: FuturesUnordered<BoxFuture<'static, (u64, anyhow::Result<bool>)>>,
    /// The groups of the running jobs.
    busy: BTreeSet<u64>,
    /// Machines without a replica on this host.
    elsewhere: BTreeSet<u64>,
    /// The last records of dropped machines that still run on this host.
    dropped: BTreeMap<u64, Arc<MachineRecord>>,
    /// Whether compiled modules may be left that no machine has any more.
    may_have_leftover_code: bool,
}

impl ReplicaReconciler {
    pub(super) fn new(
        jobs: Arc<ReplicaJobs>,
        directory: DirectoryHandle,
        forwarding: Forwarding,
        stuck_jobs: Arc<StuckJobs>,
    ) -> Self {
        Self {
            jobs,
            directory,
            forwarding,
            stuck_jobs,
            known: Arc::default(),
            waiting: BTreeMap::new(),
            failed: BTreeSet::new(),
            retry_at: Instant::now(),
            backoff: RETRY_PAUSES,
            running: FuturesUnordered::new(),
            busy: BTreeSet::new(),
            elsewhere: BTreeSet::new(),
            dropped: BTreeMap::new(),
            may_have_leftover_code: true,
        }
    }

    /// Starts jobs whenever the directory changes, damage is found, disk space returns, a job ends, or a retry is due.
    /// `space_restarts` has the groups for which the disk has room again.
    pub(super) async fn run(mut self, mut space_restarts: mpsc::UnboundedReceiver<u64>) {
        let host = self.jobs.shared.host.clone();
        let damage = self.jobs.shared.damage.clone();
        let mut directory = host.directory.subscribe();
        self.apply_directory_changes(host.directory.current());
        // The directory's newest state is awaited first, because this host's may be old. Otherwise hosts that come back
        // together could revive a machine that was replaced while they were down.
        if !self.waiting.is_empty() {
            let _ = self.directory.current_state(std::time::Instant::now() + DIRECTORY_TIMEOUT).await;
        }
        loop {
            let newest = directory.borrow_and_update().clone();
            self.apply_directory_changes(newest);
            self.start_jobs();
            let all_run = self.waiting.is_empty() && self.running.is_empty() && self.failed.is_empty();
            self.jobs.trial_workspace.set_all_machines_run(all_run);
            // A host whose directory is still empty does not know its machines yet.
            if all_run && !self.known.machines.is_empty() && std::mem::take(&mut self.may_have_leftover_code) {
                let trial_workspace = self.jobs.trial_workspace.clone();
                spawn_blocking(move || trial_workspace.clear_compiled());
            }
            tokio::select! {
                changed = directory.changed() => if changed.is_err() { return },
                damaged = damage.wait_for_rebuilds() => damaged.into_iter().for_each(|group| self.update_job(group)),
                Some(group) = space_restarts.recv() => self.queue_restart_for_space(group),
                Some((group, outcome)) = self.running.next() => self.finish_job(group, &outcome),
                () = tokio::time::sleep_until(self.retry_at), if !self.failed.is_empty() => {
                    std::mem::take(&mut self.failed).into_iter().for_each(|group| self.update_job(group));
                }
            }
        }
    }

    /// Updates the jobs of all groups whose records differ between the known state of the directory and this newer one.
    fn apply_directory_changes(&mut self, newest: Arc<State>) {
        let before = std::mem::replace(&mut self.known, newest.clone());
        for change in before.machines.diff(&newest.machines) {
            let (DiffItem::Add(group, _) | DiffItem::Update { new: (group, _), .. } | DiffItem::Remove(group, _)) =
                change;
            if let DiffItem::Remove(_, record) = change
                && self.jobs.running.replica(*group).is_some()
            {
                self.dropped.insert(*group, record.clone());
            }
            self.update_job(*group);
        }
        self.forwarding.set_examined(newest.last_group, !self.elsewhere.is_empty());
    }

    /// Determines the job that a group needs now, and queues it in the place of any earlier one.
    fn update_job(&mut self, group: u64) {
        self.failed.remove(&group);
        self.elsewhere.remove(&group);
        let host = &self.jobs.shared.host;
        let replica = self.jobs.running.replica(group);
        let runs = replica.is_some();
        let must_resume = |record: &MachineRecord| {
            replica.as_ref().is_some_and(|replica| needs_restart_to_resume(&self.jobs.shared, replica, record))
        };
        // The directory's own replica runs as long as the host, and is neither rebuilt nor resumed here.
        let record = if group == DIRECTORY_GROUP { None } else { self.known.machines.get(&group) };
        let job = match record {
            Some(_) if self.jobs.shared.damage.needs_rebuild(group) => Some(Job::Rebuild),
            Some(record) if has_replica(record, host.id()) && must_resume(record) => Some(Job::Resume),
            record => {
                if record.is_some_and(|record| !has_replica(record, host.id())) {
                    self.elsewhere.insert(group);
                }
                self.known
                    .replica_action(host.id(), group, runs, || self.jobs.storage.stored_on_host(group))
                    .map(Job::Placement)
            }
        };
        if job.is_none() && !runs {
            // A replica that could not be started has gone to another host.
            self.jobs.running.clear_start_failure(group);
        }
        if let Some(job) = job {
            self.waiting.insert(group, job);
        } else {
            self.waiting.remove(&group);
            self.stuck_jobs.forget_failure(group);
        }
    }

    /// Queues the restart of a replica that has halted for lack of disk space, unless its group has another job.
    fn queue_restart_for_space(&mut self, group: u64) {
        let is_halted =
            self.jobs.running.by_group(group).is_some_and(|machine| machine.reader.needed_bytes().is_some());
        if is_halted && !self.busy.contains(&group) {
            self.waiting.entry(group).or_insert(Job::Resume);
        }
    }

    /// Begins as many jobs as may run: first those that calls are waiting for.
    fn start_jobs(&mut self) {
        let groups = &self.jobs.shared.groups;
        let mut next = Vec::new();
        for group in groups.wanted() {
            if self.waiting.contains_key(&group) {
                next.push(group);
            } else if group <= self.known.last_group && !self.busy.contains(&group) {
                // It was dropped, and a peer does not know that yet.
                groups.forget(group);
            }
        }
        next.extend(self.waiting.keys().take(JOBS_MAX + self.busy.len()));
        for group in next {
            if self.running.len() >= JOBS_MAX {
                return;
            }
            if self.busy.contains(&group) {
                continue;
            }
            let Some(job) = self.waiting.remove(&group) else { continue };
            let jobs = self.jobs.clone();
            let record = self.known.machines.get(&group).cloned().or_else(|| self.dropped.remove(&group));
            self.busy.insert(group);
            self.stuck_jobs.begin(group, job, record.as_deref());
            self.running.push(Box::pin(async move { (group, jobs.run(job, group, record).await) }));
        }
    }

    /// Handles the end of a group's job. If it is not done, it is tried again after a pause.
    fn finish_job(&mut self, group: u64, outcome: &anyhow::Result<bool>) {
        self.busy.remove(&group);
        self.stuck_jobs.end(group, outcome.as_ref().err());
        if !self.known.machines.contains_key(&group) {
            self.stuck_jobs.forget_failure(group);
            return;
        }
        if matches!(outcome, Ok(true)) {
            self.backoff.reset();
            // The directory may have changed meanwhile. And a replica that was started only because the other members
            // still count on it must now get the job to leave.
            self.update_job(group);
        } else {
            self.failed.insert(group);
            self.retry_at = Instant::now() + self.backoff.next_pause();
        }
    }
}
