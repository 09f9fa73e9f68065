//! Answers a request for a link, with the bytes as they come from the storage. The file must still be attached.

use std::{
    ops::Range,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use anyhow::Context as _;
use bytes::Bytes;
use futures::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use http::{Method, Response, request::Parts};
use telegraft_object_store::{Chunks, Location, streams};
use telegraft_proto::{
    Selector,
    internal::{FileRow, file_task::Task},
    v1::Project,
};
use telegraft_server_cluster::machines::Machines;
use telegraft_server_member::host::confirmations::ConfirmedDirectory;
use telegraft_server_outside::shares::Share;
use telegraft_site::files::FileDownload;
use tokio::{task::yield_now, time::timeout};

use crate::{
    error::TransferError,
    links,
    state::{Files, StorageOperation},
    storage::{self, split_location, with_step_timeout},
    tasks::TaskRunner,
};

/// About what a download buffers of its storage's answer, in bytes.
const BUFFER_BYTES: u64 = 256 << 10;
/// How long the storage may take to begin its answer. With the wait for memory, this must stay well below the minute
/// after which nginx takes a silent host out of service, for all requests, and asks the next one.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(15);

/// The body of a download.
pub type Content = BoxStream<'static, Result<Bytes, TransferError>>;

/// Answers a GET or a HEAD under a project's domain.
///
/// # Errors
///
/// If the link is not valid, its file is deleted, or the storage fails.
pub async fn answer(
    files: &Arc<Files>,
    machines: &Machines,
    directory: &ConfirmedDirectory,
    project: &Project,
    request: &Parts,
) -> Result<Response<Content>, TransferError> {
    let host = &machines.host;
    let now_s = host.clock.now_us() / 1_000_000;
    let link = links::verify(&files.keys.current(), &host.cluster_prefix(), &request.uri, now_s)
        .ok_or(TransferError::BadLink)?;
    // This host may not know a new machine yet.
    let state = match host.directory.current() {
        state if link.group <= state.last_group => state,
        _ => machines.directory.current_state(machines.directory.replica.writes.deadline(None)).await?,
    };
    let is_own = |name: &str| project.machines.iter().any(|selector| Selector(selector).covers(name));
    let record = state.machines.get(&link.group).filter(|record| is_own(&record.name)).ok_or(TransferError::Gone)?;
    let row = TaskRunner::new(machines)
        .run_on_voter(record, Task::Find(link.id.to_string()))
        .await?
        .rows
        .pop()
        .ok_or(TransferError::Gone)?;
    let served = FileDownload {
        name: &row.name,
        content_type: &row.content_type,
        sha256: &row.sha256,
        size: row.size,
        is_download: link.is_download,
        remaining_s: link.until_s - now_s,
    };
    let (head, range) = served.response(request).into_parts();
    if range.is_empty() || request.method == Method::HEAD {
        return Ok(Response::from_parts(head, stream::empty().boxed()));
    }
    let remaining_bytes = range.end - range.start;
    let memory = files.reserve_for_download(&record.name, remaining_bytes.min(BUFFER_BYTES)).await?;
    let failed = |error: anyhow::Error| files.record_failure(&project.name, StorageOperation::Download, &error);
    let location = storage::open(files, host, &directory.rules, project).await.map_err(failed)?;
    let chunks = open_object(&location, &row, range).await.map_err(failed)?;
    files.clear_failure(&project.name, StorageOperation::Download);
    let sending = DownloadStream {
        files: files.clone(),
        project: project.name.clone(),
        chunks,
        remaining_bytes,
        _memory: memory,
    };
    Ok(Response::from_parts(head, stream::try_unfold(sending, DownloadStream::advance).boxed()))
}

/// Opens a `range` of a stored file's bytes in the storage at `root`. Fails if the object is missing, or if the storage
/// does not answer within `FIRST_BYTE_TIMEOUT`.
async fn open_object(root: &Location, row: &FileRow, range: Range<u64>) -> anyhow::Result<Chunks> {
    let (project, origin) = split_location(&row.location).context("a file's location is malformed")?;
    let opened = timeout(FIRST_BYTE_TIMEOUT, streams::read(&root.within(project).within(origin), &row.id, range)).await;
    let chunks =
        opened.ok().with_context(|| format!("the storage has not answered within {FIRST_BYTE_TIMEOUT:?}"))??;
    chunks.with_context(|| {
        format!(
            "{}/{} is missing. Copy it from the former storage, or after a restore from the bucket's old versions",
            row.location, row.id
        )
    })
}

struct DownloadStream {
    files: Arc<Files>,
    project: String,
    chunks: Chunks,
    remaining_bytes: u64,
    _memory: Share,
}

impl DownloadStream {
    /// The next bytes. A failure breaks the response off, so no client takes a part for the whole.
    async fn advance(mut self) -> Result<Option<(Bytes, Self)>, TransferError> {
        if self.remaining_bytes == 0 {
            return Ok(None);
        }
        // This thread also carries consensus, and looks at its sockets only now and then while a task is ready.
        yield_now().await;
        let left = self.remaining_bytes;
        let next = with_step_timeout(self.chunks.try_next()).await;
        let fitting =
            next.and_then(|next| next.filter(|chunk| chunk.len() as u64 <= left).context("an object has another size"));
        let chunk =
            fitting.map_err(|error| self.files.record_failure(&self.project, StorageOperation::Download, &error))?;
        self.remaining_bytes -= chunk.len() as u64;
        self.files.counts.downloaded_bytes.fetch_add(chunk.len() as u64, Relaxed);
        Ok(Some((chunk, self)))
    }
}
