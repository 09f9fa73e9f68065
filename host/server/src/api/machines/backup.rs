//! Backups of machines: sends them to clients, and prepares new machines from them.

use std::{
    fs::File,
    io::{self, BufWriter, Write},
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use telegraft_machine::{BackupInfo, SnapshotFolder, back_up, found, read_backup, trial::TrialFolder};
use telegraft_ports::Digest;
use telegraft_proto::v1::{BackupPart, RestoreMachine};
use tokio::{
    fs,
    io::AsyncWriteExt as _,
    runtime::Handle,
    sync::{
        OwnedSemaphorePermit,
        mpsc::{self, error::SendTimeoutError},
    },
    task::spawn_blocking,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use crate::{
    backup::restores::RESTORES_FOLDER,
    host::state::HostState,
    machines::Machine,
    modules::trials::READ_TIME_MAX,
    refusal::{Cause, Refusal},
};

/// Number of indexes that a restored log leaves out after those of the machine that it replaces. They cover what that machine
/// still applies meanwhile, and make the writes that are in doubt there expire.
const SKIPPED_ENTRIES: u64 = telegraft_machine::REMEMBERED / 2;
/// Maximum index of a machine that is replaced. No log gets so far, and JSON's numbers hold twice as much.
const REPLACED_INDEX_MAX: u64 = 1 << 52;

/// Bytes of a backup in one message.
const PART_BYTES: usize = 256 << 10;
/// Maximum number of messages that wait for the client.
const PARTS_WAITING_MAX: usize = 4;

/// The stream of a backup's parts.
pub type Parts = ReceiverStream<Result<BackupPart, Status>>;

/// Sends a backup of the machine `name`. The copy of its state is made in a folder of the host's slot for trials, which is
/// occupied meanwhile.
pub fn send(machine: Arc<Machine>, name: String, (folder, slot): (TrialFolder, OwnedSemaphorePermit)) -> Parts {
    let (parts, queue) = mpsc::channel(PARTS_WAITING_MAX);
    spawn_blocking(move || {
        let (cluster, left) = (&machine.host.member.cluster, machine.host.left_by_copies());
        let to = BufWriter::with_capacity(PART_BYTES, ToClient(parts.clone(), Handle::current()));
        let made = back_up(&machine.reader, (folder.path(), left), (cluster, &name), to, &|| parts.is_closed());
        drop((folder, slot));
        match made {
            Ok(BackupInfo { index, .. }) => tracing::info!(machine = name, index, "a backup was sent"),
            Err(error) => {
                let refusal = Refusal::new(Cause::ReadFailed, "the backup has failed").caused_by(error);
                // Without the error, the client would take what it has for the whole backup. It may not be reading.
                tokio::spawn(async move { parts.send(Err(refusal.into())).await });
            }
        }
    });
    ReceiverStream::new(queue)
}

/// Like [`send`], with the machine's log applied up to `through`, whether that is committed or not.
pub fn send_salvaged(machine: Arc<Machine>, name: String, through: u64) -> Parts {
    let (parts, queue) = mpsc::channel(PARTS_WAITING_MAX);
    let (to, client) =
        (BufWriter::with_capacity(PART_BYTES, ToClient(parts.clone(), Handle::current())), parts.clone());
    tokio::spawn(async move {
        if let Err(refusal) = machine.trials.salvage((name, through), to, move || client.is_closed()).await {
            // The client may be gone.
            let _ = parts.send(Err(refusal.into())).await;
        }
    });
    ReceiverStream::new(queue)
}

/// Writes to a client's stream.
struct ToClient(mpsc::Sender<Result<BackupPart, Status>>, Handle);

impl Write for ToClient {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let part = BackupPart { data: Bytes::copy_from_slice(bytes) };
        match self.1.block_on(self.0.send_timeout(Ok(part), READ_TIME_MAX)) {
            Ok(()) => Ok(bytes.len()),
            Err(SendTimeoutError::Timeout(_)) => {
                let why = format!("the client did not read for {} s", READ_TIME_MAX.as_secs());
                Err(io::Error::new(io::ErrorKind::TimedOut, why))
            }
            Err(SendTimeoutError::Closed(_)) => Err(io::Error::new(io::ErrorKind::BrokenPipe, "the client is gone")),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The files of a machine that is to be restored from a backup. They are removed on drop, unless the machine was created.
pub struct Restored {
    folder: PathBuf,
    /// The modules that the cluster must get first, with their files.
    pub modules: Vec<(Digest, PathBuf)>,
}

impl Restored {
    /// Receives a backup, whose first part is in `first`, and checks it.
    ///
    /// # Errors
    ///
    /// Returns the refusal of a bad backup, or the status with which the stream failed.
    pub async fn receive(
        host: &HostState,
        (first, mut replaced_index): (Bytes, u64),
        mut stream: Streaming<RestoreMachine>,
    ) -> Result<Self, Status> {
        let name = format!("{:032x}", rand::random::<u128>());
        let restored = Self { folder: host.settings.data_dir.join(RESTORES_FOLDER).join(name), modules: Vec::new() };
        fs::create_dir_all(&restored.folder).await.map_err(not_stored)?;
        let path = restored.folder.join("backup.tar");
        let mut file = fs::File::create(&path).await.map_err(not_stored)?;
        let (mut part, left) = (first, host.left_by_copies());
        loop {
            let (folder, bytes) = (restored.folder.clone(), part.len() as u64);
            let checked = spawn_blocking(move || SnapshotFolder::of(&folder).check_space(bytes, left)).await;
            checked.map_err(not_stored)?.map_err(not_stored)?;
            file.write_all(&part).await.map_err(not_stored)?;
            match stream.message().await? {
                Some(next) => (part, replaced_index) = (next.data, replaced_index.max(next.replaced_index)),
                None => break,
            }
        }
        file.flush().await.map_err(not_stored)?;
        if replaced_index > REPLACED_INDEX_MAX {
            return Err(Refusal::bad_call(format!("`replaced_index` is at most {REPLACED_INDEX_MAX}")).into());
        }
        let founder = host.id();
        let unpacked = spawn_blocking(move || unpack(restored, &path, left, (founder, replaced_index))).await;
        unpacked.map_err(|e| Refusal::defect("the check of the backup panicked").caused_by(e))?.map_err(Status::from)
    }

    /// The folder with the machine's state.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// The name of the folder, under which the machine finds it.
    pub fn name(&self) -> String {
        self.folder.file_name().unwrap_or_default().to_string_lossy().into_owned()
    }

    /// Leaves the files to the machine that is being created. Returns their folder.
    pub fn keep(mut self) -> PathBuf {
        std::mem::take(&mut self.folder)
    }
}

impl Drop for Restored {
    fn drop(&mut self) {
        if self.folder.as_os_str().is_empty() {
            return;
        }
        let folder = std::mem::take(&mut self.folder);
        spawn_blocking(move || {
            if let Err(error) = std::fs::remove_dir_all(&folder) {
                tracing::warn!(%error, "the files of a backup cannot be removed from {}", folder.display());
            }
        });
    }
}

fn not_stored(error: impl std::error::Error + Send + Sync + 'static) -> Refusal {
    Refusal::new(Cause::ReadExhausted, "the backup cannot be stored").caused_by(error)
}

/// Checks a backup, and makes it the beginning of a machine.
fn unpack(
    mut restored: Restored,
    backup: &Path,
    left: u64,
    (founder, replaced_index): (u64, u64),
) -> Result<Restored, Refusal> {
    let bad = || Refusal::bad_call("the backup is refused");
    let file = File::open(backup).map_err(|e| bad().caused_by(e))?;
    let info = read_backup(file, Some((&restored.folder, left))).map_err(|e| bad().caused_by(e))?;
    std::fs::remove_file(backup).map_err(|e| bad().caused_by(e))?;
    let after = if replaced_index > info.index { replaced_index + SKIPPED_ENTRIES } else { 0 };
    restored.modules = found(&restored.folder, &info, founder, after).map_err(|e| bad().caused_by(e))?;
    Ok(restored)
}
