//! Archives the logs of the machines that have a replica on this host: writes their applied entries as segments beside
//! their backups. Hosts that share the location need no agreement, because committed entries are the same everywhere:
//! each writes what it has and does not find there. `rest.rs` does so once more before a replica ends.

pub mod rest;

use std::{
    collections::BTreeMap,
    io::Write as _,
    ops::RangeInclusive,
    sync::{Arc, Weak, atomic::Ordering::Relaxed},
    time::{Duration, Instant, SystemTime},
};

use anyhow::{anyhow, ensure};
use futures::StreamExt as _;
use telegraft_machine::{HistoryEvent, Segment};
use telegraft_object_store::{
    Location,
    names::{ModuleUse, SegmentFile, last_reachable_index, segments_after},
};
use telegraft_ports::chain;
use telegraft_raft::Index;
use telegraft_server_cluster::machines::{Machine, Machines};
use telegraft_server_replica::group::status::ReplicaStatus;
use tokio::task::spawn_blocking;

use crate::{
    modules::ModuleListing,
    needs::ArchiveNeeds,
    place::{MachineLocation, put_file},
    sharing::shares_data,
    source::segment_of,
    state::Backups,
};

/// Interval at which to look which machines are due.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum pause after a failure.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(60);
/// Number of machines that are archived at a time. Each has a segment in memory.
const MACHINES_AT_ONCE: usize = 4;
/// Minimum time between two backups that gaps ask for, in units of `backups.log_interval`. A gap may come from
/// overload, to which each backup adds.
const GAP_BACKUP_INTERVALS: u32 = 10;

/// What this host knows of one machine's archive.
#[derive(Default)]
struct ArchiveProgress {
    /// The replica for which all of this holds.
    replica: Weak<Machine>,
    /// The machine's name, for which all of this holds. With another name, the machine has another place.
    name: String,
    /// When the last attempt began, and the time until the next one.
    pause: Option<(Instant, Duration)>,
    /// Whether the last attempt found a backup, and archived what this host has. There may be a gap before that.
    is_working: bool,
    /// The newest entry to which segments lead from the newest backup.
    restorable_through: Index,
    /// Since when the entry after that one is neither in the archive nor in this host's log.
    gap_since: Option<Instant>,
    /// When a gap last asked for a backup.
    gap_backup_requested_at: Option<Instant>,
    /// The index of the activation at which the history was last searched for a change of the engine.
    checked_activation: Index,
    /// Added to the name of drafts, so that two writers on this host do not share one.
    draft_suffix: String,
}

/// Archives the entries that are due, as long as the host runs.
pub(super) async fn run_archiver(backups: &Backups, location: &Location, machines: &Machines) {
    let host = &machines.shared().host;
    if !host.settings.backups.archives_logs() {
        return;
    }
    let mut progress_by_group = BTreeMap::<u64, ArchiveProgress>::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        backups.status.archives.begin_round();
        let mut due = Vec::new();
        for (machine, archive) in backups.archives.all() {
            if progress_by_group.get(&machine.group.id).is_none_or(|progress| progress.is_due(&machine)) {
                let progress = progress_by_group.remove(&machine.group.id).unwrap_or_default();
                due.push(progress.attempt(backups, location, machines, machine, archive));
            }
        }
        progress_by_group
            .extend(futures::stream::iter(due).buffer_unordered(MACHINES_AT_ONCE).collect::<Vec<_>>().await);
        progress_by_group.retain(|group, _| machines.running.by_group(*group).is_some());
        backups.status.archives.keep_only(|group| progress_by_group.contains_key(&group));
        backups.status.archives.log_failures();
    }
}

impl ArchiveProgress {
    /// Whether the pause is over. A working archive is also due at once if a compaction of the log waits for it.
    fn is_due(&self, machine: &Machine) -> bool {
        self.pause.is_none_or(|(started_at, pause)| started_at.elapsed() >= pause)
            || (self.is_working && machine.group.snapshots.compactions.are_waiting())
    }

    /// Archives a machine's new entries, and publishes the outcome. Returns the machine's group, and what is known now.
    async fn attempt(
        mut self,
        backups: &Backups,
        location: &Location,
        machines: &Machines,
        machine: Arc<Machine>,
        archive: Arc<ArchiveNeeds>,
    ) -> (u64, Self) {
        let host = &machine.host;
        let group = machine.group.id;
        let Some(record) = host.directory.current().machines.get(&group).cloned() else { return (group, self) };
        let replica = Arc::downgrade(&machine);
        let is_same_replica = self.replica.ptr_eq(&replica);
        if !is_same_replica || self.name != record.name {
            if is_same_replica {
                archive.forget_requests();
            }
            self = Self { replica, name: record.name.clone(), ..Self::default() };
            archive.through.store(0, Relaxed);
        }
        let started_at = Instant::now();
        let now = SystemTime::now();
        let outcome = self
            .catch_up(&MachineLocation::of_machine(location, host, &record), backups, machines, &machine, &archive)
            .await;
        // A halted replica counts as a failure: what it has applied is archived, but later entries will not be. Waiting
        // for another host's state is no failure.
        let outcome = match machine.group.status.current() {
            ReplicaStatus::Runs | ReplicaStatus::Unsettled(_) | ReplicaStatus::Waits(..) => outcome,
            _ => Err(anyhow!("the machine is halted on this host")),
        };
        self.is_working = matches!(outcome, Ok(true));
        let failure = if self.is_working {
            self.check_gap(&machine, &archive)
        } else {
            outcome.err().map(|error| chain(&*error))
        };
        // Hosts that were started together should not write the same entries at the same moment.
        let pause = host.settings.backups.log_interval / 100 * rand::random_range(75..=100_u32);
        let is_current = self.is_working && failure.is_none();
        self.pause = Some((started_at, if is_current { pause } else { pause.min(RETRY_PAUSE_MAX) }));
        backups.status.archives.set(group, &record.name, is_current.then_some(now), failure);
        (group, self)
    }

    /// Writes the applied entries that the archive lacks. Returns `false` if there is no backup yet that they could
    /// follow.
    async fn catch_up(
        &mut self,
        place: &MachineLocation,
        backups: &Backups,
        machines: &Machines,
        machine: &Arc<Machine>,
        archive: &ArchiveNeeds,
    ) -> anyhow::Result<bool> {
        let group = &machine.group;
        ensure!(!group.status.has_forked(), "this host's log has forked or is damaged");
        group.refresh().await;
        let applied = group.applied_index();
        let through = archive.through();
        if through.min(self.restorable_through) >= applied {
            return Ok(true);
        }
        let Some((oldest, newest)) = place.backup_index_range().await? else {
            // A backup is requested only from the second attempt on: a machine that is about to replace another one has
            // its present name only for a moment.
            if self.pause.is_some() {
                archive.ask_for_backup(1);
            }
            return Ok(false);
        };
        // This host cannot supply entries that its log no longer has, and nobody needs those before the oldest backup.
        let mut through = through.max(oldest).max(machine.log.first_index().saturating_sub(1));
        self.restorable_through = self.restorable_through.max(newest);
        place.archive().create().await?;
        let mut segments = segments_after(&place.archive(), through.min(self.restorable_through)).await?;
        loop {
            through = last_reachable_index(&segments, through);
            archive.through.store(through, Relaxed);
            if through >= applied {
                break;
            }
            // A host whose log begins later may have written later entries already. The new segment ends before those.
            let later = segments.partition_point(|segment| segment.first <= through);
            let last = segments.get(later).map_or(applied, |segment| applied.min(segment.first - 1));
            let draft = place.draft(machine.host.id()) + &self.draft_suffix;
            segments.insert(later, write_segment(place, &draft, backups, machines, machine, through + 1..=last).await?);
        }
        self.restorable_through = last_reachable_index(&segments, self.restorable_through);
        self.ask_after_engine_change(machine, archive, applied).await.map(|()| true)
    }

    /// Asks for a backup after the newest change of the engine. Its digest confirms a replay of the old engine's
    /// entries, and later points need no such replay.
    async fn ask_after_engine_change(
        &mut self,
        machine: &Machine,
        archive: &ArchiveNeeds,
        applied: Index,
    ) -> anyhow::Result<()> {
        // Such a change counts as an activation.
        let activated = machine.reader.active().map_or(0, |active| active.record.activated_index).min(applied);
        if activated != self.checked_activation {
            let reader = machine.reader.clone();
            let history = spawn_blocking(move || reader.history(usize::MAX)).await??;
            let change = history.iter().find(|line| line.what == HistoryEvent::EngineChanged.as_str());
            archive.ask_for_backup(change.map_or(0, |line| line.index));
            self.checked_activation = activated;
        }
        Ok(())
    }

    /// Describes the gap, and asks for a backup, if the newest one does not lead to the end of the archive.
    fn check_gap(&mut self, machine: &Machine, archive: &ArchiveNeeds) -> Option<String> {
        let interval = machine.host.settings.backups.log_interval;
        self.gap_since =
            (self.restorable_through < archive.through()).then(|| self.gap_since.unwrap_or_else(Instant::now));
        // Until then, another host may write the entries.
        if self.gap_since?.elapsed() < interval {
            return None;
        }
        let missing = self.restorable_through + 1;
        if self.gap_backup_requested_at.is_none_or(|asked| asked.elapsed() / GAP_BACKUP_INTERVALS >= interval) {
            self.gap_backup_requested_at = Some(Instant::now());
            archive.ask_for_backup(missing);
        }
        Some(format!(
            "it lacks entry {missing}, which is not in this host's log. No point from there to the next backup can be \
             restored, so that backup is written early"
        ))
    }
}

/// Writes one segment, which has as many of the `wanted` entries as fit, from the first one on.
async fn write_segment(
    place: &MachineLocation,
    draft: &str,
    backups: &Backups,
    machines: &Machines,
    machine: &Arc<Machine>,
    wanted: RangeInclusive<Index>,
) -> anyhow::Result<SegmentFile> {
    let host = &machine.host;
    let archive = place.archive();
    let is_sharing = shares_data(backups, host).await?;
    let draft = Arc::new(
        archive.begin_unannounced_draft(draft, &host.settings.data_dir, host.reserve_bytes_for_copies()).await?,
    );
    let to = draft.clone();
    let origin = place.origin.clone();
    let machine = machine.clone();
    let files = machines.module_files().clone();
    let fill = move || {
        let mut segment = segment_of(&machine, &files, wanted)?;
        let host = &machine.host;
        let shared = segment.share_modules(|digest| is_sharing && host.directory.current().has_module(digest));
        (&*to).write_all(&segment.encode(&origin))?;
        ensure!(Segment::read(to.rewound_file()?, &origin).is_ok(), "a segment that was just written cannot be read");
        Ok((SegmentFile::new(segment.indexes(), segment.time_us()), shared))
    };
    let write = async {
        let (archived, shared) = spawn_blocking(fill).await??;
        // The record that the segment uses a module is written before the segment, so that the module is not removed.
        for (module, bytes) in shared {
            let name = ModuleUse { origin: place.origin.clone(), last: archived.last, module }.name();
            put_file(&place.location, host, &name, archived.name().into()).await?;
            ModuleListing::list(&place.location.parent(), host)
                .await?
                .ensure_stored(&backups.verified_modules, module, bytes)
                .await?;
        }
        draft.finish(&archived.name(), &|_| {}).await.map(|()| archived)
    };
    let written = write.await;
    if written.is_err() {
        draft.discard().await;
    }
    draft.close();
    written
}
