//! Writes backups at intervals: of all machines of the cluster, also of those that have no replica on this host. A host
//! does so if its setting `backups.folder` names a folder or a bucket. Hosts that share it find each other's backups
//! there.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use anyhow::Context as _;
use telegraft_directory::DIRECTORY_GROUP;
use telegraft_object_store::{Draft, Location, names::StoredBackup};
use telegraft_ports::chain;
use telegraft_proto::internal::MachineRecord;
use telegraft_server_cluster::machines::Machines;

use crate::{
    archive, modules, place::MachineLocation, recorder, sharing::shares_data, source::BackupSource, state::Backups,
    write::BackupAttempt,
};

/// Interval at which to look which backups are due, unless `backups.interval` is shorter.
const SCAN_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum interval at which to look whether the archive of a log asks for a backup.
const REQUESTS_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum time between two looks for the backups of a machine in a bucket, unless `backups.interval` is shorter: each
/// is a request that has to be paid for.
const BUCKET_INTERVAL: Duration = Duration::from_secs(600);
/// Number of failures in a row after which a backup does without the files that it cannot read.
const FAILURES_MAX: u32 = 3;

/// Writes the backups that are due and the records, and archives the logs, as long as the host runs.
pub async fn write_at_intervals(backups: Arc<Backups>, machines: Arc<Machines>) {
    if let Some(location) = &backups.location {
        let archives = archive::run_archiver(&backups, location, &machines);
        let records = recorder::run_recorder(&backups, location, &machines);
        tokio::join!(
            run_scheduler(&backups, location, &machines),
            archives,
            records,
            modules::remove_at_intervals(location, &machines)
        );
    }
}

/// Checks all machines at intervals, and at once those whose archives ask for a backup.
async fn run_scheduler(backups: &Backups, location: &Location, machines: &Machines) {
    let host = machines.shared().host.clone();
    let interval = host.settings.backups.interval;
    let pause = if matches!(location, Location::Bucket(_)) { BUCKET_INTERVAL.min(interval) } else { Duration::ZERO };
    let mut checked_at = BTreeMap::new();
    let mut last_scan_ended_at = Instant::now();
    loop {
        // Hosts that were started together would write the same backup, and each copy takes the place of an older one.
        tokio::time::sleep(rand::random_range(REQUESTS_INTERVAL / 2..REQUESTS_INTERVAL)).await;
        let requesting = backups.archives.all().into_iter().filter(|(_, archive)| archive.take_request());
        let mut groups: Vec<u64> = requesting.map(|(machine, _)| machine.group.id).collect();
        checked_at.retain(|group, _| !groups.contains(group));
        let is_full_scan = last_scan_ended_at.elapsed() >= SCAN_INTERVAL.min(interval);
        if is_full_scan {
            groups = host.directory.current().machines.keys().copied().collect();
        }
        for group in groups.into_iter().filter(|group| *group != DIRECTORY_GROUP) {
            let Some(record) = host.directory.current().machines.get(&group).cloned() else { continue };
            if checked_at.get(&group).copied().flatten().is_some_and(|at: Instant| at.elapsed() < pause) {
                continue;
            }
            let (current_at, outcome) = back_up_if_due(backups, machines, location, &record).await;
            // After a failure, look again soon.
            checked_at.insert(group, outcome.is_ok().then(Instant::now));
            backups.status.scheduled.set(group, &record.name, current_at, outcome.err().map(|error| chain(&*error)));
        }
        backups.status.scheduled.keep_only(|group| host.directory.current().machines.contains_key(&group));
        backups
            .status
            .damaged
            .lock()
            .retain(|name, _| host.directory.current().machines.values().any(|it| it.name == *name));
        backups.status.scheduled.log_failures();
        if is_full_scan {
            backups.idle.keep_only(|group| host.directory.current().machines.contains_key(&group));
            last_scan_ended_at = Instant::now();
        }
    }
}

/// Writes a backup of a machine if one is due. Returns the time at which the newest backup had the machine's newest
/// state, if that is known, and the outcome.
async fn back_up_if_due(
    backups: &Backups,
    machines: &Machines,
    location: &Location,
    record: &MachineRecord,
) -> (Option<SystemTime>, anyhow::Result<()>) {
    let host = &machines.shared().host;
    let place = MachineLocation::of_machine(location, host, record);
    let own_draft = place.draft(host.id());
    let (newest, is_being_written) = match place.inspect(&own_draft).await {
        Ok(found) => found,
        Err(error) => return (None, Err(error)),
    };
    let damaged = backups.status.damaged.lock().get(&record.name).cloned();
    if let Some(name) = damaged
        && matches!(place.written_at(&name).await, Ok(None))
    {
        backups.status.damaged.lock().remove(&record.name);
    }
    let current_at = newest.as_ref().map(|newest| newest.taken_at);
    let required_index = backups.archives.get_by_group(record.group).map_or(0, |(_, archive)| archive.backup_from());
    let last = newest.as_ref().map(StoredBackup::name);
    let newest = newest.filter(|newest| newest.index >= required_index);
    let interval = host.settings.backups.interval;
    let between_looks = if matches!(location, Location::Bucket(_)) { BUCKET_INTERVAL } else { SCAN_INTERVAL };
    // A host that is not the first choice waits this much longer, by when another one has looked and written the
    // backup.
    let delay = (between_looks * 3 / 2).min(interval / 10);
    let age = newest.as_ref().and_then(|newest| newest.taken_at.elapsed().ok());
    let is_within = |delays: u32| age.is_some_and(|age| age < interval.saturating_add(delay * delays));
    if is_being_written || is_within(0) {
        return (current_at, Ok(()));
    }
    let may_fail = backups.status.scheduled.failures(record.group) < FAILURES_MAX;
    let writing =
        BackupAttempt { backups, machines, name: &record.name, place: &place, started_at: SystemTime::now(), may_fail };
    match write_if_changed(&writing, record, newest, last, is_within(1)).await {
        Ok(true) => (Some(writing.started_at), Ok(())),
        outcome => (current_at, outcome.map(drop)),
    }
}

/// Writes a backup, unless the machine is unchanged since the `newest` one. Returns `false` if this host leaves the
/// backup to another one, which it may do only if it `may_wait`, or if another host has just written one.
///
/// `last` is the name of the newest backup. `newest` is the same backup, or `None` if the archive asks for a later one.
async fn write_if_changed(
    writing: &BackupAttempt<'_>,
    record: &MachineRecord,
    newest: Option<StoredBackup>,
    last: Option<String>,
    may_wait: bool,
) -> anyhow::Result<bool> {
    let BackupAttempt { backups: all, machines, name, place, .. } = *writing;
    let host = &machines.shared().host;
    let source = BackupSource::of_machine(machines, record).context("the machine does not run on this host yet")?;
    let changed = source.newest_change(host, name, Instant::now() + host.settings.requests.timeout).await?;
    let is_sharing = shares_data(all, host).await?;
    if let Some(current) = newest.as_ref().filter(|newest| changed <= newest.index).map(StoredBackup::name) {
        let unreadable = |error| if writing.may_fail { Err(error) } else { Ok(false) };
        if !is_sharing || all.idle.is_complete(host, record.group, place, &current).await.or_else(unreadable)? {
            return Ok(true);
        }
    }
    let earlier = if is_sharing { Some(writing.read_previous(last.as_deref()).await?) } else { None };
    let read_from = earlier.as_ref().filter(|last| !last.recipe.packs.is_empty()).map(|last| last.recipe.source);
    let preferred = read_from.filter(|id| *id != source.host()).and_then(|id| BackupSource::on_host(host, record, id));
    let leads =
        record.voters.len() > 1 && machines.running.by_group(record.group).is_some_and(|machine| machine.group.leads());
    // The host whose replica is read goes first, so the state need not cross the network. If any replica will do,
    // followers go first: the leader has the most work.
    if may_wait && (preferred.is_some() || (leads && read_from != Some(host.id()))) {
        return Ok(false);
    }
    let reserve_bytes = host.reserve_bytes_for_copies();
    let draft =
        Arc::new(place.location.begin_draft(&place.draft(host.id()), &host.settings.data_dir, reserve_bytes).await?);
    let write = async {
        // The packs of that recipe are protected only since the draft exists. If there is a newer backup, they may be
        // gone.
        if place.newest().await? != last {
            return Ok(None);
        }
        writing.write(&draft, earlier, preferred, source).await.map(Some)
    };
    let written = tokio::select! {
        written = write => written,
        never = keep_draft_alive(&draft) => match never {},
    };
    if !matches!(written, Ok(Some(_))) {
        // Other hosts would take it for a backup that is being written.
        draft.discard().await;
    }
    draft.close();
    let Some(index) = written? else { return Ok(false) };
    tracing::info!(machine = name, index, "a backup was written");
    let is_archived = place.prune_archive().await.context("it was written, but older segments remain")?;
    if !is_archived
        && newest.is_some()
        && host.settings.backups.archives_logs()
        && machines.running.by_group(record.group).is_none()
    {
        tracing::warn!(
            machine = name,
            "the machine's log is not archived here: a host with a replica needs this backups.folder"
        );
    }
    Ok(true)
}

/// Shows other hosts that a file is still being written, also while a large state is copied first.
async fn keep_draft_alive(draft: &Draft) -> Infallible {
    loop {
        tokio::time::sleep(SCAN_INTERVAL).await;
        // If this fails, the next attempt is early enough.
        let _ = draft.refresh().await;
    }
}
