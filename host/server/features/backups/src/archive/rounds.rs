//! [`Rounds`]: the controller that gets new entries saved within `backups.log_interval`.
//!
//! A round begins when some machine's entries are due. It first asks the other hosts what they have saved. What is left
//! goes into one bundle, or is handed to the controller that writes segments.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use parking_lot::Mutex;
use telegraft_conditions::kinds::backups::ARCHIVE_FAILING;
use telegraft_directory::ClusterFeature;
use telegraft_server_cluster::machines::RunningMachines;
use telegraft_server_controllers::{Controller, Next, Progress, Scope, Spec};
use telegraft_server_member::host::state::HostState;

use super::{
    bundler::write_bundles,
    marks::learn_marks,
    pace::Pace,
    replica::{ArchivedReplica, Need, adopt_place, need_of},
};
use crate::{sharing::shares_data, state::Backups};

/// Number of machines with new entries from which on a round writes a bundle. A single machine's segment is one request
/// too, and needs no key.
const BUNDLED_MACHINES_MIN: usize = 2;
/// Time for one key or bundle after which a round counts as hanging. The other hosts have long stepped in by then.
const STALL_LIMIT: Duration = Duration::from_mins(2);
/// Number of log intervals for which the failure of a bundle is reported if no later round tries one.
const FAILURE_REPORTED_INTERVALS: u32 = 4;

/// Decides which entries this host saves, and how.
pub(super) struct Rounds {
    backups: Arc<Backups>,
    host: Arc<HostState>,
    running: Arc<RunningMachines>,
    pace: Pace,
    /// When the last bundle was tried, if that has failed.
    failed_at: Mutex<Option<Instant>>,
}

impl Rounds {
    pub fn new(backups: Arc<Backups>, host: Arc<HostState>, running: Arc<RunningMachines>) -> Self {
        let pace = Pace::new(&backups.settings);
        Self { backups, host, running, pace, failed_at: Mutex::new(None) }
    }

    /// Notes how far each replica is. Returns whether any needs something.
    fn survey(&self) -> bool {
        let directory = self.host.directory.current();
        let division = self.backups.owners.division(&self.host);
        let branch = self.backups.branch();
        let now = Instant::now();
        let mut has_work = false;
        for (machine, needs) in self.backups.archives.all() {
            let Some(record) = directory.machines.get(&machine.group.id) else { continue };
            let mut known = needs.progress.lock();
            adopt_place(&needs, &mut known, &record.name, branch);
            known.note_applied(machine.group.newest_applied_index(), now);
            has_work |= need_of(&known, record.group, division.is_own(record), &self.pace, now) != Need::Nothing;
        }
        has_work
    }

    /// The replicas whose segments may lack entries, by group, each with whether this host owns the machine.
    fn replicas_behind(&self) -> Vec<(ArchivedReplica<'_>, bool)> {
        let directory = self.host.directory.current();
        let division = self.backups.owners.division(&self.host);
        let behind = self.backups.archives.all().into_iter().filter(|(machine, needs)| {
            let known = needs.progress.lock();
            known.has_gap() || known.segments_through() < machine.group.newest_applied_index().max(known.saved_through)
        });
        let records = behind.filter_map(|(machine, _)| directory.machines.get(&machine.group.id));
        records
            .filter_map(|record| Some((ArchivedReplica::find(&self.backups, record)?, division.is_own(record))))
            .collect()
    }

    /// Hands over the replicas that need segments. Returns those whose entries this round saves.
    fn choose<'r, 'a>(&self, replicas: &'r [(ArchivedReplica<'a>, bool)]) -> Vec<&'r ArchivedReplica<'a>> {
        let now = Instant::now();
        let mut chosen = Vec::new();
        let mut is_any_due = false;
        for (replica, is_owner) in replicas {
            let Some((need, has_new_entries)) = replica.update(|known| {
                let has_new_entries = known.is_ready() && !known.wants_segments && known.unsaved_age(now).is_some();
                (need_of(known, replica.machine.group.id, *is_owner, &self.pace, now), has_new_entries)
            }) else {
                continue;
            };
            is_any_due |= need == Need::Saving;
            if need == Need::Segments {
                replica.ask_for_segments();
            } else if need == Need::Saving || (*is_owner && has_new_entries) {
                // Entries that are not due yet come along, so that all machines share one round.
                chosen.push(replica);
            }
        }
        if is_any_due { chosen } else { Vec::new() }
    }

    /// Whether the location may get bundles, and they would save requests.
    async fn uses_bundles(&self, machine_count: usize) -> anyhow::Result<bool> {
        Ok(machine_count >= BUNDLED_MACHINES_MIN
            && self.pace.suits_bundles()
            && self.host.directory.current().supports(ClusterFeature::LogBundles)
            && shares_data(&self.backups, &self.host).await?)
    }

    /// Whether the last bundle has failed, and not long ago.
    fn has_failed_lately(&self) -> bool {
        let interval = self.backups.settings.log_interval;
        self.failed_at.lock().is_some_and(|at| at.elapsed() / FAILURE_REPORTED_INTERVALS < interval)
    }
}

impl Controller for Rounds {
    type Key = ();

    fn spec(&self) -> Spec {
        Spec::new("archive_rounds", Scope::Host)
            .scan_every(self.pace.tick)
            .retry_pause_max(self.pace.tick)
            .stall_limit(STALL_LIMIT)
            .fails_as(&ARCHIVE_FAILING)
    }

    fn scan_stretch(&self) -> u32 {
        // A longer tick would break the promise of `backups.log_interval`, and one of seconds costs little.
        if self.pace.tick < Duration::from_secs(1) { self.running.scan_stretch() } else { 1 }
    }

    fn keys(&self) -> Vec<()> {
        if self.survey() || self.has_failed_lately() { vec![()] } else { Vec::new() }
    }

    async fn reconcile(&self, (): &(), progress: &Progress) -> anyhow::Result<Next> {
        let replicas = self.replicas_behind();
        learn_marks(&self.backups, &self.host, replicas.iter().map(|(replica, _)| replica).collect()).await;
        let chosen = self.choose(&replicas);
        // Whatever no bundle takes gets a segment, also if this step fails or is canceled.
        let mut leftovers = Leftovers(chosen);
        if !self.uses_bundles(leftovers.0.len()).await? {
            let has_failed = self.has_failed_lately();
            return Ok(if has_failed { Next::Postponed(self.pace.tick) } else { Next::AtNextScan });
        }
        *self.failed_at.lock() = Some(Instant::now());
        let written = write_bundles(&self.backups, &self.host, &leftovers.0, progress).await;
        let saved = written.context("the new log entries of many machines could not be written as one file")?;
        *self.failed_at.lock() = None;
        leftovers.0.retain(|replica| !saved.contains(&replica.machine.group.id));
        Ok(Next::AtNextScan)
    }
}

/// The replicas whose entries a round has not saved. They ask for segments when this is dropped.
struct Leftovers<'r, 'a>(Vec<&'r ArchivedReplica<'a>>);

impl Drop for Leftovers<'_, '_> {
    fn drop(&mut self) {
        self.0.iter().for_each(|replica| replica.ask_for_segments());
    }
}
