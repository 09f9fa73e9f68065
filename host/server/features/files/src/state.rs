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
use tokio::{sync::OwnedSemaphorePermit, time::timeout};

use crate::{error::TransferError, uploader_limits::UploaderLimits, waiting::WaitingBytes};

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

/// The memory of one kind of uploads.
struct UploadPool {
    shares: Arc<Shares>,
    uploaders: UploaderLimits,
}

impl UploadPool {
    fn new(bytes: u64) -> Self {
        Self { shares: Shares::of_bytes(bytes), uploaders: UploaderLimits::of_pool(bytes) }
    }
}

/// The memory that an upload holds. It is returned on drop.
pub(crate) struct UploadShare {
    _of_machine: Share,
    _of_uploader: OwnedSemaphorePermit,
}

/// The memory of transfers. An upload of several parts may keep its share for hours, so no other kind waits for that.
struct Memory {
    long_uploads: UploadPool,
    short_uploads: UploadPool,
    downloads: Arc<Shares>,
}

/// What a transfer of so many bytes counts for.
fn counted_bytes(bytes: u64) -> u64 {
    bytes.clamp(TRANSFER_BYTES_MIN, PART_BYTES)
}

impl Memory {
    fn new(bytes: u64) -> Self {
        let pool_bytes = |bytes: u64| bytes.max(4 * PART_BYTES);
        Self {
            long_uploads: UploadPool::new(pool_bytes(bytes)),
            short_uploads: UploadPool::new(pool_bytes(bytes / 2)),
            downloads: Shares::of_bytes(pool_bytes(bytes)),
        }
    }

    async fn take_for_upload(&self, machine: &str, uploader: &str, bytes: u64) -> Option<UploadShare> {
        let pool = if bytes > PART_BYTES { &self.long_uploads } else { &self.short_uploads };
        // The user's limit comes first, so that no upload beyond it stands in the machine's queue.
        let of_uploader = pool.uploaders.take(uploader, counted_bytes(bytes)).await?;
        let of_machine = pool.shares.take(&Arc::from(machine), counted_bytes(bytes)).await?;
        Some(UploadShare { _of_machine: of_machine, _of_uploader: of_uploader })
    }

    async fn take_for_download(&self, machine: &str, bytes: u64) -> Option<Share> {
        self.downloads.take(&Arc::from(machine), counted_bytes(bytes)).await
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

    /// Waits for the memory of a user's upload to a machine, which is at most a part.
    pub(crate) async fn reserve_for_upload(
        &self,
        machine: &str,
        uploader: &str,
        bytes: u64,
    ) -> Result<UploadShare, TransferError> {
        let share = timeout(MEMORY_WAIT_MAX, self.memory.take_for_upload(machine, uploader, bytes)).await;
        share.ok().flatten().ok_or(TransferError::Busy)
    }

    /// Waits for the memory of a machine's download, which is at most a part.
    pub(crate) async fn reserve_for_download(&self, machine: &str, bytes: u64) -> Result<Share, TransferError> {
        let share = timeout(MEMORY_WAIT_MAX, self.memory.take_for_download(machine, bytes)).await;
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

    fn try_upload(memory: &Memory, uploader: &str, bytes: u64) -> Option<UploadShare> {
        memory.take_for_upload("a", uploader, bytes).now_or_never().flatten()
    }

    #[test]
    fn long_uploads_hold_up_no_other_transfer() {
        let memory = Memory::new(32 << 20);
        let long: Vec<UploadShare> = std::iter::from_fn(|| try_upload(&memory, "", 1 << 30)).collect();
        assert_eq!(long.len(), 4);
        assert!(try_upload(&memory, "", PART_BYTES).is_some());
        assert!(memory.take_for_download("a", 1).now_or_never().flatten().is_some());
    }

    #[test]
    fn the_uploads_of_one_user_leave_room_for_another() {
        for bytes in [1, PART_BYTES, 1 << 30] {
            let memory = Memory::new(32 << 20);
            let mut of_ada: Vec<UploadShare> = std::iter::from_fn(|| try_upload(&memory, "ada", bytes)).collect();
            assert!(of_ada.len() >= 2, "{bytes}");
            assert!(try_upload(&memory, "bob", bytes).is_some(), "{bytes}");
            of_ada.clear();
            assert!(try_upload(&memory, "ada", bytes).is_some(), "{bytes}");
        }
    }
}
