//! An upload that a module has allowed: reserves its quota in the machine's log, passes its bytes on part by part, and
//! commits what they were. If this host ends meanwhile, the reservation expires, and its row leads to what is left.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use anyhow::{anyhow, ensure};
use bytes::Bytes;
use http_body_util::BodyExt as _;
use ring::digest::{Context, SHA256};
use telegraft_object_store::{
    Location,
    streams::{PART_BYTES, Writer},
};
use telegraft_ports::{Digest, free_bytes};
use telegraft_proto::{
    internal::{
        ChangedFiles, CommitFile, ExpireFiles, ForgetFiles, MachineRecord, ReserveFile, change_files::Change,
        changed_files::Outcome,
    },
    v1::{FileStorage, Project},
};
use telegraft_server_base::{process::tasks::spawn_request_task, refusal::Refusal, telemetry::histogram::micros};
use telegraft_server_cluster::machines::Machines;
use telegraft_site::files::{FileId, UploadRequest, detect_type};
use tokio::{
    task::{spawn_blocking, yield_now},
    time::timeout,
};
use tonic::body::Body;

use crate::{
    error::{QuotaExcess, TransferError},
    state::{Files, StorageOperation},
    storage::{self, DRAFT_SUFFIX, NO_KEY, STEP_TIMEOUT, with_step_timeout},
    tasks::TaskRunner,
};

/// How long the rest of a refused body is read.
const LINGER_TIME: Duration = Duration::from_secs(10);
/// A body of up to this size arrives within [`LINGER_TIME`] on all but the slowest links, so its sender sees any
/// refusal, and need not ask for the quota beforehand.
const DRAINED_BYTES_MAX: u64 = 512 << 10;
/// Time limit for joining the parts of a file. Amazon says that this can take several minutes.
const COMPLETION_TIMEOUT: Duration = Duration::from_mins(8);

/// The budget for the bytes of a machine's deleted files, as a multiple of its quota. They wait for days until they are
/// removed, so without a budget one user who keeps replacing a file could fill the storage.
const DELETED_BUDGET_QUOTAS: u64 = 4;

/// The body of an upload.
pub struct UploadBody {
    body: Body,
    /// What has arrived beyond the last part.
    rest: Bytes,
}

impl UploadBody {
    /// Takes a request's body.
    pub fn new(body: Body) -> Self {
        Self { body, rest: Bytes::new() }
    }

    /// Reads and drops what still arrives. If the connection closed at once, a browser or a proxy would lose the
    /// response.
    pub fn linger(self) {
        let mut body = self.body;
        spawn_request_task(timeout(LINGER_TIME, async move { while let Some(Ok(_)) = body.frame().await {} }));
    }

    /// Exactly so many more bytes, at any rate. Fails if none arrives for `silence_max`.
    async fn read_part(&mut self, bytes: usize, silence_max: Duration) -> Result<Vec<u8>, TransferError> {
        let mut part = Vec::with_capacity(bytes);
        while part.len() < bytes {
            if self.rest.is_empty() {
                // This thread also carries consensus, and looks at its sockets only now and then while a task is ready.
                yield_now().await;
                self.rest = timeout(silence_max, self.next_bytes()).await.map_err(|_| TransferError::TooSlow)??;
            }
            let taken = self.rest.len().min(bytes - part.len());
            part.extend_from_slice(&self.rest.split_to(taken));
        }
        Ok(part)
    }

    /// Waits for at least one byte, so that empty frames do not count as progress.
    async fn next_bytes(&mut self) -> Result<Bytes, TransferError> {
        loop {
            let frame = self.body.frame().await.and_then(Result::ok);
            let data = frame.and_then(|frame| frame.into_data().ok()).ok_or(TransferError::BrokeOff)?;
            if !data.is_empty() {
                return Ok(data);
            }
            yield_now().await;
        }
    }
}

/// What an upload may have left in the storage.
#[derive(Clone, Copy, Debug, Default)]
struct WriteProgress {
    /// The bytes that were passed to the storage. All others are certainly not stored.
    passed_bytes: u64,
    /// Whether a write has begun, and has not succeeded. It may still arrive, even after a removal.
    has_open_write: bool,
}

impl WriteProgress {
    fn begin_write(&mut self, bytes: u64) {
        self.passed_bytes += bytes;
        self.has_open_write = true;
    }

    fn end_write(&mut self) {
        self.has_open_write = false;
    }
}

/// An upload that may begin.
pub struct Upload {
    /// The feature.
    pub files: Arc<Files>,
    /// This host's machines.
    pub machines: Arc<Machines>,
    /// The machine's project.
    pub project: Project,
    /// Its `[files]`.
    pub storage: FileStorage,
    /// The machine, from before its module was asked. It takes the file only if it still has that name.
    pub record: Arc<MachineRecord>,
    /// The user's principal.
    pub uploader: String,
    /// What the user says of the file.
    pub offer: UploadRequest,
}

impl Upload {
    /// Tells a user who only asks whether the quota has room for a large file. Reserves nothing.
    ///
    /// # Errors
    ///
    /// If it has none, or the machine does not answer.
    pub async fn check_quota(&self) -> Result<(), TransferError> {
        if self.offer.size <= DRAINED_BYTES_MAX {
            return Ok(());
        }
        // Like a reservation, this first frees the quota of what has expired.
        let changed = self.change_within_budget(Change::Expire(ExpireFiles {})).await?;
        if changed.used_bytes.saturating_add(self.offer.size) > self.storage.quota {
            return Err(QuotaExcess::Files { quota: self.storage.quota, used_bytes: changed.used_bytes }.into());
        }
        Ok(())
    }

    /// Stores the file. A task of its own does that, which also cleans up when the client is gone.
    ///
    /// # Errors
    ///
    /// Says what the user can do.
    pub async fn run(self, mut body: UploadBody) -> Result<CommitFile, TransferError> {
        let task = spawn_request_task(async move {
            let stored = self.store(&mut body).await;
            body.linger();
            stored
        });
        task.await.map_err(|error| Refusal::panicked("an upload", error))?
    }

    /// Reserves the quota, writes the object, and commits its row. If the transfer fails, frees the quota and removes
    /// what was written.
    async fn store(&self, body: &mut UploadBody) -> Result<CommitFile, TransferError> {
        let host = &self.machines.host;
        let size = self.offer.size;
        let _memory = self.files.reserve_for_upload(&self.record.name, &self.uploader, size).await?;
        let id = FileId(rand::random()).to_string();
        let origin = host.origin(self.record.group);
        let place =
            self.open().await.map_err(|error| self.record_failure(&error))?.within(&self.project.name).within(&origin);
        let time = self.attach_within();
        let reserve = ReserveFile {
            id: id.clone(),
            name: self.offer.name.clone(),
            content_type: self.offer.content_type.clone(),
            uploader: self.uploader.clone(),
            location: format!("{}/{origin}", self.project.name),
            size,
            quota_bytes: self.storage.quota,
            lasts_us: micros(time),
        };
        self.check_outcome(self.change_within_budget(Change::Reserve(reserve)).await?)?;
        let mut progress = WriteProgress::default();
        let sent = timeout(time, self.write_object(&place, &id, body, &mut progress)).await;
        let file = match sent.unwrap_or(Err(TransferError::TooSlow)) {
            Ok(file) => file,
            Err(failed) => {
                // If this fails, the reservation expires.
                let _ = self.abandon(&id, progress.passed_bytes).await;
                self.remove_abandoned(place, id, progress.has_open_write);
                return Err(failed);
            }
        };
        // If this fails, it may still have been applied, so the object stays until its row expires.
        self.change(Change::Commit(file.clone())).await?;
        self.files.counts.uploaded_bytes.fetch_add(size, Relaxed);
        self.files.clear_failure(&self.project.name, StorageOperation::Upload);
        Ok(file)
    }

    /// Frees the quota of a failed upload. Its row then counts as a deleted file of only `passed_bytes`.
    async fn abandon(&self, id: &str, passed_bytes: u64) -> Result<(), TransferError> {
        if passed_bytes == self.offer.size {
            return self.change(Change::Abandon(id.to_owned())).await;
        }
        // Only a commit lowers the size of a row. This one expires at once, so no write can attach the file. Without a
        // digest, the rounds of removal do not wait for it.
        let shrunk = CommitFile { id: id.to_owned(), size: passed_bytes, lasts_us: 0, ..CommitFile::default() };
        let committed = self.change(Change::Commit(shrunk)).await;
        self.change(Change::Expire(ExpireFiles {})).await.and(committed)
    }

    /// Removes in the background what a failed upload has written, and then its row. If a write to the storage may
    /// still arrive, the row stays for the rounds of removal.
    fn remove_abandoned(&self, place: Location, id: String, has_open_write: bool) {
        let tasks = TaskRunner::new(&self.machines);
        let record = self.record.clone();
        spawn_request_task(async move {
            if storage::remove(&place, &id).await.is_ok() && !has_open_write {
                // If this fails, a round removes the row.
                let _ = tasks.change(&record, Change::Forget(ForgetFiles { ids: vec![id] })).await;
            }
        });
    }

    async fn open(&self) -> anyhow::Result<Location> {
        let host = &self.machines.host;
        ensure!(self.files.keys.current().first_id().is_some(), NO_KEY);
        let directory = host.confirmations.recent().await?;
        storage::open(&self.files, host, &directory.rules, &self.project).await
    }

    /// Passes the body on to the storage part by part, and hashes it. Returns the change that commits the file.
    async fn write_object(
        &self,
        place: &Location,
        id: &str,
        body: &mut UploadBody,
        progress: &mut WriteProgress,
    ) -> Result<CommitFile, TransferError> {
        let size = self.offer.size;
        let failed = |error: anyhow::Error| self.record_failure(&error);
        progress.begin_write(0);
        let mut writer =
            with_step_timeout(Writer::begin(place, id, &format!("{id}{DRAFT_SUFFIX}"))).await.map_err(failed)?;
        progress.end_write();
        let silence_max = self.machines.host.ports.bounds.transfer_time(0);
        let mut remaining_bytes = size;
        let mut hash = Context::new(&SHA256);
        let mut content_type = String::new();
        let last = loop {
            with_step_timeout(self.check_space(place, remaining_bytes)).await.map_err(failed)?;
            let bytes = remaining_bytes.min(PART_BYTES);
            let mut part = body.read_part(bytes as usize, silence_max).await?;
            if remaining_bytes == size {
                content_type = detect_type(&self.offer.content_type, &part).to_owned();
            }
            let hashed = spawn_blocking(move || {
                hash.update(&part);
                (hash, part)
            });
            (hash, part) = hashed.await.map_err(|error| Refusal::panicked("a file's digest", error))?;
            remaining_bytes -= bytes;
            progress.begin_write(bytes);
            if remaining_bytes == 0 {
                break part;
            }
            with_step_timeout(writer.add(part)).await.map_err(failed)?;
            progress.end_write();
        };
        let time = if size > PART_BYTES { COMPLETION_TIMEOUT } else { STEP_TIMEOUT };
        let completion = timeout(time, writer.finish(last)).await;
        completion.unwrap_or_else(|_| Err(anyhow!("the storage has not answered for {time:?}"))).map_err(failed)?;
        let digest =
            Digest::try_from(hash.finish().as_ref()).map_err(|_| Refusal::defect("a digest has another size"))?;
        let lasts_us = micros(self.attach_within());
        Ok(CommitFile { id: id.to_owned(), size, content_type, sha256: digest.to_string(), lasts_us })
    }

    /// A folder may be on the disk of the log, which files must not fill.
    async fn check_space(&self, place: &Location, bytes: u64) -> anyhow::Result<()> {
        let Location::Folder(folder) = place.clone() else { return Ok(()) };
        let free_afterward = spawn_blocking(move || free_bytes(&folder)).await??.saturating_sub(bytes);
        ensure!(
            free_afterward >= self.machines.host.settings.disk.free_alarm,
            "less than disk.free_alarm would be free"
        );
        Ok(())
    }

    async fn change(&self, change: Change) -> Result<(), TransferError> {
        self.check_outcome(TaskRunner::new(&self.machines).change(&self.record, change).await?)
    }

    async fn change_within_budget(&self, change: Change) -> Result<ChangedFiles, TransferError> {
        let budget = self.storage.quota.saturating_mul(DELETED_BUDGET_QUOTAS);
        TaskRunner::new(&self.machines).change_within_budget(&self.record, change, budget).await
    }

    fn check_outcome(&self, changed: ChangedFiles) -> Result<(), TransferError> {
        match changed.outcome() {
            Outcome::Done => Ok(()),
            Outcome::OverQuota => {
                Err(QuotaExcess::Files { quota: self.storage.quota, used_bytes: changed.used_bytes }.into())
            }
            Outcome::TooMany => Err(TransferError::TooMany),
            Outcome::Gone => Err(TransferError::TooSlow),
        }
    }

    fn attach_within(&self) -> Duration {
        Duration::from_millis(self.storage.attach_within_ms)
    }

    fn record_failure(&self, error: &anyhow::Error) -> TransferError {
        self.files.record_failure(&self.project.name, StorageOperation::Upload, error)
    }
}
