//! Tests of the checkpointer's states, with small checkpoints.

use std::{
    fs,
    time::{Duration, Instant},
};

use parking_lot::{Mutex, MutexGuard};
use tempfile::TempDir;

use super::*;

/// About ten commits of [`TestWriter::write`].
const CHECKPOINT_BYTES: u64 = 500_000;

/// The tests with a checkpointer run one at a time, because they share the threads of the process.
pub(crate) static TEST_LOCK: Mutex<()> = Mutex::new(());

/// A writing connection with its checkpointer.
struct TestWriter {
    conn: Connection,
    checkpointer: Checkpointer,
    folder: TempDir,
    _turn: MutexGuard<'static, ()>,
}

fn copy(path: &Path, job: &CheckpointJob) -> CopyResult {
    let conn = Connection::open(path).unwrap();
    conn.execute_batch("SELECT count(*) FROM t").unwrap();
    job.run(&conn).map(Some)
}

/// Ends only when it must hurry, and copies nothing.
fn wait_for_hurry(_: &Path, job: &CheckpointJob) -> CopyResult {
    while !job.hurry.load(Relaxed) {
        thread::sleep(Duration::from_millis(1));
    }
    Ok(None)
}

impl TestWriter {
    fn new(run_job: RunJob) -> TestWriter {
        let turn = TEST_LOCK.lock();
        let folder = tempfile::tempdir().unwrap();
        crate::checksums::register();
        let conn = Connection::open(folder.path().join("machine.db")).unwrap();
        conn.execute_batch("PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL; CREATE TABLE t (data)").unwrap();
        TestWriter { checkpointer: Checkpointer::new(&conn, CHECKPOINT_BYTES, run_job), conn, folder, _turn: turn }
    }

    fn state(&self) -> &'static str {
        match self.checkpointer.state {
            State::Idle => "idle",
            State::Copying(..) => "copying",
            State::Finishing { .. } => "finishing",
            State::Blocked(_) => "blocked",
        }
    }

    /// Commits a row. Returns whether all commits are durable.
    fn write(&mut self) -> Result<bool, MachineFault> {
        self.conn.execute("INSERT INTO t VALUES (zeroblob(40000))", []).unwrap();
        self.checkpointer.after_commit(&self.conn)
    }

    /// Writes until the state changes, and returns the new one. A thread ends during the next transaction.
    fn next_state(&mut self) -> Result<(&'static str, bool), MachineFault> {
        let before = self.state();
        loop {
            self.conn.execute_batch("BEGIN IMMEDIATE; INSERT INTO t VALUES (zeroblob(40000))").unwrap();
            while before == "copying" && !self.checkpointer.awaits_commit() {
                thread::sleep(Duration::from_millis(1));
            }
            self.conn.execute_batch("COMMIT").unwrap();
            let is_durable = self.checkpointer.after_commit(&self.conn)?;
            if self.state() != before {
                return Ok((self.state(), is_durable));
            }
            assert!(!is_durable);
        }
    }

    fn next_states<const N: usize>(&mut self) -> [(&'static str, bool); N] {
        [(); N].map(|()| self.next_state().unwrap())
    }

    fn begin_read(&self) -> Connection {
        let reader = Connection::open(self.folder.path().join("machine.db")).unwrap();
        reader.execute_batch("BEGIN; SELECT count(*) FROM t").unwrap();
        reader
    }

    /// Whether the database file has all rows without the WAL.
    fn file_has_all_rows(&self) -> bool {
        let [file, copy] = ["machine.db", "copy.db"].map(|name| self.folder.path().join(name));
        fs::copy(file, &copy).unwrap();
        let rows = |conn: &Connection| conn.query_row("SELECT count(*) FROM t", [], |row| row.get::<_, i64>(0)).ok();
        rows(&Connection::open(copy).unwrap()) == rows(&self.conn)
    }

    fn is_hurrying(&self) -> bool {
        matches!(&self.checkpointer.state, State::Copying(copier, _) if copier.hurry.load(Relaxed))
    }
}

#[test]
fn a_thread_copies_most_pages_and_the_writer_the_rest_and_the_wal_begins_from_its_start() {
    let mut rig = TestWriter::new(copy);
    for _ in 0..2 {
        assert_eq!(rig.next_states(), [("copying", false), ("finishing", true)]);
        assert!(rig.file_has_all_rows());
        assert_eq!(rig.next_states(), [("idle", false)]);
        assert!(rig.checkpointer.length.pages() < 20);
    }
}

#[test]
fn a_large_last_transaction_is_left_to_a_second_thread_but_not_to_a_third_or_beyond_the_limit() {
    let small = 1;
    let large = 100_000;
    let beyond = 2 * CHECKPOINT_BYTES as i64;
    for transactions in [&[small][..], &[large, small], &[large, large], &[beyond]] {
        // It only claims to have copied all pages, so the WAL cannot begin from its start before the writer finishes.
        let mut rig = TestWriter::new(|_, job| Ok(Some(job.length.pages())));
        rig.next_states::<1>();
        for bytes in transactions {
            assert_eq!(rig.state(), "copying", "{transactions:?}");
            while !rig.checkpointer.awaits_commit() {
                thread::sleep(Duration::from_millis(1));
            }
            rig.conn.execute("INSERT INTO t VALUES (zeroblob(?1))", [bytes]).unwrap();
            let is_durable = rig.checkpointer.after_commit(&rig.conn).unwrap();
            assert_eq!(is_durable, rig.file_has_all_rows(), "{transactions:?}");
        }
        assert_eq!(rig.state(), "finishing", "{transactions:?}");
    }
}

#[test]
fn the_pages_of_one_large_transaction_are_left_to_a_thread_that_pauses() {
    let mut rig = TestWriter::new(wait_for_hurry);
    rig.conn.execute("INSERT INTO t VALUES (zeroblob(?1))", [4 * CHECKPOINT_BYTES as i64]).unwrap();
    assert!(!rig.checkpointer.after_commit(&rig.conn).unwrap() && !rig.write().unwrap());
    assert!(rig.state() == "copying" && !rig.is_hurrying());
    while !rig.write().unwrap() {}
    assert!(rig.file_has_all_rows());
}

#[test]
fn the_failure_of_a_second_thread_is_reported_instead_of_durability() {
    static IS_SECOND: AtomicBool = AtomicBool::new(false);
    let mut rig = TestWriter::new(|_, job| {
        if IS_SECOND.swap(true, Relaxed) {
            Err(MachineFault::new("the sync has failed"))
        } else {
            Ok(Some(job.length.pages()))
        }
    });
    rig.next_states::<1>();
    assert!(rig.next_state().is_err());
}

#[test]
fn the_writer_finishes_as_soon_as_a_short_read_has_ended() {
    let mut rig = TestWriter::new(copy);
    let reader = rig.begin_read();
    assert_eq!(rig.next_states(), [("copying", false), ("finishing", false)]);
    assert!(!rig.write().unwrap());
    drop(reader);
    assert!(rig.write().unwrap() && rig.file_has_all_rows());
    assert_eq!(rig.next_states(), [("idle", false)]);
}

#[test]
fn the_writer_leaves_the_pages_behind_a_long_read_to_a_thread() {
    let mut rig = TestWriter::new(copy);
    let reader = rig.begin_read();
    assert_eq!(rig.next_states(), ["copying", "finishing", "copying", "blocked"].map(|state| (state, false)));
    drop(reader);
    assert!(!rig.write().unwrap() && !rig.file_has_all_rows());
    assert_eq!(rig.next_states(), [("copying", false), ("finishing", true), ("idle", false)]);
}

#[test]
fn the_writer_stops_finishing_if_a_read_stays_in_the_way() {
    let mut rig = TestWriter::new(copy);
    let _reader = rig.begin_read();
    rig.next_states::<2>();
    for _ in 0..FINISHING_COMMITS {
        assert_eq!(rig.state(), "finishing");
        rig.conn.execute("INSERT INTO t VALUES (1)", []).unwrap();
        assert!(!rig.checkpointer.after_commit(&rig.conn).unwrap());
    }
    assert_eq!(rig.state(), "blocked");
}

#[test]
fn a_thread_that_is_outrun_stops_pausing_and_the_next_one_does_not_begin_to() {
    let mut rig = TestWriter::new(wait_for_hurry);
    rig.next_states::<1>();
    assert!(!rig.is_hurrying());
    // Waiting for it is not being outrun.
    rig.checkpointer.wait().unwrap();
    rig.next_states::<1>();
    while rig.checkpointer.length.pages() < rig.checkpointer.sizes.hurry() {
        assert!(!rig.is_hurrying());
        rig.write().unwrap();
    }
    assert!(rig.is_hurrying());
    assert_eq!(rig.next_states(), [("finishing", true), ("idle", false), ("copying", false)]);
    assert!(rig.is_hurrying());
}

#[test]
fn the_writer_waits_for_a_thread_at_the_limit_and_later_for_one_with_the_pages_behind_a_long_read() {
    for (behind, new_max) in [(0, CheckpointSizes::from_bytes(CHECKPOINT_BYTES).max()), (1_000, 500)] {
        let mut rig = TestWriter::new(|_, _| Ok(None));
        while rig.checkpointer.length.pages() <= behind {
            rig.conn.execute("INSERT INTO t VALUES (zeroblob(40000))", []).unwrap();
        }
        // The thread ends only when the writer has the pages at which it must wait.
        let pages = rig.checkpointer.length.pages();
        let length = rig.checkpointer.length.clone();
        let thread = thread::spawn(move || {
            let end = Instant::now() + Duration::from_secs(30);
            while length.pages() - pages < new_max && Instant::now() < end {
                thread::sleep(Duration::from_millis(1));
            }
            Ok(None)
        });
        let attempt = Attempt { pages, copied: pages - behind };
        rig.checkpointer.state =
            State::Copying(Copier { thread, hurry: Arc::default(), is_first: true }, Some(attempt));
        while !rig.write().unwrap() {}
        assert!((new_max..new_max + 20).contains(&(rig.checkpointer.length.pages() - pages)));
    }
}

#[test]
fn a_writer_without_a_thread_copies_all_pages_at_the_limit() {
    let mut rig = TestWriter::new(copy);
    let _slots: Vec<ThreadSlot> = std::iter::from_fn(ThreadSlot::take).collect();
    assert_eq!(rig.next_states(), [("finishing", true)]);
    assert!(rig.checkpointer.length.pages() >= rig.checkpointer.sizes.max() && rig.file_has_all_rows());
}

#[test]
fn the_failure_of_a_thread_is_reported_instead_of_durability() {
    let mut rig = TestWriter::new(|_, _| Err(MachineFault::new("the sync has failed")));
    rig.next_states::<1>();
    assert!(rig.checkpointer.wait().is_err());
    rig.next_states::<1>();
    assert!(rig.next_state().is_err());
}
