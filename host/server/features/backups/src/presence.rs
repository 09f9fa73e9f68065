//! Finds out which hosts share this host's location. Equal values of `backups.folder` do not prove that, because each
//! host may have a disk of its own there.
//!
//! So each host writes an empty file whose name has a random *token*, and announces the token in its heartbeats. A host
//! that finds another one's file shares the location with it. A host that cannot write its file announces no token.
//!
//! A host also looks for its own file now and then. That one request tells it whether the location was emptied or
//! replaced, which it would not notice while its machines are idle.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant, SystemTime},
};

use anyhow::{Context as _, anyhow, ensure};
use parking_lot::Mutex;
use telegraft_conditions::kinds::backups::BACKUP_FAILING;
use telegraft_object_store::{
    Location,
    names::{TokenFile, records_location},
};
use telegraft_raft::NodeId;
use telegraft_server_cluster::machines::DirectoryHandle;
use telegraft_server_controllers::{Controller, Next, Progress, Scope, Spec};
use telegraft_server_member::host::state::HostState;

use crate::{owners::peer_tokens, place::SILENCE_MAX, state::Backups};

/// Interval at which the other hosts' tokens are compared with those that were examined.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum time between two tokens, unless `backups.interval` is shorter. Each costs every host a listing.
const RENEWAL_PAUSE_MIN: Duration = Duration::from_mins(5);
/// Interval at which this host looks for its own file. In a folder that costs nothing, and a shorter `backups.interval`
/// counts.
const LOOK_INTERVAL: Duration = Duration::from_mins(10);
/// Time limit for writing a token's file. Other hosts should not wait for this one as long as a request may be retried.
const WRITE_TIME_MAX: Duration = Duration::from_secs(60);

/// The controller that announces this host, and examines the others' tokens.
pub(crate) struct Presence {
    backups: Arc<Backups>,
    host: Arc<HostState>,
    directory: DirectoryHandle,
    /// When the file of this host's token was written.
    written_at: Mutex<Option<Instant>>,
    /// The last time that this host has found its own file. `None` before the first.
    last_look: Mutex<Option<Look>>,
}

/// A listing in which this host has found its file.
#[derive(Clone, Copy)]
struct Look {
    at: Instant,
    token: u64,
}

impl Controller for Presence {
    type Key = ();

    fn spec(&self) -> Spec {
        Spec::new("backup_owners", Scope::Host)
            .scan_every(SCAN_INTERVAL)
            .stall_limit(SILENCE_MAX)
            .retry_pause_max(self.backups.retry_pause_max())
            .fails_as(&BACKUP_FAILING)
    }

    fn keys(&self) -> Vec<()> {
        let is_announced = self.host.backups.token.load(Relaxed) != 0;
        let has_work = if self.can_take_part() {
            self.needs_token() || self.is_look_due() || self.has_new_tokens() || self.later_branch().is_some()
        } else {
            is_announced
        };
        if has_work { vec![()] } else { Vec::new() }
    }

    async fn reconcile(&self, (): &(), _: &Progress) -> anyhow::Result<Next> {
        let Some(location) = &self.backups.root else { return Ok(Next::AtNextScan) };
        if !self.can_take_part() {
            self.host.backups.token.store(0, Relaxed);
            return Ok(Next::AtNextScan);
        }
        let place = records_location(location);
        if self.needs_token() {
            let written = tokio::time::timeout(WRITE_TIME_MAX, self.write_token(&place)).await;
            let written = written.unwrap_or_else(|_| Err(anyhow!("it does not answer")));
            self.host.backups.token.store(*written.as_ref().unwrap_or(&0), Relaxed);
            self.backups.owners.has_tried.store(true, Relaxed);
            self.backups.scheduler.wake();
            self.backups.verdicts.trigger.wake();
            self.backups.cluster_verdicts.trigger.wake();
            written.context("this host cannot write to backups.folder")?;
        }
        self.examine_tokens(&place).await?;
        if let Some((id, number)) = self.later_branch() {
            self.backups.branch.follow(&self.host, location, number, format!("host {id} has noticed that")).await?;
            self.backups.scheduler.wake();
            self.backups.verdicts.trigger.wake();
        }
        Ok(Next::AtNextScan)
    }
}

impl Presence {
    pub(crate) fn new(backups: Arc<Backups>, host: Arc<HostState>, directory: DirectoryHandle) -> Self {
        Self { backups, host, directory, written_at: Mutex::new(None), last_look: Mutex::new(None) }
    }

    /// Whether this host's copy of the directory follows the cluster's. Otherwise it would miss machines.
    fn can_take_part(&self) -> bool {
        let status = &self.directory.replica.group.status;
        !status.has_forked() && status.halted().is_none()
    }

    /// Whether this host must prove again that it can write to the location. It does so once in `backups.interval` in
    /// any case, because a mount may have changed.
    fn needs_token(&self) -> bool {
        let interval = self.backups.settings.interval;
        let is_in_doubt = self.backups.owners.is_in_doubt.load(Relaxed);
        let pause = if is_in_doubt { RENEWAL_PAUSE_MIN.min(interval) } else { RENEWAL_PAUSE_MIN.max(interval) };
        self.host.backups.token.load(Relaxed) == 0 || self.written_at.lock().is_none_or(|at| at.elapsed() >= pause)
    }

    fn is_look_due(&self) -> bool {
        let is_folder = matches!(self.backups.root, Some(Location::Folder(_)));
        let interval = if is_folder { LOOK_INTERVAL.min(self.backups.interval) } else { LOOK_INTERVAL };
        self.last_look.lock().is_some_and(|look| look.at.elapsed() >= interval)
    }

    /// Compares the tokens of this host's files with the last look.
    fn check_own_tokens(&self, found: &[u64]) -> anyhow::Result<()> {
        let token = self.host.backups.token.load(Relaxed);
        if !found.contains(&token) {
            let was_found = self.last_look.lock().is_some_and(|look| look.token == token);
            // The next step writes a new file. If that fails, the location is out of reach, and may still have all.
            self.host.backups.token.store(0, Relaxed);
            ensure!(was_found, "backups.folder does not list the file that this host has written");
            return Ok(());
        }
        let last_look = self.last_look.lock().replace(Look { at: Instant::now(), token });
        if last_look.is_some_and(|look| !found.contains(&look.token)) {
            // A copy of this host, or a disk that was here before, leaves other files.
            if found == [token] {
                tracing::warn!("backups.folder was emptied or replaced, so all machines get new backups");
                *self.backups.emptied_at.lock() = Some(SystemTime::now());
            }
            self.backups.forget_files();
        }
        Ok(())
    }

    fn has_new_tokens(&self) -> bool {
        let tokens = peer_tokens(&self.host);
        let examined = self.backups.owners.examined_tokens.lock();
        tokens.values().any(|token| !examined.contains_key(token))
    }

    /// A host that shares the location and has a later [branch](crate::branch) than this one, and its number.
    fn later_branch(&self) -> Option<(NodeId, u64)> {
        let tokens = peer_tokens(&self.host);
        let examined = self.backups.owners.examined_tokens.lock();
        let sharing = tokens.into_iter().filter(|(_, token)| examined.get(token) == Some(&true));
        let branches = sharing.filter_map(|(id, _)| Some((id, self.host.peer(id)?.condition().backups_branch)));
        branches.max_by_key(|(_, number)| *number).filter(|(_, number)| *number > self.backups.branch())
    }

    /// Writes the file of a new token. The name is new each time, because a bucket may refuse to overwrite an object.
    async fn write_token(&self, place: &Location) -> anyhow::Result<u64> {
        self.backups.owners.is_in_doubt.store(false, Relaxed);
        let token = rand::random_range(1..=u64::MAX);
        let file = TokenFile { cluster: self.host.cluster_prefix(), host: self.host.id(), token };
        place.create().await?;
        place.write_empty(&file.name()).await?;
        *self.written_at.lock() = Some(Instant::now());
        Ok(token)
    }

    /// Looks for the files of the other hosts' tokens, and removes those of this host's earlier ones.
    async fn examine_tokens(&self, place: &Location) -> anyhow::Result<()> {
        // A host announces a token only after it has written the file, so the listing must follow.
        let tokens = peer_tokens(&self.host);
        let files = TokenFile::all_of_cluster(place, &self.host.cluster_prefix()).await?;
        let has_file = |token: u64| files.iter().any(|(file, _)| file.token == token);
        *self.backups.owners.examined_tokens.lock() = tokens.values().map(|token| (*token, has_file(*token))).collect();

        let own_token = self.host.backups.token.load(Relaxed);
        let mut earlier: Vec<_> = files.iter().filter(|(file, _)| file.host == self.host.id()).collect();
        self.check_own_tokens(&earlier.iter().map(|(file, _)| file.token).collect::<Vec<u64>>())?;
        earlier.retain(|(file, _)| file.token != own_token);
        // The newest of them stays, because another host may be looking for it right now.
        earlier.sort_by_key(|(_, written_at)| *written_at);
        earlier.pop();
        for (file, _) in earlier {
            // A file that stays does no harm, and the next step tries again.
            if place.remove(&file.name()).await.is_err() {
                break;
            }
        }
        Ok(())
    }
}
