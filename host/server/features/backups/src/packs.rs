//! The packs of one machine in `backups.folder`: which of them a new backup may rely on, and which none needs.
//!
//! Hosts take no lock. A writer shows its draft before it relies on a pack, and no pack is removed while another host
//! has a draft. The draft of a writer that was stalled for minutes may be gone, so a writer also looks for its packs at
//! its end.
//!
//! Packs are removed before a backup, not after it, and a restore has half of `backups.interval` to finish after its
//! backup was removed. What failed attempts have uploaded goes at once, so it does not pile up.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use futures::{StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use telegraft_object_store::{
    ListedFile, Location,
    names::{PACK_SUFFIX, packs_location},
    shared::{Dependencies, Pack, Recipe},
};
use telegraft_server_controllers::Progress;
use tokio::task::spawn_blocking;

use crate::place::{DRAFT_PREFIX, MachineLocation, REMOVALS_AT_ONCE};

/// Each backup verifies a part of the existing packs by reading them: one in `backups.kept` of their bytes, but at
/// least one in so many.
const CHECKED_ONE_IN: u64 = 16;
/// The minimum that each backup verifies, in bytes.
const CHECKED_BYTES_MIN: u64 = 8 << 20;
/// A smaller pack counts as so many bytes, because each costs a request.
const REQUEST_BYTES: u64 = 1 << 20;

/// The unused packs that this host has not removed yet, for the sake of running restores. Has the time since which each
/// is known to be unused, by origin and name. Without that, the packs would stay forever if backups followed each other
/// without a pause.
#[derive(Default)]
pub struct SparedPacks(Mutex<BTreeMap<String, BTreeMap<String, Instant>>>);

/// The packs of a machine, as they were listed.
pub struct Packs {
    /// Where they are.
    pub location: Location,
    /// The files, by their names.
    files: BTreeMap<String, ListedFile>,
}

impl Packs {
    /// Lists them.
    pub async fn list(place: &MachineLocation) -> anyhow::Result<Self> {
        let location = packs_location(&place.location, &place.origin);
        let files = location.list_after("0").await?.into_iter().map(|file| (file.name.clone(), file)).collect();
        Ok(Self { location, files })
    }

    /// Whether a pack has a file of its size.
    pub fn has(&self, pack: &Pack) -> bool {
        self.files.get(&pack.name()).is_some_and(|file| file.bytes == pack.bytes)
    }

    /// Removes the files that no backup has needed for the time `grace`. Does nothing while another host is writing a
    /// backup, which may rely on any pack: that is, while there is a draft other than `own_draft`.
    pub async fn remove_unused(
        &self,
        place: &MachineLocation,
        own_draft: &str,
        spared: &SparedPacks,
        grace: Duration,
    ) -> anyhow::Result<()> {
        let mut unused: BTreeSet<String> = self.files.keys().cloned().collect();
        unused.retain(|name| name.ends_with(PACK_SUFFIX) || name.starts_with(DRAFT_PREFIX));
        if unused.is_empty() {
            return Ok(());
        }
        let Some(backups) = place.backups_if_no_other_draft(own_draft).await? else { return Ok(()) };
        for name in &backups {
            for pack in Dependencies::read(place.location.read(name).await?).await?.packs {
                unused.remove(&pack.name());
            }
            if unused.is_empty() {
                return Ok(());
            }
        }
        // Old backups are removed when a new one is complete, so a restore of one may still run until `grace` after
        // that. Packs that are newer than the newest backup come from failed attempts, and are not spared.
        let unused_since = spared.0.lock().remove(&place.origin).unwrap_or_default();
        if let Some(newest) = backups.last()
            && let Some(written_at) = place.written_at(newest).await?
            && written_at.elapsed().unwrap_or_default() < grace
        {
            let since = |name: &String| (name.clone(), unused_since.get(name).copied().unwrap_or_else(Instant::now));
            let mut still_spared: BTreeMap<String, Instant> = unused.iter().map(since).collect();
            still_spared.retain(|name, since| self.files[name].modified <= written_at && since.elapsed() < grace);
            unused.retain(|name| !still_spared.contains_key(name));
            spared.0.lock().insert(place.origin.clone(), still_spared);
        }
        // A listing can miss a draft that gets its name in that moment.
        if place.backups_if_no_other_draft(own_draft).await? != Some(backups) {
            return Ok(());
        }
        let remove = |name: String| async move { self.location.remove(&name).await };
        futures::stream::iter(unused).map(remove).buffer_unordered(REMOVALS_AT_ONCE).try_collect().await
    }

    /// The positions of the packs of the `last` backup that the next one may rely on.
    ///
    /// Verifies the first packs, and returns those last, so that successive backups verify all packs in turn. Once one
    /// is lost, it verifies all. One that cannot be read is an error if this attempt `may_fail`, and otherwise counts
    /// as lost.
    pub async fn usable(
        &self,
        last: &Recipe,
        machine: &str,
        kept: u64,
        may_fail: bool,
        progress: &Progress,
    ) -> anyhow::Result<Vec<usize>> {
        let cost = |pack: &Pack| pack.bytes.max(REQUEST_BYTES);
        let mut budget_bytes =
            last.packs.iter().map(cost).sum::<u64>().div_ceil(kept.clamp(1, CHECKED_ONE_IN)).max(CHECKED_BYTES_MIN);
        let mut is_any_lost = !last.packs.iter().all(|pack| self.has(pack));
        let mut unchecked = Vec::new();
        let mut checked = Vec::new();
        for (position, pack) in last.packs.iter().enumerate() {
            if budget_bytes == 0 && !is_any_lost {
                unchecked.push(position);
            } else if self.is_sound(pack).await.or_else(|error| if may_fail { Err(error) } else { Ok(false) })? {
                checked.push(position);
            } else {
                is_any_lost = true;
                tracing::error!(
                    machine,
                    file = pack.name(),
                    "earlier backups need a file that cannot be used. The next one does without it"
                );
            }
            progress.advance();
            budget_bytes = budget_bytes.saturating_sub(cost(pack));
        }
        Ok([unchecked, checked].concat())
    }

    async fn is_sound(&self, pack: &Pack) -> anyhow::Result<bool> {
        if !self.has(pack) {
            return Ok(false);
        }
        let content = self.location.read(&pack.name()).await?.read_to_end(pack.bytes).await?;
        Ok(spawn_blocking(move || Pack::from_content(&content)).await? == *pack)
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, time::SystemTime};

    use super::*;

    #[tokio::test]
    async fn a_pack_stays_while_a_backup_names_it_or_another_host_writes() {
        let folder = tempfile::tempdir().unwrap();
        let place = MachineLocation { location: Location::Folder(folder.path().to_owned()), origin: "a.7".to_owned() };
        let mut recipe = Recipe::default();
        let path = |name: String| folder.path().join(name);
        recipe.packs.push(Pack::from_content(b"named"));
        recipe.write(fs::File::create(path(place.file_name(SystemTime::UNIX_EPOCH, 1))).unwrap()).unwrap();
        fs::create_dir(path("chunks-a.7".to_owned())).unwrap();
        let packs =
            [b"named", b"other"].map(|content| path(format!("chunks-a.7/{}", Pack::from_content(content).name())));
        let drafts = [1, 2].map(|host| path(place.draft(host)));
        packs.iter().chain(&drafts).for_each(|file| fs::write(file, "").unwrap());
        let left = async || {
            Packs::list(&place)
                .await
                .unwrap()
                .remove_unused(&place, &place.draft(1), &SparedPacks::default(), Duration::ZERO)
                .await
                .unwrap();
            packs.each_ref().map(|pack| pack.exists())
        };
        assert_eq!(left().await, [true, true]);
        fs::remove_file(&drafts[1]).unwrap();
        assert_eq!(left().await, [true, false]);
    }

    #[tokio::test]
    async fn the_pack_of_a_backup_that_was_just_removed_stays_but_not_that_of_a_failed_attempt() {
        let folder = tempfile::tempdir().unwrap();
        let place = MachineLocation { location: Location::Folder(folder.path().to_owned()), origin: "a.7".to_owned() };
        fs::create_dir(folder.path().join("chunks-a.7")).unwrap();
        let now = SystemTime::now();
        let hour = Duration::from_hours(1);
        let spared = SparedPacks::default();
        let newest = place.file_name(now, 1);
        let files = [("chunks-a.7/a.pack", 3), (&*newest, 2), ("chunks-a.7/b.pack", 1)].map(|(name, age)| {
            fs::File::create(folder.path().join(name)).unwrap().set_modified(now - hour * age).unwrap();
            folder.path().join(name)
        });
        for (grace, left) in [(hour * 12, [true, true, false]), (hour, [false, true, false])] {
            Packs::list(&place).await.unwrap().remove_unused(&place, "", &spared, grace).await.unwrap();
            assert_eq!(files.each_ref().map(|file| file.exists()), left);
        }
    }
}
