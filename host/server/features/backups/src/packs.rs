//! The packs of one machine in `backups.folder`: which of them a new backup may rely on, and which none needs.
//!
//! Hosts take no lock. A writer shows its draft before it relies on a pack, and no pack is removed while another host has a draft.
//! The draft of a writer that was stalled for minutes may be gone, so a writer also looks for its packs at its end.
//!
//! Packs are removed before a backup, not after it. So a restore has `backups.interval` to finish after its backup was removed,
//! and what failed attempts have uploaded does not pile up.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt as _, TryStreamExt as _};
use telegraft_backup::{
    Location,
    names::{PACK_SUFFIX, packs_in},
    shared::{Found, Pack, Recipe},
};
use tokio::task::spawn_blocking;

use crate::place::{Place, REMOVALS_AT_ONCE, UNFINISHED};

/// A backup reads one of so many bytes of the packs again, but at least the minimum, in bytes.
const CHECKED_ONE_IN: u64 = 16;
const CHECKED_BYTES_MIN: u64 = 8 << 20;

/// The packs of a machine, as they were listed.
pub struct Packs {
    /// Where they are.
    pub location: Location,
    /// The sizes of the files, by their names.
    files: BTreeMap<String, u64>,
}

impl Packs {
    /// Lists them.
    pub async fn list(place: &Place) -> anyhow::Result<Self> {
        let location = packs_in(&place.location, &place.origin);
        let files = location.list_after("0").await?.into_iter().map(|file| (file.name, file.bytes)).collect();
        Ok(Self { location, files })
    }

    /// Whether a pack has a file of its size.
    pub fn has(&self, pack: &Pack) -> bool {
        self.files.get(&pack.name()) == Some(&pack.bytes)
    }

    /// Removes the files that no backup needs, unless there is a draft other than `own`.
    pub async fn remove_unused(&self, place: &Place, own: &str) -> anyhow::Result<()> {
        let mut unused: BTreeSet<String> = self.files.keys().cloned().collect();
        unused.retain(|name| name.ends_with(PACK_SUFFIX) || name.starts_with(UNFINISHED));
        if unused.is_empty() {
            return Ok(());
        }
        let Some(backups) = place.settled(own).await? else { return Ok(()) };
        for name in &backups {
            if let Found::Recipe(recipe) = Recipe::find(place.location.read(name).await?).await? {
                for pack in &recipe.packs {
                    unused.remove(&pack.name());
                }
            }
            if unused.is_empty() {
                return Ok(());
            }
        }
        // A listing can miss a draft that gets its name in that moment.
        if place.settled(own).await? != Some(backups) {
            return Ok(());
        }
        let remove = |name: String| async move { self.location.remove(&name).await };
        futures::stream::iter(unused).map(remove).buffer_unordered(REMOVALS_AT_ONCE).try_collect().await
    }

    /// The positions of the packs of the `last` backup that the next one may rely on. Reads the first ones, which then come last.
    /// Once one is lost, it reads all.
    pub async fn usable(&self, last: &Recipe, machine: &str) -> Vec<usize> {
        let mut left = (last.packs.iter().map(|pack| pack.bytes).sum::<u64>() / CHECKED_ONE_IN).max(CHECKED_BYTES_MIN);
        let mut is_any_lost = !last.packs.iter().all(|pack| self.has(pack));
        let (mut unchecked, mut checked) = (Vec::new(), Vec::new());
        for (at, pack) in last.packs.iter().enumerate() {
            if left == 0 && !is_any_lost {
                unchecked.push(at);
            } else if let Err(error) = self.check(pack).await {
                is_any_lost = true;
                tracing::error!(
                    machine,
                    file = pack.name(),
                    %error,
                    "earlier backups need a file that cannot be used. The next one does without it"
                );
            } else {
                checked.push(at);
            }
            left = left.saturating_sub(pack.bytes);
        }
        [unchecked, checked].concat()
    }

    async fn check(&self, pack: &Pack) -> anyhow::Result<()> {
        let content = self.location.read(&pack.name()).await?.whole(pack.bytes).await?;
        anyhow::ensure!(spawn_blocking(move || Pack::of(&content)).await? == *pack, "it is damaged");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, time::SystemTime};

    use super::*;

    #[tokio::test]
    async fn a_pack_stays_while_a_backup_names_it_or_another_host_writes() {
        let folder = tempfile::tempdir().unwrap();
        let place = Place { location: Location::Folder(folder.path().to_owned()), origin: "a.7".to_owned() };
        let (mut recipe, path) = (Recipe::default(), |name: String| folder.path().join(name));
        recipe.packs.push(Pack::of(b"named"));
        recipe.write(fs::File::create(path(place.file_name(SystemTime::UNIX_EPOCH, 1))).unwrap()).unwrap();
        fs::create_dir(path("chunks-a.7".to_owned())).unwrap();
        let packs = [b"named", b"other"].map(|content| path(format!("chunks-a.7/{}", Pack::of(content).name())));
        let drafts = [1, 2].map(|host| path(place.draft(host)));
        packs.iter().chain(&drafts).for_each(|file| fs::write(file, "").unwrap());
        let left = async || {
            Packs::list(&place).await.unwrap().remove_unused(&place, &place.draft(1)).await.unwrap();
            packs.each_ref().map(|pack| pack.exists())
        };
        assert_eq!(left().await, [true, true]);
        fs::remove_file(&drafts[1]).unwrap();
        assert_eq!(left().await, [true, false]);
    }
}
