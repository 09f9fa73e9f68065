//! Applies random histories of writes, truncations, compactions, snapshots, removals and restarts to several groups'
//! logs, and compares each log with a simple model: a map of entries and a few numbers.

use std::collections::BTreeMap;

use crate::support::*;
use proptest::prelude::*;
use telegraft_log::Options;
use telegraft_ports::{LogReader, LogWrite, LogWriter};
use telegraft_raft::{Entry, HardState, Index, Term};

/// The groups. Their keys are next to each other.
const GROUPS: [u64; 3] = [1, 2, 3];

/// A step of a history that fits any state of the logs: numbers are taken modulo the possible ones, and groups are
/// positions in `GROUPS`.
#[derive(Clone, Debug)]
enum Step {
    /// Writes in one batch.
    Write(Vec<(usize, Change)>),
    Compact(usize, u64),
    Remove(usize),
    /// Close and open one log.
    Close(usize),
    /// Close and open all logs.
    Reopen,
}

#[derive(Clone, Debug)]
enum Change {
    /// Truncate this many uncommitted entries, then append some. Their term is higher by the given number.
    Append {
        cut: u64,
        count: u64,
        term_ahead: u64,
        bytes: usize,
        sync: bool,
    },
    Commit {
        ahead: u64,
        vote: u64,
    },
    Snapshot {
        ahead: u64,
    },
    Configure {
        voters: Vec<u64>,
    },
}

fn change() -> impl Strategy<Value = Change> {
    prop_oneof![
        6 => (0..6u64, 1..8u64, 0..2u64, prop_oneof![9 => 0..200usize, 1 => 5_000..40_000usize], any::<bool>())
            .prop_map(|(cut, count, term_ahead, bytes, sync)| Change::Append { cut, count, term_ahead, bytes, sync }),
        3 => (0..6u64, 1..4u64).prop_map(|(ahead, vote)| Change::Commit { ahead, vote }),
        1 => (0..9u64).prop_map(|ahead| Change::Snapshot { ahead }),
        1 => prop::collection::vec(1..9u64, 0..5).prop_map(|voters| Change::Configure { voters }),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    let group = || 0..GROUPS.len();
    prop_oneof![
        16 => prop::collection::vec((group(), change()), 1..8).prop_map(Step::Write),
        4 => (group(), any::<u64>()).prop_map(|(group, through)| Step::Compact(group, through)),
        1 => group().prop_map(Step::Remove),
        1 => group().prop_map(Step::Close),
        2 => Just(Step::Reopen),
    ]
}

#[derive(Clone, Debug, Default, PartialEq)]
struct Model {
    hard_state: HardState,
    voters: Vec<u64>,
    /// Index of the entry with the configuration.
    configured_at: Index,
    start: (Index, Term),
    entries: BTreeMap<Index, Entry>,
}

impl Model {
    fn last(&self) -> (Index, Term) {
        self.entries.values().next_back().map_or(self.start, |entry| (entry.index, entry.term))
    }

    /// Applies a change to the model, and returns the corresponding write to the log.
    fn change(&mut self, change: &Change) -> LogWrite {
        let mut write = LogWrite::default();
        match change {
            Change::Append { cut, count, term_ahead, bytes, sync } => {
                let keep = self.last().0.saturating_sub(*cut).max(self.hard_state.commit);
                self.entries.split_off(&(keep + 1));
                if *term_ahead > 0 {
                    self.hard_state.term += term_ahead;
                    self.hard_state.vote = 0;
                }
                for index in keep + 1..=keep + count {
                    let entry = entry_of(index, self.hard_state.term, *bytes);
                    self.entries.insert(index, entry.clone());
                    write.entries.push(entry);
                }
                write.hard_state = Some(self.hard_state);
                write.must_sync = *sync;
            }
            Change::Commit { ahead, vote } => {
                self.hard_state.commit = (self.hard_state.commit + ahead).min(self.last().0);
                if self.hard_state.vote == 0 {
                    self.hard_state.vote = *vote;
                }
                write.hard_state = Some(self.hard_state);
            }
            Change::Snapshot { ahead } => {
                let index = self.hard_state.commit + ahead;
                if index > 0 {
                    let snapshot = snapshot(index, self.hard_state.term, voters(&[index]));
                    self.start = (index, self.hard_state.term);
                    self.entries.clear();
                    self.hard_state.commit = index;
                    self.voters = vec![index];
                    self.configured_at = index;
                    write.snapshot = Some(snapshot);
                    write.must_sync = true;
                }
            }
            Change::Configure { voters: ids } => {
                self.voters.clone_from(ids);
                write.conf_state = Some(conf(self.configured_at, ids));
            }
        }
        write
    }

    fn compact(&mut self, through: Index) {
        if let Some(entry) = self.entries.get(&through) {
            self.start = (through, entry.term);
            self.entries = self.entries.split_off(&(through + 1));
        }
    }

    fn compare(&self, reader: &impl LogReader) -> Result<(), TestCaseError> {
        let (hard_state, conf_state) = reader.initial_state().unwrap();
        prop_assert_eq!(hard_state, self.hard_state);
        prop_assert_eq!(conf_state, voters(&self.voters));
        prop_assert_eq!(reader.conf_index(), self.configured_at);
        prop_assert_eq!(reader.first_index(), self.start.0 + 1);
        prop_assert_eq!(reader.last_index(), self.last().0);
        prop_assert_eq!(reader.term(self.start.0), Ok(self.start.1));
        prop_assert!(reader.term(self.last().0 + 1).is_err());
        prop_assert!(self.start.0 == 0 || reader.term(self.start.0 - 1).is_err());
        let expected: Vec<Entry> = self.entries.values().cloned().collect();
        for entry in &expected {
            prop_assert_eq!(reader.term(entry.index), Ok(entry.term));
        }
        prop_assert_eq!(all_entries(reader), expected.as_slice());
        // Read from the middle, with a byte limit.
        if let Some(middle) = expected.get(expected.len() / 2) {
            let some = reader.entries(middle.index, self.last().0 + 1, 300).unwrap();
            prop_assert!(!some.is_empty());
            prop_assert_eq!(&some[..], &expected[expected.len() / 2..][..some.len()]);
        }
        Ok(())
    }
}

/// Applies a history. `reopen` may close and open the logs.
fn run<L: Logs, W: LogWriter>(
    steps: &[Step],
    first: (L, W),
    mut reopen: impl FnMut((L, W)) -> (L, W),
) -> Result<(), TestCaseError> {
    let mut models = GROUPS.map(|_| Model::default());
    let (mut logs, mut writer) = first;
    let mut readers = GROUPS.map(|group| logs.open(group));
    for step in steps {
        match step {
            Step::Write(changes) => {
                let write = |(at, change): &(usize, Change)| for_group(GROUPS[*at], models[*at].change(change));
                writer.write(&changes.iter().map(write).collect::<Vec<_>>()).unwrap();
            }
            Step::Compact(at, choice) => {
                let through = choice % (models[*at].hard_state.commit + 1);
                models[*at].compact(through);
                writer.compact(GROUPS[*at], through).unwrap();
            }
            Step::Remove(at) => {
                models[*at] = Model::default();
                writer.remove(GROUPS[*at]).unwrap();
                models[*at].compare(&readers[*at])?;
                readers[*at] = logs.open(GROUPS[*at]);
            }
            Step::Close(at) => {
                // Replace this reader by another one, so that the log has none and can be closed.
                readers[*at] = readers[(at + 1) % GROUPS.len()].clone();
                logs.close(GROUPS[*at]);
                readers[*at] = logs.open(GROUPS[*at]);
            }
            Step::Reopen => {
                drop(readers);
                (logs, writer) = reopen((logs, writer));
                readers = GROUPS.map(|group| logs.open(group));
            }
        }
        for (model, reader) in models.iter().zip(&readers) {
            model.compare(reader)?;
        }
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 2_000, ..ProptestConfig::with_cases(300) })]

    #[test]
    fn the_in_memory_logs_behave_like_the_model(steps in prop::collection::vec(step(), 1..40)) {
        run(&steps, telegraft_log::memory(), |logs| logs)?;
    }
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 200, ..ProptestConfig::with_cases(48) })]

    /// A small cache, so that reads come from both memory and the database, and small memtables, so that table files
    /// are written.
    #[test]
    fn the_logs_in_rocksdb_behave_like_the_model(
        steps in prop::collection::vec(step(), 1..40),
        tail_cache_bytes in prop_oneof![Just(0), 100..4_000usize, Just(1 << 20)],
    ) {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("log");
        let options = Options { tail_cache_bytes, ..small_options() };
        let open = || telegraft_log::open(&path, options).unwrap();
        run(&steps, open(), |logs| { drop(logs); open() })?;
    }
}
