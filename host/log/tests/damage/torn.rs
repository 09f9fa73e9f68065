//! Power losses in the middle of a write: the log drops what was not synced, whichever of its bytes have arrived, and
//! still refuses the same flaws in what was synced.

use std::{
    collections::BTreeMap,
    fs,
    ops::Range,
    path::{Path, PathBuf},
};

use telegraft_ports::{LogWrite, LogWriter};
use telegraft_raft::{Index, Storage};
use tempfile::TempDir;

use super::{files, open_error_message};
use crate::support::*;

const SYNCED_FILE: &str = "telegraft.synced";
const PAGE_BYTES: usize = 4_096;

/// The files of a log by their names.
#[derive(Clone, PartialEq, Eq)]
struct Image(BTreeMap<String, Vec<u8>>);

impl Image {
    fn read_from(path: &Path) -> Self {
        let read = |file: fs::DirEntry| (file.file_name().into_string().unwrap(), fs::read(file.path()).unwrap());
        let mut files: BTreeMap<_, _> = fs::read_dir(path).unwrap().flatten().map(read).collect();
        // RocksDB's messages.
        files.retain(|name, _| !name.starts_with("LOG"));
        Self(files)
    }

    /// The newest file that has this text in its name.
    fn newest(&mut self, part: &str) -> &mut Vec<u8> {
        self.0.iter_mut().rfind(|(name, _)| name.contains(part)).unwrap().1
    }

    fn with_changed_file(&self, part: &str, change: impl FnOnce(&mut Vec<u8>)) -> Self {
        let mut changed = self.clone();
        change(changed.newest(part));
        changed
    }

    /// The same files as a version that does not record its syncs would leave them.
    fn without_sync_record(&self) -> Self {
        let mut image = self.clone();
        image.0.remove(SYNCED_FILE).unwrap();
        image
    }

    fn on_disk(&self) -> (TempDir, PathBuf) {
        let folder = tempfile::tempdir().unwrap();
        self.0.iter().for_each(|(name, bytes)| fs::write(folder.path().join(name), bytes).unwrap());
        let path = folder.path().to_owned();
        (folder, path)
    }

    /// Checks that the log opens with the entries up to `last`, and continues.
    fn expect_opens_with(&self, last: Index, what: &str) {
        let (_folder, path) = self.on_disk();
        let (store, mut writer) =
            telegraft_log::open(&path, small_options()).unwrap_or_else(|error| panic!("{what}: {error:?}"));
        let log = store.open(GROUP);
        assert_eq!(
            (all_entries(&log).len() as u64, log.initial_state().unwrap().0),
            (last, hard_state_of(1, 2, last)),
            "{what}"
        );
        writer.write(&[append(last + 1, 20)]).unwrap();
        drop((store, log, writer));
        assert_eq!(open(&path).0.last_index(), last + 1, "{what}");
    }

    /// Checks that the log is refused and left as it is. Returns the message.
    fn expect_refusal(&self) -> String {
        let (_folder, path) = self.on_disk();
        let message = open_error_message(&path);
        assert!(Self::read_from(&path) == *self, "a refused log was changed: {message}");
        message
    }
}

fn append(index: Index, bytes: usize) -> LogWrite {
    write(vec![entry_of(index, 1, bytes)], hard_state_of(1, 2, index))
}

/// A log with three synced entries, and then these writes.
struct TestLog {
    /// After the writes.
    synced: Image,
    /// The same, but it records only the first three entries as synced.
    unsynced: Image,
    /// Where the writes are in the write-ahead file.
    write_range: Range<usize>,
}

impl TestLog {
    fn with(writes: &[LogWrite]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let (_log, mut writer) = open(folder.path());
        (1..=3).for_each(|index| writer.write(&[append(index, 300)]).unwrap());
        let mut before = Image::read_from(folder.path());
        writes.iter().for_each(|write| writer.write(std::slice::from_ref(write)).unwrap());
        let mut synced = Image::read_from(folder.path());
        let place = before.newest(".log").len()..synced.newest(".log").len();
        let unsynced = synced.with_changed_file(SYNCED_FILE, |bytes| bytes.clone_from(before.newest(SYNCED_FILE)));
        Self { synced, unsynced, write_range: place }
    }

    /// Simulates pages that have not reached the disk: overwrites the writes' bytes with `filler` in each page whose
    /// bit is set in `pages`.
    fn with_lost_pages(&self, image: &Image, pages: u32, filler: u8) -> Image {
        let lost = self.write_range.clone().filter(|at| pages >> (at / PAGE_BYTES) & 1 == 1);
        image.with_changed_file(".log", |bytes| lost.for_each(|at| bytes[at] = filler))
    }
}

#[test]
fn an_unsynced_write_is_dropped_whichever_of_its_pages_have_arrived() {
    let log = TestLog::with(&[append(4, 9_000)]);
    log.unsynced.expect_opens_with(4, "all pages");
    for pages in 1..8 {
        log.with_lost_pages(&log.unsynced, pages, 0).expect_opens_with(3, &format!("zeros in {pages:b}"));
        log.with_lost_pages(&log.unsynced, pages, 0)
            .without_sync_record()
            .expect_opens_with(3, &format!("unrecorded, zeros in {pages:b}"));
        log.with_lost_pages(&log.unsynced, pages, 0x5a).expect_opens_with(3, &format!("old data in {pages:b}"));
    }
    log.unsynced.with_changed_file(".log", |bytes| bytes.truncate(5_000)).expect_opens_with(3, "a short file");
    log.synced
        .with_changed_file(".log", |bytes| bytes.resize(50_000, 0))
        .expect_opens_with(4, "zeros after the last write");
}

#[test]
fn an_unsynced_write_is_dropped_although_one_of_its_fragments_is_intact() {
    let log = TestLog::with(&[append(4, 40_000)]);
    for pages in [1, 1 << 7, 1 << 8, 1 << 9, 0xff] {
        log.with_lost_pages(&log.unsynced, pages, 0).expect_opens_with(3, &format!("{pages:b}"));
        log.with_lost_pages(&log.unsynced, pages, 0)
            .without_sync_record()
            .expect_opens_with(3, &format!("unrecorded, {pages:b}"));
    }
}

#[test]
fn the_same_flaws_in_the_last_synced_write_are_damage() {
    let log = TestLog::with(&[append(4, 9_000)]);
    for (pages, filler) in (1..8).flat_map(|pages| [(pages, 0), (pages, 0x5a)]) {
        let message = log.with_lost_pages(&log.synced, pages, filler).expect_refusal();
        assert!(message.contains("of group 0 from index 4 on"), "{message}");
    }
    for length in [0, log.write_range.start, log.write_range.end - 1] {
        log.synced.with_changed_file(".log", |bytes| bytes.truncate(length)).expect_refusal();
    }
    let mut without_file = log.synced.clone();
    without_file.0.retain(|name, _| !name.ends_with(".log"));
    assert!(without_file.expect_refusal().contains("the file is missing"));
}

#[test]
fn a_later_write_shows_that_a_write_was_synced_unless_it_says_otherwise() {
    let log = TestLog::with(&[append(4, 9_000), append(5, 20)]);
    for pages in 1..4 {
        log.with_lost_pages(&log.unsynced, pages, 0).expect_refusal();
        log.with_lost_pages(&log.unsynced, pages, 0).without_sync_record().expect_refusal();
    }
    let log = TestLog::with(&[LogWrite { must_sync: false, ..append(4, 9_000) }, append(5, 20)]);
    log.synced.expect_opens_with(5, "all pages");
    for pages in 1..4 {
        log.with_lost_pages(&log.unsynced, pages, 0).expect_opens_with(3, &format!("{pages:b}"));
        log.with_lost_pages(&log.synced, pages, 0).expect_refusal();
    }
}

#[test]
fn a_flipped_bit_in_the_last_write_is_damage_if_its_writer_has_not_recorded_its_syncs() {
    let log = TestLog::with(&[append(4, 9_000)]);
    let flipped = log.synced.with_changed_file(".log", |bytes| bytes[5_000] ^= 1);
    flipped.without_sync_record().expect_refusal();
    flipped.with_changed_file(SYNCED_FILE, |bytes| bytes[20] ^= 1).expect_refusal();
    log.synced
        .with_changed_file(SYNCED_FILE, |bytes| bytes[20] ^= 1)
        .expect_opens_with(4, "only the record of the syncs is damaged");

    // The file is left from before that writer.
    let (_folder, path) = log.synced.on_disk();
    open(&path).1.write(&[append(5, 9_000)]).unwrap();
    let later =
        Image::read_from(&path).with_changed_file(SYNCED_FILE, |bytes| bytes.clone_from(&log.synced.0[SYNCED_FILE]));
    later.expect_opens_with(5, "no flaw");
    later.with_changed_file(".log", |bytes| bytes[5_000] ^= 1).expect_refusal();
    later.with_changed_file(".log", |bytes| bytes[PAGE_BYTES..].fill(0)).expect_opens_with(4, "torn");
}

#[test]
fn the_syncs_are_recorded_in_each_new_write_ahead_file() {
    let folder = tempfile::tempdir().unwrap();
    let (_log, mut writer) = open(folder.path());
    let mut seen = std::collections::BTreeSet::new();
    for index in 1..=20 {
        writer.write(&[append(index, 30_000)]).unwrap();
        let recorded = fs::read(folder.path().join(SYNCED_FILE)).unwrap();
        let [file, length] = [8, 16].map(|at| u64::from_be_bytes(recorded[at..at + 8].try_into().unwrap()));
        let names = fs::read_dir(folder.path()).unwrap().map(|file| file.unwrap().path());
        let newest = names.filter(|path| path.extension().is_some_and(|end| end == "log")).max().unwrap();
        assert_eq!(newest, folder.path().join(format!("{file:06}.log")));
        assert_eq!(length, newest.metadata().unwrap().len());
        seen.insert(file);
    }
    assert!(seen.len() > 2, "{seen:?}");
}

#[test]
fn a_torn_change_of_the_list_of_files_is_dropped() {
    let log = TestLog::with(&[append(4, 20)]);
    let header = [0x78, 0x56, 0x34, 0x12, 0xe8, 3, 1];
    let first_arrived = [&header[..], &[0x5a; 100], &[0; 900]].concat();
    let last_arrived = [&[0; 600][..], &[0x5a; 100]].concat();
    for torn in [first_arrived, last_arrived] {
        log.synced.with_changed_file("MANIFEST", |bytes| bytes.extend(torn)).expect_opens_with(4, "torn");
    }
    let message = log.synced.with_changed_file("MANIFEST", |bytes| *bytes.last_mut().unwrap() ^= 0x55).expect_refusal();
    assert!(message.contains("the list of files"), "{message}");
}

#[test]
fn zeros_in_place_of_synced_changes_of_the_list_of_files_are_damage() {
    let folder = tempfile::tempdir().unwrap();
    let (log, mut writer) = open(folder.path());
    writer.write(&[append(1, 20)]).unwrap();
    drop((log, writer));
    // This opening leaves one write-ahead file, which the writes replace.
    let options = telegraft_log::Options { wal_bytes_max: 100_000, ..small_options() };
    let (store, mut writer) = telegraft_log::open(folder.path(), options).unwrap();
    let log = store.open(GROUP);
    let before = Image::read_from(folder.path()).newest("MANIFEST").len();
    (2..=40).for_each(|index| writer.write(&[append(index, 30_000)]).unwrap());
    drop((store, log, writer));
    assert!(!files(folder.path(), "sst").is_empty());
    let message = Image::read_from(folder.path())
        .with_changed_file("MANIFEST", |bytes| bytes[before + 10..].fill(0))
        .expect_refusal();
    assert!(message.contains("the list of files"), "{message}");
}
