//! The controller that writes backups at intervals: of the machines that this host [owns](crate::owners), also of those
//! that have no replica here. It remembers each machine's newest backup, and so needs the location only to write one,
//! and to [remove](crate::removal) older ones. Both happen in the machine's step, so they never overlap.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use anyhow::Context as _;
use telegraft_conditions::kinds::backups::BACKUP_FAILING;
use telegraft_directory::DIRECTORY_GROUP;
use telegraft_object_store::{names::StoredBackup, verdict::Verdict};
use telegraft_proto::internal::MachineRecord;
use telegraft_server_cluster::modules::trials::TrialWorkspace;
use telegraft_server_controllers::{
    Cancellation, Controller, Controllers, FailureCause, MachineKey, Next, Progress, Scope, Spec,
};
use telegraft_server_member::host::state::HostState;

use crate::{
    history::find_mismatch,
    place::{MachineLocation, SILENCE_MAX},
    removal::{Removal, RemovalOutcome, RemovalPlan},
    sources::Sources,
    state::Backups,
    timetable::Appointment,
    write::BackupAttempt,
};

/// The controller's name.
pub(crate) const NAME: &str = "backups";
/// Interval at which to look which backups are due, unless `backups.interval` is shorter.
const SCAN_INTERVAL: Duration = Duration::from_secs(60);
/// Interval at which a machine whose backup is due is asked whether it has changed, unless `backups.interval` is
/// shorter. The question wakes the group of an idle machine.
const IDLE_INTERVAL: Duration = Duration::from_mins(10);
/// Number of machines that are backed up at a time. Each has some packs in memory.
const MACHINES_AT_ONCE: usize = 3;
/// Pause before a machine is looked at again whose replica is about to start.
const START_PAUSE: Duration = Duration::from_secs(1);
/// Pause after [`Finding::Unsettled`] unless a check has found a sound backup. Then it is longer, because each look
/// costs a listing.
const URGENT_PAUSE: Duration = Duration::from_secs(5);

/// Writes the backups that are due.
pub(crate) struct Scheduler {
    pub backups: Arc<Backups>,
    pub host: Arc<HostState>,
    pub sources: Sources,
    pub workspace: Arc<TrialWorkspace>,
    pub controllers: Controllers,
}

/// What a step has found out about a machine.
enum Finding {
    /// This backup is younger than `backups.interval`.
    Recent(StoredBackup),
    /// This backup is older, but has the machine's present state.
    Unchanged(StoredBackup),
    /// Nothing can be done now: another host is writing a backup, or this one cannot tell yet whose the newest one is.
    Unsettled,
    /// The machine has no backup, whatever an earlier check has found, and another host seems to be writing one.
    Missing,
    /// A backup or a segment belongs to another history, for this reason.
    Foreign(String),
}

/// The step of one machine.
struct Step<'a> {
    scheduler: &'a Scheduler,
    record: &'a MachineRecord,
    place: MachineLocation,
    appointment: Appointment,
    /// What the last check has found.
    verdict: Option<Arc<Verdict>>,
    progress: &'a Progress,
}

impl Controller for Scheduler {
    type Key = MachineKey;

    fn spec(&self) -> Spec {
        Spec::new(NAME, Scope::Host)
            .scan_every(SCAN_INTERVAL.min(self.backups.settings.interval / 2))
            .scan_on_trigger(&self.backups.scheduler)
            .concurrency(MACHINES_AT_ONCE)
            .stall_limit(SILENCE_MAX)
            .retry_pause_max(self.backups.retry_pause_max())
            // A thread writes the draft.
            .cancellation(Cancellation::Never)
            .fails_as(&BACKUP_FAILING)
    }

    fn keys(&self) -> Vec<MachineKey> {
        // A step that hangs in a folder returns no error, and the other hosts may still reach that folder.
        if self.controllers.failures_of(NAME).iter().any(|failure| failure.cause == FailureCause::Stall) {
            self.backups.owners.note_failure();
        }
        let directory = self.host.directory.current();
        let division = self.backups.owners.division(&self.host);
        let timetable = &self.backups.timetable;
        let machines = directory.machines.values().filter(|record| record.group != DIRECTORY_GROUP);
        let branch = self.backups.branch();
        timetable.set_machines(machines.filter(|record| division.is_own(record)).map(|record| &**record), branch);
        for (machine, archive) in self.backups.archives.all() {
            if archive.take_request()
                && let Some(record) = directory.machines.get(&machine.group.id)
            {
                timetable.request(record, branch);
            }
        }
        timetable.forget_requests_unless(|group| directory.machines.contains_key(&group));
        timetable.due_groups().into_iter().map(MachineKey).collect()
    }

    async fn reconcile(&self, &MachineKey(group): &MachineKey, progress: &Progress) -> anyhow::Result<Next> {
        let record = self.host.directory.current().machines.get(&group).cloned();
        let (Some(record), Some(appointment)) = (record, self.backups.timetable.begin(group)) else {
            return Ok(Next::AtNextScan);
        };
        let Some(location) = self.backups.location_of_branch(appointment.branch) else { return Ok(Next::AtNextScan) };
        // With a stalled disk the backup would hang, and its draft would keep the other hosts from writing one.
        if self.host.is_stalled(self.host.id()) || self.sources.is_starting(&record) {
            return Ok(Next::Postponed(START_PAUSE));
        }
        let mut step = Step {
            scheduler: self,
            record: &record,
            place: MachineLocation::of_machine(&location, &self.host, &record),
            verdict: self.backups.verdicts.verdict_on(&record, appointment.branch),
            appointment,
            progress,
        };
        step.run().await.inspect_err(|_| self.backups.owners.note_failure())
    }
}

impl Step<'_> {
    /// Writes the backup that is due, and then removes the files that are due.
    async fn run(&mut self) -> anyhow::Result<Next> {
        let Scheduler { backups, host, .. } = self.scheduler;
        let name = &self.record.name;
        if self.appointment.is_look_due() {
            let started_at = SystemTime::now();
            let finding =
                self.back_up_if_due().await.inspect_err(|_| backups.timetable.note_failure(self.record.group));
            match finding.with_context(|| format!("the backup of the machine {name} could not be written"))? {
                Finding::Recent(newest) => {
                    let pause = backups.interval.saturating_sub(newest.taken_at.elapsed().unwrap_or_default());
                    self.settle(newest.taken_at, newest, pause);
                }
                Finding::Unchanged(newest) => self.settle(started_at, newest, IDLE_INTERVAL.min(backups.interval / 2)),
                Finding::Unsettled => {
                    let is_urgent = self.verdict.as_ref().is_none_or(|verdict| verdict.needs_backup_from.is_some());
                    let pause = if is_urgent { URGENT_PAUSE } else { SCAN_INTERVAL };
                    return Ok(Next::Postponed(pause.min(backups.interval / 2)));
                }
                Finding::Missing => return Ok(Next::Postponed(URGENT_PAUSE.min(backups.interval / 2))),
                Finding::Foreign(reason) => return self.branch_off(reason).await,
            }
        }
        let Some(plan) = self.appointment.removal.clone().filter(RemovalPlan::is_due) else {
            return Ok(Next::AtNextScan);
        };
        let removal = Removal {
            settings: &backups.settings,
            place: &self.place,
            own_draft: &backups.own_draft(&self.place, host),
            replica: self.scheduler.sources.own_replica(self.record),
            may_expire: self.verdict.as_ref().is_none_or(|verdict| verdict.needs_backup_from.is_none()),
            progress: self.progress,
        };
        let outcome = removal.run(plan).await;
        match outcome.with_context(|| format!("older backups of the machine {name} could not be removed"))? {
            RemovalOutcome::Planned(plan) => {
                self.check_if_none_is_checked(&plan);
                self.plan_removal(plan);
            }
            RemovalOutcome::Foreign(reason) => return self.branch_off(reason).await,
        }
        Ok(Next::AtNextScan)
    }

    /// Records that the `newest` backup had the machine's state at the time `current_at`.
    fn settle(&self, current_at: SystemTime, newest: StoredBackup, pause: Duration) {
        let backups = &self.scheduler.backups;
        let is_new = self.appointment.newest.as_ref().is_none_or(|known| known.name() != newest.name());
        backups.timetable.settle(&self.appointment, current_at, newest, pause);
        if is_new {
            backups.verdicts.note_backup(self.record.group);
        }
    }

    /// Has the machine checked now if the removal has left no backup that a check has read, unless the operator has chosen
    /// the interval of checks.
    fn check_if_none_is_checked(&self, plan: &RemovalPlan) {
        let Scheduler { backups, .. } = self.scheduler;
        let checked = self.verdict.as_ref().and_then(|verdict| verdict.restorable);
        let is_outdated = checked.zip(plan.oldest_index).is_some_and(|(checked, oldest)| checked.index < oldest);
        if is_outdated && backups.settings.check_interval.is_none() {
            backups.verdicts.note_suspicion(self.record.group);
        }
    }

    /// Records what is left to remove. That is the owner's work, which finds it with its own next backup.
    fn plan_removal(&mut self, plan: RemovalPlan) {
        if self.appointment.is_own {
            self.appointment.removal = Some(plan.clone());
            self.scheduler.backups.timetable.plan_removal(&self.appointment, plan);
        }
    }

    async fn branch_off(&self, reason: String) -> anyhow::Result<Next> {
        let Scheduler { backups, host, .. } = self.scheduler;
        backups.branch_off(host, self.appointment.branch, reason).await.map(|()| Next::AtNextScan)
    }

    /// Writes a backup of the machine, unless its newest one is recent, or the machine is unchanged since.
    async fn back_up_if_due(&mut self) -> anyhow::Result<Finding> {
        let Scheduler { backups, host, sources, workspace, .. } = self.scheduler;
        if let Some(known) = &self.appointment.newest
            && let Some(finding) = self.reason_to_keep(known).await?
        {
            return Ok(finding);
        }
        // Another host may have written a backup that this one does not know.
        let found = self.place.inspect(&backups.own_draft(&self.place, host)).await?;
        if let Some(written_at) = found.written_at
            && self.appointment.removal.is_none()
        {
            self.plan_removal(RemovalPlan::after_takeover(written_at, &backups.settings));
        }
        let newest = found.backups.last();
        if let Some(newest) = newest {
            backups.timetable.note_backup(self.record.group, newest.taken_at);
        }
        // Waiting only saves a second backup, so it must not cost more than one. The draft may be one that its host could
        // not remove, for example from a locked bucket.
        if found.other_draft_age.is_some_and(|age| age < backups.interval) {
            return Ok(if newest.is_some() { Finding::Unsettled } else { Finding::Missing });
        }
        if let Some(finding) = self.examine_unknown(&found.backups).await? {
            return Ok(finding);
        }
        if newest.is_none() {
            // A machine without a majority should fail here, before its draft costs requests.
            sources.newest_change(self.record).await?;
        }
        if let Some(reason) = crate::archive::find_foreign_segment(backups, self.record).await? {
            return Ok(Finding::Foreign(reason));
        }
        if backups.branch() != self.appointment.branch {
            // The segments were then sought in the new branch, and not in the place of this step.
            return Ok(Finding::Foreign(backups.branch.reason()));
        }
        crate::archive::note_backup_begins(backups, self.record.group);
        let attempt = BackupAttempt {
            backups,
            host,
            sources,
            workspace,
            record: self.record,
            place: &self.place,
            progress: self.progress,
            started_at: SystemTime::now(),
            failed_attempts: self.appointment.failed_attempts,
            verdict: self.verdict.as_deref(),
            last_written_at: found.written_at,
        };
        let Some(written) = attempt.write_after(newest.map(StoredBackup::name)).await? else {
            return Ok(Finding::Unsettled);
        };
        let machine = &self.record.name;
        tracing::info!(machine, index = written.index, "a backup was written");
        if newest.is_some() && self.lacks_archive().await {
            tracing::warn!(
                machine,
                "the machine's log is not archived here: a host with a replica needs this backups.folder"
            );
        }
        self.plan_removal(self.appointment.removal.clone().unwrap_or_default().after_backup());
        Ok(Finding::Recent(written))
    }

    /// Looks at the newest of the `listed` backups, and at the one with the highest index, unless they are the known one.
    /// Returns why no backup follows them now.
    async fn examine_unknown(&self, listed: &[StoredBackup]) -> anyhow::Result<Option<Finding>> {
        let known_name = self.appointment.newest.as_ref().map(StoredBackup::name);
        let is_unknown = |backup: &&StoredBackup| Some(backup.name()) != known_name;
        let Some(newest) = listed.last() else { return Ok(None) };
        let furthest = listed.iter().filter(|backup| backup.index > newest.index).max_by_key(|backup| backup.index);
        let replica = self.scheduler.sources.own_replica(self.record);
        for backup in furthest.into_iter().chain([newest]).filter(is_unknown) {
            match find_mismatch(replica.as_ref(), &self.place, backup).await {
                Ok(None) => {}
                Ok(Some(reason)) => return Ok(Some(Finding::Foreign(reason))),
                // No backup is due, so nothing has failed. After a start, the machine may not have a leader yet.
                Err(_) if self.is_recent(newest) => return Ok(Some(Finding::Unsettled)),
                Err(error) => return Err(error),
            }
        }
        if is_unknown(&newest) { self.reason_to_keep(newest).await } else { Ok(None) }
    }

    fn is_recent(&self, backup: &StoredBackup) -> bool {
        backup.taken_at.elapsed().is_ok_and(|age| age < self.scheduler.backups.interval)
    }

    /// Why no backup has to follow the `newest` one now. `None` if one has to.
    async fn reason_to_keep(&self, newest: &StoredBackup) -> anyhow::Result<Option<Finding>> {
        let archive = self.scheduler.backups.archives.get_by_group(self.record.group);
        let suits_archive = archive.is_none_or(|(_, archive)| newest.index >= archive.backup_from());
        let is_usable = self.verdict.as_ref().is_none_or(|verdict| {
            !verdict.excludes(&newest.name()) && verdict.needs_backup_from.is_none_or(|index| newest.index >= index)
        });
        let is_enough = suits_archive && is_usable;
        if is_enough && self.is_recent(newest) {
            return Ok(Some(Finding::Recent(newest.clone())));
        }
        let is_unchanged = self.scheduler.sources.newest_change(self.record).await? <= newest.index;
        Ok((is_enough && is_unchanged).then(|| Finding::Unchanged(newest.clone())))
    }

    /// Whether no host archives the machine's log in this location, although this one would if it had a replica.
    async fn lacks_archive(&self) -> bool {
        let Scheduler { backups, .. } = self.scheduler;
        backups.settings.archives_logs()
            && backups.archives.get_by_group(self.record.group).is_none()
            && self.place.archive().list_after("0").await.is_ok_and(|files| files.is_empty())
    }
}
