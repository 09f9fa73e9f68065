//! Sends backups of machines to clients.

use std::{
    cell::Cell,
    io::{self, BufWriter, Write},
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use telegraft_directory::ModuleFiles;
use telegraft_machine::{
    BackupInfo, BackupLabel, IoThrottle, MachineImages, back_up_images, back_up_without_modules, trial::TrialFolder,
};
use telegraft_ports::Digest;
use telegraft_proto::v1::{BackupMachine, BackupPart};
use telegraft_raft::Index;
use telegraft_server_base::{
    process::tasks::spawn_request_task,
    refusal::{Cause, Refusal},
};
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
    needs::ArchiveNeeds,
    source::{repair_if_damaged, segment_of},
    state::Backups,
};

/// Bytes of a backup in one message.
pub const PART_BYTES: usize = 256 << 10;
/// Maximum number of messages that wait for the client.
const PARTS_WAITING_MAX: usize = 4;
/// How long a host may read nothing of a backup that it uploads meanwhile. It waits for its bucket for minutes.
const UPLOAD_TIME_MAX: Duration = Duration::from_secs(600);
/// Minimum time between two empty parts, by which a host that waits for a backup learns that its source advances.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// The stream of a backup's parts.
pub type Parts = ReceiverStream<Result<BackupPart, Refusal>>;

/// Sends a backup of a machine, or the log after one. The copy of its state is made in a folder of the host's slot for
/// trials, which is occupied meanwhile.
pub async fn of_machine(
    machines: &Machines,
    backups: &Backups,
    request: &BackupMachine,
    timeout: Option<Duration>,
) -> Result<Parts, Refusal> {
    let machine = machines.resolver.ready_for_backup(&request.machine, timeout).await?;
    let exchanges_calls = || read_blocking(|| machine.reader.exchanges_calls());
    let archive = backups.archives.get(&machine);
    if let Some(after) = request.log_after {
        let through = if exchanges_calls()? { machine.group.applied_index() } else { after };
        return Ok(send_log(machine.machine, machines.modules.files.clone(), after, through, archive));
    }
    let kind = if request.keeps_pages {
        BackupKind::WithPages(machines.trial_workspace.acquire_for_export().await?)
    } else {
        BackupKind::Compact
    };
    let room = machines.trial_workspace.try_acquire().await?;
    machine.check_name()?;
    if let Some(archive) = archive
        && request.keeps_log
        && exchanges_calls()?
    {
        archive.hold_log_after(Some(machine.group.applied_index()));
    }
    Ok(send_backup(machine.machine, room, kind, known_modules(request)))
}

/// The modules that the client has. A malformed digest is that of no module, so it is ignored.
fn known_modules(request: &BackupMachine) -> Vec<Digest> {
    request.known_modules.iter().filter_map(|digest| Digest::try_from(&**digest).ok()).collect()
}

/// Sends the entries after one index and up to another one, as [`BackupMachine::log_after`] describes.
fn send_log(
    machine: Arc<Machine>,
    files: ModuleFiles,
    mut after: Index,
    through: Index,
    archive: Option<Arc<ArchiveNeeds>>,
) -> Parts {
    let (parts, queue) = mpsc::channel(PARTS_WAITING_MAX);
    spawn_blocking(move || {
        let mut to = ClientWriter::new(parts.clone(), READ_TIME_MAX);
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
        archive.inspect(|archive| archive.hold_log_after(None));
        if let Err(error) = sent {
            let refusal = Refusal::new(Cause::ReadFailed, "the log cannot be sent").caused_by(error);
            spawn_request_task(async move { parts.send(Err(refusal)).await });
        }
    });
    ReceiverStream::new(queue)
}

/// Like [`of_machine`], with what this host's replica has applied. It needs no majority, and is marked as possibly old.
pub async fn of_survivor(machines: &Machines, request: &BackupMachine) -> Result<Parts, Refusal> {
    let machine = usable_replica(machines, &request.machine)?;
    // Clients may have seen the entries of the open transaction.
    machine.group.refresh().await;
    let room = machines.trial_workspace.try_acquire().await?;
    Ok(send_backup(machine, room, BackupKind::PossiblyOld, known_modules(request)))
}

fn usable_replica(machines: &Machines, name: &str) -> Result<Arc<Machine>, Refusal> {
    let machine = survivor::find_replica(&machines.running, name)?;
    match survivor::unusable_reason(&machine) {
        Some(why) => Err(Refusal::new(Cause::Halted, format!("this host's replica cannot be used: {why}"))),
        None => Ok(machine),
    }
}

/// Which backup is sent.
enum BackupKind {
    Compact,
    /// See [`BackupMachine::keeps_pages`]. The receiver's upload sets its pace, which may be slow. So it holds this
    /// slot for exports, and gives up the slot for trials as soon as it has the state.
    WithPages((TrialFolder, OwnedSemaphorePermit)),
    /// A survivor's compact one.
    PossiblyOld,
}

/// Makes a backup on a thread of its own, and streams it. `room` is the slot for trials, with its folder. A compact
/// backup lacks the entries of the `known_modules`.
fn send_backup(
    machine: Arc<Machine>,
    room: (TrialFolder, OwnedSemaphorePermit),
    kind: BackupKind,
    known_modules: Vec<Digest>,
) -> Parts {
    let name = machine.host.machine_name(machine.group.id);
    let (parts, queue) = mpsc::channel(PARTS_WAITING_MAX);
    spawn_blocking(move || {
        let cluster = &machine.host.member.cluster;
        let reserve_bytes = machine.host.reserve_bytes_for_copies();
        let to = |timeout| BufWriter::with_capacity(PART_BYTES, ClientWriter::new(parts.clone(), timeout));
        let held = machine.call_summary().held;
        let possibly_old = matches!(kind, BackupKind::PossiblyOld);
        let label = BackupLabel { cluster, machine: &name, origin: &machine.origin, possibly_old, held };
        let live = &machine.reader;
        let stop = &|| parts.is_closed();
        let made = if let BackupKind::WithPages(_slot) = kind {
            // The work on a state asks after each of its steps whether it should stop, so each question is progress.
            let reported_at = Cell::new(Instant::now());
            let stop = &|| {
                if reported_at.get().elapsed() >= PROGRESS_INTERVAL {
                    reported_at.set(Instant::now());
                    // If the queue is full, the receiver has parts to read anyway.
                    let _ = parts.try_send(Ok(BackupPart::default()));
                }
                stop()
            };
            let throttle = &mut IoThrottle::in_background(reserve_bytes, stop);
            let images = machine.group.folder.run(|| MachineImages::stored(live, throttle));
            drop(room);
            images.and_then(|images| back_up_images(live, images, label, to(UPLOAD_TIME_MAX), throttle))
        } else {
            let folder = room.0.path();
            let made =
                back_up_without_modules(live, folder, reserve_bytes, label, &known_modules, to(READ_TIME_MAX), stop);
            drop(room);
            made
        };
        match repair_if_damaged(&machine, made) {
            Ok(BackupInfo { index, .. }) => tracing::info!(machine = name, index, "a backup was sent"),
            Err(error) => {
                let refusal = Refusal::new(Cause::ReadFailed, "the backup has failed").caused_by(error);
                // Without the error, the client would take what it has for the whole backup. It may not be reading.
                spawn_request_task(async move { parts.send(Err(refusal)).await });
            }
        }
    });
    ReceiverStream::new(queue)
}

/// Like [`of_machine`], with this replica's log applied up to `through`, whether that is committed or not.
pub fn salvaged(machines: &Machines, name: &str, through: u64) -> Result<Parts, Refusal> {
    let machine = usable_replica(machines, name)?;
    let name = machine.host.machine_name(machine.group.id);
    let (parts, queue) = mpsc::channel(PARTS_WAITING_MAX);
    let to = BufWriter::with_capacity(PART_BYTES, ClientWriter::new(parts.clone(), READ_TIME_MAX));
    let client = parts.clone();
    spawn_request_task(async move {
        if let Err(refusal) = machine.trials.salvage(name, through, to, move || client.is_closed()).await {
            // The client may be gone.
            let _ = parts.send(Err(refusal)).await;
        }
    });
    Ok(ReceiverStream::new(queue))
}

/// Writes to a client's stream, from a thread that may block.
struct ClientWriter {
    parts: mpsc::Sender<Result<BackupPart, Refusal>>,
    runtime: Handle,
    /// How long a write waits for the client to read.
    timeout: Duration,
}

impl ClientWriter {
    fn new(parts: mpsc::Sender<Result<BackupPart, Refusal>>, timeout: Duration) -> Self {
        Self { parts, runtime: Handle::current(), timeout }
    }
}

impl Write for ClientWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let part = BackupPart { data: Bytes::copy_from_slice(bytes) };
        match self.runtime.block_on(self.parts.send_timeout(Ok(part), self.timeout)) {
            Ok(()) => Ok(bytes.len()),
            Err(SendTimeoutError::Timeout(_)) => {
                let why = format!("the client did not read for {} s", self.timeout.as_secs());
                Err(io::Error::new(io::ErrorKind::TimedOut, why))
            }
            Err(SendTimeoutError::Closed(_)) => Err(io::Error::new(io::ErrorKind::BrokenPipe, "the client is gone")),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
