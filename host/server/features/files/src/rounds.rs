//! The two duties of each project with files: one records the claims of newly restored machines at once, and one
//! removes objects at intervals. A host that takes them over needs nothing from the one before.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, bail};
use parking_lot::Mutex;
use telegraft_conditions::{Subject, kinds::projects::FILE_REMOVAL_FAILING};
use telegraft_directory::State;
use telegraft_proto::{Selector, v1::Project};
use telegraft_retry::Backoff;
use telegraft_server_base::refusal::Refusal;
use telegraft_server_cluster::machines::DirectoryHandle;
use telegraft_server_controllers::{Cancellation, Controller, Key, Next, Progress, Scope, Spec};

use crate::{
    backup_lookup::{BackupLookup, LookupHints},
    claims::IdsByOrigin,
    projects::{StorageKey, StorageList},
    removal::RemovalRound,
    state::{Files, StorageOperation},
    storage::{self, LIST_TIMEOUT, STEP_TIMEOUT, storage_of},
    tasks::{TaskRunner, may_have_inherited_files},
};

/// The pause between two rounds is this part of `keep_deleted`, within bounds.
const ROUNDS_PER_KEEP_DELETED: u64 = 8;
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_hours(6);
/// Longest pause after a round that has not finished. Each attempt costs listings.
const RETRY_PAUSE_MAX: Duration = Duration::from_mins(30);
/// Number of projects that are worked on at a time.
const CONCURRENT_PROJECTS_MAX: usize = 4;

/// What both controllers share.
pub struct Rounds {
    pub files: Arc<Files>,
    pub tasks: TaskRunner,
    pub directory: DirectoryHandle,
    pub storages: Arc<StorageList>,
    pub histories: Mutex<BTreeMap<StorageKey, History>>,
}

/// What this host's rounds in one storage have found.
#[derive(Default)]
pub struct History {
    /// The restored machines whose claims are recorded.
    claimed: BTreeSet<Claimant>,
    /// What the last round of removal has found free.
    free: Arc<IdsByOrigin>,
    lookup_hints: Arc<Mutex<LookupHints>>,
    /// When the next round of removal may begin. It outlasts the duty, so two rounds are always a pause apart.
    due_at: Option<Instant>,
    /// The pauses while a host or a machine does not answer.
    backoffs: BTreeMap<StorageOperation, Backoff>,
}

/// A machine that may need the objects of another one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Claimant {
    group: u64,
    /// Whether it is one of the project's. A machine that is renamed into the project has more to claim.
    is_served: bool,
}

/// Removes the objects that nothing needs any more.
pub struct FileRemoval(pub Arc<Rounds>);

impl Controller for FileRemoval {
    type Key = StorageKey;

    fn spec(&self) -> Spec {
        self.0.spec("file_removal")
    }

    fn keys(&self) -> Vec<StorageKey> {
        let keys = self.0.storages.keys();
        self.0.histories.lock().retain(|key, _| keys.contains(key));
        self.0.files.waiting.lock().retain(|project, _| keys.iter().any(|key| key.project == *project));
        keys
    }

    async fn reconcile(&self, key: &StorageKey, progress: &Progress) -> Result<Next> {
        let rounds = &self.0;
        let due_at = rounds.with_history(key, |history| history.due_at);
        if let Some(remaining) = due_at.and_then(|due_at| due_at.checked_duration_since(Instant::now())) {
            return Ok(Next::Postponed(remaining));
        }
        let outcome = Box::pin(rounds.remove(key, progress)).await;
        rounds.conclude(key, StorageOperation::Removal, outcome.map(|()| Next::After(pause_of(key))))
    }
}

/// Protects the objects of newly restored machines.
pub struct FileClaims(pub Arc<Rounds>);

/// A storage that lacks claims.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClaimsKey {
    storage: StorageKey,
    /// Each restore makes a new key, so a claimant that does not answer does not delay the claims of later ones.
    newest_claimant: Claimant,
}

impl Key for ClaimsKey {
    fn subject(&self) -> Option<Subject> {
        self.storage.subject()
    }
}

impl Controller for FileClaims {
    type Key = ClaimsKey;

    fn spec(&self) -> Spec {
        self.0.spec("file_claims")
    }

    fn keys(&self) -> Vec<ClaimsKey> {
        let directory = self.0.directory.host.directory.current();
        let key_of = |storage: StorageKey| {
            let Some(newest_claimant) = self.0.new_claimants(&directory, &storage).pop() else {
                // A machine that did not answer may have been dropped. No step follows that would end its report.
                self.0.files.clear_failure(&storage.project, StorageOperation::Claim);
                return None;
            };
            Some(ClaimsKey { storage, newest_claimant })
        };
        self.0.storages.keys().into_iter().filter_map(key_of).collect()
    }

    async fn reconcile(&self, key: &ClaimsKey, progress: &Progress) -> Result<Next> {
        let outcome = Box::pin(self.0.claim(&key.storage, progress)).await;
        self.0.conclude(&key.storage, StorageOperation::Claim, outcome.map(|()| Next::AtNextScan))
    }
}

impl Rounds {
    fn spec(&self, name: &'static str) -> Spec {
        Spec::new(name, Scope::Cluster)
            .scan_on_change(self.directory.host.directory.subscribe())
            .concurrency(CONCURRENT_PROJECTS_MAX)
            .stall_limit(LIST_TIMEOUT + STEP_TIMEOUT)
            .retry_pause_max(RETRY_PAUSE_MAX)
            .cancellation(Cancellation::WhenObsolete)
            .fails_as(&FILE_REMOVAL_FAILING)
    }

    fn with_history<T>(&self, key: &StorageKey, access: impl FnOnce(&mut History) -> T) -> T {
        access(self.histories.lock().entry(key.clone()).or_default())
    }

    /// Records the claims of the machines that were restored since the last time.
    async fn claim(&self, key: &StorageKey, progress: &Progress) -> Result<()> {
        let (directory, project) = self.current_project(key).await?;
        let round = self.begin_round(&directory, &project, progress).await?;
        let claimants = self.new_claimants(&directory, key);
        let Some(oldest) = claimants.first() else { return Ok(()) };
        let claims = round.update_claims(oldest.group.saturating_sub(1)).await?;
        claims.borrowing_failure.map_or(Ok(()), Err)?;
        self.with_history(key, |history| {
            history.claimed.retain(|claimant| directory.machines.contains_key(&claimant.group));
            history.claimed.extend(claimants);
        });
        Ok(())
    }

    /// The restored machines whose claims this host has not recorded, with the oldest first.
    fn new_claimants(&self, directory: &State, key: &StorageKey) -> Vec<Claimant> {
        let restored = directory.machines.values().filter(|record| may_have_inherited_files(record));
        let claimants = restored.map(|record| Claimant {
            group: record.group,
            is_served: key.machines.iter().any(|selector| Selector(selector).covers(&record.name)),
        });
        self.with_history(key, |history| claimants.filter(|claimant| !history.claimed.contains(claimant)).collect())
    }

    /// Updates all claims, and removes objects.
    async fn remove(&self, key: &StorageKey, progress: &Progress) -> Result<()> {
        let (directory, project) = self.current_project(key).await?;
        let round = self.begin_round(&directory, &project, progress).await?;
        let mut claims = round.update_claims(0).await?;
        let previously_free = self.with_history(key, |history| history.free.clone());
        let hints = self.with_history(key, |history| history.lookup_hints.clone());
        let backups = BackupLookup::new(&self.tasks, &directory, progress, &hints);
        let findings = round.remove(&mut claims, backups, &previously_free, &self.files.counts.removals).await?;
        self.files.waiting.lock().insert(key.project.clone(), findings.waiting);
        self.with_history(key, |history| {
            history.free = Arc::new(findings.free);
            history.due_at = Some(Instant::now() + pause_of(key));
        });
        claims.borrowing_failure.map_or(Ok(()), Err)
    }

    /// The directory's state as a majority confirms it, and the project in it.
    async fn current_project(&self, key: &StorageKey) -> Result<(Arc<State>, Project)> {
        let directory = self.directory.current_state(self.directory.replica.writes.deadline(None)).await?;
        let project = directory.project(&key.project).context("it was removed")?;
        Ok((directory, project))
    }

    async fn begin_round<'r>(
        &'r self,
        directory: &'r State,
        project: &'r Project,
        progress: &'r Progress,
    ) -> Result<RemovalRound<'r>> {
        let host = &self.directory.host;
        let confirmed = host.confirmations.recent().await?;
        let root = storage::open(&self.files, host, &confirmed.rules, project).await?;
        // A clock that is ahead of the other hosts' must not shorten `keep_deleted`.
        let own_us = host.clock.now_us();
        let now_us = own_us.saturating_add_signed(host.clock.offset_us(host.clock.origin(own_us)).saturating_neg());
        let storage = storage_of(project).context("it has no [files]")?;
        Ok(RemovalRound { tasks: &self.tasks, directory, project, storage, root, now_us, progress })
    }

    /// Turns a round's outcome into that of its step. Only the storage's failures are errors. If a host or a machine
    /// does not answer, or the project's settings are wrong, another host would fare no better.
    fn conclude(&self, key: &StorageKey, work: StorageOperation, outcome: Result<Next>) -> Result<Next> {
        let error = match outcome {
            Ok(next) => {
                self.files.clear_failure(&key.project, work);
                self.with_history(key, |history| history.backoffs.remove(&work));
                return Ok(next);
            }
            Err(error) => error,
        };
        if error.is::<Refusal>() {
            self.files.record_failure(&key.project, work, &error);
        } else if !error.is::<storage::Unusable>() {
            self.files.clear_failure(&key.project, work);
            self.files.counts.failures.fetch_add(1, Relaxed);
            bail!(work.describe_failure(&key.project, &error));
        }
        let new_backoff = || Backoff::new(PAUSE_MIN, pause_of(key).min(RETRY_PAUSE_MAX));
        let next_pause = |history: &mut History| history.backoffs.entry(work).or_insert_with(new_backoff).next_pause();
        Ok(Next::Postponed(self.with_history(key, next_pause)))
    }
}

/// The time between two rounds of removal.
fn pause_of(key: &StorageKey) -> Duration {
    Duration::from_millis(key.keep_deleted_ms / ROUNDS_PER_KEEP_DELETED).clamp(PAUSE_MIN, PAUSE_MAX)
}
