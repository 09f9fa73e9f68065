//! Crashes and full disks: a real child process writes a real log, is killed at any moment, and the parent checks the
//! log.
//!
//! The child is this test binary, which runs `child` with the log's folder in an environment variable. It prints a line
//! for everything the log has acknowledged. `kill -9` leaves the page cache to the kernel, so this proves the order of
//! acknowledgements and the recovery, not the fsync; the simulator proves that.
//!
//! Each batch writes three groups: the one that the parent follows, a twin of it, which must never differ, and one that
//! is removed from time to time and begins again.

use std::{
    io::{BufRead, BufReader},
    path::Path,
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use crate::support::*;
use telegraft_ports::{LogFault, LogWrite, LogWriter, chain};
use telegraft_raft::{HardState, Index, Storage};

const FOLDER_VARIABLE: &str = "TELEGRAFT_LOG_TEST_CHILD_FOLDER";
const KILLS: u64 = 20;
const TWIN: u64 = GROUP + 1;
const REMOVED: u64 = GROUP + 2;

/// A random generator good enough to choose moments and sizes.
fn next_random(state: &mut u64) -> u64 {
    *state ^= *state << 13;
    *state ^= *state >> 7;
    *state ^= *state << 17;
    *state
}

/// The work of the child process, not a test of its own. Continues where the log ends, and never returns.
#[test]
fn child() {
    let Some(folder) = std::env::var_os(FOLDER_VARIABLE) else { return };
    let (store, mut writer) = open_store(Path::new(&folder));
    let reader = store.open(GROUP);
    let _twin = store.open(TWIN);
    let mut removed = store.open(REMOVED);
    let (mut hard_state, _) = reader.initial_state().unwrap();
    let mut random = 0x9e37_79b9 + reader.last_index() * 31 + hard_state.term;
    println!("\nopened");
    loop {
        let mut first = reader.last_index() + 1;
        // Sometimes a new leader replaces uncommitted entries.
        if next_random(&mut random).is_multiple_of(8) {
            hard_state = HardState { term: hard_state.term + 1, vote: 0, ..hard_state };
            first = first.saturating_sub(next_random(&mut random) % 5).max(hard_state.commit + 1);
        }
        let last = first + next_random(&mut random) % 20;
        let bytes = 1 << (next_random(&mut random) % 13);
        let written = (first..=last).map(|index| entry_of(index, hard_state.term, bytes)).collect();
        let twins = entries(first..=last, hard_state.term);
        let commit = last.saturating_sub(next_random(&mut random) % 10).max(hard_state.commit);
        hard_state = HardState { vote: 3, commit, ..hard_state };
        // From here on the later entries count as acknowledged. The entries that they replace are no longer promised.
        println!("replaces {first}");
        let one = removed.last_index() + 1;
        let mut done = writer.write(&[
            write(written, hard_state),
            for_group(TWIN, write(twins, hard_state)),
            for_group(REMOVED, write(entries(one..=one, 1), hard_state_of(1, 0, one))),
        ]);
        if done.is_ok() {
            println!("written {last} {} {commit}", hard_state.term);
        }
        if done.is_ok() && next_random(&mut random).is_multiple_of(16) {
            done = compact_and_remove(&mut writer, commit.saturating_sub(40));
            removed = store.open(REMOVED);
        }
        if let Err(fault) = done {
            let again = writer.write(&[]).expect_err("a failed log accepts writes");
            println!("failed {}\nrefused {}", chain(&fault), chain(&again));
            return;
        }
    }
}

/// Compacts the logs of `GROUP` and `TWIN`, and removes that of `REMOVED`.
fn compact_and_remove(writer: &mut impl LogWriter, through: Index) -> Result<(), LogFault> {
    writer.compact(GROUP, through)?;
    writer.compact(TWIN, through)?;
    writer.remove(REMOVED)
}

/// Starts the child process on the log in `folder`. `wrapper` is a command that runs the child, or empty.
fn start_child(folder: &Path, wrapper: &[&str]) -> Child {
    let binary = std::env::current_exe().unwrap();
    let mut command = match wrapper {
        [] => Command::new(&binary),
        [shell, rest @ ..] => {
            let mut command = Command::new(shell);
            command.args(rest).arg(&binary);
            command
        }
    };
    command
        .args(["crash::child", "--exact", "--nocapture", "--test-threads=1"])
        .env(FOLDER_VARIABLE, folder)
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .expect("the child starts")
}

/// The entries that the log has acknowledged to the child.
#[derive(Debug, Default)]
struct AcknowledgedState {
    last: Index,
    term: u64,
    commit: Index,
}

/// Updates `promised` from a line that the child has printed. Returns whether the line was about a write.
fn track_line(line: &str, promised: &mut AcknowledgedState) -> bool {
    let words: Vec<&str> = line.split_whitespace().collect();
    match words.as_slice() {
        ["replaces", first] => promised.last = promised.last.min(first.parse::<Index>().unwrap() - 1),
        ["written", last, term, commit] => {
            *promised = AcknowledgedState {
                last: last.parse().unwrap(),
                term: term.parse().unwrap(),
                commit: commit.parse().unwrap(),
            };
        }
        _ => return false,
    }
    true
}

/// Opens the log, and checks that it has all that was acknowledged, and that the groups are consistent.
fn verify(folder: &Path, promised: &AcknowledgedState) {
    let (store, _writer) = open_store(folder);
    let reader = store.open(GROUP);
    let twin = store.open(TWIN);
    let removed = store.open(REMOVED);
    let (hard_state, _) = reader.initial_state().unwrap();
    assert!(reader.last_index() >= promised.last, "{promised:?}, but the log ends at {}", reader.last_index());
    assert!(hard_state.term >= promised.term && hard_state.commit >= promised.commit, "{hard_state:?} {promised:?}");
    assert!(promised.term == 0 || hard_state.vote == 3);
    let mut previous = (reader.first_index() - 1, 0);
    for entry in all_entries(&reader) {
        assert_eq!(entry.index, previous.0 + 1);
        assert!(entry.term >= previous.1);
        assert_eq!(entry, entry_of(entry.index, entry.term, entry.data.len()));
        previous = (entry.index, entry.term);
    }
    assert_eq!(previous.0, reader.last_index());

    // A batch is stored for all groups or for none.
    assert_eq!((twin.initial_state(), twin.last_index()), (reader.initial_state(), reader.last_index()));
    for index in reader.first_index().max(twin.first_index())..=reader.last_index() {
        assert_eq!(twin.term(index), reader.term(index));
    }
    // The last entry was committed at once. A later one is left from before a removal.
    assert_eq!(removed.last_index(), removed.initial_state().unwrap().0.commit);
}

#[test]
fn what_was_acknowledged_survives_kill_9() {
    let folder = tempfile::tempdir().unwrap();
    let log = folder.path().join("log");
    let mut promised = AcknowledgedState::default();
    let mut random = 0x5eed_1234_u64;
    let mut acknowledged = 0;
    for _ in 0..KILLS {
        let mut child = start_child(&log, &[]);
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        // A random time, from before the log is open until it has been written for a while.
        let life = Duration::from_micros(next_random(&mut random) % 120_000);
        let started_at = Instant::now();
        while started_at.elapsed() < life {
            let Some(Ok(line)) = lines.next() else { panic!("the child exited on its own") };
            acknowledged += u64::from(track_line(&line, &mut promised));
        }
        child.kill().unwrap();
        child.wait().unwrap();
        for line in lines.map_while(Result::ok) {
            // The kill may truncate the last line, but the pipe delivers the lines before it.
            acknowledged += u64::from(track_line(&line, &mut promised));
        }
        verify(&log, &promised);
    }
    assert!(acknowledged > KILLS, "the children wrote almost nothing ({acknowledged})");
}

#[test]
fn a_full_disk_poisons_the_log_and_loses_nothing_acknowledged() {
    let folder = tempfile::tempdir().unwrap();
    let log = folder.path().join("log");
    // Limit files to 64 blocks (32 or 64 KiB, depending on the shell). A larger write fails instead of killing the
    // process.
    let child = start_child(&log, &["sh", "-c", "trap '' XFSZ; ulimit -f 64; exec \"$0\" \"$@\""]);
    let output = child.wait_with_output().unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    let mut promised = AcknowledgedState::default();
    for line in printed.lines() {
        track_line(line, &mut promised);
    }
    assert!(promised.last > 0, "nothing was written at all:\n{printed}");
    let line_of = |word: &str| printed.lines().find(|line| line.starts_with(word)).unwrap_or_default();
    assert!(line_of("failed").contains("could not be made durable: IO error"), "{printed}");
    assert!(line_of("refused").contains("failed before and accepts no more writes"), "{printed}");
    verify(&log, &promised);
}

#[test]
fn the_log_belongs_to_one_process() {
    let folder = tempfile::tempdir().unwrap();
    let log = folder.path().join("log");
    let mut child = start_child(&log, &[]);
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    assert!(lines.any(|line| line.unwrap() == "opened"));
    let error = telegraft_log::open(&log, small_options()).err().expect("opened twice");
    child.kill().unwrap();
    child.wait().unwrap();
    assert!(matches!(error, telegraft_log::OpenError::Locked { .. }), "{error}");
    verify(&log, &AcknowledgedState::default());
}

#[test]
fn an_unsynced_write_survives_a_clean_exit() {
    let folder = tempfile::tempdir().unwrap();
    let log = folder.path().join("log");
    let (_, mut writer) = open(&log);
    writer.write(&[write(entries(1..=3, 1), hard_state_of(1, 3, 0))]).unwrap();
    writer.write(&[LogWrite { hard_state: Some(hard_state_of(1, 3, 2)), ..LogWrite::default() }]).unwrap();
    drop(writer);
    assert_eq!(open(&log).0.initial_state().unwrap().0, hard_state_of(1, 3, 2));
}
