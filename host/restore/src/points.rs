//! Points in a machine's past, and which of them its backups and its archived log can restore.

use std::{
    collections::BTreeMap,
    fmt,
    path::{Path, PathBuf},
    str::FromStr,
    time::{Duration, SystemTime},
};

use anyhow::{Context as _, anyhow, bail, ensure};
use serde_json::{Value, json};
use telegraft_machine::{BadBackup, inspect_backup};
use telegraft_object_store::{
    Location,
    bundles::{ArchivedLog, BundleCache},
    names::{SegmentFile, StoredBackup, last_reachable_index, machine_of_location},
    shared::open_backup,
};
use telegraft_raft::Index;

/// The last time that can be printed, at the end of the year 9999, in microseconds since the Unix epoch.
const TIME_US_MAX: u64 = 253_402_300_799_999_999;

/// How far the archive of a machine is taken to be behind at most, where its state does not tell, in microseconds.
pub const ARCHIVE_LAG_US: u64 = 600_000_000;

/// The state that a user asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Point {
    /// After this entry.
    Index(Index),
    /// Before the first entry with a later time, in microseconds since the Unix epoch.
    Time(u64),
    /// After the newest entry in a backup or a segment.
    Latest,
}

impl FromStr for Point {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let time = || {
            let since = humantime::parse_rfc3339(text).ok()?.duration_since(SystemTime::UNIX_EPOCH).ok()?;
            u64::try_from(since.as_micros()).ok().map(Self::Time)
        };
        // Other commands print indexes in groups of digits.
        let point = text.replace(',', "").parse().ok().map(Self::Index).or_else(time);
        point
            .or((text == "latest").then_some(Self::Latest))
            .ok_or("write a log index (4711), a time in UTC (2026-01-31T14:05:00Z), or `latest`")
    }
}

impl fmt::Display for Point {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Index(index) => write!(f, "index {index}"),
            Self::Time(time_us) => f.write_str(&format_time(*time_us)),
            Self::Latest => f.write_str("the newest archived entry"),
        }
    }
}

/// A time in microseconds since the Unix epoch.
pub fn unix_micros(at: SystemTime) -> u64 {
    at.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| u64::try_from(since.as_micros()).unwrap_or(u64::MAX))
}

/// A time as `--at` accepts it.
pub fn format_time(time_us: u64) -> String {
    let time = SystemTime::UNIX_EPOCH + Duration::from_micros(time_us.min(TIME_US_MAX));
    humantime::format_rfc3339_micros(time).to_string()
}

/// An index, and the machine's time there.
#[derive(Clone, Copy, Debug)]
pub struct LogPosition {
    /// The index.
    pub index: Index,
    /// Microseconds since the Unix epoch; 0 before the machine's first command.
    pub time_us: u64,
}

impl LogPosition {
    /// The moment for programs.
    pub fn json(self) -> Value {
        json!({ "index": self.index, "time": format_time(self.time_us) })
    }
}

impl fmt::Display for LogPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.time_us {
            0 => write!(f, "index {} (empty)", self.index),
            time_us => write!(f, "index {} ({})", self.index, format_time(time_us)),
        }
    }
}

/// The folder of a machine within a place that has those of all machines; otherwise the place itself.
pub async fn folder_of(place: &Path, machine: &str) -> PathBuf {
    let inner = match Location::open(place) {
        // Whoever lists the place next reports the error.
        Ok(location) if !machine.is_empty() => location.list_children().await.unwrap_or_default(),
        _ => Vec::new(),
    };
    inner
        .iter()
        .find(|name| machine_of_location(name) == machine)
        .map_or_else(|| place.to_owned(), |name| place.join(name))
}

/// The backups and segments of one origin.
#[derive(Clone)]
pub struct MachineArchive {
    /// The location of the backups.
    pub location: Location,
    /// The machine that they come from.
    pub origin: String,
    /// The places that have its entries.
    pub log: ArchivedLog,
    /// The entries in each of those places, sorted. A replay takes out those that it cannot use.
    pub segments: Vec<SegmentFile>,
    /// The backups, by index.
    pub backups: Vec<StoredBackup>,
}

impl MachineArchive {
    /// Lists the files in the folder of a machine's backups, by origin.
    ///
    /// # Errors
    ///
    /// If they cannot be listed, or there is no backup.
    pub async fn all_in(folder: &Path) -> anyhow::Result<Vec<Self>> {
        const ADVICE: &str = "name the folder of one machine in `backups.folder`, such as /mnt/backups/telegraft/main. `restore` takes \
                              the whole folder with --all, or with --machine and a name that `telegraft backup list` shows";
        let location = Location::open(folder).context("the place of the backups")?;
        ensure!(!folder.is_file(), "{} is a file: {ADVICE}", folder.display());
        let mut origins = BTreeMap::<String, Vec<StoredBackup>>::new();
        for kept in location.list().await?.iter().filter_map(|file| StoredBackup::from_name(&file.name)) {
            origins.entry(kept.origin.clone()).or_default().push(kept);
        }
        ensure!(!origins.is_empty(), "{} has no backups that a host has written: {ADVICE}", folder.display());
        let bundles = BundleCache::default();
        let mut all = Vec::new();
        for (origin, backups) in origins {
            all.push(Self::with_log(location.clone(), origin, backups, &bundles).await?);
        }
        Ok(all)
    }

    /// Lists the archived log that belongs to these backups of one origin.
    ///
    /// # Errors
    ///
    /// If it cannot be listed.
    pub async fn with_log(
        location: Location,
        origin: String,
        mut backups: Vec<StoredBackup>,
        bundles: &BundleCache,
    ) -> anyhow::Result<Self> {
        backups.sort_by_key(|kept| kept.index);
        let log = ArchivedLog::list(&location, &origin, bundles).await?;
        Ok(Self { location, origin, segments: log.segments(), log, backups })
    }

    /// The newest entry in any of the files.
    pub fn newest_index(&self) -> Index {
        let backups = self.backups.iter().map(|kept| kept.index);
        backups.chain(self.segments.iter().map(|segment| segment.last)).max().unwrap_or(0)
    }

    /// Finds how to reach a point. Returns the newest readable backup before the point, and the index up to which
    /// segments must be read. For a time, that is the end of the segment in which the time passes, and the replay finds
    /// the exact entry.
    ///
    /// # Errors
    ///
    /// If the files do not lead to the point.
    pub async fn path_to(&self, point: Point) -> anyhow::Result<(StoredBackup, Index)> {
        // The bounds of the point. The one that it does not give is the largest value.
        let (index, time_us) = match point {
            Point::Index(index) => (index, u64::MAX),
            Point::Latest => (self.newest_index(), u64::MAX),
            Point::Time(time_us) => {
                let later = self.segments.iter().find(|segment| segment.time_us > time_us);
                (later.map_or(Index::MAX, |segment| segment.last), time_us)
            }
        };
        // Why the best backup cannot be used. That is the cause if the older ones do not lead to the point.
        let mut first_error = None;
        for kept in self.backups.iter().rev().filter(|kept| kept.index <= index) {
            let (from, to) = match self.range_from(kept).await {
                Ok(range) => range,
                Err(error) => {
                    first_error.get_or_insert(error);
                    continue;
                }
            };
            if from.time_us > time_us {
                continue;
            }
            if to.index < index && to.time_us < time_us {
                if let Some(error) = first_error {
                    return Err(error);
                }
                ensure!(to.index == self.newest_index(), "the archived log lacks entry {}", to.index + 1);
                bail!(
                    "the archived log ends before it, and may lack writes. If the cluster runs, wait for \
                     `backups.log_interval`, and repeat this command. Only if the cluster is lost, or the machine had no \
                     later writes, use `--at {}`",
                    to.index
                );
            }
            return Ok((kept.clone(), index.min(to.index)));
        }
        Err(first_error.unwrap_or_else(|| anyhow!("it is before the oldest backup")))
    }

    /// Whether the point is a time, and the files have no entry after it.
    pub async fn ends_before(&self, point: Point) -> bool {
        let (Point::Time(time_us), Some(newest)) = (point, self.backups.last()) else { return false };
        if self.segments.iter().any(|segment| segment.time_us > time_us) {
            return false;
        }
        // If a segment has the backup's last entry, the backup has no later time, and need not be readable.
        self.segments.iter().any(|segment| segment.last >= newest.index)
            || self.range_from(newest).await.is_ok_and(|(_, to)| to.time_us <= time_us)
    }

    /// The first and the last state that can be restored from a backup.
    async fn range_from(&self, kept: &StoredBackup) -> anyhow::Result<(LogPosition, LogPosition)> {
        let info = open_backup(&self.location, &kept.name()).await?.read_blocking(inspect_backup).await?;
        let from = LogPosition { index: kept.index, time_us: info.map_err(|bad| unusable_backup(kept, bad))?.time_us };
        let index = last_reachable_index(&self.segments, from.index);
        let times = self.segments.iter().filter(|segment| segment.last <= index).map(|segment| segment.time_us);
        Ok((from, LogPosition { index, time_us: times.fold(from.time_us, u64::max) }))
    }

    /// The ranges of states that can be restored, the oldest first, and the errors of the files that were left out.
    pub async fn ranges(&self) -> (Vec<(LogPosition, LogPosition)>, Vec<String>) {
        let mut ranges = Vec::<(LogPosition, LogPosition)>::new();
        let mut errors = self.log.damage.clone();
        for kept in &self.backups {
            if ranges.last().is_none_or(|(_, to)| to.index < kept.index) {
                match self.range_from(kept).await {
                    Ok(range) => ranges.push(range),
                    Err(why) => errors.push(format!("{why:#}")),
                }
            }
        }
        (ranges, errors)
    }

    /// The ranges, as further lines of an error.
    pub async fn describe(&self) -> String {
        let origin = &self.origin;
        let (ranges, errors) = self.ranges().await;
        let ranges = ranges.iter().map(|(from, to)| format!("\n  origin {origin} has {from} to {to}"));
        ranges.chain(errors.iter().map(|why| format!("\n  origin {origin}: {why}"))).collect()
    }
}

/// The error for a backup that was not read.
pub(crate) fn unusable_backup(kept: &StoredBackup, bad: BadBackup) -> anyhow::Error {
    anyhow::Error::new(bad).context(format!("the backup {} cannot be used", kept.name()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_point_is_an_index_or_a_time_in_utc() {
        assert_eq!("4,711".parse(), Ok(Point::Index(4711)));
        assert_eq!("latest".parse(), Ok(Point::Latest));
        assert_eq!("1970-01-01T00:00:02.5Z".parse(), Ok(Point::Time(2_500_000)));
        assert_eq!(format_time(u64::MAX).parse(), Ok(Point::Time(TIME_US_MAX)));
        for wrong in ["", "-1", "2026-01-31", "2026-01-31T14:05:00", "2026-01-31T14:05:00+02:00"] {
            assert!(wrong.parse::<Point>().is_err(), "{wrong}");
        }
    }
}
