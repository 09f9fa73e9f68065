//! Snapshots and durability: a restored state is the same state, and nothing else is accepted as a snapshot.

use std::{
    fs,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;
use telegraft_machine::{MachineOptions, open};
use telegraft_ports::{Code, Machine, Outcome, Queries, chain};
use telegraft_raft::Snapshot;

use crate::{
    probe::{PROBE, Probe, Rig, activation, call, chunk, code, command, compiler, entry, number, whole, with_session},
    transfer::SnapshotInTransit,
};

const INSERT: &str = "INSERT INTO t(v) VALUES (NULL)";

impl Rig {
    fn insert(&mut self, times: u64) {
        for _ in 0..times {
            self.one(call("exec", INSERT)).unwrap();
        }
    }

    fn session(&mut self, request: u64, sql: &str) -> Outcome {
        let command = with_session(command(self.next(), call("exec", sql)), "client", request);
        self.command(command)
    }

    /// Names of the files in the machine's folder.
    fn files(&self) -> Vec<String> {
        let mut names: Vec<String> = fs::read_dir(&self.dir)
            .unwrap()
            .map(|file| file.unwrap().file_name().into_string().unwrap())
            .filter(|name| name.starts_with("machine."))
            .collect();
        names.sort();
        names
    }

    /// Why a snapshot is not restored. Its files must be refused when they arrive, and also by the restoration, because
    /// they can be damaged in between.
    fn refused(&mut self, taken: &SnapshotInTransit) -> String {
        self.receive(taken).expect_err("refused at its arrival");
        let arrived = self.dir.join("arrived").join(taken.meta.index.to_string());
        fs::create_dir_all(&arrived).unwrap();
        fs::write(arrived.join("machine.db"), taken.database()).unwrap();
        chain(&self.machine.restore(&taken.announced()).expect_err("refused"))
    }
}

/// A machine with modules, an unfinished upload, sessions and a table of its own.
fn furnished() -> Rig {
    let mut rig = Rig::probe();
    let second = Probe { version: "2", ..PROBE }.build();
    rig.one(whole(&second)).unwrap();
    let third = Probe { version: "3", ..PROBE }.build();
    rig.one(chunk(&third, 0, 100)).unwrap();
    rig.one(call("exec", "CREATE TABLE w(a, b, PRIMARY KEY (b, a)) WITHOUT ROWID")).unwrap();
    rig.one(call("exec", "INSERT INTO w VALUES (2, x'00'), (1.5, 'z')")).unwrap();
    rig.insert(20);
    rig.one(call("exec", "DELETE FROM t WHERE k % 3 = 0")).unwrap();
    rig.session(1, INSERT).unwrap();
    assert!(rig.session(2, "INSERT INTO t VALUES (1, 'x')").is_err());
    rig
}

#[test]
fn a_restored_machine_is_the_same_and_continues_the_same_way() {
    let mut one = furnished();
    let snapshot = one.take();
    assert_eq!(one.files(), ["machine.db", "machine.db-shm", "machine.db-wal"]);
    let mut other = Rig::empty();
    assert_eq!(other.machine.restored_from(), None);
    other.restore(&snapshot).unwrap();
    assert_eq!(other.machine.applied_index(), snapshot.meta.index);
    assert_eq!(other.digest(), one.digest());
    assert_eq!(other.machine.restored_from().as_ref(), Some(&snapshot.meta));
    assert_eq!(other.reader.modules().unwrap(), one.reader.modules().unwrap());
    let active = |rig: &Rig| rig.reader.active().map(|active| active.record.clone());
    assert_eq!(active(&other), active(&one));
    assert!(active(&one).is_some());

    let later = |rig: &mut Rig| {
        let third = Probe { version: "3", ..PROBE }.build();
        vec![
            rig.session(1, INSERT),
            rig.session(2, "INSERT INTO t VALUES (1, 'x')"),
            rig.session(2, INSERT),
            rig.session(3, INSERT),
            rig.one(call("context", "")),
            rig.one(chunk(&third, 100, third.len())),
            rig.one(activation(&third, true)),
            rig.one(call("exec", "INSERT INTO t(v) SELECT 'x' || k FROM t LIMIT 3")),
        ]
    };
    let outcomes = later(&mut one);
    assert_eq!(later(&mut other), outcomes);
    // The first retry got the old answer, and was not applied.
    assert_eq!(number(&outcomes[0]), 1);
    assert_eq!(code(&outcomes[2]), Some(Code::InvalidArgument));
    assert_eq!(other.digest(), one.digest());

    let one = one.reopen();
    let other = other.reopen();
    assert_eq!(other.digest(), one.digest());
    assert_eq!(other.machine.restored_from().as_ref(), Some(&snapshot.meta));
    // A restored state can be passed on: its origin concerns only this host.
    let again = other.take();
    let mut third = Rig::empty();
    third.restore(&again).unwrap();
    assert_eq!(third.digest(), one.digest());
    assert_eq!(third.reopen().machine.restored_from(), Some(again.meta));
}

#[test]
fn a_snapshot_replaces_an_older_state_whole() {
    let mut one = furnished();
    let snapshot = one.take();
    let mut other = Rig::probe();
    other.one(call("exec", "CREATE TABLE gone(x)")).unwrap();
    other.session(1, "INSERT INTO gone VALUES (1)").unwrap();
    other.restore(&snapshot).unwrap();
    assert_eq!(other.digest(), one.digest());
    let outcome = other.one(call("exec", "INSERT INTO gone VALUES (2)"));
    assert!(outcome.is_err(), "{outcome:?}");
    let other = other.reopen();
    let before = other.digest();
    one.one(call("exec", "INSERT INTO gone VALUES (2)")).unwrap_err();
    assert_eq!(before, one.digest());
}

#[test]
fn a_machine_without_a_module_can_be_handed_on_too() {
    let mut one = Rig::empty();
    one.one(call("exec", INSERT)).unwrap_err();
    let snapshot = one.take();
    let mut other = Rig::empty();
    other.restore(&snapshot).unwrap();
    assert_eq!((other.machine.applied_index(), other.digest()), (1, one.digest()));
    assert!(other.reader.active().is_none());
}

#[test]
fn a_snapshot_at_or_below_the_applied_index_changes_nothing() {
    let mut one = furnished();
    let snapshot = one.take();
    let digest = one.digest();
    one.restore(&snapshot).unwrap();
    one.insert(1);
    one.restore(&snapshot).unwrap();
    assert_ne!(one.digest(), digest);
    assert_eq!(one.machine.applied_index(), snapshot.meta.index + 1);
    // An older snapshot is ignored even if it is damaged.
    one.machine.restore(&Snapshot { meta: snapshot.meta, data: Bytes::new() }).unwrap();
    assert_eq!(one.machine.restored_from(), None);
}

#[test]
fn damaged_snapshots_are_refused_and_the_old_state_is_kept() {
    let mut one = furnished();
    one.insert(30);
    let snapshot = one.take();
    let mut other = furnished();
    let before = (other.machine.applied_index(), other.digest());
    let data = snapshot.database();
    for len in [0, 7, 99, 100, 4_095, 4_096, data.len() / 2, data.len() - 1] {
        let fault = other.refused(&snapshot.with(&data[..len]));
        assert!(fault.contains("is refused"), "{len}: {fault}");
    }
    // A host compares the file's digest first. Here only the checksums of the pages find the damage.
    let step = data.len() / 200;
    for at in (0..data.len()).step_by(step).chain(0..100) {
        let mut damaged = data.to_vec();
        damaged[at] ^= 1 << (at % 8);
        let fault = other.refused(&snapshot.with(damaged));
        assert!(fault.contains("is refused"), "{at}: {fault}");
    }
    // An undamaged state of another index.
    let mut elsewhere = snapshot.clone();
    elsewhere.meta.index += 1;
    assert!(other.refused(&elsewhere).contains("in it is at index"), "{}", other.refused(&elsewhere));

    assert_eq!((other.machine.applied_index(), other.digest()), before);
    assert_eq!(other.files(), ["machine.db", "machine.db-shm", "machine.db-wal"]);
    other.insert(1);
    let mut other = other.reopen();
    assert_eq!((other.machine.applied_index(), other.machine.restored_from()), (before.0 + 1, None));
    other.restore(&snapshot).unwrap();
    assert_eq!(other.digest(), one.digest());
}

#[test]
fn a_snapshot_whose_data_describes_no_files_is_refused_and_nothing_is_touched() {
    let taken = furnished().take();
    let mut other = Rig::probe();
    let before = (other.machine.applied_index(), other.digest(), other.files());
    let fault = chain(&other.machine.restore(&taken.announced()).unwrap_err());
    assert!(fault.contains("arrived"), "its files have not arrived: {fault}");
    other.receive(&taken).unwrap();
    let Snapshot { meta, data } = taken.announced();
    for data in [Bytes::new(), data.slice(1..), data.slice(..data.len() - 1), taken.database().to_vec().into()] {
        let fault = chain(&other.machine.restore(&Snapshot { meta: meta.clone(), data }).unwrap_err());
        assert!(fault.contains("is refused: its data describes no files"), "{fault}");
    }
    assert_eq!((other.machine.applied_index(), other.digest(), other.files()), before);
    other.insert(1);
    other.machine.restore(&taken.announced()).unwrap();
    assert_eq!(other.machine.applied_index(), meta.index);
}

#[test]
fn databases_that_are_no_machines_state_are_refused() {
    let mut one = furnished();
    one.insert(30);
    let snapshot = one.take();
    let database = snapshot.database();
    let mut other = furnished();
    let before = other.digest();
    assert!(other.refused(&snapshot.with([])).contains("not a valid snapshot"));
    assert!(other.refused(&snapshot.with([0x5a; 8_192])).contains("not a valid snapshot"));
    // The middle page is that of another database.
    let mut torn = database.to_vec();
    let middle = torn.len() / 8_192 * 4_096;
    torn[middle..middle + 4_096].fill(0x33);
    assert!(other.refused(&snapshot.with(torn)).contains("not a valid snapshot"));
    let folder = tempfile::tempdir().unwrap();
    let changed = |sql: &str| {
        let path = folder.path().join("changed.db");
        fs::write(&path, database).unwrap();
        let conn = rusqlite::Connection::open(&path).unwrap();
        conn.execute_batch("PRAGMA journal_mode = DELETE").unwrap();
        conn.execute_batch(sql).unwrap();
        drop(conn);
        snapshot.with(fs::read(&path).unwrap())
    };
    for (sql, why) in [
        ("PRAGMA application_id = 7", "another program's"),
        ("PRAGMA user_version = 99", "format 99"),
        ("UPDATE _telegraft_meta SET applied = applied - 1", "at index"),
        ("DROP TABLE _telegraft_sessions", "sessions"),
        ("DELETE FROM _telegraft_modules", "cannot be restored"),
        ("INSERT INTO _telegraft_modules VALUES (x'00', '', '', 0, 0, 0, 0, 0, '')", "the modules"),
        ("ALTER TABLE _telegraft_history DROP COLUMN detail", "the history"),
        ("UPDATE _telegraft_history SET detail = CAST(x'ff' AS TEXT)", "the history"),
    ] {
        let fault = other.refused(&changed(sql));
        assert!(fault.contains(why), "{sql}: {fault}");
    }
    assert_eq!(other.digest(), before);
    // These are undamaged, and differ only in the given change.
    other.restore(&changed("SELECT 1")).unwrap();
    assert_eq!(other.digest(), one.digest());
}

#[test]
fn a_machine_of_another_schema_is_refused_and_not_touched() {
    let rig = Rig::probe();
    let folder = tempfile::tempdir().unwrap();
    let old = folder.path().join("machine.db");
    let connection = rusqlite::Connection::open(rig.dir.join("machine.db")).unwrap();
    connection.execute("VACUUM INTO ?1", [old.to_str().unwrap()]).unwrap();
    rusqlite::Connection::open(&old).unwrap().execute_batch("PRAGMA user_version = 2").unwrap();
    let before = std::fs::read(&old).unwrap();
    let why = chain(&open(compiler(), folder.path()).map(drop).unwrap_err());
    assert!(why.contains("has format 2") && why.contains("rebuilt from a snapshot and the log"), "{why}");
    // (The journal mode is written into the file's header.)
    assert_eq!(std::fs::read(&old).unwrap().len(), before.len());
    let version: i32 =
        rusqlite::Connection::open(&old).unwrap().pragma_query_value(None, "user_version", |row| row.get(0)).unwrap();
    assert_eq!(version, 2);
}

/// The old and the new state differ in every row, and each contains its own index, so a read that mixes them is
/// detected.
#[test]
fn readers_see_one_state_or_the_other() {
    let state = |rows: u64, value: &str| {
        let mut rig = Rig::probe();
        for _ in 0..rows {
            rig.one(call("exec", format!("INSERT INTO t(v) VALUES ('{value}' || (SELECT count(*) FROM t))"))).unwrap();
        }
        rig
    };
    let mut snapshots = Vec::new();
    for n in 1..=8 {
        snapshots.push(state(n * 10, &format!("s{n}-")).take());
    }
    let mut rig = state(3, "s0-");
    let done = Arc::new(AtomicBool::new(false));
    let readers: Vec<_> = (0..3)
        .map(|_| {
            let reader = rig.reader.clone();
            let done = Arc::clone(&done);
            std::thread::spawn(move || {
                let mut seen = 0;
                let mut reads = 0;
                let sql = "SELECT count(*) * 1000 + count(DISTINCT substr(v, 1, 3)) FROM t";
                while !done.load(Ordering::Acquire) || reads == 0 {
                    let (index, outcome) = reader.query("q", sql.as_bytes()).unwrap();
                    assert!(index >= seen, "{index} after {seen}");
                    seen = index;
                    // Two entries installed the module. All rows have one value.
                    assert_eq!(number(&outcome) as u64, (index - 2) * 1000 + 1, "at {index}");
                    reads += 1;
                }
                (seen, reads)
            })
        })
        .collect();
    for snapshot in &snapshots {
        rig.restore(snapshot).unwrap();
        assert_eq!(rig.reader.applied_index(), snapshot.meta.index);
        rig.one(call("exec", "INSERT INTO t(v) SELECT substr(v, 1, 3) || 'more' FROM t LIMIT 1")).unwrap();
        assert_eq!(rig.number("SELECT count(*) FROM t") as u64, snapshot.meta.index - 1);
    }
    done.store(true, Ordering::Release);
    for reader in readers {
        let (_, reads) = reader.join().unwrap();
        assert!(reads > 0);
    }
    assert_eq!(rig.reader.applied_index(), 83);
}

#[test]
fn readers_get_the_restored_module() {
    let mut one = Rig::probe();
    one.install(&Probe { version: "2", ..PROBE }.build(), false);
    let snapshot = one.take();
    let mut other = Rig::empty();
    let generation = other.reader.generation();
    assert!(other.reader.query("q", b"SELECT 7").unwrap().1.is_err());
    other.restore(&snapshot).unwrap();
    assert_eq!(other.reader.active().unwrap().record.version, "2");
    assert_ne!(other.reader.generation(), generation);
    assert_eq!(other.number("SELECT 7"), 7);
}

/// Copies what is on stable storage after `make_durable`: the database without its WAL, if no reader blocks the
/// checkpoint.
fn without_wal(rig: &Rig, to: &Path) {
    fs::copy(rig.dir.join("machine.db"), to.join("machine.db")).unwrap();
}

#[test]
fn what_is_made_durable_does_not_need_the_wal() {
    let mut rig = Rig::probe();
    rig.insert(10);
    let durable = rig.machine.make_durable().unwrap();
    assert_eq!(durable, rig.machine.applied_index());
    let digest = rig.digest();
    rig.insert(5);
    assert_eq!(rig.machine.durable_index(), durable);
    let folder = tempfile::tempdir().unwrap();
    without_wal(&rig, folder.path());
    let mut copy = Rig::at(folder.path());
    assert_eq!((copy.machine.applied_index(), copy.digest()), (durable, digest));
    copy.insert(5);
    assert_eq!(copy.digest(), rig.digest());
    // Without new entries there is nothing to do.
    assert_eq!(rig.machine.make_durable().unwrap(), durable + 5);
    assert_eq!(rig.machine.make_durable().unwrap(), durable + 5);
}

#[test]
fn a_busy_machine_becomes_durable_without_being_asked_unless_a_reader_is_in_the_way() {
    let mut rig = Rig::probe().reopen_with(MachineOptions { checkpoint_bytes: Some(4 << 20), ..Default::default() });
    rig.one(call("exec", "CREATE TABLE large(v)")).unwrap();
    let write = |rig: &mut Rig| rig.one(call("exec", "INSERT INTO large VALUES (zeroblob(400000))")).unwrap();
    let reader = rusqlite::Connection::open(rig.dir.join("machine.db")).unwrap();
    reader.execute_batch("BEGIN; SELECT count(*) FROM t").unwrap();
    // Enough for two WAL checkpoints.
    (0..45).for_each(|_| drop(write(&mut rig)));
    assert_eq!(rig.machine.durable_index(), 0);
    reader.execute_batch("COMMIT").unwrap();
    for _ in 0..400 {
        if rig.machine.durable_index() == 0 {
            write(&mut rig);
        }
    }
    assert_eq!(rig.machine.durable_index(), rig.machine.applied_index());
    let folder = tempfile::tempdir().unwrap();
    without_wal(&rig, folder.path());
    assert_eq!(Rig::at(folder.path()).machine.applied_index(), rig.machine.durable_index());
}

#[test]
fn the_open_transaction_ends_when_the_wal_has_been_copied() {
    let mut rig = Rig::probe().reopen_with(MachineOptions { checkpoint_bytes: Some(4 << 20), ..Default::default() });
    rig.one(call("exec", "CREATE TABLE large(v)")).unwrap();
    // More pages than a thread begins with, in one transaction.
    rig.batch((0..12).map(|_| call("exec", "INSERT INTO large VALUES (zeroblob(400000))")));
    let visible = rig.machine.visible_index();
    // Too few to fill a transaction.
    for _ in 0..3_000 {
        if rig.machine.visible_index() == visible {
            rig.ahead([call("exec", "INSERT INTO large VALUES (1)")]);
            std::thread::sleep(std::time::Duration::from_millis(10));
        }
    }
    assert_eq!(rig.machine.durable_index(), rig.machine.applied_index());
}

/// A reader of an older state keeps frames in the WAL. Then the durable state is the database with its WAL.
#[test]
fn a_reader_in_the_way_does_not_make_durability_a_lie() {
    let mut rig = Rig::probe();
    rig.insert(10);
    rig.machine.make_durable().unwrap();
    rig.insert(1);
    let reader = rusqlite::Connection::open(rig.dir.join("machine.db")).unwrap();
    reader.execute_batch("BEGIN; SELECT count(*) FROM t").unwrap();
    rig.insert(10);
    let durable = rig.machine.make_durable().unwrap();
    assert_eq!(durable, rig.machine.applied_index());
    let digest = rig.digest();
    let folder = tempfile::tempdir().unwrap();
    without_wal(&rig, folder.path());
    assert_ne!(Rig::at(folder.path()).machine.applied_index(), durable, "the reader was not in the way");
    let folder = tempfile::tempdir().unwrap();
    without_wal(&rig, folder.path());
    fs::copy(rig.dir.join("machine.db-wal"), folder.path().join("machine.db-wal")).unwrap();
    let copy = Rig::at(folder.path());
    assert_eq!((copy.machine.applied_index(), copy.digest()), (durable, digest));
    drop(reader);
    assert_eq!(rig.machine.make_durable().unwrap(), durable);
}

#[test]
fn nothing_is_replaced_while_somebody_else_has_the_file_open() {
    let mut one = furnished();
    one.insert(5);
    let snapshot = one.take();
    let mut rig = Rig::probe();
    let before = (rig.machine.applied_index(), rig.digest());
    let theirs = rusqlite::Connection::open(rig.dir.join("machine.db")).unwrap();
    theirs.query_row("SELECT count(*) FROM t", [], |_| Ok(())).unwrap();
    assert!(chain(&rig.restore(&snapshot).unwrap_err()).contains("another process"));
    assert!(chain(&rig.restore(&snapshot).unwrap_err()).contains("another process"), "the fault stays");
    drop(theirs);
    let mut rig = rig.reopen();
    assert_eq!((rig.machine.applied_index(), rig.digest()), before);
    rig.restore(&snapshot).unwrap();
    assert_eq!(rig.digest(), one.digest());
}

#[test]
fn after_a_fault_nothing_is_made_durable_or_restored() {
    let snapshot = furnished().take();
    let mut other = Rig::empty();
    other.machine.apply(&[entry(7, command(7, call("exec", INSERT)))]).unwrap_err();
    for fault in [other.machine.make_durable().map(drop), other.restore(&snapshot)] {
        assert!(fault.unwrap_err().message.contains("gap"));
    }
}

#[test]
fn leftovers_of_an_interrupted_restoration_are_cleared_away() {
    let rig = furnished();
    let digest = rig.digest();
    for name in ["machine.restoring", "machine.restoring-wal"] {
        fs::write(rig.dir.join(name), b"half of something").unwrap();
    }
    let rig = rig.reopen();
    assert_eq!(rig.digest(), digest);
    assert!(rig.files().iter().all(|name| name.starts_with("machine.db")), "{:?}", rig.files());
}
