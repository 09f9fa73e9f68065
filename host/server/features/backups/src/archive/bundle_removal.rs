//! [`BundleRemoval`]: the controller that removes keys and bundles once segments have their entries.
//!
//! Usually a key's writer knows that it is finished. But a host may have stopped or died, or a machine may have left
//! it. So no bundle is removed before each of its keys is gone, and a key that is still there is first *settled*: those
//! of its entries that no segment has are copied into one.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant, SystemTime},
};

use parking_lot::Mutex;
use telegraft_directory::{ClusterFeature, machine_name_mistake};
use telegraft_machine::Segment;
use telegraft_object_store::{
    FailureKind, Location,
    bundles::{BundleFile, BundleFolder, BundledPart, KeyFile, TableRow},
    names::{SegmentFile, last_reachable_index, machine_location, segments_after},
};
use telegraft_server_controllers::{Controller, Key, Next, Progress, Scope, Spec};
use telegraft_server_member::host::state::HostState;

use super::{history::read_if_sound, pace::Pace};
use crate::{
    place::{DRAFT_PREFIX, MachineLocation, SILENCE_MAX, is_abandoned, put_file},
    state::Backups,
};

/// Number of searches for old bundles in one period, while there are any bundles.
const SEARCHES_PER_PERIOD: u32 = 4;
/// Minimum time between two searches while no bundle is known, unless `backups.interval` is longer.
const IDLE_PAUSE_MIN: Duration = Duration::from_mins(5);
/// Number of removals that the location may refuse before a search ends. The later bundles are locked for longer.
const REFUSALS_MAX: usize = 8;

/// The two jobs of the controller.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Job {
    /// Removing the keys that this host has finished.
    RetiredKeys,
    /// Searching the location for old bundles.
    OldBundles,
}

impl Key for Job {}

/// What a search for old bundles has left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Remainder {
    /// No bundles.
    Nothing,
    /// Bundles that are not old enough, or that another host removes.
    Bundles,
    /// Bundles whose removal the location refuses for now.
    LockedBundles,
}

/// Removes the keys and bundles that are no longer needed.
pub(super) struct BundleRemoval {
    backups: Arc<Backups>,
    host: Arc<HostState>,
    pace: Pace,
    /// When the last search has ended, and what it has left.
    last_search: Mutex<(Instant, Remainder)>,
}

impl BundleRemoval {
    pub fn new(backups: Arc<Backups>, host: Arc<HostState>) -> Self {
        let pace = Pace::new(&backups.settings);
        // An earlier run of this host may have left bundles.
        Self { backups, host, pace, last_search: Mutex::new((Instant::now(), Remainder::Bundles)) }
    }

    /// Whether it is time to list the bundles.
    fn is_search_due(&self) -> bool {
        let (searched_at, remainder) = *self.last_search.lock();
        let interval = self.backups.settings.interval;
        let pause = match remainder {
            Remainder::LockedBundles => interval,
            Remainder::Nothing if !self.backups.archive_ledger.has_new_bundles.load(Relaxed) => {
                // A host that shares no machine with this one may have left some.
                interval.max(IDLE_PAUSE_MIN)
            }
            _ => self.pace.period / SEARCHES_PER_PERIOD,
        };
        let has_written = self.backups.archive_ledger.next_number.load(Relaxed) > 1;
        searched_at.elapsed() >= pause
            && self.host.directory.current().supports(ClusterFeature::LogBundles)
            && ((has_written && remainder != Remainder::Nothing)
                || self.backups.archive_ledger.has_new_bundles.load(Relaxed)
                || self.backups.owners.division(&self.host).has_cluster_files())
    }

    /// Whether the oldest retired key may be removed. It stays for a tick after its segment was written, because a
    /// listing that runs across both changes could miss both files.
    fn is_key_due(&self) -> bool {
        let retired = self.backups.archive_ledger.retired_keys.lock();
        retired.front().is_some_and(|key| key.retired_at.elapsed() >= self.pace.tick)
    }

    /// Removes the retired keys. One that stays is settled when its bundles are removed.
    async fn remove_retired_keys(&self, progress: &Progress) -> anyhow::Result<()> {
        while self.is_key_due() {
            let Some(key) = self.backups.archive_ledger.retired_keys.lock().pop_front() else { break };
            remove_unless_refused(&key.archive, &key.file.name()).await?;
            progress.advance();
        }
        Ok(())
    }

    /// Removes the old bundles of this host, and those that other writers have left if that is this host's job.
    async fn remove_old_bundles(&self, location: &Location, progress: &Progress) -> anyhow::Result<Remainder> {
        let folder = BundleFolder::list(location, &self.host.cluster_prefix()).await?;
        for draft in folder.other_files.iter().filter(|file| file.name.starts_with(DRAFT_PREFIX)) {
            if is_abandoned(draft.modified) {
                // The next search tries again.
                let _ = folder.location.discard(&draft.name).await;
            }
        }
        let has_cluster_files = self.backups.owners.division(&self.host).has_cluster_files();
        let is_old = |bundle: &BundleFile| {
            let age = SystemTime::now().duration_since(bundle.keys_end()).unwrap_or_default();
            // The replicas of another writer's machines need their time to write the segments from their logs.
            let is_own = bundle.writer == self.backups.archive_ledger.writer;
            if is_own { age > self.pace.period / 4 } else { has_cluster_files && age > self.pace.period }
        };
        let (mut old, recent): (Vec<_>, Vec<_>) = folder.bundles().partition(is_old);
        old.sort_by_key(BundleFile::keys_end);
        // Whether each key that was settled is gone.
        let mut settled_keys = BTreeMap::new();
        let mut refusals = 0;
        for bundle in old {
            let mut are_keys_gone = true;
            // No entry of a bundle with a damaged table can be found.
            for row in &*folder.table(bundle).await?.unwrap_or_default() {
                let key = row.key(bundle.writer);
                are_keys_gone &= match settled_keys.entry((row.group, key)) {
                    Entry::Occupied(settled) => *settled.get(),
                    Entry::Vacant(new) => *new.insert(self.settle_key(location, &folder, row, key).await?),
                };
                progress.advance();
            }
            // Only its bundles lead to a key that the location still locks.
            let is_removed = are_keys_gone && remove_unless_refused(&folder.location, &bundle.name()).await?;
            refusals += usize::from(!is_removed);
            progress.advance();
            if refusals == REFUSALS_MAX {
                return Ok(Remainder::LockedBundles);
            }
        }
        Ok(if recent.is_empty() && refusals == 0 { Remainder::Nothing } else { Remainder::Bundles })
    }

    /// Removes a key if it is still there, after its entries are in segments. Returns whether it is gone.
    async fn settle_key(
        &self,
        location: &Location,
        folder: &BundleFolder,
        row: &TableRow,
        key: KeyFile,
    ) -> anyhow::Result<bool> {
        if machine_name_mistake(&row.machine).is_some() {
            return Ok(true);
        }
        let place =
            MachineLocation { location: machine_location(location, &row.machine), origin: self.host.origin(row.group) };
        let Some(mut parts) = folder.parts(&place.archive(), row.group, key, &mut Vec::new()).await? else {
            return Ok(true);
        };
        // Nobody needs entries without a backup before them.
        if let Some((oldest, newest)) = place.backup_index_range().await? {
            parts.retain(|part| part.segment.last > oldest);
            if !are_in_segments(&place, folder, &parts, oldest).await? {
                // The entries before a backup are removed with the previous one, so they get segments of their own.
                let (before, after) = parts.split_at(parts.partition_point(|part| part.segment.last <= newest));
                self.copy_to_segments(&place, folder, before).await?;
                self.copy_to_segments(&place, folder, after).await?;
            }
        }
        remove_unless_refused(&place.archive(), &key.name()).await
    }

    /// Writes parts as segments, as few as possible. Leaves out those that are damaged.
    async fn copy_to_segments(
        &self,
        place: &MachineLocation,
        folder: &BundleFolder,
        parts: &[BundledPart],
    ) -> anyhow::Result<()> {
        let mut joined: Option<Segment> = None;
        for part in parts {
            let Some(segment) = read_part(place, folder, part).await? else { continue };
            let next = match &mut joined {
                Some(joined) => joined.append(segment),
                None => Some(segment),
            };
            if let Some(full) = next.and_then(|next| joined.replace(next)) {
                self.put_segment(place, &full).await?;
            }
        }
        let Some(last) = joined else { return Ok(()) };
        self.put_segment(place, &last).await
    }

    /// Writes a segment, unless an earlier attempt has done so.
    async fn put_segment(&self, place: &MachineLocation, segment: &Segment) -> anyhow::Result<()> {
        let file = SegmentFile::new(segment.indexes(), segment.time_us());
        if read_if_sound(&place.archive(), &place.origin, file).await?.is_some() {
            return Ok(());
        }
        put_file(&place.archive(), &self.host, &file.name(), segment.encode(&place.origin).into()).await
    }
}

impl Controller for BundleRemoval {
    type Key = Job;

    fn spec(&self) -> Spec {
        Spec::new("bundle_removal", Scope::Host)
            .scan_every(self.pace.tick.max(Duration::from_secs(1)))
            .concurrency(2)
            .retry_pause_max(self.pace.period / SEARCHES_PER_PERIOD)
            .stall_limit(SILENCE_MAX)
    }

    fn keys(&self) -> Vec<Job> {
        let keys = self.is_key_due().then_some(Job::RetiredKeys);
        keys.into_iter().chain(self.is_search_due().then_some(Job::OldBundles)).collect()
    }

    async fn reconcile(&self, job: &Job, progress: &Progress) -> anyhow::Result<Next> {
        match (job, self.backups.location()) {
            (Job::RetiredKeys, _) => self.remove_retired_keys(progress).await?,
            (Job::OldBundles, Some(location)) => {
                // The job stays listed if the search fails.
                self.last_search.lock().1 = Remainder::Bundles;
                let started_with = self.backups.archive_ledger.next_number.load(Relaxed);
                let remainder = self.remove_old_bundles(&location, progress).await?;
                let has_written = self.backups.archive_ledger.next_number.load(Relaxed) != started_with;
                self.backups.archive_ledger.has_new_bundles.store(has_written, Relaxed);
                *self.last_search.lock() = (Instant::now(), remainder);
            }
            (Job::OldBundles, None) => {}
        }
        Ok(Next::AtNextScan)
    }
}

/// Removes a file. Returns `false` if the location refuses that, as one does that locks its objects for some time.
async fn remove_unless_refused(place: &Location, name: &str) -> anyhow::Result<bool> {
    match place.remove(name).await {
        Err(error) if FailureKind::of(&error) == FailureKind::Refused => Ok(false),
        removed => removed.map(|()| true),
    }
}

/// Whether segments have all entries of these parts after the oldest backup. The names are not proof enough, because a
/// segment may be damaged, or come from a copy of this cluster. So the last entry is compared.
async fn are_in_segments(
    place: &MachineLocation,
    folder: &BundleFolder,
    parts: &[BundledPart],
    oldest_backup: u64,
) -> anyhow::Result<bool> {
    let (Some(first_part), Some(last_part)) = (parts.first(), parts.last()) else { return Ok(true) };
    let after = oldest_backup.max(first_part.segment.first.saturating_sub(1));
    let last = last_part.segment.last;
    let segments = segments_after(&place.archive(), after).await?;
    let with_last = segments.iter().find(|segment| (segment.first..=segment.last).contains(&last));
    let Some(with_last) = with_last else { return Ok(false) };
    if last_reachable_index(&segments, after) < last {
        return Ok(false);
    }
    let Some(stored) = read_if_sound(&place.archive(), &place.origin, *with_last).await? else { return Ok(false) };
    Ok(read_part(place, folder, last_part).await?.is_none_or(|part| part.digest_at(last) == stored.digest_at(last)))
}

/// Reads the segment in a part. `None` if it is gone or damaged.
async fn read_part(
    place: &MachineLocation,
    folder: &BundleFolder,
    part: &BundledPart,
) -> anyhow::Result<Option<Segment>> {
    Ok(folder.read(part).await?.and_then(|file| Segment::read(&*file, &place.origin).ok()))
}
