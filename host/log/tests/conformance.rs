//! Tests every implementation of the log port: in memory, in RocksDB, and in RocksDB with a cache so small that
//! everything is read from the database. The rules for one log must also hold if every batch has writes of other
//! groups.

use crate::support::*;
use telegraft_log::Options;
use telegraft_ports::{LogFault, LogReader, LogWrite, LogWriter, chain};
use telegraft_raft::{Entry, EntryKind, Index, Storage, StorageError};

/// Runs test cases with every implementation. A kind decides which logs a case gets: `alone`, `among_others`,
/// `several_groups`.
macro_rules! conformance {
    ($($kind:ident)+: $cases:tt) => { $(mod $kind { every_log! { $kind $cases } })+ };
}

macro_rules! every_log {
    ($kind:ident [$($case:ident),* $(,)?]) => {
        mod in_memory {
            $(#[test] fn $case() {
                let (logs, writer) = telegraft_log::memory();
                crate::conformance::$kind(logs, writer, |log, writer| crate::conformance::$case(log, writer));
            })*
        }
        mod in_rocksdb {
            $(#[test] fn $case() {
                let (_folder, logs, writer) = crate::conformance::in_rocksdb(crate::conformance::small_options());
                crate::conformance::$kind(logs, writer, |log, writer| crate::conformance::$case(log, writer));
            })*
        }
        mod in_rocksdb_uncached {
            $(#[test] fn $case() {
                let (_folder, logs, writer) = crate::conformance::in_rocksdb(crate::conformance::Options { tail_cache_bytes: 0, ..crate::conformance::small_options() });
                crate::conformance::$kind(logs, writer, |log, writer| crate::conformance::$case(log, writer));
            })*
        }
    };
}

conformance! { alone among_others: [
    a_new_log_is_empty,
    what_was_written_is_read,
    a_batch_is_written_in_order,
    a_diverged_tail_is_replaced,
    a_read_is_truncated_at_its_byte_limit,
    compaction_keeps_the_term_at_its_point,
    compaction_to_the_end_leaves_an_empty_log_that_accepts_entries,
    compaction_is_done_once,
    a_snapshot_empties_the_log,
    a_snapshot_and_the_entries_after_it_come_in_one_write,
    a_snapshot_is_offered_until_the_log_is_compacted_beyond_it,
    gaps_are_refused,
    entries_that_are_not_consecutive_are_refused,
    committed_entries_are_never_replaced,
    compacted_entries_are_never_written,
    a_snapshot_never_drops_committed_entries,
    a_configuration_never_reverts,
    uncommitted_entries_are_never_compacted,
    terms_never_decrease,
    votes_never_change_within_a_term,
    commit_never_decreases_or_passes_the_end_of_the_log,
    a_refused_batch_changes_nothing_and_poisons_the_log,
]}

conformance! { several_groups: [
    groups_share_a_batch_and_nothing_else,
    a_refused_write_of_one_group_changes_no_group,
    only_an_open_group_is_written,
    a_group_has_one_log,
    a_removed_group_begins_again,
]}

fn in_rocksdb(options: Options) -> (tempfile::TempDir, telegraft_log::Store, telegraft_log::RocksWriter) {
    let folder = tempfile::tempdir().expect("a folder");
    let (store, writer) = telegraft_log::open(&folder.path().join("log"), options).expect("the database opens");
    (folder, store, writer)
}

/// Runs a case with a single group.
fn alone<L: Logs, W: LogWriter>(logs: L, writer: W, case: impl FnOnce(L::Reader, W)) {
    case(logs.open(GROUP), writer);
}

/// Runs a case in which every batch also writes to the groups before and after its own.
fn among_others<L: Logs, W: LogWriter>(
    logs: L,
    writer: W,
    case: impl FnOnce(L::Reader, InterleavingWriter<W, L::Reader>),
) {
    let others = [MIDDLE - 1, MIDDLE + 1].map(|group| logs.open(group));
    case(logs.open(MIDDLE), InterleavingWriter { writer, others, last: 0 });
}

/// Runs a case that opens the groups it needs.
fn several_groups<L: Logs, W: LogWriter>(logs: L, writer: W, case: impl FnOnce(L, W)) {
    case(logs, writer);
}

const MIDDLE: u64 = 500;

/// A writer for the group `MIDDLE` that adds writes of the two neighboring groups to every batch.
struct InterleavingWriter<W, R> {
    writer: W,
    others: [R; 2],
    /// The last entry of each other group.
    last: Index,
}

impl<W: LogWriter, R: LogReader> InterleavingWriter<W, R> {
    /// Checks that the other groups have all their writes, whatever the result of the writes to the group between them.
    fn check_other_groups(&self, result: Result<(), LogFault>) -> Result<(), LogFault> {
        for other in &self.others {
            assert_eq!(all_entries(other), entries(1..=self.last, 1));
            assert_eq!(other.initial_state().unwrap().0, hard_state_of(u64::from(self.last > 0), 0, self.last));
        }
        result
    }
}

impl<W: LogWriter, R: LogReader> LogWriter for InterleavingWriter<W, R> {
    fn write(&mut self, writes: &[LogWrite]) -> Result<(), LogFault> {
        let next = self.last + 1;
        let other = |group| for_group(group, write(entries(next..=next, 1), hard_state_of(1, 0, next)));
        let mut batch = vec![other(MIDDLE + 1)];
        batch.extend(writes.iter().map(|write| for_group(MIDDLE, write.clone())));
        batch.push(other(MIDDLE - 1));
        let result = self.writer.write(&batch);
        if result.is_ok() {
            self.last = next;
        }
        self.check_other_groups(result)
    }

    fn compact(&mut self, _: u64, through: Index) -> Result<(), LogFault> {
        let result = self.writer.compact(MIDDLE, through);
        self.check_other_groups(result)
    }

    fn remove(&mut self, _: u64) -> Result<(), LogFault> {
        let result = self.writer.remove(MIDDLE);
        self.check_other_groups(result)
    }
}

fn a_new_log_is_empty(reader: impl LogReader, mut writer: impl LogWriter) {
    assert_eq!(reader.initial_state(), Ok((hard_state_of(0, 0, 0), voters(&[]))));
    assert_eq!((reader.first_index(), reader.last_index()), (1, 0));
    assert_eq!(reader.term(0), Ok(0));
    assert_eq!(reader.term(1), Err(StorageError::Unavailable));
    assert_eq!(reader.entries(1, 1, 100), Ok(vec![]));
    assert_eq!(reader.entries(1, 2, 100), Err(StorageError::Unavailable));
    assert_eq!(reader.entries(0, 1, 100), Err(StorageError::Compacted));
    assert_eq!(reader.snapshot(), Err(StorageError::SnapshotTemporarilyUnavailable));
    writer.write(&[]).unwrap();
    writer.write(&[LogWrite { must_sync: true, ..LogWrite::default() }]).unwrap();
    assert_eq!((reader.first_index(), reader.last_index()), (1, 0));
}

fn what_was_written_is_read(reader: impl LogReader, mut writer: impl LogWriter) {
    writer.write(&[LogWrite { conf_state: Some(conf(0, &[1, 2, 3])), ..LogWrite::default() }]).unwrap();
    let mut written = entries(1..=5, 1);
    written[1].kind = EntryKind::ConfChange;
    written[2].kind = EntryKind::ConfChangeV2;
    written[3].data.clear();
    writer.write(&[write(written.clone(), hard_state_of(1, 2, 0))]).unwrap();
    writer.write(&[LogWrite { hard_state: Some(hard_state_of(1, 2, 3)), ..LogWrite::default() }]).unwrap();
    assert_eq!(all_entries(&reader), written);
    assert_eq!(reader.clone().entries(2, 4, u64::MAX).unwrap(), &written[1..3]);
    assert_eq!(reader.entries(4, 3, u64::MAX), Err(StorageError::Unavailable));
    assert_eq!(reader.initial_state(), Ok((hard_state_of(1, 2, 3), voters(&[1, 2, 3]))));
    assert_eq!(reader.term(4), Ok(1));
    assert_eq!(reader.term(6), Err(StorageError::Unavailable));
}

fn a_batch_is_written_in_order(reader: impl LogReader, mut writer: impl LogWriter) {
    writer
        .write(&[
            write(entries(1..=4, 1), hard_state_of(1, 1, 0)),
            write(entries(3..=6, 2), hard_state_of(2, 0, 1)),
            write(entries(5..=5, 3), hard_state_of(3, 7, 4)),
            write(entries(6..=6, 3), hard_state_of(3, 7, 4)),
        ])
        .unwrap();
    let expected = [entries(1..=2, 1), entries(3..=4, 2), entries(5..=6, 3)].concat();
    assert_eq!(all_entries(&reader), expected);
    assert_eq!(reader.initial_state().unwrap().0, hard_state_of(3, 7, 4));
}

fn a_diverged_tail_is_replaced(reader: impl LogReader, mut writer: impl LogWriter) {
    writer.write(&[write(entries(1..=9, 1), hard_state_of(1, 0, 2))]).unwrap();
    writer.write(&[write(entries(4..=5, 3), hard_state_of(3, 0, 2))]).unwrap();
    assert_eq!(all_entries(&reader), [entries(1..=3, 1), entries(4..=5, 3)].concat());
    assert_eq!(reader.last_index(), 5);
    assert_eq!(reader.term(6), Err(StorageError::Unavailable));
    // Truncated entries must not reappear when the log grows beyond them.
    writer.write(&[write(entries(6..=6, 3), hard_state_of(3, 0, 2))]).unwrap();
    assert_eq!(all_entries(&reader), [entries(1..=3, 1), entries(4..=6, 3)].concat());
    assert_eq!(reader.entries(7, 8, u64::MAX), Err(StorageError::Unavailable));
}

fn a_read_is_truncated_at_its_byte_limit(reader: impl LogReader, mut writer: impl LogWriter) {
    let written: Vec<Entry> = (1..=4).map(|index| entry_of(index, 1, 100)).collect();
    let size = written[0].size();
    writer.write(&[write(written.clone(), hard_state_of(1, 0, 0))]).unwrap();
    for (limit, count) in [(0, 1), (1, 1), (2 * size - 1, 1), (2 * size, 2), (3 * size + 1, 3), (u64::MAX, 4)] {
        assert_eq!(reader.entries(1, 5, limit).unwrap(), &written[..count], "limit {limit}");
    }
    assert_eq!(reader.entries(2, 4, u64::MAX).unwrap(), &written[1..3]);
}

fn compaction_keeps_the_term_at_its_point(reader: impl LogReader, mut writer: impl LogWriter) {
    let written = [entries(1..=3, 1), entries(4..=8, 2)].concat();
    writer.write(&[write(written.clone(), hard_state_of(2, 0, 6))]).unwrap();
    writer.compact(GROUP, 4).unwrap();
    assert_eq!((reader.first_index(), reader.last_index()), (5, 8));
    assert_eq!(reader.term(4), Ok(2));
    assert_eq!(reader.term(3), Err(StorageError::Compacted));
    assert_eq!(reader.entries(4, 6, u64::MAX), Err(StorageError::Compacted));
    assert_eq!(all_entries(&reader), &written[4..]);
    assert_eq!(reader.initial_state().unwrap().0, hard_state_of(2, 0, 6));
}

fn compaction_to_the_end_leaves_an_empty_log_that_accepts_entries(reader: impl LogReader, mut writer: impl LogWriter) {
    writer.write(&[write(entries(1..=5, 4), hard_state_of(4, 0, 5))]).unwrap();
    writer.compact(GROUP, 5).unwrap();
    assert_eq!((reader.first_index(), reader.last_index()), (6, 5));
    assert_eq!(reader.term(5), Ok(4));
    assert_eq!(all_entries(&reader), []);
    writer.write(&[write(entries(6..=7, 4), hard_state_of(4, 0, 6))]).unwrap();
    assert_eq!(all_entries(&reader), entries(6..=7, 4));
}

fn compaction_is_done_once(reader: impl LogReader, mut writer: impl LogWriter) {
    writer.write(&[write(entries(1..=5, 1), hard_state_of(1, 0, 5))]).unwrap();
    writer.compact(GROUP, 3).unwrap();
    writer.compact(GROUP, 3).unwrap();
    writer.compact(GROUP, 1).unwrap();
    writer.compact(GROUP, 0).unwrap();
    assert_eq!(reader.first_index(), 4);
}

fn a_snapshot_empties_the_log(reader: impl LogReader, mut writer: impl LogWriter) {
    writer.write(&[write(entries(1..=9, 1), hard_state_of(1, 0, 3))]).unwrap();
    let install = LogWrite {
        snapshot: Some(snapshot(6, 2, voters(&[4, 5]))),
        hard_state: Some(hard_state_of(2, 0, 6)),
        must_sync: true,
        ..LogWrite::default()
    };
    writer.write(&[install]).unwrap();
    assert_eq!((reader.first_index(), reader.last_index()), (7, 6));
    assert_eq!(reader.term(6), Ok(2));
    assert_eq!(reader.term(7), Err(StorageError::Unavailable));
    assert_eq!(reader.initial_state(), Ok((hard_state_of(2, 0, 6), voters(&[4, 5]))));
    assert_eq!(reader.conf_index(), 6);
    assert_eq!(all_entries(&reader), []);
}

fn a_snapshot_and_the_entries_after_it_come_in_one_write(reader: impl LogReader, mut writer: impl LogWriter) {
    writer.write(&[write(entries(1..=3, 1), hard_state_of(2, 0, 0))]).unwrap();
    let install = LogWrite {
        group: GROUP,
        snapshot: Some(snapshot(10, 2, voters(&[1]))),
        entries: entries(11..=13, 2),
        // The core created this hard state before it knew the snapshot's index.
        hard_state: Some(hard_state_of(2, 0, 0)),
        conf_state: Some(conf(11, &[1, 2])),
        must_sync: true,
    };
    writer.write(&[install, write(entries(13..=14, 3), hard_state_of(3, 0, 11))]).unwrap();
    assert_eq!(all_entries(&reader), [entries(11..=12, 2), entries(13..=14, 3)].concat());
    assert_eq!(reader.initial_state(), Ok((hard_state_of(3, 0, 11), voters(&[1, 2]))));
    assert_eq!(reader.conf_index(), 11);
}

fn a_snapshot_is_offered_until_the_log_is_compacted_beyond_it(reader: impl LogReader, mut writer: impl LogWriter) {
    let taken = snapshot(6, 2, voters(&[4, 5]));
    writer
        .write(&[
            LogWrite { hard_state: Some(hard_state_of(2, 0, 0)), ..LogWrite::default() },
            LogWrite { snapshot: Some(taken.clone()), ..LogWrite::default() },
            write(entries(7..=9, 2), hard_state_of(2, 0, 9)),
        ])
        .unwrap();
    assert_eq!(reader.snapshot().unwrap().meta, taken);
    writer.compact(GROUP, 7).unwrap();
    assert_eq!(reader.snapshot(), Err(StorageError::SnapshotTemporarilyUnavailable));
}

fn a_configuration_never_reverts(reader: impl LogReader, mut writer: impl LogWriter) {
    let configure = |index, ids: &[u64]| LogWrite { conf_state: Some(conf(index, ids)), ..LogWrite::default() };
    writer.write(&[configure(4, &[1, 2]), configure(7, &[1, 2, 3])]).unwrap();
    assert_eq!(reader.conf_index(), 7);
    assert_refused(&mut writer, &[configure(4, &[1])], "the configuration would revert from entry 7 to 4");
}

/// Checks that the write fails with `words`, and that all later writes fail.
fn assert_refused(writer: &mut impl LogWriter, writes: &[LogWrite], words: &str) {
    let fault = writer.write(writes).expect_err("the write was accepted");
    assert!(fault.message.contains(words), "{fault}");
    let later = writer.write(&[]).expect_err("the log accepts writes after a failure");
    let later = chain(&later);
    assert!(later.contains("failed before") && later.contains(words), "{later}");
    assert_eq!(writer.compact(GROUP, 0).map_err(|fault| chain(&fault)), Err(later));
}

fn gaps_are_refused(_: impl LogReader, mut writer: impl LogWriter) {
    writer.write(&[write(entries(1..=3, 1), hard_state_of(1, 0, 0))]).unwrap();
    assert_refused(
        &mut writer,
        &[write(entries(5..=6, 1), hard_state_of(1, 0, 0))],
        "entry 5 would leave a gap: the log ends at 3",
    );
}

fn entries_that_are_not_consecutive_are_refused(_: impl LogReader, mut writer: impl LogWriter) {
    let holed = vec![entry(1, 1), entry(2, 1), entry(4, 1)];
    assert_refused(&mut writer, &[write(holed, hard_state_of(1, 0, 0))], "not consecutive: 2 is followed by 4");
}

fn committed_entries_are_never_replaced(reader: impl LogReader, mut writer: impl LogWriter) {
    writer.write(&[write(entries(1..=5, 1), hard_state_of(1, 0, 3))]).unwrap();
    writer.write(&[write(entries(4..=4, 2), hard_state_of(2, 0, 3))]).unwrap();
    assert_refused(
        &mut writer,
        &[write(entries(3..=6, 2), hard_state_of(2, 0, 3))],
        "entry 3 would replace a committed entry",
    );
    assert_eq!(reader.term(3), Ok(1));
}

fn compacted_entries_are_never_written(_: impl LogReader, mut writer: impl LogWriter) {
    writer.write(&[write(entries(1..=5, 1), hard_state_of(1, 0, 4))]).unwrap();
    writer.compact(GROUP, 4).unwrap();
    assert_refused(&mut writer, &[write(entries(4..=6, 1), hard_state_of(1, 0, 4))], "compacted up to 4");
}

fn a_snapshot_never_drops_committed_entries(_: impl LogReader, mut writer: impl LogWriter) {
    writer.write(&[write(entries(1..=5, 1), hard_state_of(1, 0, 5))]).unwrap();
    let install = LogWrite { snapshot: Some(snapshot(4, 1, voters(&[1]))), ..LogWrite::default() };
    assert_refused(&mut writer, &[install], "snapshot at index 4 would drop committed entries");
}

fn uncommitted_entries_are_never_compacted(reader: impl LogReader, mut writer: impl LogWriter) {
    writer.write(&[write(entries(1..=5, 1), hard_state_of(1, 0, 3))]).unwrap();
    writer.compact(GROUP, 4).unwrap();
    assert_eq!(all_entries(&reader), entries(1..=5, 1));
    writer.compact(GROUP, 3).unwrap();
    assert_eq!(all_entries(&reader), entries(4..=5, 1));
    // A group that has stopped meanwhile does not stop the others.
    writer.compact(GROUP + 1_000, 3).unwrap();
    writer.write(&[]).unwrap();
}

fn terms_never_decrease(_: impl LogReader, mut writer: impl LogWriter) {
    writer.write(&[write(entries(1..=5, 3), hard_state_of(3, 0, 0))]).unwrap();
    let back_in_log = [write(entries(6..=6, 2), hard_state_of(3, 0, 0))];
    assert_refused(&mut writer, &back_in_log, "entry 6 has term 2, but the entry before it has term 3");

    for (write, words) in [
        (write(vec![], hard_state_of(2, 0, 0)), "the term would decrease from 3 to 2"),
        (write(entries(1..=1, 4), hard_state_of(3, 0, 0)), "newer than the hard state's term 3"),
    ] {
        let (logs, mut writer) = telegraft_log::memory();
        logs.open(GROUP);
        writer.write(&[LogWrite { hard_state: Some(hard_state_of(3, 0, 0)), ..LogWrite::default() }]).unwrap();
        assert_refused(&mut writer, &[write], words);
    }
}

fn votes_never_change_within_a_term(reader: impl LogReader, mut writer: impl LogWriter) {
    writer.write(&[write(vec![], hard_state_of(1, 0, 0)), write(vec![], hard_state_of(1, 2, 0))]).unwrap();
    writer.write(&[write(vec![], hard_state_of(2, 3, 0))]).unwrap();
    assert_eq!(reader.initial_state().unwrap().0, hard_state_of(2, 3, 0));
    assert_refused(
        &mut writer,
        &[write(vec![], hard_state_of(2, 1, 0))],
        "the vote of term 2 would change from 3 to 1",
    );
}

fn commit_never_decreases_or_passes_the_end_of_the_log(_: impl LogReader, mut writer: impl LogWriter) {
    writer.write(&[write(entries(1..=5, 1), hard_state_of(1, 0, 4))]).unwrap();
    assert_refused(
        &mut writer,
        &[write(vec![], hard_state_of(1, 0, 3))],
        "the commit index would decrease from 4 to 3",
    );
    let (logs, mut writer) = telegraft_log::memory();
    logs.open(GROUP);
    assert_refused(
        &mut writer,
        &[write(entries(1..=2, 1), hard_state_of(1, 0, 3))],
        "commit index 3 is beyond the log's last entry 2",
    );
}

fn a_refused_batch_changes_nothing_and_poisons_the_log(reader: impl LogReader, mut writer: impl LogWriter) {
    writer.write(&[write(entries(1..=5, 1), hard_state_of(1, 0, 2))]).unwrap();
    let sound = write(entries(4..=6, 2), hard_state_of(2, 1, 3));
    assert_refused(
        &mut writer,
        &[sound, write(entries(8..=8, 2), hard_state_of(2, 1, 3))],
        "entry 8 would leave a gap",
    );
    assert_eq!(all_entries(&reader), entries(1..=5, 1));
    assert_eq!(reader.initial_state().unwrap().0, hard_state_of(1, 0, 2));
}

fn groups_share_a_batch_and_nothing_else(logs: impl Logs, mut writer: impl LogWriter) {
    let [one, two, three] = [1, 2, 3].map(|group| logs.open(group));
    writer
        .write(&[
            for_group(3, write(entries(1..=4, 1), hard_state_of(1, 1, 0))),
            for_group(1, write(entries(1..=2, 5), hard_state_of(5, 2, 1))),
            for_group(3, write(entries(3..=3, 2), hard_state_of(2, 1, 2))),
            for_group(2, LogWrite { conf_state: Some(conf(0, &[7])), ..LogWrite::default() }),
            for_group(1, write(entries(3..=3, 6), hard_state_of(6, 0, 3))),
        ])
        .unwrap();
    assert_eq!(all_entries(&one), [entries(1..=2, 5), entries(3..=3, 6)].concat());
    assert_eq!(all_entries(&two), []);
    assert_eq!(all_entries(&three), [entries(1..=2, 1), entries(3..=3, 2)].concat());
    assert_eq!(
        [&one, &two, &three].map(|log| log.initial_state().unwrap().0),
        [hard_state_of(6, 0, 3), hard_state_of(0, 0, 0), hard_state_of(2, 1, 2)]
    );
    assert_eq!(two.initial_state().unwrap().1, voters(&[7]));

    writer.compact(1, 2).unwrap();
    let install = LogWrite { snapshot: Some(snapshot(9, 2, voters(&[1]))), ..LogWrite::default() };
    writer.write(&[for_group(3, install)]).unwrap();
    assert_eq!([&one, &two, &three].map(Storage::first_index), [3, 1, 10]);
    assert_eq!(all_entries(&one), entries(3..=3, 6));
}

fn a_refused_write_of_one_group_changes_no_group(logs: impl Logs, mut writer: impl LogWriter) {
    let [one, two] = [1, 2].map(|group| logs.open(group));
    writer.write(&[for_group(1, write(entries(1..=2, 1), hard_state_of(1, 0, 0)))]).unwrap();
    let batch = [
        for_group(1, write(entries(3..=3, 1), hard_state_of(1, 0, 0))),
        for_group(2, write(entries(2..=2, 1), hard_state_of(1, 0, 0))),
    ];
    assert_refused(&mut writer, &batch, "group 2: entry 2 would leave a gap: the log ends at 0");
    assert_eq!((all_entries(&one), all_entries(&two)), (entries(1..=2, 1), vec![]));
}

fn only_an_open_group_is_written(logs: impl Logs, mut writer: impl LogWriter) {
    let _one = logs.open(1);
    assert_refused(
        &mut writer,
        &[for_group(2, write(entries(1..=1, 1), hard_state_of(1, 0, 0)))],
        "group 2: its log is not open",
    );
}

fn a_group_has_one_log(logs: impl Logs, mut writer: impl LogWriter) {
    let first = logs.open(1);
    let second = logs.open(1);
    writer.write(&[for_group(1, write(entries(1..=2, 1), hard_state_of(1, 0, 0)))]).unwrap();
    assert_eq!(all_entries(&first), entries(1..=2, 1));
    assert_eq!(all_entries(&second), entries(1..=2, 1));
}

fn a_removed_group_begins_again(logs: impl Logs, mut writer: impl LogWriter) {
    let [one, two, three] = [1, 2, 3].map(|group| logs.open(group));
    let batch = [1, 2, 3].map(|group| for_group(group, write(entries(1..=9, 4), hard_state_of(4, 3, 5))));
    writer.write(&batch).unwrap();
    writer.remove(2).unwrap();
    // A group that is not open, or does not exist, can be removed too.
    writer.remove(2).unwrap();
    writer.remove(8).unwrap();
    assert_eq!((two.first_index(), two.last_index(), two.term(1)), (1, 0, Err(StorageError::Unavailable)));
    assert_eq!(two.initial_state(), Ok((hard_state_of(0, 0, 0), voters(&[]))));

    let again = logs.open(2);
    assert_eq!((again.last_index(), again.initial_state()), (0, Ok((hard_state_of(0, 0, 0), voters(&[])))));
    writer.write(&[for_group(2, write(entries(1..=3, 1), hard_state_of(1, 0, 0)))]).unwrap();
    assert_eq!(all_entries(&again), entries(1..=3, 1));
    assert_eq!(again.entries(4, 5, u64::MAX), Err(StorageError::Unavailable));
    assert_eq!((all_entries(&one), all_entries(&three)), (entries(1..=9, 4), entries(1..=9, 4)));

    writer.remove(2).unwrap();
    assert_refused(
        &mut writer,
        &[for_group(2, write(entries(1..=1, 1), hard_state_of(1, 0, 0)))],
        "group 2: its log is not open",
    );
}
