//! The scheduled backups of a whole cluster, in a folder or a bucket. Owns which machines existed at a point, under
//! which names, and which records belong to it.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use telegraft_directory::{
    machine_name_mistake, project_of,
    records::{self, RECORDS_BYTES_MAX},
    tenures,
};
use telegraft_object_store::{
    ListedFile, Location,
    bundles::BundleCache,
    names::{
        RECORDS_FOLDER, RecordsFile, StoredBackup, machine_location, machine_of_location, module_file, records_location,
    },
    verdict::Verdict,
};
use telegraft_proto::internal::{ClusterRecords, Tenure};

use crate::{
    error::{Candidate, Error, Warn, unusable},
    points::{MachineArchive, Point, format_time, unix_micros},
    projects::may_be_newer,
};

/// The end of the name that a machine has until it replaces another one.
pub const INTERIM_SUFFIX: &str = ".restored";

/// Number of folders that are listed at a time.
pub const LISTED_AT_ONCE: usize = 16;

/// The backups of each machine of one cluster, by its group and by the names that it has had. Each list is sorted by
/// index.
type Backups = BTreeMap<u64, BTreeMap<String, Vec<StoredBackup>>>;

/// What hosts have written to one place.
pub struct BackupFolder {
    /// Its name, for messages.
    pub name: PathBuf,
    location: Location,
    /// The files of records, of all clusters.
    recorded: Vec<ListedFile>,
    /// By the beginning of the cluster's id.
    clusters: BTreeMap<String, Backups>,
    bundles: BundleCache,
}

/// What one cluster has written there.
pub struct ClusterBackups<'f> {
    folder: &'f BackupFolder,
    /// The beginning of its id.
    pub cluster: &'f str,
    backups: &'f Backups,
    /// Its files of records, the oldest first.
    pub files: Vec<RecordsFile>,
    /// The content of the newest one. Hosts of earlier releases write none.
    pub records: Option<ClusterRecords>,
}

impl BackupFolder {
    /// Lists the place that `backups.folder` has named. `None` if it has no backups of machines within it.
    ///
    /// # Errors
    ///
    /// If it cannot be listed.
    pub async fn open(name: &Path) -> anyhow::Result<Option<Self>> {
        let location = Location::open(name).context("the place of the backups")?;
        let inner = location.list_children().await?;
        let has_records = inner.iter().any(|name| name == RECORDS_FOLDER);
        let recorded = if has_records { records_location(&location).list().await? } else { Vec::new() };
        let files = recorded.iter().filter_map(|file| RecordsFile::from_name(&file.name));
        let mut clusters: BTreeMap<_, _> = files.map(|file| (file.cluster, Backups::new())).collect();
        // If the place is the folder of one machine, its inner folders are archives of logs, which may be large, and
        // are not listed.
        let is_machine_folder =
            location.list().await?.iter().any(|file| StoredBackup::from_name(&file.name).is_some()) && !has_records;
        let machines = inner
            .iter()
            .map(|name| machine_of_location(name))
            .filter(|name| machine_name_mistake(name).is_none() && !is_machine_folder);
        let list =
            async |machine: String| machine_location(&location, &machine).list().await.map(|files| (machine, files));
        let mut listed = stream::iter(machines).map(list).buffer_unordered(LISTED_AT_ONCE).boxed_local();
        while let Some((machine, files)) = listed.try_next().await? {
            let mut all: Vec<StoredBackup> =
                files.iter().filter_map(|file| StoredBackup::from_name(&file.name)).collect();
            all.sort_by_key(|kept| kept.index);
            for kept in all {
                let Some((cluster, Ok(group))) = kept.origin.split_once('.').map(|(id, group)| (id, group.parse()))
                else {
                    continue;
                };
                let names = clusters.entry(cluster.to_owned()).or_default().entry(group).or_default();
                names.entry(machine.clone()).or_default().push(kept);
            }
        }
        drop(listed);
        let bundles = BundleCache::default();
        Ok((!clusters.is_empty()).then(|| Self { name: name.to_owned(), location, recorded, clusters, bundles }))
    }

    /// The beginnings of the ids of the clusters that have written here.
    pub fn clusters(&self) -> impl Iterator<Item = &str> {
        self.clusters.keys().map(String::as_str)
    }

    /// What the cluster with this id or origin has written; without one, the only cluster.
    ///
    /// # Errors
    ///
    /// If the cluster is not clear, or its newest records cannot be used.
    pub async fn of_cluster(&self, origin: Option<&str>) -> Result<ClusterBackups<'_>, Error> {
        let is_meant = |id: &str| origin.map_or(self.clusters.len() == 1, |origin| origin.starts_with(id));
        let Some((cluster, backups)) = self.clusters.iter().find(|(id, _)| is_meant(id)) else {
            let all = self.clusters.iter().map(|(id, backups)| describe(id, backups)).collect();
            return Err(Error::WhichCluster(self.name.clone(), all));
        };
        let files = RecordsFile::all_of_cluster(&self.recorded, cluster);
        let records = match files.last() {
            Some(newest) => Some(self.read(newest).await.map_err(|why| unusable(&why))?),
            None => None,
        };
        Ok(ClusterBackups { folder: self, cluster, backups, files, records })
    }

    /// Reads and decodes one of the scheduled files with the cluster's records.
    async fn read(&self, file: &RecordsFile) -> anyhow::Result<ClusterRecords> {
        let bytes = records_location(&self.location).read(&file.name()).await?.read_to_end(RECORDS_BYTES_MAX).await?;
        records::decode(&bytes).with_context(|| {
            format!(
                "{RECORDS_FOLDER}/{} cannot be used. Move it aside to continue with older records, which may have tokens that were \
                 revoked since",
                file.name()
            )
        })
    }
}

/// What people can recognize a cluster by.
fn describe(cluster: &str, backups: &Backups) -> Candidate {
    let taken = || backups.values().flat_map(BTreeMap::values).flatten().map(|kept| unix_micros(kept.taken_at));
    Candidate { cluster: cluster.to_owned(), machines: backups.len() as u64, span_us: taken().min().zip(taken().max()) }
}

impl ClusterBackups<'_> {
    /// What the hosts have found when they last checked the files of the records.
    ///
    /// # Errors
    ///
    /// If the location cannot be read.
    pub async fn verdict_on_records(&self) -> anyhow::Result<Option<Verdict>> {
        Verdict::read(&self.folder.location, self.cluster, RECORDS_FOLDER).await
    }

    /// Whether the records tell which machines existed at a time; without a time, at the end.
    pub fn knows_names(&self, time_us: Option<u64>) -> bool {
        self.records.as_ref().is_some_and(|records| time_us.is_none_or(|time_us| time_us >= records.known_since_us))
    }

    /// The records, if they [tell](Self::knows_names) which machines existed at this time.
    fn records_covering(&self, time_us: Option<u64>) -> Option<&ClusterRecords> {
        if self.knows_names(time_us) { self.records.as_ref() } else { None }
    }

    /// The machines that existed at a time, sorted by name; without a time, at the end. Machines that the records do
    /// not cover are guessed from their backups, which do not show that a machine was dropped.
    pub fn machines(&self, time_us: Option<u64>) -> Vec<Tenure> {
        let records = self.records_covering(time_us);
        let known = records.into_iter().flat_map(|records| tenures::at(records, time_us));
        let mut machines: BTreeMap<_, _> = known.map(|tenure| (tenure.name.clone(), tenure.clone())).collect();
        // Ranks a backup as evidence for a name: the newest one up to the time is best, and then the first one after
        // it. The first value says whether it was taken up to the time.
        let rank = |kept: &StoredBackup| match (unix_micros(kept.taken_at), time_us) {
            (taken_us, Some(time_us)) if taken_us > time_us => (false, u64::MAX - taken_us, 0),
            (taken_us, _) => (true, taken_us, kept.index),
        };
        let mut guessed = Vec::new();
        for (group, names) in self.backups {
            if records.is_some_and(|records| *group <= records.last_group) {
                continue;
            }
            // Of the names that the machine has had, it gets the one with its best backup.
            let best = names.iter().filter_map(|(name, all)| Some((all.iter().map(rank).max()?, name))).max();
            let Some(((has_begun, time_rank, _), name)) = best else { continue };
            // A machine that is newer than the records counts only if a backup shows that it existed at the time.
            if has_begun || records.is_none() {
                guessed.push(((has_begun, time_rank, *group), name));
            }
        }
        // Where several machines have had one name, the one with the best backup is inserted last, and gets it.
        guessed.sort_unstable();
        for ((.., group), name) in guessed {
            let all = self.records.iter().flat_map(|records| &records.tenures);
            let replicas = all.rev().find(|tenure| tenure.group == group).map_or(0, |tenure| tenure.replicas);
            machines.insert(name.clone(), Tenure { name: name.clone(), group, replicas, ..Tenure::default() });
        }
        machines.into_values().collect()
    }

    /// Traces a name back to the machines that existed before a restore, whose groups are at most `last_group`.
    ///
    /// Returns `tenure` itself if it is of such a machine. Otherwise returns the tenure of the last such machine that
    /// had the name. `None` if there is none, if that machine has got another name since, or if the name is only an
    /// interim one.
    pub fn holder_up_to_group(&self, tenure: Tenure, last_group: u64) -> Option<Tenure> {
        if tenure.group <= last_group {
            return Some(tenure);
        }
        let all = &self.records.as_ref()?.tenures;
        let earlier = all.iter().rev().find(|one| one.name == tenure.name && one.group <= last_group)?;
        let last = all.iter().rev().find(|one| one.group == earlier.group)?;
        (last.name == tenure.name && !tenure.name.ends_with(INTERIM_SUFFIX)).then(|| earlier.clone())
    }

    /// The newest group that is known to have existed at a time; without a time, at the end.
    pub fn last_group(&self, time_us: Option<u64>) -> u64 {
        let of_records = self.records_covering(time_us).map(|records| match time_us {
            Some(time_us) => {
                records.tenures.iter().filter(|one| one.from_us <= time_us).map(|one| one.group).max().unwrap_or(0)
            }
            None => records.last_group,
        });
        self.machines(time_us).iter().map(|tenure| tenure.group).chain(of_records).max().unwrap_or(0)
    }

    /// The files of a machine under each name that it has had, those that lead furthest first. Each comes with that
    /// name.
    ///
    /// # Errors
    ///
    /// If they cannot be listed.
    pub async fn archives_of(&self, group: u64) -> anyhow::Result<Vec<(&str, MachineArchive)>> {
        let origin = format!("{}.{group}", self.cluster);
        let mut pasts = Vec::new();
        for (name, backups) in self.backups.get(&group).into_iter().flatten() {
            let location = machine_location(&self.folder.location, name);
            let past =
                MachineArchive::with_log(location, origin.clone(), backups.clone(), &self.folder.bundles).await?;
            pasts.push((name.as_str(), past));
        }
        pasts.sort_by_key(|(_, past)| Reverse(past.newest_index()));
        Ok(pasts)
    }

    /// The newest time at which the cluster is known to have run, by its records and the files of these machines.
    pub fn newest_us<'p>(&self, pasts: impl Iterator<Item = &'p MachineArchive>) -> u64 {
        let times = pasts.flat_map(|past| {
            past.segments
                .iter()
                .map(|segment| segment.time_us)
                .chain(past.backups.iter().map(|kept| unix_micros(kept.taken_at)))
        });
        times.chain(self.files.iter().map(|file| file.time_us)).max().unwrap_or(0)
    }

    /// The records for a restore to a point, with their modules.
    ///
    /// # Errors
    ///
    /// If a file cannot be used.
    pub async fn records_at(&self, point: Point, warn: Warn) -> anyhow::Result<Option<ClusterRecords>> {
        let (Some(mut saved), Some(oldest)) = (self.records.clone(), self.files.first()) else { return Ok(None) };
        if let Point::Time(time_us) = point {
            let then = self.files.iter().rev().find(|file| file.since_us <= time_us).unwrap_or_else(|| {
                warn(&format!(
                    "the records of that time are no longer kept. Templates, settings of prefixes, default limits, \
                     webhooks and projects are those of {}",
                    format_time(oldest.since_us)
                ));
                oldest
            });
            saved = records::as_of(saved, self.read_version(then, time_us, warn).await?, warn);
        }
        for digest in records::modules(&saved) {
            let name = module_file(self.cluster, &digest.to_string());
            let read = async {
                let bytes =
                    records_location(&self.folder.location).read(&name).await?.read_to_end(RECORDS_BYTES_MAX).await?;
                ensure!(telegraft_ports::Digest::of(&bytes) == digest, "{RECORDS_FOLDER}/{name} is damaged");
                Ok(bytes)
            };
            match read.await {
                Ok(bytes) => saved.modules.push(bytes),
                // A machine may have it, and the other records do not need it.
                Err(why) => warn(&format!("a module or a page of the records cannot be used: {why:#}")),
            }
        }
        Ok(Some(saved))
    }

    /// Reads the records as of `time_us`, from the version of the records whose last file is `then`.
    ///
    /// Hosts without revisions begin no new version for a deployment, so `then` may have projects that are newer than
    /// the time. In that case the projects are taken from the version's file that is nearest to the time.
    async fn read_version(&self, then: &RecordsFile, time_us: u64, warn: Warn) -> anyhow::Result<ClusterRecords> {
        let is_unsure = |of: &ClusterRecords| of.rules.iter().filter_map(project_of).any(|one| may_be_newer(&one));
        let mut saved = self.folder.read(then).await?;
        if then.time_us <= time_us || !is_unsure(&saved) {
            return Ok(saved);
        }
        let version = || self.files.iter().filter(|file| file.since_us == then.since_us);
        let nearest = version().rfind(|file| file.time_us <= time_us).or_else(|| version().next()).unwrap_or(then);
        saved.rules = self.folder.read(nearest).await?.rules;
        if nearest.time_us > time_us && is_unsure(&saved) {
            warn(&format!(
                "these backups do not tell when projects were deployed. Each gets its page and routes of {}, or the ones \
                 before if only those belong to the restored modules",
                format_time(nearest.time_us)
            ));
        }
        Ok(saved)
    }
}

#[cfg(test)]
mod tests {
    use std::{
        fs,
        time::{Duration, SystemTime},
    };

    use super::*;

    #[tokio::test]
    async fn without_records_a_name_belongs_to_the_machine_with_its_newest_backup() {
        let root = tempfile::tempdir().unwrap();
        // The machine 2 is renamed, and 4 replaces 3.
        for (folder, group, second) in
            [("a+old", 2, 10), ("a+new", 2, 30), ("main", 3, 10), ("main", 4, 30), ("x y", 5, 10)]
        {
            let taken = SystemTime::UNIX_EPOCH + Duration::from_secs(second);
            let folder = root.path().join(folder);
            let kept = StoredBackup { taken_at: taken, origin: format!("0a1b2c3d.{group}"), index: second };
            fs::create_dir_all(&folder).unwrap();
            fs::write(folder.join(kept.name()), "").unwrap();
        }
        assert!(BackupFolder::open(&root.path().join("main")).await.unwrap().is_none());
        let folder = BackupFolder::open(root.path()).await.unwrap().unwrap();
        let unknown = folder.of_cluster(Some("ffffffff")).await;
        assert!(matches!(unknown, Err(Error::WhichCluster(_, all)) if all[0].cluster == "0a1b2c3d"));
        let written = folder.of_cluster(None).await.unwrap();
        let names = |time_us| {
            written.machines(time_us).iter().map(|one| format!("{} {}", one.name, one.group)).collect::<Vec<_>>()
        };
        assert_eq!([None, Some(20_000_000)].map(names), [["a/new 2", "main 4"], ["a/old 2", "main 3"]]);
    }
}
