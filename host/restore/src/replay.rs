//! Computes a state to restore on this computer, from a backup and the log after it.
//!
//! A replay tries every way to its point before it gives up: an older backup in place of one that cannot be used, and
//! each other copy of the entries in a segment that cannot be used.

use std::{cmp::Reverse, collections::BTreeSet, fs, io, path::Path};

use anyhow::{Context as _, anyhow, ensure};
use telegraft_machine::{BadBackup, SavedMachine, Segment, inspect_backup, origin_id, read_backup};
use telegraft_object_store::{
    Content,
    bundles::{ArchivedLog, BundleCache, SegmentCopy},
    names::{StoredBackup, last_reachable_index},
    shared::open_backup,
};
use telegraft_ports::{Digest, chain};
use telegraft_raft::Index;
use telegraft_wasm::Compiler;
use tokio::task::spawn_blocking;

use crate::{
    error::Error,
    file::Backup,
    points::{ARCHIVE_LAG_US, MachineArchive, Point, unix_micros, unusable_backup},
    roll_forward::RollForward,
    segments::read_segment,
};

/// What a replay tells its caller.
pub enum Progress {
    /// It begins to do this.
    Stage(&'static str),
    /// It has applied this number of entries.
    Applied(u64),
    /// The user should know this.
    Warning(String),
}

/// The files from which a point is restored.
#[derive(Clone)]
pub struct Replay {
    past: MachineArchive,
    point: Point,
    backup: StoredBackup,
    /// No later entry is needed.
    through: Index,
    /// The id of the machine's origin, if the replay is to follow its calls.
    followed: Option<u64>,
    /// The names of the copies of segments that could not be used.
    unusable_copies: BTreeSet<String>,
}

/// Whether `--origin` names this origin of a machine, or its cluster.
fn matches_origin(given: &str, origin: &str) -> bool {
    origin == given || origin.split_once('.').is_some_and(|(cluster, _)| cluster == given)
}

impl Replay {
    /// Finds the files that lead to a point, in the folder of a machine's backups.
    ///
    /// # Errors
    ///
    /// If there are none, or the machine is not clear. Says what can be restored.
    pub async fn plan(folder: &Path, origin: Option<&str>, point: Point) -> Result<Self, Error> {
        let mut all = MachineArchive::all_in(folder).await.map_err(|why| Error::usage(format!("{why:#}")))?;
        // Each origin has indexes of its own, and the newest one may be the empty machine of a new cluster.
        let matching: Vec<_> =
            (0..all.len()).filter(|one| origin.is_none_or(|given| matches_origin(given, &all[*one].origin))).collect();
        let [only] = matching[..] else {
            let mut message = format!("choose among the machines with backups in {}, by --origin:", folder.display());
            for past in &all {
                message += &past.describe().await;
            }
            return Err(Error::usage(message));
        };
        Self::from_archive(all.swap_remove(only), point).await
    }

    /// Finds the files that lead to a point, among those of one origin.
    ///
    /// # Errors
    ///
    /// If there are none. Says what can be restored.
    pub async fn from_archive(past: MachineArchive, point: Point) -> Result<Self, Error> {
        match past.path_to(point).await {
            Ok((backup, through)) => {
                Ok(Self { past, point, backup, through, followed: None, unusable_copies: BTreeSet::new() })
            }
            Err(why) => Err(restore_refused(&past, point, &why).await),
        }
    }

    /// The newest index that the machine is known to have had.
    pub fn newest_index(&self) -> Index {
        self.past.newest_index()
    }

    /// The number of entries that it applies at most.
    pub fn entries(&self) -> u64 {
        self.through - self.backup.index
    }

    /// The machine's origin.
    pub fn origin(&self) -> &str {
        &self.past.origin
    }

    /// A copy of this replay that also [follows the calls](RollForward::follow_calls) between machines.
    pub fn with_call_tracking(&self) -> Self {
        Self { followed: Some(origin_id(self.origin())), ..self.clone() }
    }

    /// Lets the replay end at the earlier entry `index`, and begin with the newest backup up to there. The newest is
    /// the safest, because hosts remove the oldest backups first.
    pub fn end_at(&mut self, index: Index) {
        self.point = Point::Index(index);
        self.through = index;
        if let Some(newer) =
            self.past.backups.iter().rfind(|kept| (self.backup.index + 1..=index).contains(&kept.index))
        {
            self.backup = newer.clone();
        }
    }

    /// Lets the replay begin up to `steps` backups earlier, among those from which the archived log leads to its end.
    /// Returns false if there is no such backup.
    pub fn begin_earlier(&mut self, steps: usize) -> bool {
        let leads_here = |kept: &&StoredBackup| {
            kept.index < self.backup.index && last_reachable_index(&self.past.segments, kept.index) >= self.through
        };
        let Some(earlier) = self.past.backups.iter().rev().filter(leads_here).take(steps).last() else { return false };
        self.backup = earlier.clone();
        true
    }

    /// For a backup that is newer than the end of the archived log before it: lets the replay begin with the previous
    /// backup, and end where that log ends. Returns false, and changes nothing, if there is no such gap, or if this
    /// would leave out more than [`ARCHIVE_LAG_US`] of time.
    pub fn end_before_backup(&mut self) -> bool {
        let Some(earlier) = self.past.backups.iter().rev().find(|kept| kept.index < self.backup.index).cloned() else {
            return false;
        };
        let end = last_reachable_index(&self.past.segments, earlier.index);
        let times = self.past.segments.iter().filter(|segment| segment.last == end).map(|segment| segment.time_us);
        let end_us = times.fold(unix_micros(earlier.taken_at), u64::max);
        let is_near =
            end < self.backup.index && end_us.saturating_add(ARCHIVE_LAG_US) >= unix_micros(self.backup.taken_at);
        if is_near {
            self.backup = earlier;
            self.end_at(end);
        }
        is_near
    }

    /// Keeps it from ever beginning with the backup of the `other` one.
    #[must_use]
    pub fn without_backup_of(mut self, other: &Self) -> Self {
        self.past.backups.retain(|kept| kept.index != other.backup.index);
        self
    }

    /// The backup with which it begins.
    ///
    /// # Errors
    ///
    /// If it cannot be opened.
    pub async fn open_first_backup(&self) -> anyhow::Result<Content> {
        open_backup(&self.past.location, &self.backup.name()).await
    }

    /// Whether the entries after that backup show calls between machines; `None` if there are no such entries.
    ///
    /// # Errors
    ///
    /// If a segment cannot be used.
    pub async fn log_exchanges_calls(&self) -> anyhow::Result<Option<bool>> {
        let mut files = self.clone();
        let mut index = self.backup.index;
        while index < self.through {
            let segment = files.segment_after(index, None).await?;
            if segment.exchanges_calls() {
                return Ok(Some(true));
            }
            index = *segment.indexes().end();
        }
        Ok((index > self.backup.index).then_some(false))
    }

    /// The backup with which the replay begins, if it is already at the index `newest`, so that it can be restored as
    /// it is. Otherwise `None`.
    ///
    /// # Errors
    ///
    /// If it cannot be read.
    pub async fn backup_alone(&self, newest: Index) -> Result<Option<Content>, Error> {
        if self.backup.index < newest {
            return Ok(None);
        }
        self.open_first_backup().await.map(Some).map_err(|why| Error::refused(chain(&*why)))
    }

    /// Whether another backup could take the place of the one with which the replay begins.
    pub fn has_other_backup(&self) -> bool {
        self.other_backup().is_some()
    }

    /// The newest other backup from which the archived log leads through that of the replay.
    fn other_backup(&self) -> Option<&StoredBackup> {
        self.past.backups.iter().rev().find(|kept| {
            kept.index <= self.backup.index
                && kept.name() != self.backup.name()
                && last_reachable_index(&self.past.segments, kept.index) >= self.through
        })
    }

    /// Whether the backup with which the replay begins cannot be used, although [another one](Self::has_other_backup)
    /// might. Reads all of it.
    pub async fn needs_other_backup(&self) -> bool {
        let read = async {
            self.open_first_backup().await?.read_blocking(|backup| read_backup(backup, None)).await??;
            anyhow::Ok(())
        };
        self.has_other_backup() && read.await.is_err()
    }

    /// Computes the state in `folder`, which must be empty. Warns of the files that it cannot use, and of results that
    /// no recorded digest confirms, of entries that another engine applied.
    ///
    /// # Errors
    ///
    /// If a file cannot be used, or an entry cannot be applied. Says what can be restored.
    pub async fn run(
        mut self,
        compiler: Compiler,
        folder: &Path,
        report: impl Fn(Progress) + Clone + Send + 'static,
    ) -> Result<RollForward, Error> {
        let state = Box::pin(self.apply_all(compiler, folder, report)).await;
        match state {
            Ok(state) => Ok(state),
            Err(why) => Err(restore_refused(&self.past, self.point, &why).await),
        }
    }

    /// Does the work of [`Self::run`]: unpacks the backup, applies the segments, and has doubtful results confirmed.
    async fn apply_all(
        &mut self,
        compiler: Compiler,
        folder: &Path,
        report: impl Fn(Progress) + Clone + Send + 'static,
    ) -> anyhow::Result<RollForward> {
        if self.point == Point::Latest {
            for why in &self.past.log.damage {
                report(Progress::Warning(format!("{why}, so the newest archived entries may be missing")));
            }
        }
        report(Progress::Stage("reading the backup"));
        let mut state = self.unpack_usable_backup(compiler, folder, report.clone()).await?;
        let from = self.backup.index;
        if let Some(origin) = self.followed {
            state.follow_calls(origin)?;
        }
        report(Progress::Stage("replaying"));
        while state.index() < self.through {
            let segment = self.segment_after(state.index(), state.last_command_digest()).await?;
            if let Point::Time(time_us) = self.point
                && let Some(later) = segment.first_after(time_us)
            {
                self.through = later - 1;
            }
            let through = self.through;
            let report = report.clone();
            let apply = move || state.apply(&segment, through, &|index| report(Progress::Applied(index - from)));
            state = spawn_blocking(apply).await?.map_err(|stopped| stopped.why)?;
        }
        // A replay that follows the calls is only made for its timeline, so its results need no confirmation.
        if self.followed.is_some() {
            return Ok(state);
        }
        let Some(last) = state.in_doubt_through() else { return Ok(state) };
        report(Progress::Stage("comparing with the recorded results"));
        let ahead = tempfile::tempdir_in(folder).context("cannot make a folder for a copy of the state")?;
        let to = ahead.path().to_owned();
        let (copy, state) = spawn_blocking(move || (state.copy_to(&to), state)).await?;
        if !self.is_confirmed_later(copy?, last).await?
            && let Some(warning) = state.unconfirmed_warning()
        {
            report(Progress::Warning(warning));
        }
        Ok(state)
    }

    /// Unpacks the replay's backup, or else the newest older one that can be used and leads to the point.
    async fn unpack_usable_backup(
        &mut self,
        compiler: Compiler,
        folder: &Path,
        report: impl Fn(Progress),
    ) -> anyhow::Result<RollForward> {
        loop {
            let error = match self.unpack_backup(compiler.clone(), folder).await {
                Ok(state) => return Ok(state),
                Err(error) => error,
            };
            // The refusal names what can still be restored, so it must not count this backup either.
            let unusable = self.backup.name();
            self.past.backups.retain(|kept| kept.name() != unusable);
            let Some(other) = self.other_backup().cloned() else { return Err(error) };
            report(Progress::Warning(format!("{error:#}. The replay begins with {} instead", other.name())));
            self.backup = other;
            let unpacked = folder.to_owned();
            spawn_blocking(move || empty_folder(&unpacked)).await?.context("cannot remove what was unpacked")?;
        }
    }

    /// Unpacks the replay's backup in `folder`, and opens it.
    async fn unpack_backup(&self, compiler: Compiler, folder: &Path) -> anyhow::Result<RollForward> {
        let to = folder.to_owned();
        let unpacked = folder.to_owned();
        let content = self.open_first_backup().await?;
        let info = content.read_blocking(move |backup| read_backup(backup, Some((&to, 0)))).await?;
        let info = info.map_err(|bad| unusable_backup(&self.backup, bad))?;
        let state = spawn_blocking(move || RollForward::open(&compiler, &unpacked, info)).await??;
        if state.index() != self.backup.index {
            let bad = BadBackup::Damaged("it has another index than its name says".to_owned());
            return Err(unusable_backup(&self.backup, bad));
        }
        Ok(state)
    }

    /// Replays beyond the point, on a copy, until a recorded digest confirms the entries up to `last`. Returns
    /// false if the usable files end before, and an error if the results differ.
    async fn is_confirmed_later(&mut self, mut copy: RollForward, last: Index) -> anyhow::Result<bool> {
        let next = self.past.backups.iter().find(|kept| kept.index >= copy.index()).cloned();
        let through = next.as_ref().map_or(Index::MAX, |kept| kept.index);
        while copy.index() < through {
            let Ok(segment) = self.segment_after(copy.index(), copy.last_command_digest()).await else { break };
            copy = match spawn_blocking(move || copy.apply(&segment, through, &|_| {})).await? {
                Ok(copy) if copy.confirmed() >= last => return Ok(true),
                Ok(copy) => copy,
                Err(stopped) if stopped.confirmed >= last => return Ok(true),
                Err(stopped) if stopped.differs => return Err(stopped.why.into()),
                Err(_) => return Ok(false),
            };
        }
        if let Some(next) = next.filter(|next| next.index == copy.index())
            && let Ok(backup) = open_backup(&self.past.location, &next.name()).await
            && let Ok(info) = backup.read_blocking(inspect_backup).await?
            && copy.compare_with(&info).map_err(|stopped| stopped.why)?
        {
            return Ok(true);
        }
        copy.check_records().map_err(|stopped| stopped.why)?;
        Ok(false)
    }

    /// Reads a segment that has the entry after `index`. `previous` is the digest of the command at `index`.
    ///
    /// If no listed copy can be used, lists the archive again: hosts replace the parts of bundles by segments.
    async fn segment_after(&mut self, index: Index, previous: Option<Digest>) -> anyhow::Result<Segment> {
        let error = match self.listed_segment_after(index, previous).await {
            Ok(segment) => return Ok(segment),
            Err(error) => error,
        };
        let Ok(log) = ArchivedLog::list(&self.past.location, &self.past.origin, &BundleCache::default()).await else {
            return Err(error);
        };
        self.past.log = log;
        self.listed_segment_after(index, previous).await.or(Err(error))
    }

    /// Tries each listed copy of the entry after `index`, the longest first. One that continues another log is returned
    /// only if there is no other, and the replay then refuses it.
    async fn listed_segment_after(&mut self, index: Index, previous: Option<Digest>) -> anyhow::Result<Segment> {
        let wanted = index + 1;
        let log = self.past.log.clone();
        let has_entry = |copy: &&SegmentCopy| (copy.segment().first..=copy.segment().last).contains(&wanted);
        let mut copies: Vec<&SegmentCopy> = log.copies.iter().filter(has_entry).collect();
        copies.retain(|copy| !self.unusable_copies.contains(&copy.name()));
        copies.sort_by_key(|copy| Reverse(copy.segment().last));
        let mut found = Err(anyhow!("no usable segment has entry {wanted}"));
        for copy in copies {
            match read_segment(&self.past.location, &self.past.origin, &log, copy).await {
                Ok(segment) if previous.zip(segment.digest_at(index)).is_none_or(|(own, other)| own == other) => {
                    return Ok(segment);
                }
                Ok(foreign) => found = Ok(foreign),
                Err(error) => {
                    self.forget_copy(copy);
                    found = found.or(Err(error.context(format!("the segment {} cannot be used", copy.name()))));
                }
            }
        }
        found
    }

    /// Leaves a copy out of further attempts, and out of the ranges that an error offers.
    fn forget_copy(&mut self, copy: &SegmentCopy) {
        self.unusable_copies.insert(copy.name());
        if let Ok(at) = self.past.segments.binary_search(&copy.segment()) {
            self.past.segments.remove(at);
        }
    }
}

/// Removes everything in a folder.
fn empty_folder(folder: &Path) -> io::Result<()> {
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() { fs::remove_dir_all(entry.path())? } else { fs::remove_file(entry.path())? }
    }
    Ok(())
}

/// The error of a point that cannot be restored. It lists the ranges that can be.
async fn restore_refused(past: &MachineArchive, point: Point, why: &anyhow::Error) -> Error {
    let ranges = past.describe().await;
    Error::refused(format!("the state at {point} cannot be restored, and nothing was changed: {why:#}{ranges}"))
}

/// Computes the state of a machine in a cluster's backup after the entry `through`, or at the end of its log there.
/// `folder` must be empty. With `follows`, the replay [follows the calls](RollForward::follow_calls).
///
/// # Errors
///
/// If the file cannot be used, or an entry cannot be applied or differs from its record.
pub async fn replay_from_file(
    file: &Backup,
    saved: &SavedMachine,
    through: Index,
    compiler: Compiler,
    folder: &Path,
    follows: bool,
) -> anyhow::Result<RollForward> {
    let to = folder.to_owned();
    let unpacked = folder.to_owned();
    let info = file.content_of(Some(saved)).read_blocking(move |backup| read_backup(backup, Some((&to, 0)))).await??;
    let mut state = spawn_blocking(move || RollForward::open(&compiler, &unpacked, info)).await??;
    if follows {
        state.follow_calls(origin_id(&saved.origin))?;
    }
    for content in file.logs_of(saved) {
        if state.index() < through {
            let origin = saved.origin.clone();
            let segment = content.read_blocking(move |file| Segment::read(file, &origin)).await??;
            ensure!(segment.indexes().contains(&(state.index() + 1)), "the log in the backup has a gap");
            state = spawn_blocking(move || state.apply(&segment, through, &|_| {}))
                .await?
                .map_err(|stopped| stopped.why)?;
        }
    }
    // A replay that follows the calls is only made for its timeline, and may go beyond the point that is restored.
    if !follows {
        state.check_records().map_err(|stopped| stopped.why)?;
    }
    Ok(state)
}
