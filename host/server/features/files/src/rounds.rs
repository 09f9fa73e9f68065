//! The directory's leader has a task for each project with files. It records the claims of newly restored machines at
//! once, and removes objects at intervals. A new leader needs nothing from the old one's task.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result};
use telegraft_directory::{Edition, State};
use telegraft_proto::v1::FileStorage;
use telegraft_server_base::process::{beat, faults::spawn_task};
use telegraft_server_cluster::machines::Machines;
use tokio::task::AbortHandle;

use crate::{
    removal::{Ids, Round},
    state::{Files, Work},
    storage::{self, storage_of},
    tasks::is_heir,
};

/// Interval at which the directory is looked at.
const INTERVAL: Duration = Duration::from_secs(1);
/// The pause between two rounds is this part of `keep_deleted`, up to a maximum.
const ROUNDS: u64 = 8;
const PAUSE_MAX: Duration = Duration::from_hours(6);
/// The pause after a failure doubles up to this.
const RETRY_PAUSE_MAX: Duration = Duration::from_mins(30);

/// Starts and ends the projects' tasks, as long as the host runs.
pub async fn drive(files: Arc<Files>, machines: Arc<Machines>) {
    let mut rules = Edition::default();
    let mut wanted = BTreeMap::<String, FileStorage>::new();
    let mut running: BTreeMap<String, (FileStorage, AbortHandle)> = BTreeMap::new();
    loop {
        beat::wait(INTERVAL).await;
        let directory = machines.shared().host.directory.current();
        if !rules.has_rules_of(&directory) {
            rules = directory.edition();
            wanted = directory.projects().filter_map(|one| Some((one.name, one.current?.files?))).collect();
        }
        let leads = machines.directory().group.leads();
        running.retain(|project, (storage, task)| {
            let stays = leads && wanted.get(project) == Some(&*storage);
            if !stays {
                task.abort();
                files.clear(project, Work::Removal);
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
                let rounds = Rounds {
                    files,
                    machines: machines.clone(),
                    project: project.clone(),
                    claimed: 0,
                    free: Ids::new(),
                };
                let pause = Duration::from_millis(storage.keep_deleted_ms / ROUNDS).clamp(INTERVAL, PAUSE_MAX);
                (storage.clone(), spawn_task("a project's files", faults, rounds.run(pause)))
            });
        }
    }
}

struct Rounds {
    files: Arc<Files>,
    machines: Arc<Machines>,
    project: String,
    /// The group up to which all restored machines have their claims.
    claimed: u64,
    /// What the last round has found free.
    free: Ids,
}

impl Rounds {
    /// Runs a round that removes objects after each `pause`, and one that only records claims whenever a machine was
    /// restored. After a failure, it backs off.
    async fn run(mut self, pause: Duration) {
        let mut due = Instant::now();
        let mut retry_pause = INTERVAL;
        loop {
            let removes = Instant::now() >= due;
            let last_group = self.machines.shared().host.directory.current().last_group;
            if !removes && !self.has_new_heirs() {
                beat::wait(INTERVAL).await;
            } else if let Err(error) = Box::pin(self.round(removes)).await {
                self.files.failed(&self.project, Work::Removal, &error);
                retry_pause = (retry_pause * 2).min(RETRY_PAUSE_MAX).min(pause);
                due = due.max(Instant::now() + retry_pause);
                // The pause ends early for a newly restored machine: one that does not answer must not delay the next
                // claim.
                let end = Instant::now() + retry_pause;
                loop {
                    beat::wait(INTERVAL).await;
                    if Instant::now() >= end || has_heirs(&self.machines.shared().host.directory.current(), last_group)
                    {
                        break;
                    }
                }
            } else {
                self.files.clear(&self.project, Work::Removal);
                retry_pause = INTERVAL;
                if removes {
                    due = Instant::now() + pause;
                }
            }
        }
    }

    /// Whether a machine was restored whose claim is not recorded yet. If not, advances `claimed`.
    fn has_new_heirs(&mut self) -> bool {
        let directory = self.machines.shared().host.directory.current();
        let has_any = has_heirs(&directory, self.claimed);
        if !has_any {
            self.claimed = directory.last_group;
        }
        has_any
    }

    /// Records the new claims. If it `removes`, updates all claims and removes objects.
    async fn round(&mut self, removes: bool) -> Result<()> {
        let machines = &*self.machines;
        let host = &self.machines.shared().host;
        let directory = machines.current_directory(machines.directory().writes.deadline(None)).await?;
        let project = directory.project(&self.project).context("it was removed")?;
        let confirmed = host.confirmations.recent().await?;
        let location = storage::open(&self.files, host, &confirmed, &project).await?.within(&project.name);
        // A clock that is ahead of the other hosts' must not shorten `keep_deleted`.
        let own_us = host.clock.now_us();
        let now_us = own_us.saturating_add_signed(host.clock.offset_us(host.clock.origin(own_us)).saturating_neg());
        let storage = storage_of(&project).context("it has no [files]")?;
        let round = Round { machines, directory: &directory, project: &project.name, storage, location, now_us };
        let claims = round.claim(if removes { 0 } else { self.claimed }).await?;
        self.claimed = directory.last_group;
        if removes {
            let mut removed = 0;
            let free = round.remove(claims, &self.free, &mut removed).await;
            self.files.counts.removals.fetch_add(removed, Relaxed);
            self.free = free?;
        }
        Ok(())
    }
}

fn has_heirs(directory: &State, after: u64) -> bool {
    directory.machines.range(after + 1..).any(|(_, record)| is_heir(record))
}
