//! Starts and stops machines as the directory changes.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering::SeqCst},
    time::Duration,
};

use futures::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use imbl::ordmap::DiffItem;
use telegraft_directory::{DIRECTORY_GROUP, ReplicaAction, State, has_replica};
use telegraft_ports::chain;
use telegraft_proto::internal::MachineRecord;
use tokio::{task::spawn_blocking, time::Instant};

use super::Machines;

/// Maximum number of machines that start or stop at once. Each start waits for the disk several times.
const JOBS_MAX: usize = 8;
/// Pause before the next attempt at jobs that could not be done, and how soon a replica is removed that others replace.
const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// How long a host that starts waits for the directory's newest state before it starts its machines. Shorter than calls
/// wait.
const DIRECTORY_TIMEOUT: Duration = Duration::from_millis(1_500);

/// What is to be done with a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Job {
    /// What the directory requires.
    Duty(ReplicaAction),
    /// Stop it, and start it with rebuilt data: the data was found to be damaged.
    Rebuild,
    /// Stop it, and start it with the directory's newest order to resume, or with the disk space that it lacked.
    Resume,
}

/// Starts and stops the machines of this host as the directory changes, forever.
pub async fn follow_directory(machines: Arc<Machines>) {
    let follower = ReplicaReconciler {
        machines,
        known: Arc::default(),
        waiting: BTreeMap::new(),
        failed: BTreeSet::new(),
        retry_at: Instant::now(),
        running: FuturesUnordered::new(),
        busy: BTreeSet::new(),
        elsewhere: BTreeSet::new(),
        dropped: BTreeMap::new(),
        may_have_leftover_code: true,
    };
    follower.run().await;
}

/// Compares the replicas that run on this host with those that the directory wants, and runs a job for each difference.
struct ReplicaReconciler {
    machines: Arc<Machines>,
    /// The directory's state when `waiting` was last updated.
    known: Arc<State>,
    /// Groups with something to do. A group has one job at a time.
    waiting: BTreeMap<u64, Job>,
    /// Groups whose job could not be done, and the time of the next attempt.
    failed: BTreeSet<u64>,
    retry_at: Instant,
    /// The running jobs. Each returns its group, and whether it succeeded.
    running: FuturesUnordered<BoxFuture<'static, (u64, bool)>>,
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
    /// Starts jobs whenever the directory changes, damage is found, disk space returns, a job ends, or a retry is due.
    async fn run(mut self) {
        let host = self.machines.shared.host.clone();
        let damage = self.machines.shared.damage.clone();
        let mut directory = host.directory.subscribe();
        self.apply_directory_changes(host.directory.current());
        // The directory's newest state is awaited first, because this host's may be old. Otherwise hosts that come back
        // together could revive a machine that was replaced while they were down.
        if !self.waiting.is_empty() {
            let _ = self.machines.directory.current_state(std::time::Instant::now() + DIRECTORY_TIMEOUT).await;
        }
        let mut space_available = Box::pin(self.machines.clone().until_space_is_available());
        loop {
            let newest = directory.borrow_and_update().clone();
            self.apply_directory_changes(newest);
            self.start_jobs();
            let all_run = self.waiting.is_empty() && self.running.is_empty() && self.failed.is_empty();
            self.machines.trial_workspace.set_all_machines_run(all_run);
            // A host whose directory is still empty does not know its machines yet.
            if all_run && !self.known.machines.is_empty() && std::mem::take(&mut self.may_have_leftover_code) {
                let space_available = self.machines.trial_workspace.clone();
                spawn_blocking(move || space_available.clear_compiled());
            }
            tokio::select! {
                changed = directory.changed() => if changed.is_err() { return },
                damaged = damage.wait_for_rebuilds() => damaged.into_iter().for_each(|group| self.update_job(group)),
                groups = &mut space_available => {
                    groups.into_iter().for_each(|group| self.queue_restart_for_space(group));
                    space_available.set(self.machines.clone().until_space_is_available());
                }
                Some((group, done)) = self.running.next() => self.finish_job(group, done),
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
                && self.machines.running.replica(*group).is_some()
            {
                self.dropped.insert(*group, record.clone());
            }
            self.update_job(*group);
        }
        self.machines.some_are_elsewhere.store(!self.elsewhere.is_empty(), SeqCst);
        self.machines.last_examined_group.store(newest.last_group, SeqCst);
    }

    /// Determines the job that a group needs now, and queues it in the place of any earlier one.
    fn update_job(&mut self, group: u64) {
        self.failed.remove(&group);
        self.elsewhere.remove(&group);
        let host = &self.machines.shared.host;
        let runs = self.machines.running.replica(group).is_some();
        // The directory's own replica runs as long as the host, and is neither rebuilt nor resumed here.
        let record = if group == DIRECTORY_GROUP { None } else { self.known.machines.get(&group) };
        let job = match record {
            Some(_) if self.machines.shared.damage.needs_rebuild(group) => Some(Job::Rebuild),
            Some(record) if has_replica(record, host.id()) && self.machines.needs_restart_to_resume(record) => {
                Some(Job::Resume)
            }
            record => {
                if record.is_some_and(|record| !has_replica(record, host.id())) {
                    self.elsewhere.insert(group);
                }
                self.known.replica_action(host.id(), group, runs, || self.machines.stored_on_host(group)).map(Job::Duty)
            }
        };
        if job.is_none() && !runs {
            // A replica that could not be started has gone to another host.
            self.machines.running.clear_start_failure(group);
        }
        match job {
            Some(job) => self.waiting.insert(group, job),
            None => self.waiting.remove(&group),
        };
    }

    /// Queues the restart of a replica that has halted for lack of disk space, unless its group has another job.
    fn queue_restart_for_space(&mut self, group: u64) {
        let is_halted =
            self.machines.running.by_group(group).is_some_and(|machine| machine.reader.needed_bytes().is_some());
        if is_halted && !self.busy.contains(&group) {
            self.waiting.entry(group).or_insert(Job::Resume);
        }
    }

    /// Begins as many jobs as may run: first those that calls are waiting for.
    fn start_jobs(&mut self) {
        let groups = &self.machines.shared.groups;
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
            let machines = self.machines.clone();
            let record = self.known.machines.get(&group).cloned().or_else(|| self.dropped.remove(&group));
            self.busy.insert(group);
            self.running.push(Box::pin(async move { (group, run_job(machines, job, group, record).await) }));
        }
    }

    /// Handles the end of a group's job. If it is not `done`, it is tried again after a pause.
    fn finish_job(&mut self, group: u64, done: bool) {
        self.busy.remove(&group);
        if !self.known.machines.contains_key(&group) {
            return;
        }
        if done {
            // The directory may have changed meanwhile. And a replica that was started only because the other members
            // still count on it must now get the job to leave.
            self.update_job(group);
        } else {
            self.failed.insert(group);
            self.retry_at = Instant::now() + RETRY_PAUSE;
        }
    }
}

/// Does a job. Returns whether it is done.
async fn run_job(machines: Arc<Machines>, job: Job, group: u64, record: Option<Arc<MachineRecord>>) -> bool {
    let not_removed = |error: anyhow::Error| {
        tracing::warn!(group, error = chain(&*error), "a replica that is not needed any more cannot be removed yet");
        false
    };
    match (job, record) {
        (Job::Duty(ReplicaAction::Start), Some(record)) => {
            let is_elsewhere = !has_replica(&record, machines.shared.host.id());
            if machines.prepare_and_start(record, |_, _| Ok(())).await {
                return true;
            }
            // A replica that cannot be started, and that the directory has placed elsewhere, may be removed instead.
            is_elsewhere && machines.remove_replaced_unstarted_replica(group).await.unwrap_or_else(not_removed)
        }
        (Job::Rebuild, Some(record)) => machines.rebuild(record).await,
        (Job::Resume, Some(record)) => machines.restart(record).await,
        (Job::Duty(ReplicaAction::Start) | Job::Rebuild | Job::Resume, None) => true,
        (Job::Duty(ReplicaAction::Leave), _) => {
            machines.remove_replaced_replica(group).await.unwrap_or_else(not_removed)
        }
        (Job::Duty(ReplicaAction::Drop), record) => {
            machines.before_removal(record).await;
            spawn_blocking(move || machines.drop_one(group)).await.is_ok()
        }
    }
}
