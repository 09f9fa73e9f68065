//! The place of one machine in `backups.folder`: finds its backups, and removes the files that are no longer needed.

use std::{
    io::Write as _,
    sync::Arc,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use telegraft_directory::State;
use telegraft_object_store::{
    FailureKind, ListedFile, Location,
    names::{ModuleUse, SegmentFile, StoredBackup, archive_location, machine_location},
};
use telegraft_proto::internal::MachineRecord;
use telegraft_raft::{Index, NodeId};
use telegraft_server_controllers::Progress;
use telegraft_server_member::host::state::HostState;
use tokio::task::spawn_blocking;

/// Beginning of the name of the file that a host is writing, before the host's id.
pub(super) const DRAFT_PREFIX: &str = "unfinished-";
/// Time without progress after which work in the location counts as hanging, and its unfinished file as a leftover.
/// One request to a bucket may be retried for half of it.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(600);
/// Number of files that are removed at a time. A day may have thousands of segments.
pub(super) const REMOVALS_AT_ONCE: usize = 8;

/// The backups of one machine, and its archived log.
#[derive(Clone, Debug)]
pub struct MachineLocation {
    /// Where the backups are.
    pub location: Location,
    /// See [`StoredBackup::origin`].
    pub origin: String,
}

/// What the location of a machine has.
pub struct Inspection {
    /// The backups, the oldest first.
    pub backups: Vec<StoredBackup>,
    /// When the newest of them was complete.
    pub written_at: Option<SystemTime>,
    /// The time since another host has last renewed a draft of one. `None` if there is no such draft.
    pub other_draft_age: Option<Duration>,
}

impl MachineLocation {
    /// The place of a machine in the location of all machines.
    pub fn of_machine(location: &Location, host: &HostState, record: &MachineRecord) -> Self {
        Self { location: machine_location(location, &record.name), origin: host.origin(record.group) }
    }

    /// Where the segments of the log are.
    pub fn archive(&self) -> Location {
        archive_location(&self.location, &self.origin)
    }

    /// The lowest and the highest index of a backup; `None` if there is none.
    pub async fn backup_index_range(&self) -> anyhow::Result<Option<(Index, Index)>> {
        self.location.create().await?;
        let indexes = self.sorted_backups(self.location.list().await?).into_iter().map(|kept| kept.index);
        Ok(indexes.clone().min().zip(indexes.max()))
    }

    /// Lists the backups and the drafts. Removes abandoned drafts, and this host's `own_draft`.
    pub async fn inspect(&self, own_draft: &str) -> anyhow::Result<Inspection> {
        // The location of all machines must exist: its disk may not be mounted.
        self.location.create().await?;
        let listed = self.location.list().await?;
        let mut other_draft_ages = Vec::new();
        for ListedFile { name, modified, .. } in listed.iter().filter(|file| file.name.starts_with(DRAFT_PREFIX)) {
            if is_abandoned(*modified) || name == own_draft {
                let _ = self.location.discard(name).await;
            } else if name.starts_with(&self.draft_prefix()) {
                // Those of another cluster have another prefix, and are no reason to wait.
                other_draft_ages.push(modified.elapsed().unwrap_or_default());
            }
        }
        let backups = self.sorted_backups(listed.clone());
        let newest_file = backups.last().and_then(|newest| listed.iter().find(|file| file.name == newest.name()));
        let written_at = newest_file.map(|file| file.modified);
        Ok(Inspection { backups, written_at, other_draft_age: other_draft_ages.into_iter().min() })
    }

    /// The beginning of the names of this machine's unfinished backups. Several clusters may share a place.
    fn draft_prefix(&self) -> String {
        format!("{DRAFT_PREFIX}{}-", self.origin)
    }

    /// The name of a file that a host has not finished.
    pub fn draft(&self, host: NodeId) -> String {
        format!("{}{host}", self.draft_prefix())
    }

    /// The names of the backups, the oldest first; `None` while there is a fresh draft other than `own_draft`.
    pub async fn backups_if_no_other_draft(&self, own_draft: &str) -> anyhow::Result<Option<Vec<String>>> {
        let listed = self.location.list().await?;
        let prefix = self.draft_prefix();
        let is_writer = |file: &ListedFile| file.name != own_draft && file.name.starts_with(&prefix);
        let is_settled = listed.iter().all(|file| !is_writer(file) || is_abandoned(file.modified));
        Ok(is_settled.then(|| self.sorted_backups(listed).iter().map(StoredBackup::name).collect()))
    }

    /// The backups, the oldest first.
    pub async fn backups(&self) -> anyhow::Result<Vec<StoredBackup>> {
        Ok(self.sorted_backups(self.location.list().await?))
    }

    /// Like [`Self::backups`], but a folder that is missing has none.
    pub async fn backups_if_any(&self) -> anyhow::Result<Vec<StoredBackup>> {
        match self.backups().await {
            Err(error) if FailureKind::of(&error) == FailureKind::Missing => Ok(Vec::new()),
            listed => listed,
        }
    }

    /// The names of the backups, the newest first.
    pub async fn newest_first(&self) -> anyhow::Result<Vec<String>> {
        Ok(self.sorted_backups(self.location.list().await?).iter().rev().map(StoredBackup::name).collect())
    }

    /// The name of the newest backup.
    pub async fn newest(&self) -> anyhow::Result<Option<String>> {
        Ok(self.sorted_backups(self.location.list().await?).last().map(StoredBackup::name))
    }

    /// Removes the segments that end before the oldest backup, and leftovers.
    pub async fn prune_archive(&self, progress: &Progress) -> anyhow::Result<()> {
        let archive = &self.archive();
        let beside = self.location.list().await?;
        let mut uses: Vec<ModuleUse> = beside.iter().filter_map(|file| ModuleUse::from_name(&file.name)).collect();
        let oldest = self.sorted_backups(beside).iter().map(|kept| kept.index).min().unwrap_or(0);
        let mut listed = archive.list_after("0").await?;
        // The first refusal ends the removal, and a bucket unlocks the oldest files first.
        listed.sort_by_key(|file| file.modified);
        let prune = |ListedFile { name, modified, .. }| async move {
            match SegmentFile::from_name(&name) {
                Some(segment) if segment.last <= oldest => archive.remove(&name).await,
                None if name.starts_with(DRAFT_PREFIX) && is_abandoned(modified) => archive.discard(&name).await,
                _ => Ok(()),
            }
        };
        let removals = futures::stream::iter(listed).map(prune).buffered(REMOVALS_AT_ONCE);
        removals.inspect_ok(|()| progress.advance()).try_collect::<()>().await?;
        uses.retain(|one| one.origin == self.origin && one.last <= oldest);
        for ended in uses {
            self.location.remove(&ended.name()).await?;
        }
        Ok(())
    }

    /// The name of a backup.
    pub fn file_name(&self, taken: SystemTime, index: Index) -> String {
        StoredBackup { taken_at: taken, origin: self.origin.clone(), index }.name()
    }

    /// The machine's backups, the oldest first. Those with a time in the future come before all others: a clock was
    /// wrong.
    fn sorted_backups(&self, listed: Vec<ListedFile>) -> Vec<StoredBackup> {
        let all = listed.into_iter().filter_map(|file| StoredBackup::from_name(&file.name));
        let mut kept: Vec<StoredBackup> = all.filter(|kept| kept.origin == self.origin).collect();
        let now = SystemTime::now();
        kept.sort_by_key(|kept| (kept.taken_at <= now, kept.taken_at, kept.index));
        kept
    }
}

/// The group that an origin names. `None` if it is that of another cluster, or of a group that was created after `state`.
pub(super) fn own_group_of(origin: &str, host: &HostState, state: &State) -> Option<u64> {
    let group = origin.strip_prefix(&host.cluster_prefix())?.strip_prefix('.')?.parse().ok()?;
    (group <= state.last_group).then_some(group)
}

/// The backups to remove, of `all` with the oldest first. The newest `kept` regular ones stay. *Early* ones, which
/// follow a regular one within `interval`, are counted separately: the archive may ask for many, and they must not
/// shorten the time that can be restored. The newest `kept` of those stay too, unless they are older than all regular
/// ones that stay.
pub(super) fn surplus(all: &[StoredBackup], interval: Duration, kept: usize) -> impl Iterator<Item = &StoredBackup> {
    let mut regular = Vec::<usize>::new();
    let mut early = Vec::new();
    for (at, backup) in all.iter().enumerate() {
        let since = regular.last().and_then(|last| backup.taken_at.duration_since(all[*last].taken_at).ok());
        // Names have whole seconds.
        if since.is_some_and(|since| since.as_secs() < interval.as_secs()) { early.push(at) } else { regular.push(at) }
    }
    let oldest = regular.iter().rev().nth(kept - 1).copied().unwrap_or(0);
    (0..oldest).chain(early.into_iter().rev().skip(kept).filter(move |at| *at > oldest)).map(|at| &all[at])
}

/// Writes a file that others need not wait for.
pub(super) async fn put_file(place: &Location, host: &HostState, name: &str, content: Bytes) -> anyhow::Result<()> {
    let draft = format!("{DRAFT_PREFIX}{:016x}", rand::random::<u64>());
    let draft = Arc::new(
        place.begin_unannounced_draft(&draft, &host.settings.data_dir, host.reserve_bytes_for_copies()).await?,
    );
    let to = draft.clone();
    let write = async {
        spawn_blocking(move || (&*to).write_all(&content)).await??;
        draft.finish(name, &|_| {}).await
    };
    let written = write.await;
    if written.is_err() {
        draft.discard().await;
    }
    draft.close();
    written
}

/// Whether the writer of an unfinished file with this time of modification has ended.
pub(super) fn is_abandoned(modified: SystemTime) -> bool {
    modified.elapsed().unwrap_or_else(|ahead| ahead.duration()) > SILENCE_MAX
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[tokio::test]
    async fn segments_stay_as_long_as_a_backup_before_their_end() {
        let folder = tempfile::tempdir().unwrap();
        let place = MachineLocation { location: Location::Folder(folder.path().to_owned()), origin: "a.7".to_owned() };
        place.prune_archive(&Progress::default()).await.unwrap();
        place.archive().create().await.unwrap();
        let segments =
            [(1, 9), (8, 10), (9, 11), (12, 15)].map(|(first, last)| SegmentFile { first, last, time_us: 0 });
        let segments = segments.map(|segment| folder.path().join("log-a.7").join(segment.name()));
        let backups = [10, 20].map(|index| folder.path().join(place.file_name(SystemTime::UNIX_EPOCH, index)));
        segments.iter().chain(&backups).for_each(|file| fs::write(file, "").unwrap());
        place.prune_archive(&Progress::default()).await.unwrap();
        assert_eq!(segments.map(|file| file.exists()), [false, false, true, true]);
    }

    #[tokio::test]
    async fn backups_are_found_by_their_names() {
        let folder = tempfile::tempdir().unwrap();
        let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        let orders = folder.path().join("orders");
        let root = Location::Folder(folder.path().to_owned());
        let place = MachineLocation { location: root.within("orders"), origin: "0a1b2c3d.7".to_owned() };
        let [one, two] = [1, 2].map(|host| place.draft(host));
        assert!(place.inspect(&one).await.unwrap().backups.is_empty());
        assert_eq!(place.file_name(at(1_700_000_000), 12), "2023-11-14T22-13-20Z-0a1b2c3d.7-12.tar");
        let another = MachineLocation { origin: "0a1b2c3d.17".to_owned(), ..place.clone() };
        let names = [
            place.file_name(at(1_700_000_000), 12),
            place.file_name(at(1_600_000_000), 7),
            place.file_name(at(4_000_000_000), 3),
            another.file_name(at(1_710_000_000), 5),
            "notes.tar".to_owned(),
        ];
        names.iter().for_each(|name| fs::write(orders.join(name), "").unwrap());
        let listed = place.location.list().await.unwrap();
        let found: Vec<_> = place.sorted_backups(listed).into_iter().map(|kept| kept.index).collect();
        assert_eq!(found, [3, 7, 12]);
        assert_eq!(place.inspect(&one).await.unwrap().backups.last().map(|newest| newest.index), Some(12));
        fs::write(orders.join(another.draft(1)), "").unwrap();
        assert!(
            place.inspect(&one).await.unwrap().other_draft_age.is_none() && orders.join(another.draft(1)).exists(),
            "that of another cluster"
        );
        fs::write(orders.join(&two), "").unwrap();
        assert!(place.inspect(&one).await.unwrap().other_draft_age.is_some(), "another host is writing");
        assert!(
            place.inspect(&two).await.unwrap().other_draft_age.is_none() && !orders.join(&two).exists(),
            "a leftover"
        );
        let missing = MachineLocation { location: root.within("missing").within("orders"), ..place.clone() };
        assert!(missing.inspect(&one).await.is_err());
    }

    #[test]
    fn early_backups_do_not_push_out_regular_ones() {
        let mut all = Vec::new();
        let mut write = |times: &[u64]| {
            for &index in times {
                all.push(StoredBackup {
                    taken_at: SystemTime::UNIX_EPOCH + Duration::from_secs(index),
                    origin: String::new(),
                    index,
                });
                let removed: Vec<_> = surplus(&all, Duration::from_secs(100), 2).map(|old| old.index).collect();
                all.retain(|kept| !removed.contains(&kept.index));
            }
            all.iter().map(|kept| kept.index).collect::<Vec<_>>()
        };
        assert_eq!(write(&[0, 100, 200, 201, 202, 203, 204]), [100, 200, 203, 204]);
        assert_eq!(write(&[299, 300]), [200, 204, 299, 300]);
        assert_eq!(write(&[400]), [300, 400]);
    }
}
