//! The packs of one machine in `backups.folder`: which of them a new backup may rely on, and which none needs.
//!
//! Hosts take no lock. A writer shows its draft before it relies on a pack, and no pack is removed while another host
//! has a draft. The draft of a writer that was stalled for minutes may be gone, so a writer also looks for its packs at
//! its end.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::SystemTime,
};

use futures::{StreamExt as _, TryStreamExt as _};
use telegraft_object_store::{
    FailureKind, ListedFile, Location,
    names::{PACK_SUFFIX, packs_location},
    shared::{Dependencies, Pack, Recipe},
};
use telegraft_server_controllers::Progress;

use crate::place::{DRAFT_PREFIX, MachineLocation, REMOVALS_AT_ONCE, is_abandoned};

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

    /// Removes the files that no backup needs. Returns `false` if they have to stay because a host is writing a backup.
    /// This host must not be writing one of this machine.
    pub async fn remove_unused(
        &self,
        place: &MachineLocation,
        own_draft: &str,
        progress: &Progress,
    ) -> anyhow::Result<bool> {
        self.remove_unless_needed(self.files.values().collect(), place, own_draft, progress).await
    }

    /// Removes what failed attempts have uploaded since the `last` backup was `written_at` this time. No restore can need
    /// those files, so they go at once, and do not pile up.
    pub async fn remove_leftovers(
        &self,
        place: &MachineLocation,
        own_draft: &str,
        last: &Recipe,
        written_at: Option<SystemTime>,
        progress: &Progress,
    ) -> anyhow::Result<()> {
        let needed: BTreeSet<String> = last.packs.iter().map(Pack::name).collect();
        let newer = self.files.values().filter(|file| Some(file.modified) > written_at && !needed.contains(&file.name));
        self.remove_unless_needed(newer.collect(), place, own_draft, progress).await.map(drop)
    }

    /// Removes those of the `candidates` that no backup names. Does nothing, and returns `false`, while there is a draft
    /// other than `own_draft`: its backup may rely on any pack.
    async fn remove_unless_needed(
        &self,
        mut candidates: Vec<&ListedFile>,
        place: &MachineLocation,
        own_draft: &str,
        progress: &Progress,
    ) -> anyhow::Result<bool> {
        candidates.retain(|file| {
            file.name.ends_with(PACK_SUFFIX) || (file.name.starts_with(DRAFT_PREFIX) && is_abandoned(file.modified))
        });
        if candidates.is_empty() {
            return Ok(true);
        }
        let Some(backups) = place.backups_if_no_other_draft(own_draft).await? else { return Ok(false) };
        for name in backups.iter().rev() {
            let needed: BTreeSet<String> =
                match async { Dependencies::read(place.location.read(name).await?).await }.await {
                    Ok(dependencies) => dependencies.packs.iter().map(Pack::name).collect(),
                    // A recipe that may become readable again may need any pack. They stay until that backup is removed.
                    Err(error) if FailureKind::of(&error).is_about_file() => return Ok(true),
                    Err(error) => return Err(error),
                };
            progress.advance();
            candidates.retain(|file| !needed.contains(&file.name));
            if candidates.is_empty() {
                return Ok(true);
            }
        }
        // A listing can miss a draft that gets its name in that moment.
        if place.backups_if_no_other_draft(own_draft).await? != Some(backups) {
            return Ok(false);
        }
        // The first refusal ends the removal, and a bucket unlocks the oldest files first.
        candidates.sort_by_key(|file| file.modified);
        let names: Vec<String> = candidates.into_iter().map(|file| file.name.clone()).collect();
        let remove = |name: String| async move { self.location.remove(&name).await };
        let removals = futures::stream::iter(names).map(remove).buffered(REMOVALS_AT_ONCE);
        removals.inspect_ok(|()| progress.advance()).try_collect::<()>().await.map(|()| true)
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, time::Duration};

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
            let listed = Packs::list(&place).await.unwrap();
            listed.remove_unused(&place, &place.draft(1), &Progress::default()).await.unwrap();
            packs.each_ref().map(|pack| pack.exists())
        };
        assert_eq!(left().await, [true, true]);
        fs::remove_file(&drafts[1]).unwrap();
        assert_eq!(left().await, [true, false]);

        // An operator may still put a sound copy in the place of a damaged recipe.
        let backup = path(place.file_name(SystemTime::UNIX_EPOCH, 1));
        let mut content = fs::read(&backup).unwrap();
        content[3 * 512] ^= 1;
        fs::write(backup, content).unwrap();
        assert_eq!(left().await, [true, false]);
    }

    #[tokio::test]
    async fn the_pack_of_a_failed_attempt_is_a_leftover_but_not_that_of_a_removed_backup() {
        let folder = tempfile::tempdir().unwrap();
        let place = MachineLocation { location: Location::Folder(folder.path().to_owned()), origin: "a.7".to_owned() };
        fs::create_dir(folder.path().join("chunks-a.7")).unwrap();
        let hours_ago = |hours| SystemTime::now() - Duration::from_hours(hours);
        let files = [("chunks-a.7/a.pack", 3), ("chunks-a.7/b.pack", 1)].map(|(name, age)| {
            fs::File::create(folder.path().join(name)).unwrap().set_modified(hours_ago(age)).unwrap();
            folder.path().join(name)
        });
        let packs = Packs::list(&place).await.unwrap();
        packs.remove_leftovers(&place, "", &Recipe::default(), Some(hours_ago(2)), &Progress::default()).await.unwrap();
        assert_eq!(files.map(|file| file.exists()), [true, false]);
    }
}
