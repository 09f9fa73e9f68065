//! The replica from which a backup of a machine comes: this host's own, or that of another host.

use std::{
    io::{self, BufWriter, Write},
    ops::RangeInclusive,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, bail};
use telegraft_backup::Draft;
use telegraft_directory::ModuleFiles;
use telegraft_machine::{Label, Segment, back_up_marked};
use telegraft_ports::{Digest, MachineFault};
use telegraft_proto::{
    internal::MachineRecord,
    v1::{BackupMachine, GetLimits, machines_client::MachinesClient},
};
use telegraft_raft::Index;
use telegraft_server_base::refusal::Refusal;
use telegraft_server_cluster::{
    machines::{Machine, Machines},
    modules::trials::TrialRoom,
};
use telegraft_server_member::{
    calling::{identity::introduced, refusals},
    host::state::HostState,
};
use tokio::{sync::OwnedSemaphorePermit, task::spawn_blocking};
use tonic::{Code, transport::Channel};

/// How long to wait for the first part of another host's backup, before which that host copies the state, and for the others.
const COPY_TIMEOUT: Duration = Duration::from_secs(3600);
const PART_TIMEOUT: Duration = Duration::from_secs(60);
/// How often, and after which pause, to ask a host again that is making another copy.
const BUSY_ATTEMPTS_MAX: u32 = 20;
const BUSY_PAUSE: Duration = Duration::from_secs(3);
/// Bytes of a backup that are written at a time.
const WRITE_BYTES: usize = 256 << 10;

/// Where a machine's state is.
pub enum Source {
    /// On this host.
    Here(Arc<Machine>),
    /// On the host at the other end of this connection.
    Elsewhere(Channel),
}

impl Source {
    /// The replica that would answer a call to the machine. `None` if that is this host's, and does not run yet.
    pub fn of(machines: &Machines, record: &MachineRecord) -> Option<Self> {
        match machines.elsewhere(&record.name, false) {
            Some(peer) => Some(Self::Elsewhere(peer.channel.clone())),
            None => machines.of_group(record.group).map(Self::Here),
        }
    }

    /// The newest entry that changed the machine `name`, or may have. This host's replica must be current by the deadline.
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
            Self::Elsewhere(channel) => {
                let request = introduced(host, GetLimits { machine: name.to_owned() }, None);
                let limits = MachinesClient::new(channel.clone()).limits(request).await;
                limits.map(|limits| limits.into_inner().index).map_err(|status| refusals::of_status(&status))
            }
        }
    }

    /// Writes a backup of the machine `name`.
    pub async fn write(self, machines: &Machines, name: &str, to: &Arc<Draft>) -> anyhow::Result<()> {
        match self {
            Self::Here(machine) => copy(&machines.trial_room, machine, name, to.clone()).await,
            Self::Elsewhere(channel) => fetch(&machines.shared().host, channel, name, to).await,
        }
    }
}

/// Writes a backup of a machine of this host. Waits while a trial or another copy is running.
async fn copy(room: &TrialRoom, machine: Arc<Machine>, name: &str, to: Arc<Draft>) -> anyhow::Result<()> {
    if let Some(why) = machine.group.status.now().unsound() {
        bail!("{why}");
    }
    let (folder, slot) = room.enter_soon().await?;
    let name = name.to_owned();
    spawn_blocking(move || {
        let (cluster, left) = (&machine.host.member.cluster, machine.host.left_by_copies());
        let held = machine.call_summary().held;
        let label = Label { cluster, machine: &name, origin: &machine.origin, possibly_old: false, held };
        let to = BufWriter::with_capacity(WRITE_BYTES, Leaving { to: &to, slot: Some(slot) });
        back_up_marked(&machine.reader, (folder.path(), left), label, to, &|| false)?;
        Ok(())
    })
    .await?
}

/// Writes a state that has been copied. It first leaves the slot for trials, which must not wait for a folder that hangs.
struct Leaving<'d> {
    to: &'d Draft,
    slot: Option<OwnedSemaphorePermit>,
}

impl Write for Leaving<'_> {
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

/// Gets a backup of a machine from another host.
async fn fetch(host: &HostState, channel: Channel, name: &str, to: &Arc<Draft>) -> anyhow::Result<()> {
    let request = || introduced(host, BackupMachine { machine: name.to_owned(), ..BackupMachine::default() }, None);
    let mut machines = MachinesClient::new(channel).max_decoding_message_size(usize::MAX);
    let mut begun = machines.backup(request()).await;
    for _ in 0..BUSY_ATTEMPTS_MAX {
        if !begun.as_ref().is_err_and(|status| status.code() == Code::ResourceExhausted) {
            break;
        }
        tokio::time::sleep(BUSY_PAUSE).await;
        begun = machines.backup(request()).await;
    }
    let mut parts = begun.map_err(|status| refusals::of_status(&status))?.into_inner();
    let mut patience = COPY_TIMEOUT;
    while let Some(part) = tokio::time::timeout(patience, parts.message())
        .await
        .context("the other host sends nothing")?
        .map_err(|status| refusals::of_status(&status))?
    {
        let to = to.clone();
        spawn_blocking(move || (&*to).write_all(&part.data)).await??;
        patience = PART_TIMEOUT;
    }
    Ok(())
}
