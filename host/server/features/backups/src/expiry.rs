//! The controller that removes the files of dropped, renamed and replaced machines, once `backups.expire_after` has passed.
//!
//! The time counts from the end of the machine, not from its last backup, which for an idle machine may be years old. So
//! the controller first writes an empty file `ended-ORIGIN`, whose time says when it has noticed the end. It removes the
//! files by the [same rule](crate::removal) as those of other machines, and never those of other clusters.

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use parking_lot::Mutex;
use telegraft_directory::State;
use telegraft_object_store::{
    ListedFile, Location, RestoreLease,
    names::{ModuleUse, StoredBackup, is_machine_folder, machine_of_location, packs_location},
    verdict::Verdict,
};
use telegraft_server_cluster::machines::DirectoryHandle;
use telegraft_server_controllers::{Controller, Next, Progress, Scope, Spec};
use telegraft_server_member::host::state::HostState;

use crate::{
    place::{MachineLocation, SILENCE_MAX, own_group_of},
    removal::tolerate_refusal,
    state::Backups,
};

/// The beginning of the name of the file that marks the end of a machine, before its origin.
const END_PREFIX: &str = "ended-";
/// Interval at which a host looks whether this work is its own, unless `backups.interval` is shorter.
const SCAN_INTERVAL: Duration = Duration::from_mins(10);

/// Walks through the location once in `backups.interval`.
pub(crate) struct Expiry {
    backups: Arc<Backups>,
    host: Arc<HostState>,
    directory: DirectoryHandle,
    /// When a walk last included the folders of existing machines. Those have only the files of replaced machines to
    /// remove, and each costs a request, so they are walked as rarely as they are checked.
    full_walk_at: Mutex<Option<Instant>>,
}

impl Controller for Expiry {
    type Key = ();

    fn spec(&self) -> Spec {
        let pause = SCAN_INTERVAL.min(self.backups.interval);
        Spec::new("backup_expiry", Scope::Host).scan_every(pause).stall_limit(SILENCE_MAX).retry_pause_max(pause)
    }

    fn keys(&self) -> Vec<()> {
        if self.backups.owners.division(&self.host).has_cluster_files() { vec![()] } else { Vec::new() }
    }

    async fn reconcile(&self, (): &(), progress: &Progress) -> anyhow::Result<Next> {
        let Some(location) = self.backups.location() else { return Ok(Next::AtNextScan) };
        // An outdated copy of the directory must not decide that a machine has ended.
        let Ok(state) = self.directory.current_state(Instant::now() + self.host.settings.requests.timeout).await else {
            return Ok(Next::Postponed(SCAN_INTERVAL.min(self.backups.interval)));
        };
        self.walk(&location, &state, progress)
            .await
            .context("expired backups cannot be removed from backups.folder")?;
        // This pause is also the time between the removal of a backup and that of its chunks and segments.
        Ok(Next::After(self.backups.interval))
    }
}

impl Expiry {
    pub(crate) fn new(backups: Arc<Backups>, host: Arc<HostState>, directory: DirectoryHandle) -> Self {
        Self { backups, host, directory, full_walk_at: Mutex::new(None) }
    }

    async fn walk(&self, root: &Location, state: &State, progress: &Progress) -> anyhow::Result<()> {
        let started_at = Instant::now();
        let full_interval = self.backups.settings.time_between_checks();
        let is_full = self.full_walk_at.lock().is_none_or(|at| at.elapsed() >= full_interval);
        let mut first_error = None;
        for folder in root.list_children().await? {
            let name = machine_of_location(&folder);
            if !is_machine_folder(&folder) || folder == "lost+found" || (!is_full && state.machine(&name).is_some()) {
                continue;
            }
            // A locked file is tried again by the next walk, and a failing folder must not hold up the others.
            let visited = self.visit(root, &root.within(&folder), &name, state, progress).await;
            first_error = first_error.or(tolerate_refusal(visited, &mut None).err());
            progress.advance();
        }
        if is_full && first_error.is_none() {
            *self.full_walk_at.lock() = Some(started_at);
        }
        first_error.map_or(Ok(()), Err)
    }

    /// Makes the next step for each origin of this cluster in the `location` of the machines with this `name`.
    async fn visit(
        &self,
        root: &Location,
        location: &Location,
        name: &str,
        state: &State,
        progress: &Progress,
    ) -> anyhow::Result<()> {
        let listed = location.list().await?;
        let origins: BTreeSet<String> = listed.iter().filter_map(origin_of).collect();
        for origin in origins {
            let Some(group) = own_group_of(&origin, &self.host, state) else { continue };
            let place = MachineLocation { location: location.clone(), origin };
            let marker_name = format!("{END_PREFIX}{}", place.origin);
            let marker = listed.iter().find(|file| file.name == marker_name);
            let record = state.machines.get(&group);
            let has_ended = match record {
                None => true,
                Some(record) if record.name == name => false,
                // A renamed machine has only these backups until it gets one under its new name.
                Some(record) => {
                    !MachineLocation::of_machine(root, &self.host, record).backups_if_any().await?.is_empty()
                }
            };
            match marker {
                None if has_ended => location.write_empty(&marker_name).await?,
                Some(_) if !has_ended => location.remove(&marker_name).await?,
                Some(_) if self.has_expired(&listed, &place.origin) && !RestoreLease::is_held(root).await? => {
                    let verdicts = Verdict::location(root, &place.origin, name);
                    remove_next(&place, &listed, verdicts, progress).await?;
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Whether the marker of an origin and all of its backups are older than `backups.expire_after`.
    fn has_expired(&self, listed: &[ListedFile], origin: &str) -> bool {
        let age_max = self.backups.settings.expire_after;
        let mut files = listed.iter().filter(|file| origin_of(file).is_some_and(|its| its == origin));
        files.all(|file| file.modified.elapsed().is_ok_and(|age| age >= age_max))
    }
}

/// Whether a former machine's marker is older than `age_max`, so that its backups are being removed on purpose. With
/// an `age_max` of zero, nothing expires.
pub(crate) fn has_expired_marker(listed: &[ListedFile], origin: &str, age_max: Duration) -> bool {
    let marker = listed.iter().find(|file| file.name.strip_prefix(END_PREFIX) == Some(origin));
    !age_max.is_zero() && marker.is_some_and(|marker| marker.modified.elapsed().is_ok_and(|age| age >= age_max))
}

/// The origin of a backup, or of a marker.
fn origin_of(file: &ListedFile) -> Option<String> {
    let marked = file.name.strip_prefix(END_PREFIX).map(str::to_owned);
    marked.or_else(|| Some(StoredBackup::from_name(&file.name)?.origin))
}

/// Removes the backups of an ended machine. If there are none left, removes all of its other files, the marker last.
async fn remove_next(
    place: &MachineLocation,
    listed: &[ListedFile],
    verdicts: Location,
    progress: &Progress,
) -> anyhow::Result<()> {
    let is_backup = |name: &&String| StoredBackup::from_name(name).is_some_and(|backup| backup.origin == place.origin);
    let names = || listed.iter().map(|file| &file.name);
    if names().any(|name| is_backup(&name)) {
        for name in names().filter(is_backup) {
            place.location.remove(name).await?;
            progress.advance();
        }
        tracing::info!(origin = place.origin, "the backups of a machine that has ended have expired, and were removed");
        return Ok(());
    }
    for inner in [place.archive(), packs_location(&place.location, &place.origin), verdicts] {
        for file in inner.list_after("").await? {
            inner.remove(&file.name).await?;
            progress.advance();
        }
        inner.remove_if_empty().await;
    }
    for name in names().filter(|name| ModuleUse::from_name(name).is_some_and(|usage| usage.origin == place.origin)) {
        place.location.remove(name).await?;
    }
    place.location.remove(&format!("{END_PREFIX}{}", place.origin)).await?;
    place.location.remove_if_empty().await;
    Ok(())
}
