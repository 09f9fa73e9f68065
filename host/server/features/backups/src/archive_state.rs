//! What this host knows of the archives of logs. The controllers in `archive/` act on it. Nothing here is stored: after
//! a start, a host learns it again from the other hosts, or from the location.

use std::{
    collections::VecDeque,
    sync::atomic::{AtomicBool, AtomicU64},
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use telegraft_object_store::{
    Location,
    bundles::{BundleKey, KeyFile, WriterId},
};
use telegraft_proto::internal::ArchiveMark;
use telegraft_raft::Index;
use telegraft_server_controllers::Trigger;

/// Maximum number of times at which a replica remembers how far it was. Later entries count as older than they are.
const SAMPLES_MAX: usize = 16;

/// The progress of one replica's archive. The lock is never held across an `await`.
pub type SharedProgress = Mutex<ArchiveProgress>;

/// Which folder of the location a machine has.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PlaceId {
    /// The machine's name.
    pub name: String,
    /// The branch of the location.
    pub branch: u64,
}

/// Consecutive entries that segments have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    /// The entry before the first one. It is 0 if the span begins at the oldest backup, before which nothing is needed.
    pub after: Index,
    /// The last entry.
    pub through: Index,
}

/// The key with which this host encrypts a machine's parts of bundles now.
#[derive(Clone, Debug)]
pub struct OpenKey {
    pub file: KeyFile,
    pub key: BundleKey,
    pub created_at: Instant,
    /// The newest entry that it may have encrypted. A write that has failed may have reached the location.
    pub through: Index,
}

/// What this host knows of one machine's archive.
#[derive(Debug, Default)]
pub struct ArchiveProgress {
    /// The folder for which all of this holds.
    pub place: PlaceId,
    /// What the segments have; `None` while that is not known.
    pub segments: Option<Span>,
    /// Whether the last look has found no backup that the entries could follow.
    pub lacks_backup: bool,
    /// The entry up to which bundles continue the segments.
    pub saved_through: Index,
    /// When this host first saw that it had applied an entry, for the entries after `saved_through`. Oldest first.
    unsaved: VecDeque<(Instant, Index)>,
    /// Since when some entries are only in bundles.
    pub bundled_since: Option<Instant>,
    pub key: Option<OpenKey>,
    /// Whether the machine waits for the controller that writes segments.
    pub wants_segments: bool,
    /// When this host has last listed the archive. `None` if it must do so before it writes a segment.
    pub listed_at: Option<Instant>,
    /// When to look again for a backup that is missing: the first one, or the one that ends a gap.
    pub next_look_at: Option<Instant>,
    /// An entry at which a segment must end, because a backup was taken there, or right after. Segments are removed with
    /// the backup before them, so one that reached further would keep hours of deleted data for another interval.
    pub backup_boundary: Index,
    /// The index of the backup that was last found to belong to this log.
    pub compared_backup: Index,
    /// The newest entry to which segments lead from the newest backup.
    pub restorable_through: Index,
    /// Since when the entry after that one is neither in the archive nor in this host's log.
    pub gap_since: Option<Instant>,
    /// When a gap last asked for a backup.
    pub gap_backup_requested_at: Option<Instant>,
    /// The index of the activation at which the history was last searched for a change of the engine.
    pub checked_activation: Index,
}

impl ArchiveProgress {
    /// Nothing is known yet of the archive in this place.
    pub fn new(place: PlaceId) -> Self {
        Self { place, ..Self::default() }
    }

    /// The entry up to which the segments need nothing from this host; 0 until that is known.
    pub fn segments_through(&self) -> Index {
        self.segments.map_or(0, |span| span.through)
    }

    /// Whether the archive is known to be ready for further entries.
    pub fn is_ready(&self) -> bool {
        self.segments.is_some() && !self.lacks_backup
    }

    /// Whether the newest backup does not lead to the end of the segments.
    pub fn has_gap(&self) -> bool {
        self.restorable_through < self.segments_through()
    }

    /// Notes how far the replica has applied its log.
    pub fn note_applied(&mut self, applied: Index, now: Instant) {
        let is_full = self.unsaved.len() >= SAMPLES_MAX;
        match self.unsaved.back_mut() {
            Some((_, newest)) if is_full || *newest >= applied => *newest = applied.max(*newest),
            _ if applied > self.saved_through => self.unsaved.push_back((now, applied)),
            _ => {}
        }
    }

    /// For how long this host has had an entry that is not archived. `None` if it has none.
    pub fn unsaved_age(&self, now: Instant) -> Option<Duration> {
        self.unsaved.front().map(|(seen_at, _)| now.saturating_duration_since(*seen_at))
    }

    /// Notes that segments have a span. If that does not touch the known one, the later of the two counts.
    pub fn note_segments(&mut self, span: Span) {
        let known = self.segments.unwrap_or(span);
        let (earlier, later) = if known.after <= span.after { (known, span) } else { (span, known) };
        let joined = Span { after: earlier.after, through: earlier.through.max(later.through) };
        let span = if later.after <= earlier.through { joined } else { later };
        if span.through > self.segments_through() {
            self.bundled_since = None;
        }
        self.segments = Some(span);
        self.lacks_backup = false;
        self.note_saved(span.through);
    }

    /// Notes that segments and bundles together have the entries up to this one.
    pub fn note_saved(&mut self, through: Index) {
        self.saved_through = self.saved_through.max(through);
        self.unsaved.retain(|(_, index)| *index > self.saved_through);
        if self.saved_through > self.segments_through() {
            self.bundled_since.get_or_insert_with(Instant::now);
        }
    }

    /// What to tell other hosts; `None` if nothing is known.
    pub fn mark(&self, group: u64) -> Option<ArchiveMark> {
        let Span { after, through } = if self.is_ready() { self.segments? } else { return None };
        Some(ArchiveMark {
            group,
            name: self.place.name.clone(),
            after,
            segments_through: through,
            saved_through: self.saved_through,
            restorable_through: self.restorable_through,
        })
    }

    /// Takes over what another host knows. This host's log has the entries after `log_after`.
    pub fn accept_mark(&mut self, mark: &ArchiveMark, log_after: Index) {
        // The other host's log may begin later, for example after a rebuild. Then only this one has the entries before.
        if mark.after > self.segments_through().max(log_after) {
            self.wants_segments = true;
            self.listed_at = None;
            return;
        }
        self.restorable_through = self.restorable_through.max(mark.restorable_through);
        self.note_segments(Span { after: mark.after, through: mark.segments_through });
        self.note_saved(mark.saved_through);
        if !self.has_gap() {
            self.gap_since = None;
        }
    }

    /// Takes the open key if segments have all that it has encrypted.
    pub fn take_finished_key(&mut self) -> Option<KeyFile> {
        let through = self.segments_through();
        self.key.take_if(|key| key.through <= through).map(|key| key.file)
    }
}

/// A key that nothing needs any more.
#[derive(Clone, Debug)]
pub struct RetiredKey {
    /// The location of its file.
    pub archive: Location,
    pub file: KeyFile,
    pub retired_at: Instant,
}

/// What the archives of all machines of this host share.
pub struct ArchiveLedger {
    /// Stands for this run of this host in the names of bundles and keys.
    pub writer: WriterId,
    /// The number of the next bundle.
    pub next_number: AtomicU64,
    /// The keys whose files are to be removed, oldest first.
    pub retired_keys: Mutex<VecDeque<RetiredKey>>,
    /// Whether any host is known to have written a bundle since the bundles were last listed.
    pub has_new_bundles: AtomicBool,
    /// Wakes the controller that writes segments.
    pub segments_wanted: Trigger,
}

impl Default for ArchiveLedger {
    fn default() -> Self {
        Self {
            writer: rand::random(),
            next_number: AtomicU64::new(1),
            retired_keys: Mutex::default(),
            has_new_bundles: AtomicBool::new(false),
            segments_wanted: Trigger::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mark(after: Index, segments_through: Index, saved_through: Index) -> ArchiveMark {
        ArchiveMark { after, segments_through, saved_through, ..ArchiveMark::default() }
    }

    #[test]
    fn a_mark_does_not_excuse_a_host_from_entries_that_only_its_log_has() {
        let mut progress = ArchiveProgress::default();
        progress.accept_mark(&mark(0, 50, 60), 10);
        assert_eq!((progress.segments_through(), progress.saved_through, progress.wants_segments), (50, 60, false));
        progress.accept_mark(&mark(55, 120, 130), 10);
        assert_eq!((progress.segments_through(), progress.saved_through, progress.wants_segments), (50, 60, true));

        // A host that lacks those entries too passes the gap on.
        progress.accept_mark(&mark(55, 120, 130), 55);
        assert_eq!(progress.segments, Some(Span { after: 55, through: 120 }));
        progress.accept_mark(&mark(0, 70, 70), 55);
        assert_eq!((progress.segments, progress.saved_through), (Some(Span { after: 0, through: 120 }), 130));
    }

    #[test]
    fn the_age_is_that_of_the_oldest_entry_that_is_not_saved() {
        let started_at = Instant::now();
        let at = |second| started_at + Duration::from_secs(second);
        let mut progress = ArchiveProgress::default();
        for (second, applied) in [(0, 5), (1, 5), (2, 9), (3, 12)] {
            progress.note_applied(applied, at(second));
        }
        let ages = [4, 5, 11, 12].map(|through| {
            progress.note_saved(through);
            progress.unsaved_age(at(10)).map(|age| age.as_secs())
        });
        assert_eq!(ages, [Some(10), Some(8), Some(7), None]);
    }

    #[test]
    fn a_key_stays_until_segments_have_all_that_it_has_encrypted() {
        let file = KeyFile { first: 6, writer: 1, number: 1 };
        let key = OpenKey { file, key: BundleKey::random(), created_at: Instant::now(), through: 9 };
        let mut progress = ArchiveProgress { key: Some(key), ..ArchiveProgress::default() };
        let finished = [8, 9].map(|through| {
            progress.note_segments(Span { after: 0, through });
            progress.take_finished_key()
        });
        assert_eq!(finished, [None, Some(file)]);
    }
}
