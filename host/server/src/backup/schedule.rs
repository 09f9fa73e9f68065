//! Writes backups at intervals: of all machines of the cluster, also of those that have no replica on this host. A host does
//! so if its setting `backups.folder` names a folder or a bucket. Hosts that share it find each other's backups there.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    io::{BufWriter, Write as _},
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant, SystemTime},
};

use anyhow::{Context as _, bail};
use telegraft_backup::{Draft, Location, names::Kept};
use telegraft_directory::DIRECTORY_GROUP;
use telegraft_machine::{back_up, read_backup};
use telegraft_ports::chain;
use telegraft_proto::{
    internal::MachineRecord,
    v1::{BackupMachine, GetLimits, machines_client::MachinesClient},
};
use telegraft_raft::Index;
use tokio::task::spawn_blocking;
use tonic::{Code, transport::Channel};

use super::{archive, place::Place};
use crate::{
    machines::{Machine, Machines},
    refusal::Refusal,
    transport::peers::{identity::introduced, refusals},
};

/// Interval at which to look which backups are due, unless `backups.interval` is shorter.
const INTERVAL: Duration = Duration::from_secs(60);
/// Maximum interval at which to look whether the archive of a log asks for a backup.
const REQUESTS_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum time between two looks for the backups of a machine in a bucket, unless `backups.interval` is shorter: each is a
/// request that has to be paid for.
const BUCKET_INTERVAL: Duration = Duration::from_secs(600);
/// How long to wait for the first part of another host's backup, before which that host copies the state, and for the others.
const COPY_TIMEOUT: Duration = Duration::from_secs(3600);
const PART_TIMEOUT: Duration = Duration::from_secs(60);
/// How often, and after which pause, to ask a host again that is making another copy.
const BUSY_ATTEMPTS_MAX: u32 = 20;
const BUSY_PAUSE: Duration = Duration::from_secs(3);
/// Bytes of a backup that are written at a time.
const WRITE_BYTES: usize = 256 << 10;

/// Writes the backups that are due, and archives the logs, as long as the host runs.
pub async fn write_at_intervals(machines: Arc<Machines>) {
    if let Some(location) = &machines.backups {
        tokio::join!(write_to(location, &machines), archive::write_to(location, &machines));
    }
}

async fn write_to(location: &Location, machines: &Arc<Machines>) {
    let host = machines.shared().host.clone();
    let interval = host.settings.backups.interval;
    let pause = if matches!(location, Location::Bucket(_)) { BUCKET_INTERVAL.min(interval) } else { Duration::ZERO };
    let (mut looked, mut ended) = (BTreeMap::new(), Instant::now());
    loop {
        // Hosts that were started together would write the same backup, and each copy takes the place of an older one.
        tokio::time::sleep(rand::random_range(REQUESTS_INTERVAL / 2..REQUESTS_INTERVAL)).await;
        let asking = machines.all().into_iter().filter(|machine| machine.group.archive.takes_request());
        let mut groups: Vec<u64> = asking.map(|machine| machine.group.id).collect();
        looked.retain(|group, _| !groups.contains(group));
        let looks_at_all = ended.elapsed() >= INTERVAL.min(interval);
        if looks_at_all {
            groups = host.directory.current().machines.keys().copied().collect();
        }
        for group in groups.into_iter().filter(|group| *group != DIRECTORY_GROUP) {
            let Some(record) = host.directory.current().machines.get(&group).cloned() else { continue };
            if looked.get(&group).copied().flatten().is_some_and(|at: Instant| at.elapsed() < pause) {
                continue;
            }
            let (current_at, outcome) = machines.keep_current(location, &record).await;
            // After a failure, look again soon.
            looked.insert(group, outcome.is_ok().then(Instant::now));
            host.backups.set(group, &record.name, current_at, outcome.err().map(|error| chain(&*error)));
        }
        host.backups.keep_only(|group| host.directory.current().machines.contains_key(&group));
        host.backups.log_failures();
        if looks_at_all {
            ended = Instant::now();
        }
    }
}

impl Machines {
    /// Writes a backup of a machine if one is due. Returns when the newest one had the machine's newest state, too.
    async fn keep_current(
        self: &Arc<Self>,
        location: &Location,
        record: &MachineRecord,
    ) -> (Option<SystemTime>, anyhow::Result<()>) {
        let host = &self.shared().host;
        let place = Place::of(location, host, record);
        let own = place.draft(host.id());
        let (newest, is_being_written) = match place.look(&own).await {
            Ok(found) => found,
            Err(error) => return (None, Err(error)),
        };
        let current_at = newest.as_ref().map(|newest| newest.taken);
        let from = self.of_group(record.group).map_or(0, |machine| machine.group.archive.backup_from());
        let newest = newest.filter(|newest| newest.index >= from);
        let interval = host.settings.backups.interval;
        // The leader has the most work, so it waits until followers that share the location have looked.
        let leads = record.voters.len() > 1 && self.of_group(record.group).is_some_and(|machine| machine.group.leads());
        let between_looks = if matches!(location, Location::Bucket(_)) { BUCKET_INTERVAL } else { INTERVAL };
        let delay = if leads { (between_looks * 3 / 2).min(interval / 10) } else { Duration::ZERO };
        let is_fresh = |at: SystemTime| at.elapsed().is_ok_and(|age| age < interval.saturating_add(delay));
        if is_being_written || newest.as_ref().is_some_and(|newest| is_fresh(newest.taken)) {
            return (current_at, Ok(()));
        }
        let begun = SystemTime::now();
        match self.write_if_changed(record, &place, newest, begun, &own).await {
            Ok(()) => (Some(begun), Ok(())),
            Err(error) => (current_at, Err(error)),
        }
    }

    async fn write_if_changed(
        &self,
        record: &MachineRecord,
        place: &Place,
        newest: Option<Kept>,
        begun: SystemTime,
        own: &str,
    ) -> anyhow::Result<()> {
        let (host, name) = (&self.shared().host, &record.name);
        let peer = self.elsewhere(name, false);
        let here = if peer.is_none() { self.of_group(record.group) } else { None };
        if let Some(replica) = self.replica(record.group).filter(|_| here.is_some()) {
            // An outdated state must not count as the newest.
            replica.until_current(host, Instant::now() + host.settings.requests.timeout).await?;
        }
        let elsewhere = peer.map(|peer| peer.channel.clone());
        let changed = self.newest_change(here.as_deref(), elsewhere.clone(), name).await?;
        if newest.as_ref().is_some_and(|newest| changed <= newest.index) {
            return Ok(());
        }
        let draft = Arc::new(place.location.begin(own, (&*host.settings.data_dir, host.left_by_copies())).await?);
        let write = async {
            match (here, elsewhere) {
                (Some(machine), _) => self.write(machine, name, draft.clone()).await?,
                (None, Some(channel)) => self.fetch(channel, name, &draft).await?,
                (None, None) => bail!("the machine does not run on this host yet"),
            }
            // Check all of it: it may take the place of an older one.
            let written = draft.written()?;
            let index = spawn_blocking(move || anyhow::Ok(read_backup(written, None)?.index)).await??;
            place.finish(&draft, (begun, index), host).await?;
            anyhow::Ok(index)
        };
        let written = tokio::select! {
            written = write => written,
            never = keep_fresh(&draft) => match never {},
        };
        if written.is_err() {
            // Other hosts would take it for a backup that is being written.
            draft.discard().await;
        }
        draft.close();
        let index = written?;
        tracing::info!(machine = name, index, "a backup was written");
        let is_archived = place.prune_archive().await.context("it was written, but older segments remain")?;
        if !is_archived && newest.is_some() && host.settings.backups.archives() && self.of_group(record.group).is_none()
        {
            tracing::warn!(
                machine = name,
                "the machine's log is not archived here: a host with a replica needs this backups.folder"
            );
        }
        Ok(())
    }

    /// The newest entry that changed a machine, or may have.
    pub(super) async fn newest_change(
        &self,
        here: Option<&Machine>,
        elsewhere: Option<Channel>,
        name: &str,
    ) -> Result<Index, Refusal> {
        if let (None, Some(channel)) = (here, elsewhere) {
            let request = introduced(&self.shared().host, GetLimits { machine: name.to_owned() }, None);
            let limits = MachinesClient::new(channel).limits(request).await;
            return limits.map(|limits| limits.into_inner().index).map_err(|status| refusals::of_status(&status));
        }
        let newest = here.map_or(Index::MAX, |machine| match machine.group.positions.work.load(Relaxed) {
            // There was none since the host's start.
            0 => machine.group.applied_index(),
            newest => newest,
        });
        Ok(newest)
    }

    /// Writes a backup of a machine of this host. Waits while a trial or another copy is running.
    async fn write(&self, machine: Arc<Machine>, name: &str, to: Arc<Draft>) -> anyhow::Result<()> {
        if let Some(why) = machine.group.status.now().unsound() {
            bail!("{why}");
        }
        let (folder, slot) = self.trial_room.enter_soon().await?;
        let name = name.to_owned();
        spawn_blocking(move || {
            let (names, left) = ((&*machine.host.member.cluster, &*name), machine.host.left_by_copies());
            let to = BufWriter::with_capacity(WRITE_BYTES, &*to);
            back_up(&machine.reader, (folder.path(), left), names, to, &|| false)?;
            drop(slot);
            Ok(())
        })
        .await?
    }

    /// Gets a backup of a machine from another host.
    async fn fetch(&self, channel: Channel, name: &str, to: &Arc<Draft>) -> anyhow::Result<()> {
        let request = || introduced(&self.shared().host, BackupMachine { machine: name.to_owned() }, None);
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
}

/// Shows other hosts that a file is still being written, also while a large state is copied first.
async fn keep_fresh(draft: &Draft) -> Infallible {
    loop {
        tokio::time::sleep(INTERVAL).await;
        // If this fails, the next attempt is early enough.
        let _ = draft.refresh().await;
    }
}
