//! The controller that writes backups at intervals: of the machines that this host [owns](crate::owners), also of those
//! that have no replica here. It remembers each machine's newest backup, and so needs the location only to write one.

use std::{
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use anyhow::{Context as _, anyhow};
use telegraft_conditions::kinds::backups::BACKUP_FAILING;
use telegraft_directory::DIRECTORY_GROUP;
use telegraft_object_store::{Location, names::StoredBackup};
use telegraft_proto::internal::MachineRecord;
use telegraft_raft::Index;
use telegraft_server_cluster::modules::trials::TrialWorkspace;
use telegraft_server_controllers::{Cancellation, Controller, MachineKey, Next, Progress, Scope, Spec};
use telegraft_server_member::host::state::HostState;

use crate::{
    place::{MachineLocation, SILENCE_MAX},
    sharing::shares_data,
    sources::{NO_SOURCE, Sources},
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
/// Number of failures in a row after which a backup does without the files that it cannot read.
const FAILURES_MAX: u32 = 3;

/// Writes the backups that are due.
pub(crate) struct Scheduler {
    pub backups: Arc<Backups>,
    pub host: Arc<HostState>,
    pub sources: Sources,
    pub workspace: Arc<TrialWorkspace>,
}

/// What a step has found out about a machine.
enum Finding {
    /// This backup is younger than `backups.interval`.
    Recent(StoredBackup),
    /// This backup is older, but has the machine's present state.
    Unchanged(StoredBackup),
    /// Another host is writing a backup, or has just written one.
    OtherWriter,
}

impl Controller for Scheduler {
    type Key = MachineKey;

    fn spec(&self) -> Spec {
        Spec::new(NAME, Scope::Host)
            .scan_every(SCAN_INTERVAL.min(self.host.settings.backups.interval / 2))
            .scan_on_trigger(&self.backups.scheduler)
            .concurrency(MACHINES_AT_ONCE)
            .stall_limit(SILENCE_MAX)
            .retry_pause_max(self.backups.retry_pause_max())
            // A thread writes the draft.
            .cancellation(Cancellation::Never)
            .fails_as(&BACKUP_FAILING)
    }

    fn keys(&self) -> Vec<MachineKey> {
        let directory = self.host.directory.current();
        let division = self.backups.owners.division(&self.host);
        let timetable = &self.backups.timetable;
        let machines = directory.machines.values().filter(|record| record.group != DIRECTORY_GROUP);
        timetable.set_machines(machines.filter(|record| division.is_own(record)).map(|record| &**record));
        for (machine, archive) in self.backups.archives.all() {
            if archive.take_request()
                && let Some(record) = directory.machines.get(&machine.group.id)
            {
                timetable.request(record);
            }
        }
        timetable.forget_requests_unless(|group| directory.machines.contains_key(&group));
        self.backups.idle.keep_only(|group| directory.machines.contains_key(&group));
        self.backups.damaged.lock().retain(|name, _| directory.machine(name).is_some_and(|it| division.is_own(it)));
        timetable.due_groups().into_iter().map(MachineKey).collect()
    }

    async fn reconcile(&self, &MachineKey(group): &MachineKey, progress: &Progress) -> anyhow::Result<Next> {
        let timetable = &self.backups.timetable;
        let record = self.host.directory.current().machines.get(&group).cloned();
        let (Some(record), Some(appointment), Some(location)) =
            (record, timetable.begin(group), &self.backups.location)
        else {
            return Ok(Next::AtNextScan);
        };
        let interval = self.host.settings.backups.interval;
        // The backup would hang, and its draft would keep the other hosts from writing one.
        if self.host.is_stalled(self.host.id()) {
            return Ok(Next::Postponed(SCAN_INTERVAL.min(interval)));
        }
        let started_at = SystemTime::now();
        match self.back_up_if_due(location, &record, &appointment, progress).await {
            Ok(Finding::Recent(newest)) => {
                let pause = interval.saturating_sub(newest.taken_at.elapsed().unwrap_or_default());
                timetable.settle(&appointment, newest.taken_at, newest, pause);
            }
            Ok(Finding::Unchanged(newest)) => {
                timetable.settle(&appointment, started_at, newest, IDLE_INTERVAL.min(interval / 2));
            }
            Ok(Finding::OtherWriter) => return Ok(Next::Postponed(SCAN_INTERVAL.min(interval / 2))),
            Err(error) => {
                timetable.note_failure(group);
                self.backups.owners.note_failure();
                return Err(error.context(format!("the backup of the machine {} could not be written", record.name)));
            }
        }
        Ok(Next::AtNextScan)
    }
}

impl Scheduler {
    /// Writes a backup of a machine, unless its newest one is recent, or the machine is unchanged since.
    async fn back_up_if_due(
        &self,
        location: &Location,
        record: &MachineRecord,
        appointment: &Appointment,
        progress: &Progress,
    ) -> anyhow::Result<Finding> {
        let host = &self.host;
        let place = MachineLocation::of_machine(location, host, record);
        let may_fail = appointment.failed_attempts < FAILURES_MAX;
        let damaged = self.backups.damaged.lock().get(&record.name).cloned();
        if let Some(name) = damaged
            && matches!(place.written_at(&name).await, Ok(None))
        {
            self.backups.damaged.lock().remove(&record.name);
        }
        if let Some(known) = &appointment.newest
            && let Some(finding) = self.reason_to_keep(record, &place, known, may_fail).await?
        {
            return Ok(finding);
        }
        // Another host may have written a backup that this one does not know.
        let (newest, is_being_written) = place.inspect(&place.draft(host.id())).await?;
        if let Some(newest) = &newest {
            self.backups.timetable.note_backup(record.group, newest.taken_at);
        }
        if is_being_written {
            return Ok(Finding::OtherWriter);
        }
        let last_name = newest.as_ref().map(StoredBackup::name);
        if let Some(newest) = &newest
            && last_name != appointment.newest.as_ref().map(StoredBackup::name)
            && let Some(finding) = self.reason_to_keep(record, &place, newest, may_fail).await?
        {
            return Ok(finding);
        }
        if newest.is_none() {
            // A machine without a majority should fail here, before its draft costs requests.
            self.newest_change(record).await?;
        }
        let attempt = BackupAttempt {
            backups: &self.backups,
            host,
            sources: &self.sources,
            workspace: &self.workspace,
            record,
            place: &place,
            progress,
            started_at: SystemTime::now(),
            failed_attempts: appointment.failed_attempts,
            may_fail,
        };
        let Some(written) = attempt.write_after(last_name).await? else { return Ok(Finding::OtherWriter) };
        tracing::info!(machine = record.name, index = written.index, "a backup was written");
        let is_archived = place.prune_archive().await.context("it was written, but older segments remain")?;
        let has_replica = self.backups.archives.get_by_group(record.group).is_some();
        if !is_archived && newest.is_some() && host.settings.backups.archives_logs() && !has_replica {
            tracing::warn!(
                machine = record.name,
                "the machine's log is not archived here: a host with a replica needs this backups.folder"
            );
        }
        Ok(Finding::Recent(written))
    }

    /// Why no backup has to follow the `newest` one now. `None` if one has to.
    async fn reason_to_keep(
        &self,
        record: &MachineRecord,
        place: &MachineLocation,
        newest: &StoredBackup,
        may_fail: bool,
    ) -> anyhow::Result<Option<Finding>> {
        let archive = self.backups.archives.get_by_group(record.group);
        let suits_archive = archive.is_none_or(|(_, archive)| newest.index >= archive.backup_from());
        if suits_archive && newest.taken_at.elapsed().is_ok_and(|age| age < self.host.settings.backups.interval) {
            return Ok(Some(Finding::Recent(newest.clone())));
        }
        if self.newest_change(record).await? > newest.index || !suits_archive {
            return Ok(None);
        }
        let unreadable = |error| if may_fail { Err(error) } else { Ok(false) };
        let is_complete = !shares_data(&self.backups, &self.host).await?
            || self
                .backups
                .idle
                .is_complete(&self.host, record.group, place, &newest.name())
                .await
                .or_else(unreadable)?;
        Ok(is_complete.then(|| Finding::Unchanged(newest.clone())))
    }

    /// The newest entry that changed a machine, or may have, according to the first replica that answers.
    async fn newest_change(&self, record: &MachineRecord) -> anyhow::Result<Index> {
        let mut first_refusal = None;
        for source in self.sources.ranked(record, None) {
            let deadline = Instant::now() + self.host.settings.requests.timeout;
            match source.newest_change(&self.host, &record.name, deadline).await {
                Ok(index) => return Ok(index),
                Err(refusal) => first_refusal = first_refusal.or(Some(refusal)),
            }
        }
        Err(first_refusal.map_or_else(|| anyhow!(NO_SOURCE), Into::into))
    }
}
