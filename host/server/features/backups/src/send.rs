//! Sends backups of machines to clients.

use std::{
    io::{self, BufWriter, Write},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use telegraft_machine::{BackupInfo, back_up_marked, trial::TrialFolder};
use telegraft_proto::v1::BackupPart;
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_cluster::{
    machines::{Machine, Machines},
    modules::trials::READ_TIME_MAX,
    operations::survivor,
};
use tokio::{
    runtime::Handle,
    sync::{
        OwnedSemaphorePermit,
        mpsc::{self, error::SendTimeoutError},
    },
    task::spawn_blocking,
};
use tokio_stream::wrappers::ReceiverStream;

/// Bytes of a backup in one message.
pub const PART_BYTES: usize = 256 << 10;
/// Maximum number of messages that wait for the client.
const PARTS_WAITING_MAX: usize = 4;

/// The stream of a backup's parts.
pub type Parts = ReceiverStream<Result<BackupPart, Refusal>>;

/// Sends a backup of a machine. The copy of its state is made in a folder of the host's slot for trials, which is occupied
/// meanwhile.
pub async fn current(machines: &Machines, name: &str, timeout: Option<Duration>) -> Result<Parts, Refusal> {
    let machine = machines.ready_for_backup(name, timeout).await?;
    let room = machines.trial_room.enter().await?;
    machine.check_name()?;
    Ok(begin(machine.machine, room, false))
}

/// Like [`current`], with what this host's replica has applied. It needs no majority, and is marked as possibly old.
pub async fn of_survivor(machines: &Machines, name: &str) -> Result<Parts, Refusal> {
    let machine = usable(machines, name)?;
    // Clients may have seen the entries of the open transaction.
    machine.group.refresh().await;
    Ok(begin(machine, machines.trial_room.enter().await?, true))
}

fn usable(machines: &Machines, name: &str) -> Result<Arc<Machine>, Refusal> {
    let machine = survivor::find(machines, name)?;
    match survivor::unusable(&machine) {
        Some(why) => Err(Refusal::new(Cause::Halted, format!("this host's replica cannot be used: {why}"))),
        None => Ok(machine),
    }
}

fn begin(machine: Arc<Machine>, (folder, slot): (TrialFolder, OwnedSemaphorePermit), possibly_old: bool) -> Parts {
    let name = machine.host.machine_name(machine.group.id);
    let (parts, queue) = mpsc::channel(PARTS_WAITING_MAX);
    spawn_blocking(move || {
        let (cluster, left) = (&machine.host.member.cluster, machine.host.left_by_copies());
        let to = BufWriter::with_capacity(PART_BYTES, ToClient(parts.clone(), Handle::current()));
        let made = back_up_marked(&machine.reader, (folder.path(), left), (cluster, &name, possibly_old), to, &|| {
            parts.is_closed()
        });
        drop((folder, slot));
        match made {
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
    let (to, client) =
        (BufWriter::with_capacity(PART_BYTES, ToClient(parts.clone(), Handle::current())), parts.clone());
    tokio::spawn(async move {
        if let Err(refusal) = machine.trials.salvage((name, through), to, move || client.is_closed()).await {
            // The client may be gone.
            let _ = parts.send(Err(refusal)).await;
        }
    });
    Ok(ReceiverStream::new(queue))
}

/// Writes to a client's stream.
struct ToClient(mpsc::Sender<Result<BackupPart, Refusal>>, Handle);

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
