//! The replica from which a backup of a machine comes: this host's own, or that of another host.

use std::{
    collections::BTreeSet,
    io::{self, Read, Write},
    ops::RangeInclusive,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::bail;
use bytes::Bytes;
use parking_lot::Mutex;
use telegraft_directory::ModuleFiles;
use telegraft_machine::{
    BackupInfo, BackupLabel, IoThrottle, MachineImages, Segment, back_up, back_up_images, read_backup,
    trial::TrialFolder,
};
use telegraft_ports::{Digest, FaultKind, MachineFault};
use telegraft_proto::{
    internal::MachineRecord,
    v1::{BackupMachine, BackupPart, GetLimits, machines_client::MachinesClient},
};
use telegraft_raft::{Index, NodeId};
use telegraft_server_base::refusal::Refusal;
use telegraft_server_cluster::{
    machines::{Machine, Machines},
    snapshots::scrubber::scrub_machine,
};
use telegraft_server_member::{
    calling::{identity::request_with_identity, refusals},
    host::{hints::ReplicaFailure, state::HostState},
};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tonic::{Code, Streaming, transport::Channel};

/// How long to wait for the first part of another host's backup, before which that host reads all of the state, and for
/// the others.
const COPY_TIMEOUT: Duration = Duration::from_hours(6);
const PART_TIMEOUT: Duration = Duration::from_secs(60);
/// How often, and after which pause, to ask a host again that is making another copy.
const BUSY_ATTEMPTS_MAX: u32 = 20;
const BUSY_PAUSE: Duration = Duration::from_secs(3);
/// Maximum number of another host's parts that wait to be written.
const PARTS_WAITING_MAX: usize = 4;

/// Where a machine's state is.
pub enum BackupSource {
    /// On this host.
    Here(Arc<Machine>),
    /// On this other host, at the other end of this connection.
    Elsewhere(NodeId, Channel),
}

impl BackupSource {
    /// The replica that would answer a call to the machine. `None` if that is this host's, and does not run yet.
    pub fn of_machine(machines: &Machines, record: &MachineRecord) -> Option<Self> {
        match machines.forwarding_target(&record.name, false) {
            Some(peer) => Some(Self::Elsewhere(peer.address.id, peer.channel.clone())),
            None => machines.running.by_group(record.group).map(Self::Here),
        }
    }

    /// The replica on another host, if that has one and is connected.
    pub fn on_host(host: &HostState, record: &MachineRecord, other: NodeId) -> Option<Self> {
        let peer = host.peer(other).filter(|peer| record.voters.contains(&other) && peer.connected())?;
        Some(Self::Elsewhere(other, peer.channel.clone()))
    }

    /// The replica's host.
    pub fn host(&self) -> NodeId {
        match self {
            Self::Here(machine) => machine.host.id(),
            Self::Elsewhere(id, _) => *id,
        }
    }

    /// The newest entry that changed the machine `name`, or may have. This host's replica must be current by the
    /// deadline.
    pub async fn newest_change(&self, host: &HostState, name: &str, deadline: Instant) -> Result<Index, Refusal> {
        match self {
            Self::Here(machine) => {
                // An outdated state must not count as the newest.
                machine.until_current(deadline).await?;
                Ok(match machine.group.positions.work.get() {
                    // There was none since the host's start.
                    0 => machine.group.applied_index(),
                    newest => newest,
                })
            }
            Self::Elsewhere(id, channel) => {
                let request = request_with_identity(host, GetLimits { machine: name.to_owned() }, None);
                let limits = MachinesClient::new(channel.clone()).limits(request).await;
                if limits.is_err()
                    && let Some(record) = host.directory.current().machine(name)
                {
                    // The next attempt of the backup then asks another replica.
                    host.hints.note_failure(record.group, *id, ReplicaFailure::Unreachable);
                }
                limits.map(|limits| limits.into_inner().index).map_err(|status| refusals::from_status(&status))
            }
        }
    }

    /// Begins a backup of the machine `name`; see [`BackupMachine::keeps_pages`]. Waits while a trial or another copy
    /// is running.
    pub async fn open(self, machines: &Machines, name: &str, keeps_pages: bool) -> anyhow::Result<OpenBackup> {
        let request = BackupMachine { machine: name.to_owned(), keeps_pages, ..BackupMachine::default() };
        match self {
            Self::Here(machine) => {
                if let Some(why) = machine.group.status.current().unsound() {
                    bail!("{why}");
                }
                Ok(OpenBackup::Here(machine, request, machines.trial_workspace.acquire().await?))
            }
            Self::Elsewhere(_, channel) => {
                let (parts, queue) = mpsc::channel(PARTS_WAITING_MAX);
                tokio::spawn(pass_on(fetch(&machines.shared().host, channel, &request).await?, parts));
                Ok(OpenBackup::Elsewhere(queue))
            }
        }
    }
}

/// A backup that has begun.
pub enum OpenBackup {
    /// With the slot for trials.
    Here(Arc<Machine>, BackupMachine, (TrialFolder, OwnedSemaphorePermit)),
    /// With its parts.
    Elsewhere(mpsc::Receiver<io::Result<Bytes>>),
}

impl OpenBackup {
    /// Writes it. Blocks.
    pub fn write(self, to: &mut dyn Write, stop: &dyn Fn() -> bool) -> anyhow::Result<BackupInfo> {
        let (machine, request, (folder, slot)) = match self {
            Self::Here(machine, request, room) => (machine, request, room),
            Self::Elsewhere(queue) => {
                let mut reader = TeeReader { queue, part: io::Cursor::default(), to };
                let info = read_backup(&mut reader, None)?;
                io::copy(&mut reader, &mut io::sink())?;
                return Ok(info);
            }
        };
        let cluster = &machine.host.member.cluster;
        let reserve_bytes = machine.host.reserve_bytes_for_copies();
        let held = machine.call_summary().held;
        let label =
            BackupLabel { cluster, machine: &request.machine, origin: &machine.origin, possibly_old: false, held };
        if !request.keeps_pages {
            let to = SlotReleasingWriter { to, slot: Some(slot) };
            return Ok(repair_if_damaged(
                &machine,
                back_up(&machine.reader, folder.path(), reserve_bytes, label, to, stop),
            )?);
        }
        let throttle = &mut IoThrottle::in_background(reserve_bytes, stop);
        let images = machine.group.folder.run(|| MachineImages::stored(&machine.reader, throttle));
        drop((folder, slot));
        Ok(repair_if_damaged(
            &machine,
            images.and_then(|images| back_up_images(&machine.reader, images, label, to, throttle)),
        )?)
    }
}

/// Passes on the outcome of a backup. If that has met damage, starts the replica's check, which has it repaired.
pub fn repair_if_damaged(
    machine: &Arc<Machine>,
    made: Result<BackupInfo, MachineFault>,
) -> Result<BackupInfo, MachineFault> {
    static RUNNING: Mutex<BTreeSet<u64>> = Mutex::new(BTreeSet::new());
    let made = made.map_err(|fault| machine.group.folder.explain(fault));
    let is_damaged = match &made {
        Ok(info) => info.lost_kept_states().next().is_some(),
        Err(fault) => fault.kind == FaultKind::Damaged,
    };
    let group = machine.group.id;
    if is_damaged && RUNNING.lock().insert(group) {
        let checking = scrub_machine(machine.clone(), machine.host.settings.snapshots.send_rate_max);
        tokio::spawn(async move {
            checking.await;
            RUNNING.lock().remove(&group);
        });
    }
    made
}

/// Reads the parts of another host's backup, and writes them too.
struct TeeReader<'a> {
    queue: mpsc::Receiver<io::Result<Bytes>>,
    part: io::Cursor<Bytes>,
    to: &'a mut dyn Write,
}

impl Read for TeeReader<'_> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        while self.part.position() == self.part.get_ref().len() as u64
            && let Some(part) = self.queue.blocking_recv()
        {
            // By this kind, the archive's reader tells a failure from a damaged backup.
            let written = part.and_then(|part| self.to.write_all(&part).map(|()| part));
            self.part = io::Cursor::new(written.map_err(|e| io::Error::new(io::ErrorKind::ConnectionAborted, e))?);
        }
        self.part.read(to)
    }
}

/// Writes a state that has been copied. It frees the slot for trials before its first write, because trials must not
/// wait for a destination that hangs.
struct SlotReleasingWriter<'d> {
    to: &'d mut dyn Write,
    slot: Option<OwnedSemaphorePermit>,
}

impl Write for SlotReleasingWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        drop(self.slot.take());
        self.to.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.to.flush()
    }
}

/// The first of the `wanted` entries of a machine's log, as a segment. Blocks.
pub fn segment_of(
    machine: &Machine,
    files: &ModuleFiles,
    wanted: RangeInclusive<Index>,
) -> Result<Segment, MachineFault> {
    // The directory keeps a module while a log has the entry that added it, unless the machine refused that entry.
    let exists = |digest: &Digest| {
        machine.reader.module_digests().contains(digest) || machine.host.directory.current().has_module(digest)
    };
    Segment::of_log(&*machine.log, wanted, |digest| exists(digest).then(|| files.bytes(digest)).transpose())
}

/// Asks another host for a backup.
async fn fetch(host: &HostState, channel: Channel, request: &BackupMachine) -> Result<Streaming<BackupPart>, Refusal> {
    let new_request = || request_with_identity(host, request.clone(), None);
    let mut machines = MachinesClient::new(channel).max_decoding_message_size(usize::MAX);
    let mut response = machines.backup(new_request()).await;
    for _ in 0..BUSY_ATTEMPTS_MAX {
        if !response.as_ref().is_err_and(|status| status.code() == Code::ResourceExhausted) {
            break;
        }
        tokio::time::sleep(BUSY_PAUSE).await;
        response = machines.backup(new_request()).await;
    }
    Ok(response.map_err(|status| refusals::from_status(&status))?.into_inner())
}

/// Passes on the parts of a backup, until its end or its first failure.
async fn pass_on(mut parts: Streaming<BackupPart>, to: mpsc::Sender<io::Result<Bytes>>) {
    let mut timeout = COPY_TIMEOUT;
    loop {
        let part = match tokio::time::timeout(timeout, parts.message()).await {
            Ok(Ok(None)) => return,
            Ok(Ok(Some(part))) => Ok(part.data),
            Ok(Err(status)) => Err(io::Error::other(refusals::from_status(&status))),
            Err(_) => Err(io::Error::other("the other host sends nothing")),
        };
        let has_failed = part.is_err();
        if to.send(part).await.is_err() || has_failed {
            return;
        }
        timeout = PART_TIMEOUT;
    }
}
