//! The controller that writes the cluster's records to `backups.folder` soon after each change, and removes the files
//! that no restore needs. Of the hosts that share the location, [one](crate::owners) does so. Two writers need no
//! agreement: each writes what it does not find there, and the file with the highest index of the directory is the newest.

use std::{
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use anyhow::Context as _;
use parking_lot::Mutex;
use telegraft_conditions::kinds::backups::BACKUP_FAILING;
use telegraft_config::settings::BackupSettings;
use telegraft_directory::{
    ClusterFeature, ModuleFiles, State,
    records::{self, RECORDS_BYTES_MAX},
    tenures,
};
use telegraft_object_store::{
    FailureKind, ListedFile, Location, RestoreLease,
    names::{RecordsFile, module_file, records_location},
};
use telegraft_proto::internal::ClusterRecords;
use telegraft_server_cluster::machines::{DirectoryHandle, Machines};
use telegraft_server_controllers::{Controller, Next, Progress, Scope, Spec};
use telegraft_server_member::host::state::HostState;
use tokio::task::spawn_blocking;

use crate::{
    place::{DRAFT_PREFIX, SILENCE_MAX, is_abandoned, put_file},
    records::records_for_backup,
    removal::tolerate_refusal,
    state::Backups,
};

/// The controller's name.
pub(crate) const NAME: &str = "backup_records";
/// Interval at which to look whether the records may have changed. The changes within it go into one file.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of versions of the [dated](records::time_dependent_records) records that are kept.
const VERSIONS_MAX: usize = 1_000;

/// What this host has found in the location, or written there, at its last look.
struct LastCheck {
    /// The [`essential_records`] of those records.
    essentials: Arc<ClusterRecords>,
    checked_at: Instant,
    /// The directory's index at that time.
    index: u64,
    /// The newest version of the records that was found to have the same essentials.
    compared: Version,
}

/// What the records depend on.
#[derive(PartialEq, Eq)]
struct Version {
    /// The directory's index.
    index: u64,
    /// The id of the key that encrypts them.
    key_id: Option<String>,
    /// The branch of the location.
    branch: u64,
    /// When the location has last lost its files.
    emptied_at: Option<SystemTime>,
}

/// Writes the records whenever they have changed.
pub(crate) struct Recorder {
    backups: Arc<Backups>,
    writer: RecordsWriter,
    /// `None` before the first look, and after a failure.
    last_check: Mutex<Option<LastCheck>>,
}

impl Controller for Recorder {
    type Key = ();

    fn spec(&self) -> Spec {
        Spec::new(NAME, Scope::Host)
            .scan_every(SCAN_INTERVAL)
            .stall_limit(SILENCE_MAX)
            .retry_pause_max(self.positions_interval().min(self.backups.retry_pause_max()))
            .fails_as(&BACKUP_FAILING)
    }

    fn keys(&self) -> Vec<()> {
        let host = &self.writer.host;
        let mut last_check = self.last_check.lock();
        if !self.backups.owners.division(host).has_cluster_files() {
            *last_check = None;
            return Vec::new();
        }
        let version = self.version_of(&host.directory.current());
        let is_settled = |check: &LastCheck| check.compared == version && !self.is_look_due(check, version.index);
        if last_check.as_ref().is_some_and(is_settled) { Vec::new() } else { vec![()] }
    }

    async fn reconcile(&self, (): &(), progress: &Progress) -> anyhow::Result<Next> {
        let state = self.writer.host.directory.current();
        let compared = self.version_of(&state);
        let index = state.index;
        let known = self.last_check.lock().take().filter(|check| !self.is_look_due(check, index));
        let essentials = known.as_ref().map(|check| check.essentials.clone());
        let written = self.writer.write_if_missing(&self.backups, state, essentials.as_deref(), progress).await;
        let written = written.inspect_err(|_| self.backups.owners.note_failure());
        *self.last_check.lock() = match written.context("the backup of the cluster's records could not be written")? {
            Some(Look { essentials, .. }) => {
                Some(LastCheck { essentials: Arc::new(essentials), checked_at: Instant::now(), index, compared })
            }
            None => known.map(|check| LastCheck { compared, ..check }),
        };
        Ok(Next::AtNextScan)
    }
}

impl Recorder {
    pub(crate) fn new(backups: Arc<Backups>, writer: RecordsWriter) -> Self {
        Self { backups, writer, last_check: Mutex::new(None) }
    }

    fn version_of(&self, state: &State) -> Version {
        Version {
            index: state.index,
            branch: self.backups.branch(),
            emptied_at: *self.backups.emptied_at.lock(),
            key_id: self.backups.keys.current().first_id().map(str::to_owned),
        }
    }

    /// The interval at which changes of only the webhooks' positions are written. Those change all the time.
    fn positions_interval(&self) -> Duration {
        let settings = &self.backups.settings;
        if settings.archives_logs() { settings.log_interval.min(settings.interval) } else { settings.interval }
    }

    /// Whether the location must be looked at although no essential record may have changed. That happens now and then
    /// even with an unchanged directory, because the files may have been removed.
    fn is_look_due(&self, check: &LastCheck, index: u64) -> bool {
        let interval = if check.index == index { self.backups.interval } else { self.positions_interval() };
        check.checked_at.elapsed() >= interval
            || check.compared.branch != self.backups.branch()
            || check.compared.emptied_at != *self.backups.emptied_at.lock()
    }
}

/// The part of the records that must be written at once when it changes.
///
/// It has the access records, the rules, the stored configuration, the tombstones (`endings`), the records that follow
/// the moment of a restore, and which machine has each name now. What changes all the time, such as the positions of
/// webhooks, is left out.
fn essential_records(records: &ClusterRecords) -> ClusterRecords {
    let mut essential = records::time_dependent_records(records);
    essential.webhooks.iter_mut().zip(&records.webhooks).for_each(|(to, from)| to.key_id.clone_from(&from.key_id));
    essential.tenures = tenures::at(records, None).cloned().collect();
    essential.tenures.iter_mut().for_each(|tenure| tenure.from_us = 0);
    essential.tenures.sort_by_key(|tenure| tenure.group);
    ClusterRecords {
        access: records.access.clone(),
        rules: records.rules.clone(),
        endings: records.endings.clone(),
        configuration: records.configuration.clone(),
        client_authority: records.client_authority.clone(),
        has_access_control: records.has_access_control,
        ..essential
    }
}

/// The result of a look at the records in the location.
struct Look {
    /// The [`essential_records`] of the present ones.
    essentials: ClusterRecords,
    has_written: bool,
}

/// The handles that writing the records needs. Cheap to clone.
#[derive(Clone)]
pub(crate) struct RecordsWriter {
    host: Arc<HostState>,
    directory: DirectoryHandle,
    modules: ModuleFiles,
    /// The records that this host has last read or written. Only they have the machines' earlier names, so they stand in
    /// for files that are damaged later.
    remembered: Arc<Mutex<Option<ClusterRecords>>>,
    /// Held during a look, so that this controller and a check do not both write the same records.
    turn: Arc<tokio::sync::Mutex<()>>,
}

impl RecordsWriter {
    pub(crate) fn new(machines: &Machines) -> Self {
        let host = machines.host.clone();
        Self {
            host,
            directory: machines.directory.clone(),
            modules: machines.modules.files.clone(),
            remembered: Arc::default(),
            turn: Arc::default(),
        }
    }

    /// Writes the records unless the newest file in the location has them. Returns whether it has written them.
    pub(crate) async fn write_now(&self, backups: &Backups, progress: &Progress) -> anyhow::Result<bool> {
        let look = self.write_if_missing(backups, self.host.directory.current(), None, progress).await?;
        Ok(look.is_some_and(|look| look.has_written))
    }

    /// Writes the records of a state, unless their [`essential_records`] is the `known` one, or the location has them or
    /// newer ones. Returns `None` if it has not looked at the location.
    async fn write_if_missing(
        &self,
        backups: &Backups,
        state: Arc<State>,
        known: Option<&ClusterRecords>,
        progress: &Progress,
    ) -> anyhow::Result<Option<Look>> {
        let _turn = self.turn.lock().await;
        let branch = backups.branch();
        let Some(location) = &backups.location_of_branch(branch) else { return Ok(None) };
        if !state.supports(ClusterFeature::RecordBackups) || self.directory.replica.group.status.has_forked() {
            return Ok(None);
        }
        let host = self.host.clone();
        let place = records_location(location);
        let owned_host = host.clone();
        let owned_state = state.clone();
        let keys = backups.keys.current();
        let mut current = spawn_blocking(move || {
            records_for_backup(&owned_host, &keys, &owned_state)
                .map(|saved| ClusterRecords { tenures: tenures::continue_tenures(None, &owned_state, 0).0, ..saved })
        })
        .await??;
        let essentials = essential_records(&current);
        if known == Some(&essentials) {
            return Ok(None);
        }
        place.create().await?;
        let listed = place.list().await?;
        let cluster = host.cluster_prefix();
        let mut files = RecordsFile::all_of_cluster(&listed, &cluster);
        let previous = newest_readable(&place, &files).await?;
        let is_stored = |stored: &ClusterRecords| {
            essential_records(stored) == essentials
                && stored.webhooks.iter().zip(&current.webhooks).all(|(one, other)| one.positions == other.positions)
        };
        if let Some((file, stored)) = &previous
            && stored.index > current.index
        {
            if self.is_beyond_log(stored.index).await {
                let reason = format!("the file {} is beyond the end of the directory's log", file.name());
                backups.branch_off(&host, branch, reason).await?;
            }
            return Ok(Some(Look { essentials, has_written: false }));
        }
        // Also if the records are there, because a module may have been lost since they were written.
        self.write_missing_modules(&place, &listed, &current, progress).await?;
        let remembered = self.remember(previous.as_ref().map(|(_, stored)| stored));
        // Commands read the newest file, so an unusable one needs a successor even if an older file has these records.
        if previous.as_ref().is_some_and(|(file, stored)| is_stored(stored) && files.last() == Some(file)) {
            return Ok(Some(Look { essentials, has_written: false }));
        }
        let time_us = host.clock.now_us();
        (current.tenures, current.known_since_us) = tenures::continue_tenures(remembered.as_ref(), &state, time_us);
        self.remember(Some(&current));
        // Since when this version of the dated records holds: a restore to a point in time chooses its file by that.
        let since_us = match &previous {
            None => 0,
            Some((file, stored))
                if records::time_dependent_records(stored) == records::time_dependent_records(&current) =>
            {
                file.since_us
            }
            Some((file, stored)) => {
                let changed_us = state.audit.after(stored.last_audit).last().map_or(time_us, |record| record.time_us);
                changed_us.max(file.since_us.saturating_add(1))
            }
        };
        let file = RecordsFile { cluster, index: current.index, time_us, since_us };
        put_file(&place, &host, &file.name(), spawn_blocking(move || records::encode(&current)).await?).await?;
        // Unusable files must not take the place of the spare one. They go with a later change.
        files.retain(|earlier| previous.as_ref().is_some_and(|(readable, _)| earlier <= readable));
        files.push(file);
        // Files that a bucket still locks go with a later change.
        tolerate_refusal(prune(&place, &host, &backups.settings, &listed, &files).await, &mut None)?;
        Ok(Some(Look { essentials, has_written: true }))
    }

    /// Remembers `records`, unless newer ones are remembered. Returns the newest.
    fn remember(&self, records: Option<&ClusterRecords>) -> Option<ClusterRecords> {
        let mut remembered = self.remembered.lock();
        if let Some(records) = records
            && remembered.as_ref().is_none_or(|known| known.index <= records.index)
        {
            *remembered = Some(records.clone());
        }
        remembered.clone()
    }

    /// Whether a majority confirms that the directory's log has no entry at this index, which a listed file names. Then
    /// the file comes from a copy of the cluster, and not from a host that is ahead of this one.
    async fn is_beyond_log(&self, index: u64) -> bool {
        let deadline = Instant::now() + self.host.settings.requests.timeout;
        self.directory.current_state(deadline).await.is_ok()
            && index > self.directory.replica.group.newest_applied_index()
    }

    /// Writes the modules that the `saved` records name, unless they are `listed` in the place.
    async fn write_missing_modules(
        &self,
        place: &Location,
        listed: &[ListedFile],
        saved: &ClusterRecords,
        progress: &Progress,
    ) -> anyhow::Result<()> {
        let host = &self.host;
        for digest in records::modules(saved) {
            let name = module_file(&host.cluster_prefix(), &digest.to_string());
            if listed.iter().all(|file| file.name != name) {
                let modules = self.modules.clone();
                let module = spawn_blocking(move || modules.bytes(&digest)).await??;
                put_file(place, host, &name, module.into()).await?;
                progress.advance();
            }
        }
        Ok(())
    }
}

/// The newest file that is neither damaged nor in a cold storage class.
async fn newest_readable(
    place: &Location,
    files: &[RecordsFile],
) -> anyhow::Result<Option<(RecordsFile, ClusterRecords)>> {
    for file in files.iter().rev() {
        let bytes = match async { place.read(&file.name()).await?.read_to_end(RECORDS_BYTES_MAX).await }.await {
            Err(error) if matches!(FailureKind::of(&error), FailureKind::Cold | FailureKind::Unreadable) => continue,
            read => read?,
        };
        match spawn_blocking(move || records::decode(&bytes)).await? {
            Ok(records) => return Ok(Some((file.clone(), records))),
            Err(error) => tracing::warn!(%error, file = file.name(), "a file in backups.folder cannot be used"),
        }
    }
    Ok(None)
}

/// Removes leftovers, and the surplus of this cluster's `files`.
async fn prune(
    place: &Location,
    host: &HostState,
    settings: &BackupSettings,
    listed: &[ListedFile],
    files: &[RecordsFile],
) -> anyhow::Result<()> {
    if RestoreLease::is_among(listed) {
        return Ok(());
    }
    let kept_for = settings.interval.saturating_mul(u32::try_from(settings.kept.saturating_add(1)).unwrap_or(u32::MAX));
    let oldest_us = host.clock.now_us().saturating_sub(u64::try_from(kept_for.as_micros()).unwrap_or(u64::MAX));
    let kept = files_to_keep(files, oldest_us);
    for file in files.iter().filter(|file| !kept.contains(file)) {
        place.remove(&file.name()).await?;
    }
    for file in listed.iter().filter(|file| file.name.starts_with(DRAFT_PREFIX) && is_abandoned(file.modified)) {
        place.discard(&file.name).await?;
    }
    Ok(())
}

/// The files to keep, of `files` with the oldest first: the newest of each version that has held since `oldest_us`, and
/// the second newest of all, in case the newest gets damaged.
fn files_to_keep(files: &[RecordsFile], oldest_us: u64) -> Vec<&RecordsFile> {
    let mut kept: Vec<&RecordsFile> = Vec::new();
    for file in files.iter().rev() {
        let has_held = |later: &&RecordsFile| later.since_us != file.since_us && later.since_us > oldest_us;
        if kept.len() < 2 || (kept.len() < VERSIONS_MAX && kept.last().is_some_and(has_held)) {
            kept.push(file);
        }
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_version_stays_while_a_restore_may_need_it() {
        let file = |(index, since_us)| RecordsFile { cluster: String::new(), index, time_us: 0, since_us };
        let files: Vec<_> = (1..).zip([0, 0, 10, 10, 20, 30, 30, 30]).map(file).collect();
        let kept = |oldest_us| files_to_keep(&files, oldest_us).iter().map(|file| file.index).collect::<Vec<_>>();
        assert_eq!([5, 15, 99].map(kept), [vec![8, 7, 5, 4, 2], vec![8, 7, 5, 4], vec![8, 7]]);
    }
}
