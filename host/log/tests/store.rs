//! Tests what the database does for its groups beyond the port: it finds them, opens one while others are written,
//! closes an idle one, shares one cache among them, and frees the space of deleted entries.

use std::{
    sync::Barrier,
    thread,
    time::{Duration, Instant},
};

use crate::support::*;
use telegraft_log::{Options, RocksReader, RocksWriter, Store};
use telegraft_ports::{LogWrite, LogWriter};
use telegraft_raft::{Index, Storage};

/// Writes entries with this term to a group, all committed.
fn append(writer: &mut RocksWriter, group: u64, span: std::ops::RangeInclusive<Index>) {
    let commit = *span.end();
    writer.write(&[for_group(group, write(entries(span, 1), hard_state_of(1, 0, commit)))]).unwrap();
}

#[test]
fn groups_with_anything_stored_are_found() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("log");
    let (store, mut writer) = open_store(&path);
    assert_eq!(store.groups().unwrap(), []);
    for group in [u64::MAX, 7, 0, 8, 9] {
        store.open(group);
    }
    append(&mut writer, u64::MAX, 1..=3);
    append(&mut writer, 0, 1..=1);
    append(&mut writer, 9, 1..=1);
    writer.write(&[for_group(7, LogWrite { conf_state: Some(conf(0, &[1])), ..LogWrite::default() })]).unwrap();
    writer.remove(9).unwrap();
    assert_eq!(store.groups().unwrap(), [0, 7, u64::MAX]);
    drop((store, writer));

    let (store, _writer) = open_store(&path);
    assert_eq!(store.groups().unwrap(), [0, 7, u64::MAX]);
    assert_eq!(all_entries(&store.open(u64::MAX)), entries(1..=3, 1));
    assert_eq!(store.open(8).last_index(), 0);
}

#[test]
fn a_log_that_nobody_uses_is_closed_and_read_again() {
    let folder = tempfile::tempdir().unwrap();
    let (store, mut writer) = open_store(&folder.path().join("log"));
    let reader = store.open(1);
    append(&mut writer, 1, 1..=3);
    // The group has a reader, so it stays open.
    store.close(1);
    append(&mut writer, 1, 4..=5);
    assert_eq!((reader.last_index(), reader.stats().cached_entries), (5, 5));

    drop(reader);
    store.close(1);
    let reader = store.open(1);
    assert_eq!((reader.last_index(), reader.stats().cached_entries), (5, 0));
    append(&mut writer, 1, 6..=7);
    assert_eq!(all_entries(&reader), entries(1..=7, 1));

    drop(reader);
    store.close(1);
    let refused = writer.write(&[for_group(1, write(entries(8..=8, 1), hard_state_of(1, 0, 8)))]).unwrap_err();
    assert!(refused.message.contains("group 1: its log is not open"), "{refused}");
}

#[test]
fn groups_are_opened_while_another_is_written() {
    const GROUPS: u64 = 40;
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("log");
    let (store, mut writer) = open_store(&path);
    for group in 1..=GROUPS {
        store.open(group);
        append(&mut writer, group, 1..=group);
    }
    drop((store, writer));

    let (store, mut writer) = open_store(&path);
    let written = store.open(0);
    let barrier = Barrier::new(4);
    let readers: Vec<Vec<RocksReader>> = thread::scope(|scope| {
        let openers: Vec<_> = (0..3)
            .map(|_| {
                scope.spawn(|| {
                    barrier.wait();
                    (1..=GROUPS).map(|group| store.open(group)).collect()
                })
            })
            .collect();
        barrier.wait();
        for index in 1.. {
            append(&mut writer, 0, index..=index);
            if openers.iter().all(|opener| opener.is_finished()) {
                break;
            }
        }
        openers.into_iter().map(|opener| opener.join().unwrap()).collect()
    });
    assert_eq!(all_entries(&written), entries(1..=written.last_index(), 1));
    // All readers of a group share one log, and see all its writes.
    for group in 1..=GROUPS {
        append(&mut writer, group, group + 1..=group + 1);
        for reader in readers.iter().map(|readers| &readers[group as usize - 1]) {
            assert_eq!(all_entries(reader), entries(1..=group + 1, 1));
        }
    }
}

#[test]
fn all_groups_share_one_cache_that_drops_what_was_written_first() {
    let folder = tempfile::tempdir().unwrap();
    let entry_bytes = {
        let (store, mut writer) = open_store(&folder.path().join("one entry"));
        let reader = store.open(1);
        append(&mut writer, 1, 1..=1);
        usize::try_from(reader.stats().cached_bytes).unwrap()
    };
    let options = Options { tail_cache_bytes: 10 * entry_bytes, ..small_options() };
    let (store, mut writer) = telegraft_log::open(&folder.path().join("log"), options).unwrap();
    let readers = [1, 2, 3].map(|group| store.open(group));
    let cached = || readers.each_ref().map(|reader| reader.stats().cached_entries);
    append(&mut writer, 1, 1..=6);
    append(&mut writer, 2, 1..=4);
    assert_eq!(cached(), [6, 4, 0]);
    append(&mut writer, 3, 1..=3);
    assert_eq!(cached(), [3, 4, 3]);
    append(&mut writer, 1, 7..=7);
    assert_eq!(cached(), [3, 4, 3]);
    append(&mut writer, 3, 4..=9);
    assert_eq!(cached(), [1, 0, 9]);
    // The cache is too small for all entries, so the newest stay.
    append(&mut writer, 2, 5..=30);
    assert_eq!(cached(), [0, 10, 0]);
    for (reader, last) in readers.iter().zip([7, 30, 9]) {
        assert_eq!(all_entries(reader), entries(1..=last, 1));
    }
}

/// Writes 4 MB that cannot be compressed.
fn fill(writer: &mut RocksWriter, group: u64) {
    let mut state = 88_172_645_463_325_252_u64;
    for index in 1..=2_000 {
        let mut random = Vec::new();
        for _ in 0..256 {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            random.extend(state.to_le_bytes());
        }
        let mut entry = entry_of(index, 1, 0);
        entry.data = random.into();
        let append = LogWrite { must_sync: false, ..write(vec![entry], hard_state_of(1, 2, index - 1)) };
        writer.write(&[for_group(group, append)]).unwrap();
    }
}

/// Writes to another group until the database is small. Space that is not freed at once is freed when RocksDB compacts,
/// which it does after a few more memtables. These writes compress to almost nothing.
fn write_until_freed(store: &Store, writer: &mut RocksWriter) {
    const OTHER: u64 = 1_000;
    let reader = store.open(OTHER);
    let deadline = Instant::now() + Duration::from_secs(60);
    for index in 1.. {
        if reader.stats().stored_bytes < 1_500_000 {
            break;
        }
        assert!(Instant::now() < deadline, "{:?}", reader.stats());
        let append =
            LogWrite { must_sync: false, ..write(vec![entry_of(index, 1, 8_000)], hard_state_of(1, 2, index - 1)) };
        writer.write(&[for_group(OTHER, append)]).unwrap();
        thread::sleep(Duration::from_millis(1));
    }
}

#[test]
fn compacted_entries_free_their_space() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("log");
    let (store, mut writer) = open_store(&path);
    let reader = store.open(GROUP);
    fill(&mut writer, GROUP);
    assert!(reader.stats().stored_bytes > 3_000_000, "{:?}", reader.stats());
    writer.compact(GROUP, 1_990).unwrap();
    assert_eq!(reader.stats().entries, 10);
    drop((store, reader, writer));
    let (store, mut writer) = open_store(&path);
    let reader = store.open(GROUP);
    assert_eq!((reader.first_index(), reader.last_index(), reader.term(1_990)), (1_991, 2_000, Ok(1)));
    write_until_freed(&store, &mut writer);
}

#[test]
fn a_removed_group_frees_its_space_and_leaves_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("log");
    let (store, mut writer) = open_store(&path);
    let others = [1, 3].map(|group| store.open(group));
    append(&mut writer, 1, 1..=20);
    append(&mut writer, 3, 1..=20);
    store.open(2);
    fill(&mut writer, 2);
    writer.remove(2).unwrap();
    drop((store, others, writer));

    let (store, mut writer) = open_store(&path);
    assert_eq!(store.groups().unwrap(), [1, 3]);
    write_until_freed(&store, &mut writer);
    let again = store.open(2);
    append(&mut writer, 2, 1..=2);
    drop((store, again, writer));
    let (store, _writer) = open_store(&path);
    assert_eq!(all_entries(&store.open(2)), entries(1..=2, 1));
    assert_eq!([1, 3].map(|group| all_entries(&store.open(group))), [entries(1..=20, 1), entries(1..=20, 1)]);
}
