//! [`Checker`]: reads all backups and segments of a machine, and finds out which of them can be restored. Hosts do so
//! regularly, and `telegraft backup verify` on demand. It changes nothing in the location.
//!
//! A file that backups share is read once. A file that seems damaged is read a second time, because networks and caches
//! also deliver wrong bytes. A file that is removed during the check is no damage.

mod records;

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, Read},
    sync::Arc,
    time::Duration,
};

use prost::bytes::Bytes;
use telegraft_machine::{BadBackup, BadSegment, Segment, inspect_backup, read_backup};
use telegraft_object_store::{
    FailureKind, Location,
    names::{
        SegmentFile, StoredBackup, archive_location, cluster_of_origin, last_reachable_index, module_file,
        packs_location, records_location, segments_after,
    },
    shared::{BackupContent, Pack, Recipe},
    verdict::{RestorableState, Verdict},
};
use telegraft_ports::{Digest, chain};
use telegraft_raft::Index;
use tokio::task::spawn_blocking;

pub use self::records::check_records;
use crate::points::unix_micros;

/// Maximum size of a pack, a module, a segment or records: more than any of them has.
const FILE_BYTES_MAX: u64 = 1 << 30;
/// A smaller file counts as so many bytes, so that a limit on the bytes also limits the requests.
pub const REQUEST_BYTES: u64 = 64 << 10;

/// Is told the number of bytes that a check has just read. Returns for how long the check must pause.
pub type Pace = Arc<dyn Fn(u64) -> Duration + Send + Sync>;

/// Why a file cannot be used.
#[derive(Clone)]
enum Flaw {
    /// It is missing or changed, or needs such a file.
    Damaged(String),
    /// It is in a cold storage class, or needs such a file.
    Cold,
}

/// A file's content or meaning, or its flaw. The error is that of the location, and says nothing about the file.
type Examined<T> = anyhow::Result<Result<T, Flaw>>;

/// How a segment relates to other files.
struct SegmentLinks {
    /// The digest of the command before its first one, if its writer has known that.
    previous: Option<Digest>,
    /// The digest of its last command.
    last: Option<Digest>,
    modules: Vec<Digest>,
}

/// Entries that no segment has.
struct Gap {
    /// The last entry before them.
    after: Index,
    /// The first segment after them.
    before: SegmentFile,
}

/// The modules that a check has read.
#[derive(Default)]
pub struct ModuleFindings {
    /// The names of the files that were found sound. The caller may carry them over to the checks of other machines.
    pub sound: BTreeSet<String>,
    flawed: BTreeMap<Digest, Flaw>,
}

impl ModuleFindings {
    /// Begins with the names of the files that need not be read again.
    #[must_use]
    pub fn with_sound(sound: BTreeSet<String>) -> Self {
        Self { sound, flawed: BTreeMap::new() }
    }

    /// The modules whose files are missing, damaged or cold.
    pub fn unusable(&self) -> impl Iterator<Item = Digest> {
        self.flawed.keys().copied()
    }
}

/// What a check has found.
pub struct Findings {
    /// The verdict, without the machine's name and the time of the check.
    pub verdict: Verdict,
    /// The backups that were examined, sorted by index.
    pub backups: Vec<StoredBackup>,
    /// Number of the segments that were examined.
    pub segment_count: usize,
}

/// The check of one origin in a machine's location.
pub struct Checker<'a> {
    location: &'a Location,
    origin: &'a str,
    pace: Pace,
    modules: &'a mut ModuleFindings,
    /// The packs that have the content that their names say.
    sound_packs: BTreeSet<String>,
    /// The digest of the last command of each sound segment, by that command's index.
    segment_ends: BTreeMap<Index, Digest>,
    verdict: Verdict,
}

impl<'a> Checker<'a> {
    /// Prepares the check of the files of `origin` in the `location` of a machine.
    pub fn new(location: &'a Location, origin: &'a str, modules: &'a mut ModuleFindings, pace: Pace) -> Self {
        Self {
            location,
            origin,
            pace,
            modules,
            sound_packs: BTreeSet::new(),
            segment_ends: BTreeMap::new(),
            verdict: Verdict::default(),
        }
    }

    /// Reads everything.
    ///
    /// # Errors
    ///
    /// If the location fails in a way that says nothing about a file, or has a file of a later release.
    pub async fn run(mut self) -> anyhow::Result<Findings> {
        let backups = self.list_backups().await?;
        let mut newest_sound = None;
        for backup in &backups {
            match self.examine_backup(&backup.name()).await? {
                Ok(time_us) => {
                    // The machine had this state when the backup was begun, however old its newest entry is.
                    let until_us = time_us.max(unix_micros(backup.taken_at));
                    newest_sound = Some(RestorableState { index: backup.index, until_us });
                }
                Err(flaw) => self.note(backup.name(), flaw),
            }
        }
        let Some(oldest) = backups.first() else {
            return Ok(Findings { verdict: self.verdict, backups, segment_count: 0 });
        };
        let archive = archive_location(self.location, self.origin);
        let segments = segments_after(&archive, oldest.index).await?;
        let mut sound_segments = Vec::new();
        for segment in &segments {
            match self.examine_segment(&archive, *segment).await? {
                Ok(()) => sound_segments.push(*segment),
                Err(flaw) => self.note(segment.name(), flaw),
            }
        }
        self.forget_removed_files(&archive).await?;

        self.verdict.restorable = newest_sound.map(|from| advance(from, &sound_segments));
        if let Some(newest) = backups.last() {
            if first_gap(&segments, newest.index).is_some() {
                self.note_lasting_gap(&archive).await?;
            }
            self.judge_newest_state(newest, &segments);
        }
        Ok(Findings { verdict: self.verdict, backups, segment_count: segments.len() })
    }

    /// Notes the segment that follows a gap after the newest backup. It lists the files again, because a new backup may
    /// have made the missing segments unnecessary.
    ///
    /// A gap before the newest backup is no damage: a host that has compacted its log early also leaves one.
    async fn note_lasting_gap(&mut self, archive: &Location) -> anyhow::Result<()> {
        let segments = segments_after(archive, 0).await?;
        let Some(newest) = self.list_backups().await?.pop() else { return Ok(()) };
        if let Some(Gap { after, before }) = first_gap(&segments, newest.index) {
            let why = format!("the entries {} to {} before it are missing", after + 1, before.first - 1);
            self.note(before.name(), Flaw::Damaged(why));
        }
        Ok(())
    }

    /// Asks for a backup if the `newest` one is flawed, or a segment that the newest state needs.
    fn judge_newest_state(&mut self, newest: &StoredBackup, segments: &[SegmentFile]) {
        let verdict = &mut self.verdict;
        let end = segments.iter().map(|segment| segment.last).fold(newest.index, Index::max);
        let mut needed = vec![newest.name()];
        // Segments overlap, so others may lead past a flawed one.
        if verdict.restorable.is_none_or(|state| state.index < end) {
            needed.extend(segments.iter().filter(|segment| segment.last > newest.index).map(SegmentFile::name));
        }
        verdict.needs_backup_from = needed.iter().any(|name| verdict.excludes(name)).then_some(end);
        verdict.lasting_backups.extend(Some(newest.name()).filter(|name| !verdict.damaged.contains_key(name)));
        verdict.is_newest_damaged = needed.iter().any(|name| verdict.damaged.contains_key(name));
    }

    /// The backups of the origin, sorted by index.
    async fn list_backups(&self) -> anyhow::Result<Vec<StoredBackup>> {
        let listed = self.location.list().await?;
        let all = listed.iter().filter_map(|file| StoredBackup::from_name(&file.name));
        let mut backups: Vec<StoredBackup> = all.filter(|backup| backup.origin == self.origin).collect();
        backups.sort_by_key(|backup| (backup.index, backup.taken_at));
        Ok(backups)
    }

    fn note(&mut self, name: String, flaw: Flaw) {
        match flaw {
            Flaw::Damaged(why) => drop(self.verdict.damaged.insert(name, why)),
            Flaw::Cold => drop(self.verdict.cold.insert(name)),
        }
    }

    /// Takes the files out of the verdict that were removed meanwhile, together with what they have needed.
    async fn forget_removed_files(&mut self, archive: &Location) -> anyhow::Result<()> {
        if self.verdict.damaged.is_empty() {
            return Ok(());
        }
        let backups = self.list_backups().await?;
        let oldest_index = backups.first().map_or(Index::MAX - 1, |oldest| oldest.index);
        let segments = segments_after(archive, oldest_index).await?;
        let names: BTreeSet<String> =
            backups.iter().map(StoredBackup::name).chain(segments.iter().map(SegmentFile::name)).collect();
        self.verdict.damaged.retain(|name, _| names.contains(name));
        Ok(())
    }

    /// Examines a backup and the files that it needs. Returns the machine's time in it.
    async fn examine_backup(&mut self, name: &str) -> Examined<u64> {
        let mut read = self.read_backup_file(name).await?;
        if matches!(read, Err(Flaw::Damaged(_))) {
            read = self.read_backup_file(name).await?;
        }
        let (time_us, recipe) = match read {
            Ok((time_us, Some(recipe))) => (time_us, Arc::new(recipe)),
            other => return Ok(other.map(|(time_us, _)| time_us)),
        };
        // All files are examined also after the first flaw, so that a repair learns of all.
        let mut flaws = Vec::new();
        for position in 0..recipe.packs.len() {
            flaws.extend(self.examine_pack(&recipe, position).await?.err());
        }
        let digests = recipe.modules().collect();
        flaws.extend(self.examine_modules(digests).await?.err());
        // A recipe may have millions of allocations.
        spawn_blocking(move || drop(recipe));
        Ok(worst(flaws).map_or(Ok(time_us), Err))
    }

    /// Reads the file of a backup. Returns the machine's time in it, and its recipe unless it is complete by itself.
    async fn read_backup_file(&self, name: &str) -> Examined<(u64, Option<Recipe>)> {
        let opened = async {
            let content = self.location.read(name).await?;
            Ok((content.bytes, Recipe::read_if_present(content).await?))
        };
        let content = match opened.await {
            Ok((_, BackupContent::Other(content))) => content,
            Ok((_, BackupContent::Damaged)) => return Ok(Err(Flaw::Damaged("it is damaged or incomplete".to_owned()))),
            Ok((bytes, BackupContent::Recipe(recipe))) => {
                self.pause_after(bytes).await;
                return Ok(match inspect_backup(&recipe.description()[..]) {
                    Ok(info) => Ok((info.time_us, Some(recipe))),
                    Err(bad) => Err(flaw_of_backup(bad)?),
                });
            }
            Err(error) => return flaw_of_read(error, "it").map(Err),
        };
        let pace = self.pace.clone();
        Ok(match content.read_blocking(move |from| read_backup(PacedReader { from, pace }, None)).await? {
            Ok(info) => Ok((info.time_us, None)),
            Err(bad) => Err(flaw_of_backup(bad)?),
        })
    }

    /// Examines the chunks that a recipe needs of one of its packs. Damage elsewhere in the pack does not harm it.
    async fn examine_pack(&mut self, recipe: &Arc<Recipe>, position: usize) -> Examined<()> {
        let name = recipe.packs[position].name();
        if self.sound_packs.contains(&name) {
            return Ok(Ok(()));
        }
        let packs = packs_location(self.location, self.origin);
        let recipe = recipe.clone();
        let judge = move |content: Bytes| {
            let is_unchanged = Pack::from_content(&content) == recipe.packs[position];
            (is_unchanged || recipe.has_chunks_in(position, &content)).then_some(is_unchanged)
        };
        let examined = self.read_and_judge(&packs, &name, judge).await?;
        if matches!(examined, Ok(true)) {
            self.sound_packs.insert(name);
        } else {
            self.verdict.unusable_packs.insert(name);
        }
        Ok(examined.map(drop))
    }

    async fn examine_module(&mut self, digest: Digest) -> Examined<()> {
        let name = module_file(cluster_of_origin(self.origin), &digest.to_string());
        if self.modules.sound.contains(&name) {
            return Ok(Ok(()));
        }
        if let Some(flaw) = self.modules.flawed.get(&digest) {
            return Ok(Err(flaw.clone()));
        }
        let judge = move |content: Bytes| (Digest::of(&content) == digest).then_some(());
        let examined = self.read_and_judge(&records_location(&self.location.parent()), &name, judge).await?;
        match &examined {
            Ok(()) => drop(self.modules.sound.insert(name)),
            Err(flaw) => drop(self.modules.flawed.insert(digest, flaw.clone())),
        }
        Ok(examined)
    }

    /// Examines a segment and the modules that it names.
    async fn examine_segment(&mut self, archive: &Location, file: SegmentFile) -> Examined<()> {
        let origin = self.origin.to_owned();
        let judge = move |content: Bytes| match Segment::read(&content[..], &origin) {
            Ok(mut segment) if segment.indexes() == (file.first..=file.last) => Some(Ok(SegmentLinks {
                previous: segment.digest_at(file.first.saturating_sub(1)),
                last: segment.digest_at(file.last),
                modules: segment.take_shared(),
            })),
            Err(later @ BadSegment::Later(_)) => Some(Err(later)),
            _ => None,
        };
        let links = match self.read_and_judge(archive, &file.name(), judge).await? {
            Ok(links) => links?,
            Err(flaw) => return Ok(Err(flaw)),
        };
        let predecessor = self.segment_ends.get(&file.first.saturating_sub(1));
        if predecessor.zip(links.previous).is_some_and(|(stored, expected)| *stored != expected) {
            return Ok(Err(Flaw::Damaged("it continues another log than the segment before it".to_owned())));
        }
        self.segment_ends.extend(links.last.map(|digest| (file.last, digest)));
        self.examine_modules(links.modules).await
    }

    /// Examines all of these modules, also after the first flaw, so that a repair learns of all.
    async fn examine_modules(&mut self, digests: Vec<Digest>) -> Examined<()> {
        let mut flaws = Vec::new();
        for digest in digests {
            flaws.extend(self.examine_module(digest).await?.err());
        }
        Ok(worst(flaws).map_or(Ok(()), Err))
    }

    /// Reads a file, and has `judge` look at it on a thread that may block. That returns `None` if it is damaged.
    async fn read_and_judge<T: Send + 'static>(
        &self,
        place: &Location,
        name: &str,
        judge: impl Fn(Bytes) -> Option<T> + Clone + Send + 'static,
    ) -> Examined<T> {
        let mut flaw = Flaw::Cold;
        for _ in 0..2 {
            let read = async { place.read(name).await?.read_to_end(FILE_BYTES_MAX).await }.await;
            self.pause_after(read.as_ref().map_or(0, |content| content.len() as u64)).await;
            let judge = judge.clone();
            flaw = match read {
                Ok(content) => match spawn_blocking(move || judge(content)).await? {
                    Some(meaning) => return Ok(Ok(meaning)),
                    None => Flaw::Damaged(format!("{name} is damaged")),
                },
                Err(error) => flaw_of_read(error, name)?,
            };
            if matches!(flaw, Flaw::Cold) {
                break;
            }
        }
        Ok(Err(flaw))
    }

    async fn pause_after(&self, bytes: u64) {
        let pause = (self.pace)(bytes.max(REQUEST_BYTES));
        if !pause.is_zero() {
            tokio::time::sleep(pause).await;
        }
    }
}

/// The newest state to which the sorted `segments` lead from a backup's.
fn advance(from: RestorableState, segments: &[SegmentFile]) -> RestorableState {
    let index = last_reachable_index(segments, from.index);
    let times = segments.iter().filter(|segment| segment.last <= index).map(|segment| segment.time_us);
    RestorableState { index, until_us: times.fold(from.until_us, u64::max) }
}

/// The first gap in the sorted `segments` after the entry `from`.
fn first_gap(segments: &[SegmentFile], from: Index) -> Option<Gap> {
    let after = last_reachable_index(segments, from);
    segments.iter().find(|segment| segment.last > after).map(|before| Gap { after, before: *before })
}

/// The first damage among the `flaws`, or else any of them.
fn worst(flaws: Vec<Flaw>) -> Option<Flaw> {
    flaws.into_iter().min_by_key(|flaw| matches!(flaw, Flaw::Cold))
}

/// What a failed read says about the file `name`. Returns the error if it says nothing.
fn flaw_of_read(error: anyhow::Error, name: &str) -> anyhow::Result<Flaw> {
    match FailureKind::of(&error) {
        FailureKind::Missing => Ok(Flaw::Damaged(format!("{name} is missing"))),
        FailureKind::Unreadable => Ok(Flaw::Damaged(chain(&*error))),
        FailureKind::Cold => Ok(Flaw::Cold),
        FailureKind::Refused | FailureKind::Other => Err(error),
    }
}

/// The flaw of a backup that was refused. Returns an error if the backup may be sound.
fn flaw_of_backup(bad: BadBackup) -> anyhow::Result<Flaw> {
    match bad {
        BadBackup::Unreadable(error) if error.kind() == io::ErrorKind::ConnectionAborted => {
            flaw_of_read(error.into(), "it")
        }
        BadBackup::Later(_) => Err(bad.into()),
        _ => Ok(Flaw::Damaged(chain(&bad))),
    }
}

/// Reads a complete backup at the pace of the check, on a thread that may block.
struct PacedReader<R> {
    from: R,
    pace: Pace,
}

impl<R: Read> Read for PacedReader<R> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        let read = self.from.read(to)?;
        std::thread::sleep((self.pace)(read as u64));
        Ok(read)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use telegraft_raft::{Entry, EntryKind, MemStorage};

    use super::*;

    /// Writes the segment of one entry, of a log whose two entries have this command.
    fn write_segment(folder: &std::path::Path, command: &'static str, index: Index) -> SegmentFile {
        let mut log = MemStorage::new();
        let entries = [1, 2].map(|index| Entry { term: 1, index, kind: EntryKind::Normal, data: command.into() });
        log.append(&entries).unwrap();
        let segment = Segment::of_log(&log, index..=index, None, |_| Ok(None)).unwrap();
        let file = SegmentFile::new(segment.indexes(), segment.time_us());
        fs::write(folder.join(file.name()), segment.encode("a.2")).unwrap();
        file
    }

    #[tokio::test]
    async fn a_segment_of_another_log_is_damage_although_each_file_is_sound() {
        for (second_log, is_sound) in [("original", true), ("copy", false)] {
            let folder = tempfile::tempdir().unwrap();
            let archive = Location::Folder(folder.path().to_owned());
            let first = write_segment(folder.path(), "original", 1);
            let second = write_segment(folder.path(), second_log, 2);
            let mut modules = ModuleFindings::default();
            let mut checker = Checker::new(&archive, "a.2", &mut modules, Arc::new(|_| Duration::ZERO));
            assert!(checker.examine_segment(&archive, first).await.unwrap().is_ok());
            assert_eq!(checker.examine_segment(&archive, second).await.unwrap().is_ok(), is_sound);
        }
    }
}
