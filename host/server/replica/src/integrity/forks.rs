//! Detects forked logs: this host has committed an entry, and a majority of the hosts has committed another one at the
//! same index. Such a host can never follow the others again, and its log must not count for them.
//!
//! A message from one peer is no proof, since that peer may be the one that is wrong. So a host in doubt asks all
//! others about the entry in question, and halts only if a majority of all voters has another one. A host that lacks
//! the entry proves nothing: it may be behind, or have lost its data, and then needs this host's log.
//!
//! Entries are compared by their terms. Two entries of one term can differ if a host lost its vote together with its
//! data; the comparison of effect digests at the next checkpoint detects that.
//!
//! The peer that caused the doubt learns of it from the question, and examines its own log too. This is how a leader
//! with a forked log is found.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::Context as _;
use telegraft_proto::internal::ConditionRequest;
use telegraft_raft::{Index, NodeId, Storage, Term};
use telegraft_server_member::{
    calling::client::{Call, URGENT_TIMEOUT},
    host::state::HostState,
};
use tokio::task::spawn_blocking;

use crate::group::state::GroupState;

/// Minimum time between two examinations.
const PAUSE: Duration = Duration::from_millis(500);

/// The name of the file that records a fork, before the group's number.
pub const RECORD_PREFIX: &str = "forked-";

/// The file that records that a group's log has forked, and how that was found. A host that restarts must not take part
/// in the group while the file exists.
fn record_file(data_dir: &Path, group: u64) -> PathBuf {
    data_dir.join(format!("{RECORD_PREFIX}{group}"))
}

/// Returns why a group's log in this data folder is known to have forked, or `None` if it has not.
///
/// # Errors
///
/// Fails if the record exists but cannot be read.
pub fn recorded_fork(data_dir: &Path, group: u64) -> anyhow::Result<Option<String>> {
    let path = record_file(data_dir, group);
    match fs::read_to_string(&path) {
        Ok(why) => Ok(Some(why)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(|| format!("cannot read {}", path.display())),
    }
}

/// Removes the record of a group whose log has become the only one that counts.
///
/// # Errors
///
/// Fails if the record exists but cannot be removed.
pub fn forget(data_dir: &Path, group: u64) -> anyhow::Result<()> {
    let path = record_file(data_dir, group);
    match fs::remove_file(&path).and_then(|()| File::open(data_dir)?.sync_all()) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.with_context(|| format!("cannot remove {}", path.display())),
    }
}

fn record(data_dir: &Path, group: u64, why: &str) -> io::Result<()> {
    let mut file = File::create(record_file(data_dir, group))?;
    file.write_all(why.as_bytes())?;
    file.sync_all()?;
    File::open(data_dir)?.sync_all()
}

/// Compares the log of one group with those of the other hosts. Cheap to clone.
#[derive(Clone)]
pub struct ForkDetector {
    host: Arc<HostState>,
    group: Arc<GroupState>,
    log: Arc<dyn Storage + Send + Sync>,
}

impl ForkDetector {
    /// Creates the detector for `group`, whose log is `log`.
    pub fn new(host: Arc<HostState>, group: Arc<GroupState>, log: Arc<dyn Storage + Send + Sync>) -> Self {
        Self { host, group, log }
    }

    /// The term of the entry at `index`, if it has been applied here and is still in the log. Entries that are only
    /// committed do not count: the log on disk may still have the entry that they replace.
    async fn committed_term(&self, index: Index) -> Option<Term> {
        let log = (1..=self.group.applied_index()).contains(&index).then(|| self.log.clone())?;
        spawn_blocking(move || log.term(index).ok()).await.ok()?
    }

    /// Whether this host has committed another entry at `index` than the host that asks. If so, one of the two logs has
    /// forked, and this host examines its own.
    pub async fn differs_from(&self, index: Index, term: Term) -> bool {
        let differs = self.committed_term(index).await.is_some_and(|ours| ours != term);
        if differs {
            self.group.doubts.request_comparison(index);
        }
        differs
    }

    /// Examines this host's log whenever there is a doubt. Ends when the log is found to have forked, or lost entries.
    pub async fn examine_in_doubt(self) {
        let mut requests = self.group.doubts.watch_comparison_requests();
        loop {
            if let Some(why) = self.group.doubts.lost_entries() {
                // The group's turn has halted the replica.
                return Box::pin(self.record(why)).await;
            }
            if requests.changed().await.is_err() {
                return;
            }
            if self.group.doubts.lost_entries().is_some() {
                continue;
            }
            let index = *requests.borrow_and_update();
            if Box::pin(self.has_forked_at(index.min(self.group.applied_index()))).await {
                return;
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Whether a majority has committed another entry at `index` than this host. If so, halts this host's machine.
    async fn has_forked_at(&self, index: Index) -> bool {
        let Some(term) = self.committed_term(index).await else { return false };
        let voters = self.group.members().voters;
        let peers = self.host.peer_ids().into_iter().filter(|id| voters.contains(id));
        let questions = peers.map(|id| self.is_contradicted_by(id, index, term));
        let others = futures::future::join_all(questions).await.into_iter().filter(|differs| *differs).count();
        let voters = voters.len();
        if others <= voters / 2 {
            return false;
        }
        let why = format!(
            "{others} of the {voters} hosts have committed another entry at {index} than this host: its log has forked, so it \
             can never follow them again, and no longer takes part. Keep this host's data folder: it may contain writes that the \
             others lack. docs/operating/repair/forked-logs.md has the steps"
        );
        self.record(why.clone()).await;
        self.group.status.halt_forked(why);
        true
    }

    /// Keeps the replica out of its group after a restart too.
    async fn record(&self, why: String) {
        let host = self.host.clone();
        let group = self.group.id;
        let recorded = spawn_blocking(move || record(&host.settings.data_dir, group, &why)).await;
        if let Err(error) = recorded.unwrap_or_else(|ended| Err(ended.into())) {
            tracing::error!(%error, "the log cannot be used, and this cannot be recorded: do not start this host again");
        }
    }

    /// Whether another host answers that it has committed another entry at `index`.
    async fn is_contradicted_by(&self, id: NodeId, index: Index, term: Term) -> bool {
        let question = ConditionRequest {
            group: self.group.id,
            entry_index: index,
            entry_term: term,
            ..ConditionRequest::default()
        };
        Call::to(&self.host, id)
            .with_timeout(URGENT_TIMEOUT)
            .condition(question)
            .await
            .is_ok_and(|reply| reply.has_other_entry)
    }
}
