//! What the transfers of this host share, and what it tells operators.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use telegraft_conditions::{
    Condition, Subject,
    kinds::projects::{FILE_REMOVAL_WAITING, FILE_TRANSFER_FAILED, FILE_TRANSFERS_FAILING},
};
use telegraft_object_store::streams::PART_BYTES;
use telegraft_ports::{
    chain,
    memory::{HOST, Holder},
    truncate_text,
};
use telegraft_server_member::host::state::HostState;
use telegraft_server_outside::{
    client::Client,
    keys::KeyFile,
    shares::{Share, Shares},
};
use tokio::time::timeout;

use crate::{error::TransferError, waiting::WaitingBytes};

/// How long a transfer waits for memory.
const MEMORY_WAIT_MAX: Duration = Duration::from_secs(20);
/// What a transfer counts for at least, in bytes. It has a connection to the bucket.
const TRANSFER_BYTES_MIN: u64 = 128 << 10;
/// How long a failure is reported, unless the same work succeeds.
const REPORT_TIME: Duration = Duration::from_hours(1);
/// How long the failure of a transfer fails `status`. After that, nobody knows whether the storage still fails.
const FAILING_TIME: Duration = Duration::from_mins(10);
/// Maximum length of a failure's reason, which a bucket's server chooses, in bytes.
const REASON_BYTES_MAX: usize = 600;

/// What a host does with a project's storage.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum StorageOperation {
    Upload,
    Download,
    Removal,
    Claim,
}

impl StorageOperation {
    fn is_transfer(self) -> bool {
        matches!(self, Self::Upload | Self::Download)
    }

    /// What cannot be done to files if this fails.
    fn participle(self) -> &'static str {
        match self {
            Self::Upload => "stored",
            Self::Download => "read",
            Self::Removal => "removed",
            Self::Claim => "claimed for restored machines",
        }
    }

    /// Says in one line why this has failed.
    pub(crate) fn describe_failure(self, project: &str, error: &anyhow::Error) -> String {
        let why = truncate_text(&chain(&**error), REASON_BYTES_MAX).replace(char::is_control, " ");
        format!("files of the project {project} cannot be {}: {why}; see docs/modules/files.md", self.participle())
    }
}

#[derive(Default)]
pub(crate) struct Counts {
    pub uploaded_bytes: AtomicU64,
    pub downloaded_bytes: AtomicU64,
    pub removals: AtomicU64,
    pub failures: AtomicU64,
}

/// The memory of transfers. An upload of several parts may keep its share for hours, so no other kind waits for that.
struct Memory {
    long_uploads: Arc<Shares>,
    short_uploads: Arc<Shares>,
    downloads: Arc<Shares>,
}

impl Memory {
    fn new(bytes: u64) -> Self {
        let pool = |bytes: u64| Shares::of_bytes(bytes.max(4 * PART_BYTES));
        Self { long_uploads: pool(bytes), short_uploads: pool(bytes / 2), downloads: pool(bytes) }
    }

    async fn take(&self, work: StorageOperation, machine: &str, bytes: u64) -> Option<Share> {
        let shares = match work {
            StorageOperation::Upload if bytes > PART_BYTES => &self.long_uploads,
            StorageOperation::Upload => &self.short_uploads,
            StorageOperation::Download | StorageOperation::Removal | StorageOperation::Claim => &self.downloads,
        };
        shares.take(&Arc::from(machine), bytes.clamp(TRANSFER_BYTES_MIN, PART_BYTES)).await
    }
}

/// The feature's state.
pub struct Files {
    pub(crate) keys: Arc<KeyFile>,
    pub(crate) client: Client,
    pub(crate) counts: Counts,
    /// What the last round of removal on this host has found, by project.
    pub(crate) waiting: Mutex<BTreeMap<String, WaitingBytes>>,
    memory: Memory,
    failures: Mutex<BTreeMap<(String, StorageOperation), (Instant, String)>>,
}

impl Files {
    /// Creates the feature within the host's budget of memory, which must be set by now. `keys` sign links, and decrypt
    /// credentials.
    pub fn new(keys: Arc<KeyFile>) -> Arc<Self> {
        Arc::new(Self {
            keys,
            client: Client::default(),
            counts: Counts::default(),
            waiting: Mutex::default(),
            memory: Memory::new(HOST.share(Holder::Http)),
            failures: Mutex::default(),
        })
    }

    /// Waits for the memory of a machine's transfer, which is at most a part.
    pub(crate) async fn reserve_memory(
        &self,
        work: StorageOperation,
        machine: &str,
        bytes: u64,
    ) -> Result<Share, TransferError> {
        let share = timeout(MEMORY_WAIT_MAX, self.memory.take(work, machine, bytes)).await;
        share.ok().flatten().ok_or(TransferError::Busy)
    }

    /// Records a failure for operators. Returns what a user may know of it.
    pub(crate) fn record_failure(&self, project: &str, work: StorageOperation, error: &anyhow::Error) -> TransferError {
        let text = work.describe_failure(project, error);
        self.counts.failures.fetch_add(1, Relaxed);
        if self.failures.lock().insert((project.to_owned(), work), (Instant::now(), text.clone())).is_none() {
            tracing::warn!("{text}");
        }
        TransferError::Storage(work.participle())
    }

    /// Ends the report of a failure.
    pub(crate) fn clear_failure(&self, project: &str, work: StorageOperation) {
        self.failures.lock().remove(&(project.to_owned(), work));
    }

    /// The recent failures that no success has followed. Those of rounds count only while this host `has_duties`.
    pub(crate) fn conditions(&self, host: &HostState, has_duties: bool) -> Vec<Condition> {
        let directory = host.directory.current();
        let has_files = |project: &str| directory.project(project).and_then(|one| one.current?.files).is_some();
        let mut failures = self.failures.lock();
        failures.retain(|(project, work), (failed_at, _)| {
            failed_at.elapsed() < REPORT_TIME && (has_duties || work.is_transfer()) && has_files(project)
        });
        let mut conditions = Vec::new();
        for ((project, work), (failed_at, text)) in failures.iter() {
            let kind = if !work.is_transfer() {
                &FILE_REMOVAL_WAITING
            } else if failed_at.elapsed() < FAILING_TIME {
                &FILE_TRANSFERS_FAILING
            } else {
                &FILE_TRANSFER_FAILED
            };
            conditions.push(Condition::new(kind, Subject::Project(project.clone()), text));
        }
        conditions
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn long_uploads_hold_up_no_other_transfer() {
        let memory = Memory::new(32 << 20);
        let take = |work: StorageOperation, bytes: u64| memory.take(work, "a", bytes).now_or_never().flatten();
        let long: Vec<Share> = std::iter::from_fn(|| take(StorageOperation::Upload, 1 << 30)).collect();
        assert_eq!(long.len(), 4);
        assert!(take(StorageOperation::Upload, PART_BYTES).is_some() && take(StorageOperation::Download, 1).is_some());
    }
}
