//! The names of the files that hosts write to `backups.folder`. They tell what can be restored.
//!
//! | name | what |
//! |---|---|
//! | `MACHINE/TAKEN-ORIGIN-INDEX.tar` | a backup, or its [recipe](crate::shared) |
//! | `MACHINE/chunks-ORIGIN/HASH.pack` | chunks that recipes name |
//! | `MACHINE/uses-ORIGIN-LAST-DIGEST` | says that a segment names this module, so that none has to be read to find that out |
//! | `MACHINE/log-ORIGIN/LAST-FIRST-TIME.segment` | a segment of the log. `LAST` has 20 digits, so that newer ones can be listed alone |
//! | `_cluster/CLUSTER-INDEX-TIME-SINCE.records` | the cluster's records |
//! | `_cluster/CLUSTER-DIGEST.wasm` | a module that records, recipes or segments name |
//! | `_cluster/CLUSTER.searched` | of hosts before 0.6.0: its time says when one has last searched for unused modules |
//! | `_cluster/writer-CLUSTER-HOST-TOKEN` | empty; shows other hosts that they share the location with that one |
//! | `_cluster/reading-RANDOM` | empty; a [restore is running](crate::RestoreLease) |
//! | `_checks/ORIGIN-MACHINE/TIME.json` | the [verdict](crate::verdict) of the last check |
//! | `MACHINE/ended-ORIGIN` | empty; its time says since when the machine is gone. Only with `backups.expire_after` |
//! | `_branch-NUMBER/` | a location like this one, of a cluster that has found the files of a copy of itself here |
//! | `_cluster/shared-files`, `_cluster/whole-files` | what `backups.whole_files = "auto"` means here. The first one wins |

use std::time::SystemTime;

use telegraft_ports::Digest;
use telegraft_raft::Index;

use super::{ListedFile, Location};

/// Maximum index in a name. Machines keep indexes as signed numbers, and must be able to continue.
const INDEX_MAX: Index = 1 << 62;

/// The name of the location of the clusters' records. No machine's name begins like it.
pub const RECORDS_FOLDER: &str = "_cluster";

/// The beginning of the name of a branch, before its number.
const BRANCH_PREFIX: &str = "_branch-";

/// The name of a branch within the location that `backups.folder` names.
pub fn branch_name(number: u64) -> String {
    format!("{BRANCH_PREFIX}{number}")
}

/// Whether a location with this name is a branch.
pub fn is_branch(name: &str) -> bool {
    name.starts_with(BRANCH_PREFIX)
}

/// The location of a branch. The branch 0 is `root` itself.
pub fn branch_location(root: &Location, number: u64) -> Location {
    if number == 0 { root.clone() } else { root.within(&branch_name(number)) }
}

/// The names of the branches in a location, the oldest first.
///
/// # Errors
///
/// If they cannot be listed.
pub async fn branches(root: &Location) -> anyhow::Result<Vec<String>> {
    let names = root.list_children().await?;
    let mut numbers: Vec<u64> =
        names.iter().filter_map(|name| name.strip_prefix(BRANCH_PREFIX)?.parse().ok()).collect();
    numbers.sort_unstable();
    Ok(numbers.into_iter().map(branch_name).collect())
}

/// Whether a location within that of all machines may be a machine's.
pub fn is_machine_folder(name: &str) -> bool {
    !name.starts_with('_')
}

/// The location of a machine, within that of all.
pub fn machine_location(location: &Location, machine: &str) -> Location {
    location.within(&machine.replace('/', "+"))
}

/// The machine whose location has this name.
pub fn machine_of_location(location: &str) -> String {
    location.replace('+', "/")
}

/// The location of the clusters' records, within that of all machines.
pub fn records_location(location: &Location) -> Location {
    location.within(RECORDS_FOLDER)
}

/// The name of the file with a module of a cluster.
pub fn module_file(cluster: &str, digest: &str) -> String {
    format!("{cluster}-{digest}.wasm")
}

/// The module in the file with this name; `None` for other files, also for those of other clusters.
pub fn module_of_file(cluster: &str, name: &str) -> Option<Digest> {
    name.strip_prefix(cluster)?.strip_prefix('-')?.strip_suffix(".wasm")?.parse().ok()
}

/// The beginning of the cluster's id in an origin.
pub fn cluster_of_origin(origin: &str) -> &str {
    origin.split_once('.').map_or(origin, |(cluster, _)| cluster)
}

/// The end of the name of a pack.
pub const PACK_SUFFIX: &str = ".pack";

/// The location of the packs of one origin, within that of a machine.
pub fn packs_location(location: &Location, origin: &str) -> Location {
    location.within(&format!("chunks-{origin}"))
}

/// Records that a segment of the log names a module. It is stored as the name of a file.
#[derive(Clone, Debug)]
pub struct ModuleUse {
    /// See [`StoredBackup::origin`].
    pub origin: String,
    /// The segment's last entry.
    pub last: Index,
    /// The module.
    pub module: Digest,
}

impl ModuleUse {
    /// The name of its file.
    pub fn name(&self) -> String {
        format!("uses-{}-{}-{}", self.origin, self.last, self.module)
    }

    /// The use with this name; `None` for other files.
    pub fn from_name(name: &str) -> Option<Self> {
        let (origin, rest) = name.strip_prefix("uses-")?.split_once('-')?;
        let (last, module) = rest.split_once('-')?;
        Some(Self { origin: origin.to_owned(), last: last.parse().ok()?, module: module.parse().ok()? })
    }
}

/// A file of records that a host has written. Those of one cluster sort from the oldest to the newest.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RecordsFile {
    /// The beginning of the cluster's id, as in the origins of its machines.
    pub cluster: String,
    /// The index of the directory.
    pub index: Index,
    /// When it was written, in microseconds since the Unix epoch.
    pub time_us: u64,
    /// Since when the cluster has had its templates, settings, default limits, webhooks and projects; 0 in its first
    /// file.
    pub since_us: u64,
}

impl RecordsFile {
    /// The name of its file.
    pub fn name(&self) -> String {
        format!("{}-{:020}-{}-{}.records", self.cluster, self.index, self.time_us, self.since_us)
    }

    /// The file with this name; `None` for other files.
    pub fn from_name(name: &str) -> Option<Self> {
        let (cluster, numbers) = name.strip_suffix(".records")?.split_once('-')?;
        let cluster = cluster.to_owned();
        let mut numbers = numbers.split('-').map(|number| number.parse().ok());
        let file = Self { cluster, index: numbers.next()??, time_us: numbers.next()??, since_us: numbers.next()?? };
        (file.name() == name).then_some(file)
    }

    /// The files of one cluster, the oldest first.
    pub fn all_of_cluster(listed: &[ListedFile], cluster: &str) -> Vec<Self> {
        let all = listed.iter().filter_map(|file| Self::from_name(&file.name));
        let mut files: Vec<Self> = all.filter(|file| file.cluster == cluster).collect();
        files.sort_unstable();
        files
    }
}

/// The file by which a host shows that it writes to a location.
#[derive(Clone, Debug)]
pub struct TokenFile {
    /// The beginning of the cluster's id.
    pub cluster: String,
    /// The host's id.
    pub host: u64,
    /// The random number that the host announces to the others.
    pub token: u64,
}

impl TokenFile {
    /// The name of its file.
    pub fn name(&self) -> String {
        format!("writer-{}-{}-{:016x}", self.cluster, self.host, self.token)
    }

    /// The files of one cluster in the location of the records, and when each was written.
    ///
    /// # Errors
    ///
    /// If they cannot be listed.
    pub async fn all_of_cluster(place: &Location, cluster: &str) -> anyhow::Result<Vec<(Self, SystemTime)>> {
        let prefix = format!("writer-{cluster}-");
        let parse = |file: ListedFile| {
            let (host, token) = file.name.strip_prefix(&prefix)?.split_once('-')?;
            let token = u64::from_str_radix(token, 16).ok()?;
            Some((Self { cluster: cluster.to_owned(), host: host.parse().ok()?, token }, file.modified))
        };
        Ok(place.list_after(&prefix).await?.into_iter().filter_map(parse).collect())
    }
}

/// A backup that a host has written.
#[derive(Clone, Debug)]
pub struct StoredBackup {
    /// When it was begun.
    pub taken_at: SystemTime,
    /// Distinguishes the machine from earlier ones with its name, and from those of other clusters: the beginning of
    /// the cluster's id, and the group.
    pub origin: String,
    /// Its newest entry.
    pub index: Index,
}

impl StoredBackup {
    /// The name of its file.
    pub fn name(&self) -> String {
        // Not all file systems allow colons.
        let taken = humantime::format_rfc3339_seconds(self.taken_at).to_string().replace(':', "-");
        format!("{taken}-{}-{}.tar", self.origin, self.index)
    }

    /// The backup with this name; `None` for other files.
    pub fn from_name(name: &str) -> Option<Self> {
        let (rest, index) = name.strip_suffix(".tar")?.rsplit_once('-')?;
        let (taken, origin) = rest.rsplit_once('-')?;
        let (day, time) = taken.split_once('T')?;
        let taken = humantime::parse_rfc3339(&format!("{day}T{}", time.replace('-', ":"))).ok()?;
        let backup = Self { taken_at: taken, origin: origin.to_owned(), index: index.parse().ok()? };
        (backup.index <= INDEX_MAX && backup.name() == name).then_some(backup)
    }
}

/// A segment that a host has written. Those of several hosts may overlap.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SegmentFile {
    /// Its first entry.
    pub first: Index,
    /// Its last entry.
    pub last: Index,
    /// The newest time of its entries, in microseconds since the Unix epoch.
    pub time_us: u64,
}

impl SegmentFile {
    /// What the name of a segment with these entries and this newest time must say.
    pub fn new(indexes: std::ops::RangeInclusive<Index>, time_us: u64) -> Self {
        let (first, last) = indexes.into_inner();
        Self { first, last, time_us }
    }

    /// The name of its file.
    pub fn name(&self) -> String {
        format!("{:020}-{}-{}.segment", self.last, self.first, self.time_us)
    }

    /// The segment with this name; `None` for other files.
    pub fn from_name(name: &str) -> Option<Self> {
        let mut numbers = name.strip_suffix(".segment")?.split('-').map(|number| number.parse().ok());
        let segment = Self { last: numbers.next()??, first: numbers.next()??, time_us: numbers.next()?? };
        (segment.first <= segment.last && segment.last <= INDEX_MAX && segment.name() == name).then_some(segment)
    }
}

/// The last index that can be reached from the state at index `from` by replaying the sorted `segments` without a gap.
pub fn last_reachable_index(segments: &[SegmentFile], from: Index) -> Index {
    segments.iter().fold(from, |end, segment| if segment.first <= end + 1 { end.max(segment.last) } else { end })
}

/// The location of the segments of one origin, within that of a machine.
pub fn archive_location(location: &Location, origin: &str) -> Location {
    location.within(&format!("log-{origin}"))
}

/// The segments in an archive that have entries after this index, sorted.
///
/// # Errors
///
/// If they cannot be listed.
pub async fn segments_after(archive: &Location, index: Index) -> anyhow::Result<Vec<SegmentFile>> {
    let listed = archive.list_after(&format!("{:020}", index + 1)).await?;
    let mut segments: Vec<_> = listed.iter().filter_map(|file| SegmentFile::from_name(&file.name)).collect();
    segments.sort_unstable();
    Ok(segments)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segments_lead_across_overlaps_but_not_across_gaps() {
        let segments = [(3, 9), (4, 5), (8, 12), (13, 13), (15, 20)];
        let segments = segments.map(|(first, last)| SegmentFile { first, last, time_us: 1 });
        assert_eq!([1, 2, 10, 13, 14, 30].map(|from| last_reachable_index(&segments, from)), [1, 13, 13, 13, 20, 30]);
        assert_eq!(SegmentFile::from_name("00000000000000000009-3-1.segment"), Some(segments[0]));
        for other in ["9-3-1.segment", "00000000000000000002-3-1.segment", "18446744073709551615-3-1.segment"] {
            assert_eq!(SegmentFile::from_name(other), None);
        }
    }
}
