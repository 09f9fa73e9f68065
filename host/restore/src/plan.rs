//! What a restore of a whole cluster begins with: its machines and its records, from a file or from scheduled backups.
//! All that can be checked without a cluster is checked here.

use std::path::{Path, PathBuf};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::Value;
use telegraft_directory::MAIN_NAME;
use telegraft_machine::SavedMachine;
use telegraft_ports::input;
use telegraft_proto::internal::{ClusterRecords, Tenure};

use crate::{
    contents::Contents,
    error::{Error, Warn, unusable},
    file::Backup,
    points::{ARCHIVE_LAG_US, MachineArchive, Point, format_time},
    replay::Replay,
    scheduled::{BackupFolder, LISTED_AT_ONCE},
    timeline::Timeline,
};

/// Number of replicas of a restored machine, unless the backup or the user names one. `main` gets more by itself.
pub const REPLICAS: u32 = 3;

/// What is chosen among scheduled backups.
#[derive(Clone, Debug, Default)]
pub struct Choice {
    /// The point; without one, the latest.
    pub at: Option<Point>,
    /// The cluster or machine, if several have written to the place.
    pub origin: Option<String>,
    /// Whether to do without the machines whose backups do not lead to the point.
    pub partial: bool,
    /// For a restore that is continued: an origin of the running cluster, and its newest group before the restore.
    pub continued: Option<(String, u64)>,
}

impl Choice {
    /// Whether the user has chosen anything.
    pub fn is_given(&self) -> bool {
        self.at.is_some() || self.origin.is_some() || self.partial
    }
}

/// Where the state of one machine comes from.
pub enum Source {
    /// The plan's file, with its log there up to the planned index.
    File(SavedMachine),
    /// A scheduled backup and the archived log.
    Archive(Replay),
}

/// A machine that can be restored.
pub struct PlannedMachine {
    /// Its name.
    pub name: String,
    /// Its group in the cluster that is restored.
    pub group: u64,
    /// Its number of replicas.
    pub replicas: u32,
    /// The newest index that it is known to have had. Its new log continues after that.
    pub index: u64,
    /// Where its state comes from.
    pub source: Source,
    /// Its origin; empty if that is unknown.
    pub origin: String,
    /// What it knows of its calls to and from other machines, once the plan is [aligned](crate::alignment::align).
    pub timeline: Timeline,
    /// The other names by which it has applied calls that are still pending.
    pub former_names: Vec<String>,
}

impl PlannedMachine {
    fn new(name: String, group: u64, origin: String, replicas: u32, index: u64, source: Source) -> Self {
        let replicas = replicas_for(&name, replicas);
        let timeline = Timeline::default();
        let former_names = Vec::new();
        Self { name, group, replicas, index, source, origin, timeline, former_names }
    }
}

/// Where the backups of a cluster end. Times are in microseconds since the Unix epoch.
#[derive(Default)]
pub struct Horizon {
    /// The time of their end.
    pub time_us: u64,
    /// A time up to which no machine lacks anything.
    pub complete_us: u64,
    /// The newest group of which they know.
    pub last_group: u64,
    /// The earlier groups that have no backup.
    pub unsaved: Vec<u64>,
}

/// What is to be restored.
pub struct Plan {
    /// Where the backups are.
    pub place: PathBuf,
    /// The choice with which a later command selects the same backups again.
    pub repeat_choice: Choice,
    /// Whether it continues a restore that replaces machines from scheduled backups.
    pub is_continued: bool,
    /// The backup, unless the machines come from scheduled ones.
    pub file: Option<Backup>,
    /// The machines.
    pub machines: Vec<PlannedMachine>,
    /// The machines that existed, and cannot be restored.
    pub lost: Vec<(String, Error)>,
    /// The names of the machines outside the prefix.
    pub others: Vec<String>,
    /// The cluster's records, if the backup has them.
    pub records: Option<ClusterRecords>,
    /// Where the backups end.
    pub horizon: Horizon,
    /// What the planned machines disagree about, for programs.
    pub disagreements: Vec<Value>,
}

/// What is at a place from which a cluster is to be restored.
pub enum RestoreInput {
    /// The backup of a single machine.
    Machine(Box<Backup>),
    /// Several machines.
    Cluster(Box<Plan>),
}

/// The number of replicas that a restored machine gets, if it had `replicas` before. Pass 0 if that is unknown.
pub fn replicas_for(name: &str, replicas: u32) -> u32 {
    if name == MAIN_NAME || replicas == 0 { REPLICAS } else { replicas }
}

/// The origin of a machine in a cluster's backup; empty if that is unknown. For older backups it follows from their
/// records.
pub fn origin_in(saved: &SavedMachine, records: Option<&ClusterRecords>) -> String {
    match records.and_then(|records| records.cluster_id.get(..8)) {
        Some(cluster) if saved.origin.is_empty() => format!("{cluster}.{}", saved.group),
        _ => saved.origin.clone(),
    }
}

impl Plan {
    /// Reads a backup or scheduled backups. Plans the machines whose names begin with `prefix`.
    ///
    /// # Errors
    ///
    /// If the place has no usable backup, or the choice cannot be restored.
    pub async fn find(place: &Path, choice: &Choice, prefix: &str, warn: Warn) -> Result<RestoreInput, Error> {
        if let Some(Point::Index(_)) = choice.at {
            return Err(Error::usage("each machine has its own indexes: give --at a time in UTC, or `latest`"));
        }
        // A name in a bucket does not tell whether it is that of a file. Credentials for a file may allow no listing.
        let is_url = place.to_string_lossy().contains("://");
        let is_folder = place.is_dir() || (is_url && choice.is_given());
        let folder = if is_folder || is_url { BackupFolder::open(place).await } else { Ok(None) };
        match folder {
            Ok(Some(folder)) => {
                Ok(RestoreInput::Cluster(Box::new(Self::from_scheduled_backups(&folder, choice, prefix, warn).await?)))
            }
            Err(why) if is_folder => Err(unusable(&why)),
            Ok(None) if is_folder => Err(Error::NoCluster(place.to_owned())),
            _ if choice.is_given() => Err(Error::usage(format!(
                "{} is no folder: --at, --origin and --partial choose among scheduled backups",
                input::name(place)
            ))),
            _ => Self::from_file(Backup::open(place, /* verify */ true).await?, prefix, warn).await,
        }
    }

    /// Plans the restore of the machines whose names begin with `prefix` from a cluster's backup file, and fails if
    /// there is none. A backup of a single machine needs no plan, and is returned as it is. Warns if the backup is old.
    async fn from_file(backup: Backup, prefix: &str, warn: Warn) -> Result<RestoreInput, Error> {
        backup.warn_if_old(warn);
        let Contents::Cluster(info) = &backup.contents else { return Ok(RestoreInput::Machine(Box::new(backup))) };
        let place = backup.file.clone();
        let records = backup.records().await?;
        let planned = |saved: &SavedMachine| {
            let origin = origin_in(saved, records.as_ref());
            let source = Source::File(saved.clone());
            PlannedMachine::new(saved.name.clone(), saved.group, origin, saved.replicas, saved.index, source)
        };
        let groups =
            info.machines.iter().map(|saved| saved.group).chain(records.as_ref().map(|records| records.last_group));
        let time_us = info.time_us;
        let last_group = groups.max().unwrap_or(0);
        let complete_us = if info.has_one_moment { u64::MAX } else { time_us };
        let horizon = Horizon { time_us, complete_us, last_group, unsaved: Vec::new() };
        let (chosen, others): (Vec<_>, Vec<_>) = info.machines.iter().partition(|saved| saved.name.starts_with(prefix));
        let machines = chosen.into_iter().map(planned).collect();
        let others = others.into_iter().map(|saved| saved.name.clone()).collect();
        let plan = Self {
            place,
            repeat_choice: Choice::default(),
            is_continued: false,
            file: Some(backup),
            machines,
            lost: Vec::new(),
            others,
            records,
            horizon,
            disagreements: Vec::new(),
        };
        Ok(RestoreInput::Cluster(Box::new(plan.require_machines(prefix)?)))
    }

    /// Plans the machines that existed at the chosen point, and whose names begin with `prefix`, from a cluster's
    /// scheduled backups.
    async fn from_scheduled_backups(
        folder: &BackupFolder,
        choice: &Choice,
        prefix: &str,
        warn: Warn,
    ) -> Result<Self, Error> {
        let backups = folder.of_cluster(choice.origin.as_deref()).await?;
        let point = choice.at.unwrap_or(Point::Latest);
        let time_us = if let Point::Time(time_us) = point { Some(time_us) } else { None };
        if !backups.knows_names(time_us) {
            warn(
                "no records say which machines existed then, so those that had been dropped come back too: check \
                 `telegraft machine list`",
            );
        }
        let mut existing = backups.machines(time_us);
        if let Some((_, last_group)) =
            choice.continued.as_ref().filter(|(origin, _)| origin.starts_with(backups.cluster))
        {
            // The restore is continued in the cluster that writes these backups, so they include the machines that the
            // restore has made so far. Each name is traced back to the machine that had it before.
            existing =
                existing.into_iter().filter_map(|tenure| backups.holder_up_to_group(tenure, *last_group)).collect();
        }
        let (tenures, others): (Vec<_>, Vec<_>) =
            existing.into_iter().partition(|tenure| tenure.name.starts_with(prefix));
        let others = others.into_iter().map(|tenure| tenure.name).collect();
        let listed = stream::iter(tenures)
            .map(async |tenure| backups.archives_of(tenure.group).await.map(|pasts| (tenure, pasts)));
        let listed: Vec<_> = listed.buffered(LISTED_AT_ONCE).try_collect().await.map_err(|why| unusable(&why))?;
        let newest_us = backups.newest_us(listed.iter().flat_map(|(_, pasts)| pasts).map(|(_, past)| past));
        if time_us.is_some_and(|time_us| time_us > newest_us) {
            return Err(Error::refused(format!(
                "the backups end at {}, and may lack writes before {point}. If the cluster runs, wait for `backups.log_interval`, \
                 and repeat this command. If it is lost, or had no later writes, use `--at latest`",
                format_time(newest_us)
            )));
        }
        let (unsaved, saved): (Vec<_>, Vec<_>) = listed.into_iter().partition(|(_, pasts)| pasts.is_empty());
        let planned = stream::iter(saved)
            .map(async |(tenure, pasts)| (tenure.name.clone(), plan_machine(tenure, pasts, point).await));
        let mut machines = Vec::new();
        let mut lost = Vec::new();
        for (name, planned) in planned.buffered(LISTED_AT_ONCE).collect::<Vec<_>>().await {
            match planned {
                Ok(planned) => machines.push(planned),
                Err(failure) => lost.push((name, failure)),
            }
        }
        if !lost.is_empty() && !choice.partial {
            return Err(Error::Unreachable(lost));
        }
        let end_us = time_us.unwrap_or(newest_us);
        let groups = unsaved.iter().map(|(tenure, _)| tenure.group).collect();
        let complete_us = end_us.saturating_sub(ARCHIVE_LAG_US);
        let horizon =
            Horizon { time_us: end_us, complete_us, last_group: backups.last_group(time_us), unsaved: groups };
        let no_backup = || Error::refused("it has no backup: it may have been created just before the backups ended");
        lost.extend(unsaved.into_iter().map(|(tenure, _)| (tenure.name, no_backup())));
        let records = backups.records_at(point, warn).await.map_err(|why| unusable(&why))?;
        // The choice for a repetition names the cluster, because the new cluster may write to this place too.
        let origin = Some(backups.cluster.to_owned());
        let again = Choice { at: time_us.map(Point::Time), origin, partial: choice.partial, continued: None };
        let place = folder.name.clone();
        let disagreements = Vec::new();
        let is_continued = choice.continued.is_some();
        Self {
            place,
            repeat_choice: again,
            is_continued,
            file: None,
            machines,
            lost,
            others,
            records,
            horizon,
            disagreements,
        }
        .require_machines(prefix)
    }

    /// Returns the plan unchanged, or fails with advice if it would restore no machine. `prefix` is only for the
    /// message, and is empty if all machines were asked for.
    fn require_machines(self, prefix: &str) -> Result<Self, Error> {
        if self.machines.is_empty() {
            let which = if prefix.is_empty() { String::new() } else { format!(" of {prefix}*") };
            let place = input::name(&self.place);
            let advice = match self.file {
                Some(_) => ": `telegraft backup inspect` lists its machines",
                None => {
                    " that can be restored as of that point: `telegraft backup list` shows the machines, and their times in UTC"
                }
            };
            return Err(Error::refused(format!("{place} has no machine{which}{advice}")));
        }
        Ok(self)
    }

    /// The names of all machines that the cluster had, whether or not they are planned.
    pub fn all_names(&self) -> impl Iterator<Item = &str> {
        let planned = self.machines.iter().map(|one| &one.name);
        let lost = self.lost.iter().map(|(name, _)| name);
        planned.chain(lost).chain(&self.others).map(String::as_str)
    }
}

/// Plans the restore of one machine to `point`. `pasts` has its files under each name that it has had, those that lead
/// furthest first.
async fn plan_machine(
    tenure: Tenure,
    pasts: Vec<(&str, MachineArchive)>,
    point: Point,
) -> Result<PlannedMachine, Error> {
    let index = pasts.iter().map(|(_, past)| past.newest_index()).max().unwrap_or(0);
    let mut found = Err(Error::refused("it has no backup"));
    for (name, past) in pasts {
        // Files that end before the point are not incomplete for that reason: most machines have had no write since
        // some time before it.
        let point = if past.ends_before(point).await { Point::Latest } else { point };
        found = Replay::from_archive(past, point).await;
        // After the files under the machine's name at the point, no others are tried. They end earlier, and would hide
        // a gap in these.
        if found.is_ok() || name == tenure.name {
            break;
        }
    }
    let Tenure { name, group, replicas, .. } = tenure;
    let replay = found?;
    Ok(PlannedMachine::new(name, group, replay.origin().to_owned(), replicas, index, Source::Archive(replay)))
}
