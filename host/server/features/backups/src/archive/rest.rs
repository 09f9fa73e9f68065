//! Archives the rest of a log before its replica ends on this host, or says what is missing. Each host does so for
//! itself, when it stops and before it removes a replica. The host that a client asks to drop a machine looks at the
//! result.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{anyhow, bail, ensure};
use futures::StreamExt as _;
use telegraft_object_store::names::{last_reachable_index, segments_after};
use telegraft_ports::chain;
use telegraft_proto::internal::{MachineRecord, begin_sealing::Change as NameChange};
use telegraft_raft::Index;
use telegraft_retry::Backoff;
use telegraft_server_base::refusal::Refusal;
use telegraft_server_cluster::{
    machines::{Machine, Machines},
    operations::operation::Operation,
};
use telegraft_server_controllers::Progress;
use tokio::time::timeout_at;

use super::{
    bundler::write_bundles,
    replica::ArchivedReplica,
    segments::{CatchUp, SegmentWriter},
};
use crate::{place::MachineLocation, recorder::RecordsWriter, sources::Sources, state::Backups};

/// Time limit for all machines when the host stops. Service managers allow 30 seconds or more for the whole stop.
const STOP_TIME_MAX: Duration = Duration::from_secs(10);
/// Time limit for one replica that is removed. Other machines may wait meanwhile for their start.
const REMOVAL_TIME_MAX: Duration = Duration::from_secs(5);
/// How long a replica may take to apply what is committed, or to tell how far that is.
const CATCH_UP_TIME_MAX: Duration = Duration::from_secs(1);
/// Number of machines that are archived at a time when the host stops.
const MACHINES_AT_ONCE: usize = 16;
/// The pauses between looks at the archive of a dropped machine. They grow, because a bucket charges for each look.
const POLL_PAUSES: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(500));

/// Why an archive can have no entries.
const NO_BACKUP: &str = "it has no backup yet, which its log could follow";
const TOO_SLOW: &str = "backups.folder does not answer, or is too slow";

/// Archives the rest of the logs of this host's machines.
#[derive(Clone, Copy)]
pub struct Archiver<'a> {
    backups: &'a Backups,
    machines: &'a Machines,
}

impl<'a> Archiver<'a> {
    /// The archiver of a host.
    pub fn new(backups: &'a Backups, machines: &'a Machines) -> Self {
        Self { backups, machines }
    }

    /// Archives the rest of all logs, and writes the cluster's records. The host must not take writes from clients any
    /// more.
    pub async fn before_stop(&self) {
        let directory = self.machines.host.directory.current();
        let deadline = Instant::now() + STOP_TIME_MAX;
        let records = directory.machines.values();
        let replicas: Vec<_> = records.filter_map(|record| ArchivedReplica::find(self.backups, record)).collect();
        tokio::join!(self.archive_all(&replicas, deadline), self.write_records(deadline));
    }

    /// Saves the committed entries of all replicas. The time may not suffice for a segment of each, so the machines that
    /// have a key share a last bundle, and those without unsaved entries come last.
    async fn archive_all(&self, replicas: &[ArchivedReplica<'_>], deadline: Instant) {
        let host = &self.machines.host;
        let has_key = |replica: &ArchivedReplica<'_>| replica.update(|known| known.key.is_some()) == Some(true);
        let is_saved = |replica: &ArchivedReplica<'_>| {
            replica.update(|known| known.saved_through) >= Some(committed_index(replica))
        };
        let bundled: Vec<_> = replicas.iter().filter(|replica| has_key(replica) && !is_saved(replica)).collect();
        let progress = Progress::default();
        let bundle = write_bundles(self.backups, host, &bundled, &progress);
        // Segments get whatever this does not save, and report what they cannot save either.
        let _ = timeout_at((Instant::now() + STOP_TIME_MAX / 2).into(), bundle).await;
        let mut rest: Vec<_> = replicas.iter().filter(|replica| has_key(replica) || !is_saved(replica)).collect();
        rest.sort_by_cached_key(|replica| is_saved(replica));
        let steps: Vec<_> = rest.into_iter().map(|replica| archive_rest(replica, deadline)).collect();
        futures::stream::iter(steps).buffer_unordered(MACHINES_AT_ONCE).collect::<()>().await;
    }

    async fn write_records(&self, deadline: Instant) {
        if self.backups.archive_location().is_none() {
            return;
        }
        let writer = RecordsWriter::new(self.machines);
        let written = timeout_at(deadline.into(), writer.write_now(self.backups, &Progress::default())).await;
        if let Err(error) = written.unwrap_or_else(|_| Err(anyhow!(TOO_SLOW))) {
            tracing::warn!(error = chain(&*error), "backups.folder may lack the newest records of the cluster");
        }
    }

    /// Renames or drops a machine; see [`Operation::drop_or_rename`]. The warning also says if the writes of a dropped
    /// one are not archived.
    pub async fn unname(
        &self,
        operation: Operation,
        change: NameChange,
        force: bool,
    ) -> Result<(MachineRecord, Option<String>), Refusal> {
        let dropped = operation.check_drop_or_rename(&change).await?;
        let timeout = operation.timeout;
        let ((record, forced), unarchived) =
            self.run_and_check_archive(operation.drop_or_rename(change, force), dropped.as_deref(), timeout).await?;
        Ok((record, forced.into_iter().chain(unarchived).reduce(|one, other| format!("{one}; {other}"))))
    }

    /// Runs a change of the directory that drops the machine `name`, if there is one, and waits until the hosts have
    /// archived its writes. Returns the change's result, and a warning if they have not done so within the client's
    /// `timeout`.
    async fn run_and_check_archive<T>(
        &self,
        change: impl Future<Output = Result<T, Refusal>>,
        name: Option<&str>,
        timeout: Option<Duration>,
    ) -> Result<(T, Option<String>), Refusal> {
        let host = &self.machines.host;
        let started_at = Instant::now();
        let timeout = timeout.unwrap_or(Duration::MAX);
        let record = name.and_then(|name| host.directory.current().machine(name).cloned());
        let (Some(location), Some(record)) = (self.backups.archive_location(), record) else {
            return Ok((change.await?, None));
        };
        let local_replica = self.machines.running.by_group(record.group);
        let before = newest_write(self.machines, &record, started_at + CATCH_UP_TIME_MAX.min(timeout / 4)).await;
        let changed = change.await?;
        // A machine that never had a module has no data to archive, such as the `main` of a new cluster that a restore
        // replaces.
        let is_blank = |machine: &Arc<Machine>| machine.reader.module_digests().is_empty();
        if record.restored.is_empty() && local_replica.as_ref().is_some_and(is_blank) {
            return Ok((changed, None));
        }
        let after = local_replica.map_or(0, |machine| machine.group.positions.work.get());

        let deadline = (Instant::now() + REMOVAL_TIME_MAX).min(started_at + STOP_TIME_MAX.min(timeout / 4 * 3));
        let place = MachineLocation::of_machine(&location, host, &record);
        let missing = until_archived(&place, before.map(|before| before.max(after)), deadline).await.err();
        let warning = missing.map(|why| {
            format!(
                "writes of the dropped machine {} may be missing from backups.folder: {}",
                record.name,
                chain(&*why)
            )
        });
        Ok((changed, warning))
    }
}

/// Archives the rest of the log of a machine whose replica is about to be removed.
pub(crate) async fn before_removal(backups: &Backups, record: &MachineRecord) {
    if let Some(replica) = ArchivedReplica::find(backups, record) {
        archive_rest(&replica, Instant::now() + REMOVAL_TIME_MAX).await;
    }
}

/// The newest entry that a replica knows to be committed.
fn committed_index(replica: &ArchivedReplica<'_>) -> Index {
    let group = &replica.machine.group;
    group.positions.commit.get().max(group.newest_applied_index())
}

/// Writes a replica's committed entries as segments. Logs those that are not saved at the deadline.
async fn archive_rest(replica: &ArchivedReplica<'_>, deadline: Instant) {
    let ArchivedReplica { machine, needs, place, place_id, .. } = replica;
    let draft = format!("{}-{:08x}", place.draft(machine.host.id()), rand::random::<u32>());
    let writer = SegmentWriter { replica, draft };
    let mut last = committed_index(replica);
    let archive = async {
        // Writes that were under way may be committed during the first pass.
        for _ in 0..2 {
            last = committed_index(replica);
            if needs.through() >= last {
                break;
            }
            ensure!(Instant::now() < deadline, TOO_SLOW);
            machine.group.until_visible(last, Instant::now() + CATCH_UP_TIME_MAX).await;
            ensure!(writer.catch_up(None, &Progress::default()).await? == CatchUp::Done, NO_BACKUP);
        }
        ensure!(needs.through() >= last, "this host has not applied all of them");
        Ok(())
    };
    let ended = timeout_at(deadline.into(), archive).await.unwrap_or_else(|_| Err(anyhow!(TOO_SLOW)));
    let first = replica.update(|known| known.saved_through).unwrap_or(0) + 1;
    if let Err(error) = ended
        && first <= last
    {
        let name = &place_id.name;
        let why = chain(&*error);
        tracing::warn!("this host has not archived the entries {first} to {last} of the machine {name}: {why}");
    }
}

/// The newest entry that may have changed a machine. `None` if no current replica tells that before the deadline.
async fn newest_write(machines: &Machines, record: &MachineRecord, deadline: Instant) -> Option<Index> {
    let source = Sources::new(machines.host.clone(), machines.running.clone()).choose(record)?;
    timeout_at(deadline.into(), source.newest_change(&machines.host, &record.name, deadline)).await.ok()?.ok()
}

/// Waits until the state after the entry `wanted` can be restored. Otherwise says how far the archive goes.
async fn until_archived(place: &MachineLocation, wanted: Option<Index>, deadline: Instant) -> anyhow::Result<()> {
    let mut pauses = POLL_PAUSES;
    let mut reached = None;
    let look = async {
        loop {
            let Some((_, newest)) = place.backup_index_range().await? else { bail!(NO_BACKUP) };
            let end = *reached.insert(last_reachable_index(&segments_after(&place.archive(), newest).await?, newest));
            match wanted {
                None => bail!("its archived log ends at index {end}, and no host has told how far its log goes"),
                Some(wanted) if end >= wanted => return Ok(()),
                Some(_) => tokio::time::sleep(pauses.next_pause()).await,
            }
        }
    };
    let looked = timeout_at(deadline.into(), look).await;
    looked.unwrap_or_else(|_| match reached.zip(wanted) {
        Some((end, wanted)) => bail!("its archived log ends at index {end}, but it was at index {wanted}"),
        None => bail!(TOO_SLOW),
    })
}
