//! Writes the cluster's records to `backups.folder` soon after each change, and removes the files that no restore
//! needs. Hosts that share the location need no agreement: each writes what it has and does not find there, and the
//! file with the highest index of the directory is the newest.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use telegraft_directory::{
    ClusterFeature, State,
    records::{self, RECORDS_BYTES_MAX},
    tenures,
};
use telegraft_object_store::{
    ListedFile, Location,
    names::{RecordsFile, module_file, records_location},
};
use telegraft_ports::chain;
use telegraft_proto::internal::ClusterRecords;
use telegraft_server_cluster::machines::Machines;
use telegraft_server_member::host::state::HostState;
use telegraft_server_outside::keys::KeyFile;
use tokio::task::spawn_blocking;

use crate::{
    place::{DRAFT_PREFIX, is_abandoned, put_file},
    records::records_for_backup,
    state::Backups,
};

/// Maximum interval at which to look whether the directory has changed.
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// Maximum pause after a failure.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(60);
/// Number of failures in a row that raise a warning. Another host may remove a file between its listing and its
/// reading.
const FAILURES_MAX: u32 = 2;
/// Maximum number of versions of the [dated](records::time_dependent_records) records that are kept.
const VERSIONS_MAX: usize = 1_000;

/// What this host has found in the location, or written there, at its last look.
struct LastCheck {
    /// The [`essential_records`] of those records.
    essentials: ClusterRecords,
    checked_at: Instant,
    /// The directory's index at that time.
    index: u64,
}

/// Writes the records whenever they have changed, as long as the host runs.
pub(super) async fn run_recorder(backups: &Backups, location: &Location, machines: &Machines) {
    let host = &machines.shared().host;
    let settings = &host.settings.backups;
    // The interval at which changes of only the webhooks' positions are written. Those change all the time.
    let positions_interval =
        if settings.archives_logs() { settings.log_interval.min(settings.interval) } else { settings.interval };
    // The directory's index and the id of the key at the last comparison.
    let mut compared_version = None;
    let mut last_check = None::<LastCheck>;
    let mut failures = 0;
    loop {
        // Hosts should not write the same records at the same moment.
        tokio::time::sleep(rand::random_range(POLL_INTERVAL_MAX / 2..POLL_INTERVAL_MAX)).await;
        let state = host.directory.current();
        let version = Some((state.index, backups.keys.current().first_id().map(str::to_owned)));
        // The location is looked at now and then even if nothing has changed, because the files may have been removed.
        let is_check_due = last_check.as_ref().is_none_or(|check| {
            let interval = if check.index == state.index { settings.interval } else { positions_interval };
            check.checked_at.elapsed() >= interval
        });
        if !is_check_due && version == compared_version {
            continue;
        }
        let known = if is_check_due { None } else { last_check.as_ref().map(|check| &check.essentials) };
        match write_if_missing(&backups.keys, location, machines, state.clone(), known).await {
            Ok(essentials) => {
                if let Some(essentials) = essentials {
                    last_check = Some(LastCheck { essentials, checked_at: Instant::now(), index: state.index });
                }
                compared_version = version;
                failures = 0;
                backups.status.set_records_failure(None);
            }
            Err(error) => {
                last_check = None;
                failures += 1;
                if failures >= FAILURES_MAX {
                    backups.status.set_records_failure(Some(chain(&*error)));
                    tokio::time::sleep(positions_interval.min(RETRY_PAUSE_MAX)).await;
                }
            }
        }
    }
}

/// Writes the records if the location lacks them, before the host stops.
pub(super) async fn write_rest(backups: &Backups, location: &Location, machines: &Machines) -> anyhow::Result<()> {
    write_if_missing(&backups.keys, location, machines, machines.shared().host.directory.current(), None)
        .await
        .map(drop)
}

/// The part of the records that must be written at once when it changes.
///
/// It has the access records, the rules, the tombstones (`endings`), the records that follow the moment of a restore,
/// and which machine has each name now. What changes all the time, such as the positions of webhooks, is left out.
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
        ..essential
    }
}

/// Writes the records of a state, unless their [`essential_records`] is the `known` one, or the location has them or
/// newer ones. Returns that part of them if it has looked at the location, and otherwise `None`.
async fn write_if_missing(
    keys: &KeyFile,
    location: &Location,
    machines: &Machines,
    state: Arc<State>,
    known: Option<&ClusterRecords>,
) -> anyhow::Result<Option<ClusterRecords>> {
    if !state.supports(ClusterFeature::RecordBackups) || machines.check_directory().is_err() {
        return Ok(None);
    }
    let host = machines.shared().host.clone();
    let place = records_location(location);
    let owned_host = host.clone();
    let owned_state = state.clone();
    let keys = keys.current();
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
    if previous.as_ref().is_some_and(|(_, stored)| stored.index > current.index) {
        return Ok(Some(essentials));
    }
    // Also if the records are there, because a module may have been lost since they were written.
    write_missing_modules(&place, machines, &listed, &current).await?;
    if previous.as_ref().is_some_and(|(_, stored)| is_stored(stored)) {
        return Ok(Some(essentials));
    }
    let time_us = host.clock.now_us();
    (current.tenures, current.known_since_us) =
        tenures::continue_tenures(previous.as_ref().map(|(_, stored)| stored), &state, time_us);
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
    files.push(file);
    prune(&place, &host, &listed, &files).await.map(|()| Some(essentials))
}

/// Writes the modules that the `saved` records name, unless they are `listed` in the place.
async fn write_missing_modules(
    place: &Location,
    machines: &Machines,
    listed: &[ListedFile],
    saved: &ClusterRecords,
) -> anyhow::Result<()> {
    let host = &machines.shared().host;
    for digest in records::modules(saved) {
        let name = module_file(&host.cluster_prefix(), &digest.to_string());
        if listed.iter().all(|file| file.name != name) {
            let modules = machines.module_files().clone();
            let module = spawn_blocking(move || modules.bytes(&digest)).await??;
            put_file(place, host, &name, module.into()).await?;
        }
    }
    Ok(())
}

/// The newest file that is not damaged.
async fn newest_readable(
    place: &Location,
    files: &[RecordsFile],
) -> anyhow::Result<Option<(RecordsFile, ClusterRecords)>> {
    for file in files.iter().rev() {
        let bytes = place.read(&file.name()).await?.read_to_end(RECORDS_BYTES_MAX).await?;
        match spawn_blocking(move || records::decode(&bytes)).await? {
            Ok(records) => return Ok(Some((file.clone(), records))),
            Err(error) => tracing::warn!(%error, file = file.name(), "a file in backups.folder cannot be used"),
        }
    }
    Ok(None)
}

/// Removes leftovers, and the surplus of this cluster's `files`.
async fn prune(place: &Location, host: &HostState, listed: &[ListedFile], files: &[RecordsFile]) -> anyhow::Result<()> {
    let backups = &host.settings.backups;
    let kept_for = backups.interval.saturating_mul(u32::try_from(backups.kept.saturating_add(1)).unwrap_or(u32::MAX));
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
