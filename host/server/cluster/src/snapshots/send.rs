//! Sends the files of snapshots to other hosts, at a limited rate.

use std::{
    io::SeekFrom,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use telegraft_directory::DIRECTORY_GROUP;
use telegraft_machine::{file_digest, files_of};
use telegraft_proto::internal::{SnapshotChunk, SnapshotRequest};
use telegraft_raft::{Index, NodeId};
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_replica::{Shared, group::state::GroupState};
use tokio::{
    fs::File,
    io::{AsyncReadExt as _, AsyncSeekExt as _},
    sync::mpsc,
    task::spawn_blocking,
    time::Instant,
};
use tokio_stream::wrappers::ReceiverStream;

use crate::machines::{Machines, directory_data};

/// Bytes of a file in one message.
const PART_BYTES: usize = 256 << 10;
/// Maximum number of messages that wait for the receiver.
const PARTS_WAITING_MAX: usize = 4;

/// The stream of a file's parts.
pub type Parts = ReceiverStream<Result<SnapshotChunk, Refusal>>;

/// Sends the host `to` the file that it asks for: one of a machine's snapshot, or the directory's state or one of its modules.
pub async fn file(machines: &Machines, to: NodeId, asked: SnapshotRequest) -> Result<Parts, Refusal> {
    let SnapshotRequest { group, index, name, offset } = asked;
    let missing = || Refusal::new(Cause::NoSuchTarget, "this host has no such snapshot");
    let replica = machines.replica(group).ok_or_else(missing)?;
    if group == DIRECTORY_GROUP && name == directory_data::STATE_NAME {
        return Ok(send_bytes(&directory_data::state_for(&replica.group, index).ok_or_else(missing)?.into()));
    }
    let path = match machines.of_group(group) {
        Some(machine) => machine.snapshots.file(index, &name),
        None => module(machines, &name, offset).await?,
    };
    send((replica.group.clone(), index, to), &path.ok_or_else(missing)?, offset, machines.shared()).await
}

/// The file of a module that another host fetches. Checks it at first: damage must not spread.
async fn module(machines: &Machines, name: &str, offset: u64) -> Result<Option<PathBuf>, Refusal> {
    let Ok(digest) = name.parse() else { return Ok(None) };
    let files = machines.module_files().clone();
    let path = files.path(&digest);
    let is_complete = machines.shared().host.directory.current().has_module(&digest);
    if is_complete && offset == 0 {
        let checked = spawn_blocking(move || files.bytes(&digest).map(drop)).await;
        let checked = checked.map_err(|e| Refusal::panicked("the check of a module", e))?;
        checked.map_err(|e| Refusal::new(Cause::NoSuchTarget, "this host does not have the module").caused_by(e))?;
    }
    Ok(Some(path))
}

/// Sends a file of a group's snapshot at `index`, from `offset` on. The snapshot stays until the other host has restored it.
///
/// # Errors
///
/// If the file cannot be opened: it is removed when there are newer snapshots.
async fn send(
    (group, index, to): (Arc<GroupState>, Index, NodeId),
    path: &Path,
    offset: u64,
    shared: &Shared,
) -> Result<Parts, Refusal> {
    let gone = |e| {
        group.snapshots.withdraw(index);
        Refusal::new(Cause::NoSuchTarget, "this host no longer has the snapshot").caused_by(e)
    };
    let mut file = File::open(path).await.map_err(gone)?;
    file.seek(SeekFrom::Start(offset)).await.map_err(gone)?;
    group.snapshots.sending(index, to);
    let (parts, queue) = mpsc::channel(PARTS_WAITING_MAX);
    let (path, moves, rate) = (path.to_owned(), shared.moves.clone(), shared.host.settings.snapshots.send_rate_max);
    tokio::spawn(async move {
        let (begun, mut sent) = (Instant::now(), 0_u64);
        loop {
            let part = match read(&mut file).await {
                Ok(part) if part.is_empty() => return withdraw_if_damaged(&group, index, path).await,
                Ok(part) => part,
                Err(error) => {
                    group.snapshots.withdraw(index);
                    let refusal = Refusal::new(Cause::ReadFailed, "a snapshot cannot be read").caused_by(error);
                    let _ = parts.send(Err(refusal)).await;
                    return;
                }
            };
            sent += part.len() as u64;
            if let Some(pace) = moves.pace()
                && group.change.paced().is_some()
                && !group.members().voters.contains(&to)
            {
                pace.take(part.len() as u64).await;
            }
            group.snapshots.sending(index, to);
            // The receiver is gone.
            if parts.send(Ok(SnapshotChunk { data: part })).await.is_err() {
                return;
            }
            tokio::time::sleep_until(begun + Duration::from_secs_f64(sent as f64 / rate.max(1) as f64)).await;
        }
    });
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

/// Withdraws a snapshot if a file that was sent has changed since it was written. The receiver refuses it, and would get the
/// same file again and again.
async fn withdraw_if_damaged(group: &GroupState, index: Index, path: PathBuf) {
    let info = group.snapshots.offered(index).and_then(|snapshot| files_of(&snapshot.data));
    let Some(file) = info.into_iter().flat_map(|info| info.files).find(|file| path.ends_with(&file.name)) else {
        return;
    };
    let digest = spawn_blocking(move || file_digest(&path)).await;
    if digest.is_ok_and(|digest| !digest.is_ok_and(|digest| digest == *file.sha256)) {
        tracing::error!(group = group.id, index, file = file.name, "a snapshot is damaged: a new one is taken");
        group.snapshots.withdraw(index);
    }
}

async fn read(file: &mut File) -> std::io::Result<Bytes> {
    let mut part = BytesMut::with_capacity(PART_BYTES);
    while part.len() < PART_BYTES && file.read_buf(&mut part).await? > 0 {}
    Ok(part.freeze())
}
