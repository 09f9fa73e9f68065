//! Sends backups of machines to clients.

use std::{
    io::{self, BufWriter, Write},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use telegraft_directory::ModuleFiles;
use telegraft_machine::{BackupInfo, Effort, Images, Label, back_up_images, back_up_marked, trial::TrialFolder};
use telegraft_proto::v1::{BackupMachine, BackupPart};
use telegraft_raft::Index;
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_cluster::{
    machines::{Machine, Machines},
    modules::trials::READ_TIME_MAX,
    operations::survivor,
};
use telegraft_server_replica::routing::reads::read_blocking;
use tokio::{
    runtime::Handle,
    sync::{
        OwnedSemaphorePermit,
        mpsc::{self, error::SendTimeoutError},
    },
    task::spawn_blocking,
};
use tokio_stream::wrappers::ReceiverStream;

use crate::{
    needs::Archive,
    source::{repairing, segment_of},
    state::Backups,
};

/// Bytes of a backup in one message.
pub const PART_BYTES: usize = 256 << 10;
/// Maximum number of messages that wait for the client.
const PARTS_WAITING_MAX: usize = 4;
/// How long a host may read nothing of a backup that it uploads meanwhile. It waits for its bucket for minutes.
const UPLOAD_TIME_MAX: Duration = Duration::from_secs(600);

/// The stream of a backup's parts.
pub type Parts = ReceiverStream<Result<BackupPart, Refusal>>;

/// Sends a backup of a machine, or the log after one. The copy of its state is made in a folder of the host's slot for trials, which is occupied
/// meanwhile.
pub async fn current(
    (machines, all): (&Machines, &Backups),
    asked: &BackupMachine,
    timeout: Option<Duration>,
) -> Result<Parts, Refusal> {
    let machine = machines.ready_for_backup(&asked.machine, timeout).await?;
    let exchanges_calls = || read_blocking(|| machine.reader.exchanges_calls());
    let archive = all.archives.of(&machine);
    if let Some(after) = asked.log_after {
        let through = if exchanges_calls()? { machine.group.applied_index() } else { after };
        return Ok(log(machine.machine, machines.module_files().clone(), (after, through), archive));
    }
    let kind =
        if asked.keeps_pages { Kind::WithPages(machines.trial_room.enter_for_export().await?) } else { Kind::Compact };
    let room = machines.trial_room.enter().await?;
    machine.check_name()?;
    if let Some(archive) = archive
        && asked.keeps_log
        && exchanges_calls()?
    {
        archive.lend(Some(machine.group.applied_index()));
    }
    Ok(begin(machine.machine, room, kind))
}

/// Sends the entries after one index and up to another one, as [`BackupMachine::log_after`] describes.
fn log(
    machine: Arc<Machine>,
    files: ModuleFiles,
    (mut after, through): (Index, Index),
    archive: Option<Arc<Archive>>,
) -> Parts {
    let (parts, queue) = mpsc::channel(PARTS_WAITING_MAX);
    spawn_blocking(move || {
        let mut to = ToClient(parts.clone(), Handle::current(), READ_TIME_MAX);
        let mut send = || {
            while after < through {
                let segment = segment_of(&machine, &files, after + 1..=through).map_err(io::Error::other)?;
                let file = segment.encode(&machine.origin);
                to.write_all(&u32::try_from(file.len()).map_err(io::Error::other)?.to_be_bytes())?;
                file.chunks(PART_BYTES).try_for_each(|part| to.write_all(part))?;
                after = *segment.indexes().end();
            }
            io::Result::Ok(())
        };
        let sent = send();
        archive.inspect(|archive| archive.lend(None));
        if let Err(error) = sent {
            let refusal = Refusal::new(Cause::ReadFailed, "the log cannot be sent").caused_by(error);
            tokio::spawn(async move { parts.send(Err(refusal)).await });
        }
    });
    ReceiverStream::new(queue)
}

/// Like [`current`], with what this host's replica has applied. It needs no majority, and is marked as possibly old.
pub async fn of_survivor(machines: &Machines, name: &str) -> Result<Parts, Refusal> {
    let machine = usable(machines, name)?;
    // Clients may have seen the entries of the open transaction.
    machine.group.refresh().await;
    Ok(begin(machine, machines.trial_room.enter().await?, Kind::PossiblyOld))
}

fn usable(machines: &Machines, name: &str) -> Result<Arc<Machine>, Refusal> {
    let machine = survivor::find(machines, name)?;
    match survivor::unusable(&machine) {
        Some(why) => Err(Refusal::new(Cause::Halted, format!("this host's replica cannot be used: {why}"))),
        None => Ok(machine),
    }
}

/// Which backup is sent.
enum Kind {
    Compact,
    /// See [`BackupMachine::keeps_pages`]. An upload sets its pace, so it has a slot for exports, and soon leaves that for trials.
    WithPages((TrialFolder, OwnedSemaphorePermit)),
    /// A survivor's compact one.
    PossiblyOld,
}

fn begin(machine: Arc<Machine>, room: (TrialFolder, OwnedSemaphorePermit), kind: Kind) -> Parts {
    let name = machine.host.machine_name(machine.group.id);
    let (parts, queue) = mpsc::channel(PARTS_WAITING_MAX);
    spawn_blocking(move || {
        let cluster = &machine.host.member.cluster;
        let left = machine.host.left_by_copies();
        let to = |patience| BufWriter::with_capacity(PART_BYTES, ToClient(parts.clone(), Handle::current(), patience));
        let held = machine.call_summary().held;
        let possibly_old = matches!(kind, Kind::PossiblyOld);
        let label = Label { cluster, machine: &name, origin: &machine.origin, possibly_old, held };
        let live = &machine.reader;
        let stop = &|| parts.is_closed();
        let made = if let Kind::WithPages(_slot) = kind {
            let effort = &mut Effort::in_background(left, stop);
            let images = machine.group.folder.run(|| Images::stored(live, effort));
            drop(room);
            images.and_then(|images| back_up_images(live, images, label, to(UPLOAD_TIME_MAX), effort))
        } else {
            let made = back_up_marked(live, (room.0.path(), left), label, to(READ_TIME_MAX), stop);
            drop(room);
            made
        };
        match repairing(&machine, made) {
            Ok(BackupInfo { index, .. }) => tracing::info!(machine = name, index, "a backup was sent"),
            Err(error) => {
                let refusal = Refusal::new(Cause::ReadFailed, "the backup has failed").caused_by(error);
                // Without the error, the client would take what it has for the whole backup. It may not be reading.
                tokio::spawn(async move { parts.send(Err(refusal)).await });
            }
        }
    });
    ReceiverStream::new(queue)
}

/// Like [`current`], with this replica's log applied up to `through`, whether that is committed or not.
pub fn salvaged(machines: &Machines, name: &str, through: u64) -> Result<Parts, Refusal> {
    let machine = usable(machines, name)?;
    let name = machine.host.machine_name(machine.group.id);
    let (parts, queue) = mpsc::channel(PARTS_WAITING_MAX);
    let to = BufWriter::with_capacity(PART_BYTES, ToClient(parts.clone(), Handle::current(), READ_TIME_MAX));
    let client = parts.clone();
    tokio::spawn(async move {
        if let Err(refusal) = machine.trials.salvage((name, through), to, move || client.is_closed()).await {
            // The client may be gone.
            let _ = parts.send(Err(refusal)).await;
        }
    });
    Ok(ReceiverStream::new(queue))
}

/// Writes to a client's stream, and waits so long for it to read.
struct ToClient(mpsc::Sender<Result<BackupPart, Refusal>>, Handle, Duration);

impl Write for ToClient {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let part = BackupPart { data: Bytes::copy_from_slice(bytes) };
        match self.1.block_on(self.0.send_timeout(Ok(part), self.2)) {
            Ok(()) => Ok(bytes.len()),
            Err(SendTimeoutError::Timeout(_)) => {
                let why = format!("the client did not read for {} s", self.2.as_secs());
                Err(io::Error::new(io::ErrorKind::TimedOut, why))
            }
            Err(SendTimeoutError::Closed(_)) => Err(io::Error::new(io::ErrorKind::BrokenPipe, "the client is gone")),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
