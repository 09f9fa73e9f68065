//! [`LogArchiver`]: the controller that writes segments, when a round or the compaction of a log asks for them.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use telegraft_conditions::kinds::backups::ARCHIVE_FAILING;
use telegraft_directory::ClusterFeature;
use telegraft_object_store::Location;
use telegraft_proto::internal::MachineRecord;
use telegraft_raft::Index;
use telegraft_server_cluster::machines::{Machine, RunningMachines};
use telegraft_server_controllers::{Cancellation, Controller, MachineKey, Next, Progress, Scope, Spec};
use telegraft_server_member::host::state::HostState;

use super::{
    pace::Pace,
    replica::{ArchivedReplica, is_halted},
    segments::{CatchUp, SegmentWriter},
};
use crate::{archive_state::ArchiveProgress, needs::ArchiveNeeds, state::Backups};

/// Interval at which to look for compactions that wait.
const SCAN_INTERVAL: Duration = Duration::from_millis(250);
/// Time for one segment after which a step counts as hanging. A bucket's client repeats a request for this long.
const STALL_LIMIT: Duration = Duration::from_mins(5);
/// Number of machines that are archived at a time. Each has a segment in memory.
const MACHINES_AT_ONCE: usize = 8;
/// Minimum time between two backups that gaps ask for, in units of `backups.log_interval`. A gap may come from
/// overload, to which each backup adds.
const GAP_BACKUP_INTERVALS: u32 = 10;

/// Writes the applied entries of this host's replicas as segments.
pub(super) struct LogArchiver {
    pub backups: Arc<Backups>,
    pub host: Arc<HostState>,
    pub running: Arc<RunningMachines>,
}

impl LogArchiver {
    /// The controller's name.
    pub const NAME: &str = "log_archive";

    /// Writes the segments that a machine lacks, and asks for the backup that it lacks.
    async fn archive(
        &self,
        replica: &ArchivedReplica<'_>,
        record: &MachineRecord,
        progress: &Progress,
    ) -> anyhow::Result<()> {
        // Until the step succeeds, the machine stays listed, and the archive is not taken to be as this host knows it.
        let listed_at = replica.update(|known| {
            known.wants_segments = true;
            known.listed_at.take()
        });
        let trusted_listing_at = listed_at.flatten().filter(|at| self.trusts_listing(replica, record, *at));
        let writer = SegmentWriter { replica, draft: self.backups.own_draft(&replica.place, &self.host) };
        let outcome = writer.catch_up(trusted_listing_at, progress).await;
        let outcome = outcome.inspect_err(|_| self.backups.owners.note_failure())?;
        ensure!(!is_halted(&replica.machine), "the machine is halted on this host");
        let next_look_at = Instant::now() + Pace::new(&self.backups.settings).retry_pause();
        replica.update(|known| {
            // Not at the first look: a machine that is about to replace another one has its name only for a moment.
            if outcome == CatchUp::NoBackup && known.lacks_backup {
                replica.needs.ask_for_backup(1);
            } else if outcome == CatchUp::NoBackup {
                // Otherwise a request from before the backups were lost would count as this one.
                replica.needs.forget_requests();
            }
            known.lacks_backup = outcome == CatchUp::NoBackup;
            handle_gap(&replica.machine, &replica.needs, known);
            known.next_look_at = (known.lacks_backup || known.has_gap()).then_some(next_look_at);
            known.wants_segments = false;
        });
        Ok(())
    }

    /// Whether this host may go by what it has found at that time, and learned since. Listing a folder costs nothing.
    /// Hosts of earlier releases give no marks, and a host that steps in has got none from the owner.
    fn trusts_listing(&self, replica: &ArchivedReplica<'_>, record: &MachineRecord, listed_at: Instant) -> bool {
        matches!(replica.place.location, Location::Bucket(_))
            && listed_at.elapsed() < self.backups.settings.interval
            && self.host.directory.current().supports(ClusterFeature::LogBundles)
            && self.backups.owners.division(&self.host).is_own(record)
    }
}

impl Controller for LogArchiver {
    type Key = MachineKey;

    fn spec(&self) -> Spec {
        Spec::new(Self::NAME, Scope::Host)
            .scan_every(SCAN_INTERVAL)
            .scan_on_trigger(&self.backups.archive_ledger.segments_wanted)
            .concurrency(MACHINES_AT_ONCE)
            .retry_pause_max(Pace::new(&self.backups.settings).retry_pause())
            .stall_limit(STALL_LIMIT)
            // A thread that writes a draft would continue, and share the draft with the next step.
            .cancellation(Cancellation::Never)
            .fails_as(&ARCHIVE_FAILING)
    }

    fn scan_stretch(&self) -> u32 {
        self.running.scan_stretch()
    }

    fn keys(&self) -> Vec<MachineKey> {
        let is_due = |machine: &Machine, known: &ArchiveProgress| {
            let holds_log =
                !known.lacks_backup && machine.group.snapshots.compactions.wait_beyond(known.segments_through());
            known.wants_segments || holds_log || is_halted(machine)
        };
        let all = self.backups.archives.all().into_iter();
        let due = all.filter(|(machine, needs)| is_due(machine, &needs.progress.lock()));
        due.map(|(machine, _)| MachineKey(machine.group.id)).collect()
    }

    async fn reconcile(&self, key: &MachineKey, progress: &Progress) -> anyhow::Result<Next> {
        let Some(record) = self.host.directory.current().machines.get(&key.0).cloned() else {
            return Ok(Next::Postponed(SCAN_INTERVAL));
        };
        if let Some(replica) = ArchivedReplica::find(&self.backups, &record) {
            let archived = self.archive(&replica, &record, progress).await;
            archived.with_context(|| format!("the log archive of the machine {} could not be written", record.name))?;
        }
        Ok(Next::AtNextScan)
    }
}

/// The first entry of a gap after the newest backup. A new gap does not count, because another host may still write the
/// entries.
pub(super) fn lasting_gap(machine: &Machine, known: &ArchiveProgress) -> Option<Index> {
    let has_lasted = known.gap_since?.elapsed() >= machine.host.live_settings().backups.log_interval;
    (has_lasted && known.has_gap()).then_some(known.restorable_through + 1)
}

/// Notes since when the newest backup does not lead to the end of the archive, and asks for a backup if that lasts.
fn handle_gap(machine: &Machine, needs: &ArchiveNeeds, known: &mut ArchiveProgress) {
    known.gap_since = known.has_gap().then(|| known.gap_since.unwrap_or_else(Instant::now));
    let Some(missing) = lasting_gap(machine, known) else { return };
    let interval = machine.host.live_settings().backups.log_interval;
    if known.gap_backup_requested_at.is_none_or(|asked| asked.elapsed() / GAP_BACKUP_INTERVALS >= interval) {
        known.gap_backup_requested_at = Some(Instant::now());
        needs.ask_for_backup(missing);
    }
}
