//! The directory's leader has a task for each project with files. It records the claims of newly restored machines at
//! once, and removes objects at intervals. A new leader needs nothing from the old one's task.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result};
use telegraft_directory::{RecordsVersion, State};
use telegraft_proto::v1::FileStorage;
use telegraft_server_base::process::{faults::spawn_task, periodic};
use telegraft_server_cluster::machines::Machines;
use tokio::task::AbortHandle;

use crate::{
    removal::{IdsByOrigin, RemovalRound},
    state::{Files, StorageOperation},
    storage::{self, storage_of},
    tasks::may_have_inherited_files,
};

/// Interval at which the directory is looked at.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The pause between two rounds is this part of `keep_deleted`, up to a maximum.
const ROUNDS_PER_KEEP_DELETED: u64 = 8;
const PAUSE_MAX: Duration = Duration::from_hours(6);
/// The pause after a failure doubles up to this.
const RETRY_PAUSE_MAX: Duration = Duration::from_mins(30);

/// Starts and ends the projects' tasks, as long as the host runs.
pub async fn drive(files: Arc<Files>, machines: Arc<Machines>) {
    let mut rules = RecordsVersion::default();
    let mut wanted = BTreeMap::<String, FileStorage>::new();
    let mut running: BTreeMap<String, (FileStorage, AbortHandle)> = BTreeMap::new();
    loop {
        periodic::wait(POLL_INTERVAL).await;
        let directory = machines.shared().host.directory.current();
        if !rules.has_rules_of(&directory) {
            rules = directory.records_version();
            wanted = directory.projects().filter_map(|one| Some((one.name, one.current?.files?))).collect();
        }
        let leads = machines.directory.replica.group.leads();
        running.retain(|project, (storage, task)| {
            let stays = leads && wanted.get(project) == Some(&*storage);
            if !stays {
                task.abort();
                files.clear_failure(project, StorageOperation::Removal);
            }
            stays
        });
        if !leads {
            continue;
        }
        for (project, storage) in &wanted {
            running.entry(project.clone()).or_insert_with(|| {
                let files = files.clone();
                let faults = machines.shared().faults.clone();
                let rounds = RemovalTask {
                    files,
                    machines: machines.clone(),
                    project: project.clone(),
                    claimed_through: 0,
                    free: IdsByOrigin::new(),
                };
                let pause = Duration::from_millis(storage.keep_deleted_ms / ROUNDS_PER_KEEP_DELETED)
                    .clamp(POLL_INTERVAL, PAUSE_MAX);
                (storage.clone(), spawn_task("a project's files", faults, rounds.run(pause)))
            });
        }
    }
}

struct RemovalTask {
    files: Arc<Files>,
    machines: Arc<Machines>,
    project: String,
    /// The group up to which all restored machines have their claims.
    claimed_through: u64,
    /// What the last round has found free.
    free: IdsByOrigin,
}

impl RemovalTask {
    /// Runs a round that removes objects after each `pause`, and one that only records claims whenever a machine was
    /// restored. After a failure, it backs off.
    async fn run(mut self, pause: Duration) {
        let mut due = Instant::now();
        let mut retry_pause = POLL_INTERVAL;
        loop {
            let removes = Instant::now() >= due;
            let last_group = self.machines.shared().host.directory.current().last_group;
            if !removes && !self.has_new_claimants() {
                periodic::wait(POLL_INTERVAL).await;
            } else if let Err(error) = Box::pin(self.round(removes)).await {
                self.files.record_failure(&self.project, StorageOperation::Removal, &error);
                retry_pause = (retry_pause * 2).min(RETRY_PAUSE_MAX).min(pause);
                due = due.max(Instant::now() + retry_pause);
                // The pause ends early for a newly restored machine: one that does not answer must not delay the next
                // claim.
                let end = Instant::now() + retry_pause;
                loop {
                    periodic::wait(POLL_INTERVAL).await;
                    if Instant::now() >= end
                        || has_claimants_after(&self.machines.shared().host.directory.current(), last_group)
                    {
                        break;
                    }
                }
            } else {
                self.files.clear_failure(&self.project, StorageOperation::Removal);
                retry_pause = POLL_INTERVAL;
                if removes {
                    due = Instant::now() + pause;
                }
            }
        }
    }

    /// Whether a machine was restored whose claim is not recorded yet. If not, advances `claimed_through`.
    fn has_new_claimants(&mut self) -> bool {
        let directory = self.machines.shared().host.directory.current();
        let has_any = has_claimants_after(&directory, self.claimed_through);
        if !has_any {
            self.claimed_through = directory.last_group;
        }
        has_any
    }

    /// Records the new claims. If it `removes`, updates all claims and removes objects.
    async fn round(&mut self, removes: bool) -> Result<()> {
        let machines = &*self.machines;
        let host = &self.machines.shared().host;
        let directory = machines.directory.current_state(machines.directory.replica.writes.deadline(None)).await?;
        let project = directory.project(&self.project).context("it was removed")?;
        let confirmed = host.confirmations.recent().await?;
        let location = storage::open(&self.files, host, &confirmed, &project).await?.within(&project.name);
        // A clock that is ahead of the other hosts' must not shorten `keep_deleted`.
        let own_us = host.clock.now_us();
        let now_us = own_us.saturating_add_signed(host.clock.offset_us(host.clock.origin(own_us)).saturating_neg());
        let storage = storage_of(&project).context("it has no [files]")?;
        let round = RemovalRound { machines, directory: &directory, project: &project.name, storage, location, now_us };
        let claims = round.update_claims(if removes { 0 } else { self.claimed_through }).await?;
        self.claimed_through = directory.last_group;
        if removes {
            let mut removed = 0;
            let free = round.remove(claims, &self.free, &mut removed).await;
            self.files.counts.removals.fetch_add(removed, Relaxed);
            self.free = free?;
        }
        Ok(())
    }
}

fn has_claimants_after(directory: &State, after: u64) -> bool {
    directory.machines.range(after + 1..).any(|(_, record)| may_have_inherited_files(record))
}
