//! Damage on the disk: the log reports which entry is damaged and where, and is never silently shorter. Damage to one
//! group's log does not affect the others.

mod torn;

use std::{
    fs,
    path::{Path, PathBuf},
    sync::mpsc,
    time::{Duration, Instant},
};

use crate::support::*;
use telegraft_log::OpenError;
use telegraft_ports::{LogWrite, LogWriter, chain};
use telegraft_raft::{Index, Storage};

const LAST: Index = 300;
const OTHER: u64 = GROUP + 1;

/// Writes the entries 1 to `LAST` to the logs of `GROUP` and, with other data, `OTHER`: one batch for each entry, all
/// committed except the last, all in the write-ahead file.
fn write_log(folder: &Path) -> PathBuf {
    write_log_with_entry_size(folder, 40)
}

fn write_log_with_entry_size(folder: &Path, bytes: usize) -> PathBuf {
    let path = folder.join("log");
    let (store, mut writer) = open_store(&path);
    store.open(GROUP);
    store.open(OTHER);
    for index in 1..=LAST {
        let write = |data_bytes| write(vec![entry_of(index, 1, data_bytes)], hard_state_of(1, 2, index - 1));
        writer.write(&[write(bytes), for_group(OTHER, write(0))]).unwrap();
    }
    path
}

/// Like [`write_log`], but with the entries in table files. Opening the database writes recovered entries into one, in
/// which no block has entries of both groups.
fn write_log_in_tables(folder: &Path) -> PathBuf {
    let path = write_log_with_entry_size(folder, 100);
    drop(open(&path));
    path
}

fn files(path: &Path, extension: &str) -> Vec<PathBuf> {
    let mut files: Vec<PathBuf> = fs::read_dir(path)
        .unwrap()
        .map(|item| item.unwrap().path())
        .filter(|file| {
            file.extension().is_some_and(|found| found == extension) && fs::metadata(file).unwrap().len() > 0
        })
        .collect();
    files.sort();
    files
}

/// The offset of an entry's data in a file.
fn find_entry(bytes: &[u8], index: Index) -> usize {
    let needle = format!("{index}/1 ...");
    bytes.windows(needle.len()).position(|window| window == needle.as_bytes()).expect("the entry is in the file")
}

/// The error message for a database that cannot be opened.
fn open_error_message(path: &Path) -> String {
    damage_message(telegraft_log::open(path, small_options()).err())
}

/// The error message for the log of `GROUP`. Checks that the log of `OTHER` can be used.
fn group_error_message(path: &Path) -> String {
    let (store, mut writer) = open_store(path);
    let other = store.open(OTHER);
    let message = damage_message(store.group(GROUP).err());
    assert_eq!(message, damage_message(store.group(GROUP).err()), "the second attempt");
    let more = other.last_index() + 1;
    writer.write(&[for_group(OTHER, write(vec![entry_of(more, 1, 0)], hard_state_of(1, 2, more)))]).unwrap();
    assert_eq!(all_entries(&other), (1..=more).map(|index| entry_of(index, 1, 0)).collect::<Vec<_>>());
    message
}

/// The message of an error, which must report damage.
fn damage_message(error: Option<OpenError>) -> String {
    let error = error.expect("a damaged log was opened");
    assert!(matches!(error, OpenError::Corrupt { .. }), "not reported as damage: {error}");
    chain(&error)
}

#[test]
fn a_flipped_bit_in_the_write_ahead_file_names_the_entry() {
    let folder = tempfile::tempdir().unwrap();
    let path = write_log(folder.path());
    let file = files(&path, "log").pop().unwrap();
    let sound = fs::read(&file).unwrap();
    // Damage in the middle, and in the last entry. Neither may be mistaken for a torn end.
    for index in [150, LAST] {
        let mut bytes = sound.clone();
        bytes[find_entry(&sound, index)] ^= 0x10;
        fs::write(&file, &bytes).unwrap();
        let what = open_error_message(&path);
        assert!(what.contains("checksum does not fit"), "{what}");
        let lost = format!("of group {GROUP} from index {index} on, of group {OTHER} from index {index} on");
        assert!(what.contains(&lost), "{what}");
    }
    // The refusal changes nothing: with the original bytes the log is valid again.
    fs::write(&file, &sound).unwrap();
    assert_eq!(open(&path).0.last_index(), LAST);
}

/// Two flipped bits that RocksDB itself mistakes for a torn end, so that it drops all later records.
#[test]
fn a_flipped_bit_in_a_record_header_is_not_mistaken_for_a_torn_end() {
    let folder = tempfile::tempdir().unwrap();
    let path = write_log(folder.path());
    let file = files(&path, "log").pop().unwrap();
    let sound = fs::read(&file).unwrap();
    let before = find_entry(&sound, LAST - 10);
    let data = find_entry(&sound, LAST - 9);
    // The header before `data`: type 1 (whole), and a length that reaches to the next record.
    let spacing = data - before;
    let header = (before..data)
        .find(|at| sound[at + 6] == 1 && usize::from(u16::from_le_bytes([sound[at + 4], sound[at + 5]])) + 7 == spacing)
        .expect("a record's header");
    for (what, position, flip) in [("length", header + 5, 0x80), ("type", header + 6, 0x04)] {
        let mut bytes = sound.clone();
        bytes[position] ^= flip;
        fs::write(&file, &bytes).unwrap();
        let message = open_error_message(&path);
        assert!(message.contains("write-ahead file") && message.contains("from index"), "{what}: {message}");
    }
}

#[test]
fn a_flipped_bit_in_a_table_names_the_entry() {
    let folder = tempfile::tempdir().unwrap();
    let path = write_log_in_tables(folder.path());
    let (file, bytes, position) = files(&path, "sst")
        .into_iter()
        .find_map(|file| {
            let bytes = fs::read(&file).unwrap();
            // The tables are compressed, but the first entry's data is stored there uncompressed.
            let position = bytes.windows(4).position(|window| window == b"1/1 ")?;
            Some((file, bytes, position))
        })
        .expect("a table of entries");
    let mut damaged = bytes.clone();
    damaged[position + 1] ^= 0x01;
    fs::write(&file, &damaged).unwrap();
    let what = group_error_message(&path);
    assert!(what.contains(": group 0: entry 1 cannot be read: Corruption"), "{what}");

    fs::write(&file, &bytes).unwrap();
    assert_eq!(open(&path).0.last_index(), LAST);
}

/// Flips a bit in the block with the first entries of `GROUP`.
fn damage_first_block(path: &Path) {
    let damaged = files(path, "sst").into_iter().any(|file| {
        let mut bytes = fs::read(&file).unwrap();
        let Some(position) = bytes.windows(4).position(|window| window == b"1/1 ") else { return false };
        bytes[position + 1] ^= 0x01;
        fs::write(&file, &bytes).unwrap();
        true
    });
    assert!(damaged, "no table has the first entry");
}

#[test]
fn a_damaged_table_that_cannot_be_merged_does_not_stop_the_logs() {
    let folder = tempfile::tempdir().unwrap();
    let path = write_log_with_entry_size(folder.path(), 400);
    drop(open(&path));
    damage_first_block(&path);
    let mut last = LAST;
    // The second start finds more tables than RocksDB accepts before it holds writes back.
    for _ in 0..2 {
        let (store, mut writer) = open_store(&path);
        let (report, reported) = mpsc::channel();
        writer.on_damaged_table(move |found| report.send(found).unwrap());
        let damaged = store.group_lazily(GROUP).unwrap();
        let other = store.open(OTHER);
        assert_eq!(other.last_index(), last);
        // Each table gets entries of both groups, so the tables overlap.
        let mut append = || {
            last += 1;
            let write =
                LogWrite { must_sync: false, ..write(vec![entry_of(last, 1, 20_000)], hard_state_of(1, 2, last)) };
            writer.write(&[write.clone(), for_group(OTHER, write)]).unwrap();
        };
        let started_at = Instant::now();
        let found = loop {
            append();
            if let Ok(found) = reported.recv_timeout(Duration::from_millis(5)) {
                break found;
            }
            assert!(started_at.elapsed() < Duration::from_secs(60), "no merge has found the damage");
        };
        assert!(found.contains("checksum mismatch") && found.contains(".sst"), "{found}");
        while files(&path, "sst").len() < 50 {
            append();
        }
        let written = (1..=last).map(|index| entry_of(index, 1, if index > LAST { 20_000 } else { 0 }));
        assert!(all_entries(&other).into_iter().eq(written));
        let message = chain(&damaged.entries(1, LAST, u64::MAX).map(drop).unwrap_err());
        assert!(message.contains("entry 1 cannot be read: Corruption"), "{message}");
    }
}

#[test]
fn a_compaction_up_to_a_damaged_entry_does_not_stop_the_logs() {
    let folder = tempfile::tempdir().unwrap();
    let path = write_log_with_entry_size(folder.path(), 400);
    drop(open(&path));
    damage_first_block(&path);
    let (store, mut writer) = open_store(&path);
    let log = store.group_lazily(GROUP).unwrap();
    writer.compact(GROUP, 2).unwrap();
    assert_eq!(log.first_index(), 1);
    writer.compact(GROUP, LAST - 1).unwrap();
    assert_eq!(all_entries(&log), [entry_of(LAST, 1, 400)]);
}

#[test]
fn a_damaged_last_entry_does_not_concern_an_idle_log_that_follows_it() {
    let folder = tempfile::tempdir().unwrap();
    let path = write_log_in_tables(folder.path());
    // The next table has only one entry of `GROUP`, whose keys come before those of `OTHER`.
    open(&path).1.write(&[write(vec![entry_of(LAST + 1, 1, 40_000)], hard_state_of(1, 2, LAST))]).unwrap();
    drop(open(&path));
    let file = files(&path, "sst").into_iter().rev().find(|file| {
        let needle = format!("{}/1 ", LAST + 1);
        let mut bytes = fs::read(file).unwrap();
        let position = bytes.windows(needle.len()).position(|window| window == needle.as_bytes());
        position.inspect(|position| bytes[*position] ^= 1).is_some() && fs::write(file, bytes).is_ok()
    });
    assert!(file.is_some(), "no table has the entry");
    let (store, _writer) = telegraft_log::open(&path, small_options()).unwrap();
    let message = damage_message(store.group_lazily(GROUP).err());
    assert!(message.contains("checksum mismatch"), "{message}");
    assert_eq!(store.group_lazily(OTHER).unwrap().last_index(), LAST);
}

/// RocksDB's checksums do not detect this damage, because the value was written like that. The log's own checksums do.
#[test]
fn a_log_that_is_opened_lazily_finds_damage_when_the_entry_is_read() {
    let folder = tempfile::tempdir().unwrap();
    let path = write_log(folder.path());
    let key = |index: Index| [&GROUP.to_be_bytes()[..], b"e", &index.to_be_bytes()].concat();
    tamper_with(&path, |db, _| db.put(key(150), "other bytes").unwrap());
    {
        let (store, _writer) = telegraft_log::open(&path, small_options()).unwrap();
        let log = store.group_lazily(GROUP).unwrap();
        assert_eq!((log.last_index(), log.term(LAST).unwrap()), (LAST, 1));
        assert_eq!(store.group_lazily(OTHER + 1).unwrap().last_index(), 0);
        assert_eq!(log.entries(1, 150, u64::MAX).unwrap().len(), 149);
        let message = chain(&log.entries(1, LAST, u64::MAX).map(drop).unwrap_err());
        assert!(message.contains("entry 150 is damaged"), "{message}");
    }
    tamper_with(&path, |db, _| db.put(key(LAST), "other bytes").unwrap());
    let message = damage_message(telegraft_log::open(&path, small_options()).unwrap().0.group_lazily(GROUP).err());
    assert!(message.contains(&format!("entry {LAST} is damaged")), "{message}");
}

#[test]
fn a_stored_value_that_was_changed_names_the_entry() {
    type Tamper = fn(&rocksdb::DB, &rocksdb::ColumnFamily);
    fn key(index: Index) -> Vec<u8> {
        [&GROUP.to_be_bytes()[..], b"e", &index.to_be_bytes()].concat()
    }
    fn state_key(tag: &[u8; 1]) -> Vec<u8> {
        [&GROUP.to_be_bytes()[..], tag].concat()
    }
    let cases: [(Tamper, &str); 9] = [
        (
            |db, _| {
                let mut value = db.get(key(17)).unwrap().unwrap();
                value[30] ^= 1;
                db.put(key(17), value).unwrap();
            },
            "entry 17 is damaged: its checksum is",
        ),
        (|db, _| db.put(key(17), db.get(key(18)).unwrap().unwrap()).unwrap(), "entry 17 is damaged: its checksum is"),
        (|db, _| db.delete(key(17)).unwrap(), "entry 17 is missing: the next one there is 18"),
        (|db, _| db.delete(key(1)).unwrap(), "entry 1 is missing: the next one there is 2"),
        (
            |db, _| db.delete_range_cf(db.cf_handle("default").unwrap(), key(290), key(LAST + 1)).unwrap(),
            "entries 290 to 299 are committed, but the log ends at 289",
        ),
        (|db, state| db.put_cf(state, state_key(b"h"), [7; 28]).unwrap(), "the hard state (term, vote, commit)"),
        (|db, state| db.delete_cf(state, state_key(b"h")).unwrap(), "entry 300 has term 1, but the newest term"),
        (|db, state| db.delete_cf(state, state_key(b"s")).unwrap(), "the record of the log's start is missing"),
        (
            |db, state| [b"h", b"s"].iter().for_each(|tag| db.delete_cf(state, state_key(tag)).unwrap()),
            "the record of the log's start is missing",
        ),
    ];
    for (tamper, words) in cases {
        let folder = tempfile::tempdir().unwrap();
        let path = write_log(folder.path());
        tamper_with(&path, tamper);
        let what = group_error_message(&path);
        assert!(what.contains(words), "{what}");
    }
}

/// Changes a database without using the log.
fn tamper_with(path: &Path, tamper: impl FnOnce(&rocksdb::DB, &rocksdb::ColumnFamily)) {
    let db = rocksdb::DB::open_cf(&rocksdb::Options::default(), path, ["default", "state"]).unwrap();
    tamper(&db, db.cf_handle("state").unwrap());
}

/// A damaged log can be removed completely.
#[test]
fn a_damaged_group_can_be_removed() {
    let folder = tempfile::tempdir().unwrap();
    let path = write_log(folder.path());
    tamper_with(&path, |db, state| db.delete_cf(state, [&GROUP.to_be_bytes()[..], b"s"].concat()).unwrap());
    group_error_message(&path);
    let (store, mut writer) = open_store(&path);
    writer.remove(GROUP).unwrap();
    assert_eq!(store.groups().unwrap(), [OTHER]);
    assert_eq!(store.open(GROUP).last_index(), 0);
}

#[test]
fn a_lost_file_is_damage() {
    for (extension, lost) in [("", "CURRENT"), ("sst", "")] {
        let folder = tempfile::tempdir().unwrap();
        let path = write_log_in_tables(folder.path());
        let file = if lost.is_empty() { files(&path, extension).pop().unwrap() } else { path.join(lost) };
        fs::remove_file(&file).unwrap();
        let error = telegraft_log::open(&path, small_options()).err().expect("opened without one of its files");
        assert!(matches!(error, OpenError::Corrupt { .. } | OpenError::Store { .. }), "{error}");
    }
}

#[test]
fn folders_without_a_log_are_refused_with_the_reason() {
    let folder = tempfile::tempdir().unwrap();
    let error_for = |path: &Path| telegraft_log::open(path, small_options()).err().expect("opened").to_string();

    let missing = error_for(&folder.path().join("nowhere/log"));
    assert!(missing.contains("parent folder does not exist"), "{missing}");

    fs::write(folder.path().join("file"), "x").unwrap();
    let file = error_for(&folder.path().join("file"));
    assert!(file.contains("is not a folder"), "{file}");

    let foreign = error_for(folder.path());
    assert!(foreign.contains("holds \"file\""), "{foreign}");

    let twice = folder.path().join("twice");
    let held = open(&twice);
    let locked = error_for(&twice);
    assert!(locked.contains("is in use"), "{locked}");
    drop(held);
    drop(open(&twice));
}

#[test]
fn a_log_without_its_format_record_is_damaged() {
    let folder = tempfile::tempdir().unwrap();
    let path = write_log(folder.path());
    tamper_with(&path, |db, state| db.delete_cf(state, "format").unwrap());
    let what = open_error_message(&path);
    assert!(what.contains("the format record is missing"), "{what}");
}

#[test]
fn a_log_of_another_format_is_refused_by_version() {
    let folder = tempfile::tempdir().unwrap();
    let path = write_log(folder.path());
    // Version 2 had one group, which its record named.
    for (version, rest) in [(2, &[0; 12][..]), (4, &b"whatever comes then"[..])] {
        let record = [&b"TGLG\0\0\0"[..], &[version], rest].concat();
        tamper_with(&path, |db, state| db.put_cf(state, "format", record).unwrap());
        let error = telegraft_log::open(&path, small_options()).err().expect("opened");
        assert!(
            matches!(error, OpenError::Format { found, expected: 3, .. } if found == u32::from(version)),
            "{error}"
        );
    }
}
