//! Sends the files of snapshots to other hosts, at a limited rate.

use std::{path::PathBuf, sync::Arc, time::Duration};

use bytes::Bytes;
use telegraft_directory::DIRECTORY_GROUP;
use telegraft_machine::{BUNDLE, ChunkId, FileImage, Image, decode_snapshot_info};
use telegraft_ports::MachineFault;
use telegraft_proto::internal::{SnapshotChunk, SnapshotRequest, WantedChunk};
use telegraft_raft::{Index, NodeId};
use telegraft_server_base::{
    process::tasks::spawn_request_task,
    refusal::{Cause, Refusal},
};
use telegraft_server_replica::{ReplicaServices, group::state::GroupState};
use tokio::{
    sync::{Mutex, mpsc},
    task::spawn_blocking,
    time::Instant,
};
use tokio_stream::wrappers::ReceiverStream;

use super::scrub::scrub_now;
use crate::machines::{Machine, Machines, chunk_search::BATCH_CHUNKS_MAX, directory_data};

/// Bytes of a file in one message.
const PART_BYTES: usize = 256 << 10;
/// Maximum number of messages that wait for the receiver.
const PARTS_WAITING_MAX: usize = 4;

/// The stream of a file's parts.
pub type Parts = ReceiverStream<Result<SnapshotChunk, Refusal>>;

/// Sends the host `to` the file that it asks for: one of a machine's snapshot, or the directory's state or one of its
/// modules. A host that rebuilds its data asks for single chunks instead.
pub async fn send_requested_file(machines: &Machines, to: NodeId, request: SnapshotRequest) -> Result<Parts, Refusal> {
    let SnapshotRequest { group, index, name, offset, chunks } = request;
    let missing = || Refusal::new(Cause::NoSuchTarget, "this host has no such snapshot");
    if !chunks.is_empty() {
        return send_chunks(machines.running.by_group(group).ok_or_else(missing)?, &chunks).await;
    }
    let replica = machines.running.replica(group).ok_or_else(missing)?;
    if group == DIRECTORY_GROUP && name == directory_data::STATE_NAME {
        return Ok(send_bytes(&directory_data::state_for(&replica.group, index).ok_or_else(missing)?.into()));
    }
    let machine = machines.running.by_group(group);
    let opened = match machine.as_ref().map(|machine| (machine.clone(), name.clone())) {
        Some((own, name)) => blocking(move || own.group.folder.run(|| own.snapshots.open(index, &name))).await,
        None => {
            let path = checked_module_path(machines, &name, offset).await?.ok_or_else(missing)?;
            blocking(move || Ok(Arc::new(FileImage::open(&path)?) as Arc<dyn Image>)).await
        }
    };
    // A snapshot is removed when there are newer ones, so it must not be offered any longer.
    let file = opened.map_err(|fault| {
        replica.group.snapshots.withdraw(index);
        Refusal::new(Cause::NoSuchTarget, "this host no longer has the snapshot").caused_by(fault)
    })?;
    let transfer = FileTransfer {
        group: replica.group.clone(),
        index,
        to,
        file,
        offset,
        snapshot_file: machine.map(|machine| SnapshotFile { machine, name }),
    };
    Ok(spawn_transfer(transfer, &machines.shared))
}

/// The path of a module's file that another host fetches. `None` if `name` is no digest. At the beginning of a
/// transfer, checks the file, so that damage does not spread.
async fn checked_module_path(machines: &Machines, name: &str, offset: u64) -> Result<Option<PathBuf>, Refusal> {
    let Ok(digest) = name.parse() else { return Ok(None) };
    let files = machines.modules.files.clone();
    let path = files.path(&digest);
    let is_complete = machines.host.directory.current().has_module(&digest);
    if is_complete && offset == 0 {
        let checked = spawn_blocking(move || files.bytes(&digest).map(drop)).await;
        let checked = checked.map_err(|e| Refusal::panicked("the check of a module", e))?;
        checked.map_err(|e| Refusal::new(Cause::NoSuchTarget, "this host does not have the module").caused_by(e))?;
    }
    Ok(Some(path))
}

/// One file that is being sent to another host.
struct FileTransfer {
    group: Arc<GroupState>,
    /// The index of the snapshot that the file belongs to.
    index: Index,
    /// The host that receives the file.
    to: NodeId,
    file: Arc<dyn Image>,
    /// The position in the file at which sending begins.
    offset: u64,
    /// `None` if the file is one of the directory's modules.
    snapshot_file: Option<SnapshotFile>,
}

/// A file of a machine's snapshot, which is checked for damage after it was sent.
struct SnapshotFile {
    machine: Arc<Machine>,
    name: String,
}

/// Starts a task that sends a file at a limited rate, and returns the stream of its parts. The snapshot stays until the
/// other host has restored it.
fn spawn_transfer(transfer: FileTransfer, shared: &ReplicaServices) -> Parts {
    let FileTransfer { group, index, to, file, offset, snapshot_file } = transfer;
    group.snapshots.record_sending(index, to);
    let (parts, queue) = mpsc::channel(PARTS_WAITING_MAX);
    let moves = shared.moves.clone();
    let rate = shared.host.settings.snapshots.send_rate_max;
    spawn_request_task(async move {
        let started_at = Instant::now();
        let mut sent_bytes = 0_u64;
        loop {
            let part = match read_part(file.clone(), offset.saturating_add(sent_bytes)).await {
                Ok(part) if part.is_empty() => break,
                Ok(part) => part,
                Err(error) => {
                    group.snapshots.withdraw(index);
                    let error = group.folder.explain(error);
                    let refusal = Refusal::new(Cause::ReadFailed, "a snapshot cannot be read").caused_by(error);
                    let _ = parts.send(Err(refusal)).await;
                    break;
                }
            };
            sent_bytes += part.len() as u64;
            // The first copy for a replica that is being moved also counts against the rate of moves.
            if let Some(pace) = moves.pace()
                && group.change.paced().is_some()
                && !group.members().voters.contains(&to)
            {
                pace.take(part.len() as u64).await;
            }
            group.snapshots.record_sending(index, to);
            // The receiver is gone.
            if parts.send(Ok(SnapshotChunk { data: part })).await.is_err() {
                return;
            }
            tokio::time::sleep_until(started_at + Duration::from_secs_f64(sent_bytes as f64 / rate.max(1) as f64))
                .await;
        }
        drop((file, parts));
        if let Some(SnapshotFile { machine, name }) = snapshot_file {
            repair(machine, index, &name).await;
        }
    });
    ReceiverStream::new(queue)
}

/// Sends one message for each wanted chunk, which is empty if this host lacks the chunk. This host's replica may be
/// halted or damaged: a chunk is sent only if it has the wanted hash.
async fn send_chunks(machine: Arc<Machine>, wanted: &[WantedChunk]) -> Result<Parts, Refusal> {
    if wanted.len() > BATCH_CHUNKS_MAX {
        return Err(Refusal::bad_call("the request names too many chunks"));
    }
    let mut ids = Vec::new();
    for chunk in wanted {
        let hash = chunk.hash[..].try_into().map_err(|_| Refusal::bad_call("a chunk's hash has the wrong size"))?;
        ids.push(ChunkId { number: chunk.number as usize, bytes: chunk.bytes as usize, hash });
    }
    let find = move || machine.group.folder.run(|| Ok(machine.snapshots.find_chunks(&ids, &machine.reader)));
    let contents = blocking(find).await;
    let contents = contents.map_err(|e| Refusal::new(Cause::ReadFailed, "the chunks cannot be read").caused_by(e))?;
    let (parts, queue) = mpsc::channel(BATCH_CHUNKS_MAX);
    for content in contents {
        // The queue has room for all.
        let _ = parts.try_send(Ok(SnapshotChunk { data: content.unwrap_or_default().into() }));
    }
    Ok(ReceiverStream::new(queue))
}

/// Sends a state that is in memory.
fn send_bytes(bytes: &Bytes) -> Parts {
    let (parts, queue) = mpsc::channel(bytes.len() / PART_BYTES + 1);
    for part in bytes.chunks(PART_BYTES) {
        // The queue has room for all.
        let _ = parts.try_send(Ok(SnapshotChunk { data: bytes.slice_ref(part) }));
    }
    ReceiverStream::new(queue)
}

/// Mends or withdraws a snapshot, if the file that was sent is damaged. The receiver refuses it, and would get the same
/// bytes again and again.
async fn repair(machine: Arc<Machine>, index: Index, name: &str) {
    static REPAIR_LOCK: Mutex<()> = Mutex::const_new(());
    let _repairing = REPAIR_LOCK.lock().await;
    let group = machine.group.clone();
    let folder = machine.snapshots.clone();
    let mut info = group.snapshots.at_index(index).and_then(|snapshot| decode_snapshot_info(&snapshot.data));
    info.iter_mut().for_each(|info| info.files.retain(|file| file.name == name));
    // It may have been removed since it was sent.
    let is_damaged = move |info| folder.taken_at(index).is_some() && !folder.can_be_opened(&info);
    let own_group = group.clone();
    if blocking(move || own_group.folder.run(|| Ok(info.is_some_and(is_damaged)))).await.unwrap_or(false) {
        tracing::error!(group = group.id, index, "a snapshot is damaged: a new one is taken");
        group.snapshots.withdraw(index);
    }
    let rate = machine.host.settings.snapshots.send_rate_max;
    if name == BUNDLE {
        scrub_now(machine, rate).await;
    }
}

/// The next part of a file; empty at its end.
async fn read_part(file: Arc<dyn Image>, offset: u64) -> Result<Bytes, MachineFault> {
    let mut part = vec![0; file.bytes().saturating_sub(offset).min(PART_BYTES as u64) as usize];
    blocking(move || file.read(offset.min(file.bytes()), &mut part).map(|()| part.into())).await
}

async fn blocking<T: Send + 'static>(
    run: impl FnOnce() -> Result<T, MachineFault> + Send + 'static,
) -> Result<T, MachineFault> {
    spawn_blocking(run)
        .await
        .map_err(|error| MachineFault::new("the thread for a snapshot has ended").caused_by(error))?
}
