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
use telegraft_directory::{ClusterFeature, ModuleFiles};
use telegraft_machine::{
    BackupInfo, BackupLabel, IoThrottle, MachineImages, Segment, back_up, back_up_images, read_backup,
    trial::TrialFolder,
};
use telegraft_ports::{Digest, FaultKind, MachineFault};
use telegraft_proto::v1::{BackupMachine, BackupPart, GetLimits, machines_client::MachinesClient};
use telegraft_raft::{Index, NodeId};
use telegraft_retry::Backoff;
use telegraft_server_base::{
    process::tasks::spawn_request_task,
    refusal::{Cause, Refusal},
};
use telegraft_server_cluster::{machines::Machine, modules::trials::TrialWorkspace, snapshots::scrub::scrub_now};
use telegraft_server_controllers::Progress;
use telegraft_server_member::{
    calling::{identity::request_with_identity, refusals},
    host::{hints::ReplicaFailure, state::HostState},
};
use tokio::{
    sync::{OwnedSemaphorePermit, mpsc},
    time::{sleep, timeout, timeout_at},
};
use tonic::{Code, Streaming, transport::Channel};

/// How long to wait for the first part of another host's backup. Hosts of earlier releases, and all hosts that make a
/// complete file, read the whole state before that part, and report no progress meanwhile.
const COPY_TIMEOUT: Duration = Duration::from_hours(6);
/// How long to wait for each further part.
const PART_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval at which a host that is waited for is judged again.
const VERDICT_INTERVAL: Duration = Duration::from_secs(1);
/// How long, and after which pauses, a host is asked again that is making another copy.
const BUSY_TIME_MAX: Duration = Duration::from_secs(60);
const BUSY_PAUSES: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(3));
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
                let mut client = MachinesClient::new(channel.clone());
                let limits = match timeout_at(deadline.into(), client.limits(request)).await {
                    Ok(answer) => answer.map_err(|status| refusals::from_status(&status)),
                    Err(_) => Err(Refusal::new(Cause::Deadline, format!("host {id} does not answer"))),
                };
                if limits.is_err()
                    && let Some(record) = host.directory.current().machine(name)
                {
                    // The next attempt of the backup then asks another replica.
                    host.hints.note_failure(record.group, *id, ReplicaFailure::Unreachable);
                }
                limits.map(|limits| limits.into_inner().index)
            }
        }
    }

    /// Begins a backup of the machine `name`; see [`BackupMachine::keeps_pages`]. Waits while a trial or another copy
    /// is running.
    pub async fn open(
        self,
        host: &Arc<HostState>,
        workspace: &TrialWorkspace,
        name: &str,
        keeps_pages: bool,
    ) -> anyhow::Result<OpenBackup> {
        let request = BackupMachine { machine: name.to_owned(), keeps_pages, ..BackupMachine::default() };
        match self {
            Self::Here(machine) => {
                if let Some(why) = machine.group.status.current().unsound() {
                    bail!("{why}");
                }
                machine.until_current(Instant::now() + host.settings.requests.timeout).await?;
                Ok(OpenBackup::Here(machine, request, workspace.acquire().await?))
            }
            Self::Elsewhere(id, channel) => {
                let stream = tokio::select! {
                    stream = fetch(host, channel, &request) => stream?,
                    error = until_lost(host, id) => return Err(error.into()),
                };
                let (parts, queue) = mpsc::channel(PARTS_WAITING_MAX);
                spawn_request_task(pass_on(host.clone(), id, stream, parts));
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
    /// Writes it, and reports the source's `progress`. Blocks.
    pub fn write(self, to: &mut dyn Write, progress: &Progress, stop: &dyn Fn() -> bool) -> anyhow::Result<BackupInfo> {
        let (machine, request, (folder, slot)) = match self {
            Self::Here(machine, request, room) => (machine, request, room),
            Self::Elsewhere(queue) => {
                let mut reader = TeeReader { queue, part: io::Cursor::default(), to, progress };
                let info = read_backup(&mut reader, None)?;
                io::copy(&mut reader, &mut io::sink())?;
                return Ok(info);
            }
        };
        // The work on a state asks after each of its steps whether it should stop, so each question is progress.
        let stop = &|| {
            progress.advance();
            stop()
        };
        let cluster = &machine.host.member.cluster;
        let reserve_bytes = machine.host.reserve_bytes_for_copies();
        let held = machine.call_summary().held;
        let label =
            BackupLabel { cluster, machine: &request.machine, origin: &machine.origin, possibly_old: false, held };
        if !request.keeps_pages {
            let to = SlotReleasingWriter { to, slot: Some(slot), progress };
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
        let checking = scrub_now(machine.clone(), machine.host.settings.snapshots.send_rate_max);
        spawn_request_task(async move {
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
    progress: &'a Progress,
}

impl Read for TeeReader<'_> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        while self.part.position() == self.part.get_ref().len() as u64
            && let Some(part) = self.queue.blocking_recv()
        {
            self.progress.advance();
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
    progress: &'d Progress,
}

impl Write for SlotReleasingWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        drop(self.slot.take());
        self.progress.advance();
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
    let has_outcomes = machine.host.directory.current().supports(ClusterFeature::ArchivedOutcomes);
    let outcomes = has_outcomes.then(|| machine.reader.outcomes());
    Segment::of_log(&*machine.log, wanted, outcomes.as_ref(), |digest| {
        exists(digest).then(|| files.bytes(digest)).transpose()
    })
}

/// Asks another host for a backup.
async fn fetch(host: &HostState, channel: Channel, request: &BackupMachine) -> Result<Streaming<BackupPart>, Refusal> {
    let new_request = || request_with_identity(host, request.clone(), None);
    let mut machines = MachinesClient::new(channel).max_decoding_message_size(usize::MAX);
    let started_at = Instant::now();
    let mut pauses = BUSY_PAUSES;
    loop {
        match machines.backup(new_request()).await {
            Err(status) if status.code() == Code::ResourceExhausted && started_at.elapsed() < BUSY_TIME_MAX => {
                sleep(pauses.next_pause()).await;
            }
            response => return Ok(response.map_err(|status| refusals::from_status(&status))?.into_inner()),
        }
    }
}

/// Passes on the parts of the backup that the host `source` sends, until its end or its first failure. An empty part
/// says that the host is making progress.
async fn pass_on(
    host: Arc<HostState>,
    source: NodeId,
    mut parts: Streaming<BackupPart>,
    to: mpsc::Sender<io::Result<Bytes>>,
) {
    let mut wait_max = COPY_TIMEOUT;
    loop {
        let part = tokio::select! {
            biased;
            () = to.closed() => return,
            message = timeout(wait_max, parts.message()) => match message {
                Ok(Ok(None)) => return,
                Ok(Ok(Some(part))) => Ok(part.data),
                Ok(Err(status)) => Err(io::Error::other(refusals::from_status(&status))),
                Err(_) => Err(io::Error::other("the other host sends nothing")),
            },
            error = until_lost(&host, source) => Err(error),
        };
        let has_failed = part.is_err();
        if to.send(part).await.is_err() || has_failed {
            return;
        }
        wait_max = PART_TIMEOUT;
    }
}

/// Waits until the host `source` is down, or says that its disk has stalled. Returns that as an error.
async fn until_lost(host: &HostState, source: NodeId) -> io::Error {
    loop {
        sleep(VERDICT_INTERVAL).await;
        if host.is_down_or_stalled(source) {
            return io::Error::other(format!("host {source} is down, or its disk has stalled"));
        }
    }
}
